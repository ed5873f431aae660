//! Checks the guarantees of etcd's watch API: compares what a watcher received with the committed history.
//!
//! A test keeps the [`History`], records the responses of one watcher, and calls [`check_watcher`]. The run may end at
//! any point. [`Watched::complete_to`] says which events must have arrived by then.
//!
//! ```
//! use metastore_model::watch::guarantees::{History, Watched, check_watcher};
//! # use metastore_proto::etcdserverpb::WatchCreateRequest;
//! let history = History::new();
//! let create = WatchCreateRequest::default();
//! let nothing_yet = Watched::of(&create, &[]);
//! assert_eq!(check_watcher(&history, &nothing_yet), Ok(()));
//! ```

mod delivery;
mod history;
mod lifecycle;
mod progress;
mod stream;

use std::fmt;

use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use delivery::Delivered;
pub use history::History;
pub use lifecycle::{DUPLICATE_ID, EMPTY_RANGE, NEGATIVE_START, NO_WATCH_ID};
pub use stream::{by_watcher, positions_by_watcher, silences_of};

/// A guarantee that every watcher has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// Events arrive in revision order, and within one revision in the order of execution.
    Ordered,
    /// No event arrives twice.
    Unique,
    /// A revision is split only into fragments. The fragments are consecutive, and all but the last have the fragment
    /// flag.
    Atomic,
    /// From the start revision onwards, every matching event arrives, and no other event does.
    Reliable,
    /// The first event is the first matching one at or after the start revision. A compaction cancels a watcher only if
    /// the watcher still needs compacted revisions.
    Resumable,
    /// The revision of a progress notification is never ahead of undelivered events, never decreases, and is never
    /// below the start revision.
    Bookmarkable,
    /// A put event carries the record as it was committed. A delete event carries only the key and the revision.
    Content,
    /// The previous record is the key's record at the preceding revision. It is sent if it was requested, exists and is
    /// not compacted.
    PrevKv,
    /// The revision in a header is committed, and is at least that of the response's events, but below that of the next event.
    /// It never decreases, except from the creation to events from the history.
    Header,
    /// A watcher's first response is its only create response, and all its responses have the same id. Nothing follows
    /// its cancellation, and it is rejected only for a valid reason.
    Lifecycle,
}

/// A violation of a guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The guarantee.
    pub guarantee: Guarantee,
    /// A description of the violation.
    pub details: String,
}

impl Violation {
    fn new(guarantee: Guarantee, details: impl Into<String>) -> Self {
        Violation {
            guarantee,
            details: details.into(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "watch/{:?}: {}", self.guarantee, self.details)
    }
}

impl std::error::Error for Violation {}

/// What one watcher asked for and what it received.
#[derive(Clone, Copy, Debug)]
pub struct Watched<'a> {
    /// The request that created the watcher.
    pub create: &'a WatchCreateRequest,
    /// The member's revision when the watcher was created. If `None`, the header of the first response is trusted.
    pub revision_at_creation: Option<i64>,
    /// All responses for this watcher, in order. See [`by_watcher`].
    pub responses: &'a [WatchResponse],
    /// The compact revision of the member at each response. A missing entry counts as the newest compact revision.
    pub compact_revisions: &'a [i64],
    /// The times when the stream was idle, in order.
    pub silences: &'a [Silence],
    /// All matching events up to this revision must have arrived, unless a compaction cancelled the watcher. `None` if
    /// unknown.
    pub complete_to: Option<i64>,
}

/// A period in which the client was reading from the stream and no response arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The number of responses that arrived before the silence.
    pub after: usize,
    /// All matching events up to this revision must have arrived.
    pub revision: i64,
}

impl<'a> Watched<'a> {
    /// Creates a value from only the request and its responses.
    pub fn of(create: &'a WatchCreateRequest, responses: &'a [WatchResponse]) -> Self {
        Self {
            create,
            revision_at_creation: None,
            responses,
            compact_revisions: &[],
            silences: &[],
            complete_to: None,
        }
    }
}

/// Checks one watcher. Returns the first violation.
///
/// The history must be at least as new as anything the watcher received.
pub fn check_watcher(history: &History, watched: &Watched<'_>) -> Result<(), Violation> {
    let Some(start) = lifecycle::start_of(history, watched)? else {
        return Ok(());
    };
    lifecycle::check_ending(watched)?;
    let delivered = Delivered::read(history, watched, start)?;
    delivered.check_order()?;
    delivered.check_gaps()?;
    delivered.check_completeness()?;
    delivered.check_silences()?;
    delivered.check_whole_revisions()?;
    delivered.check_fragments()?;
    delivered.check_contents()?;
    progress::check_bookmarks(&delivered)?;
    progress::check_headers(&delivered)?;
    progress::check_compaction(&delivered)
}

/// Whether a response is a progress notification.
fn is_progress(response: &WatchResponse) -> bool {
    !response.created && !response.canceled && response.events.is_empty()
}

fn header_revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

#[cfg(test)]
mod generate;
#[cfg(test)]
mod mutations;
#[cfg(test)]
mod tests;
