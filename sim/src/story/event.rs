//! The events that make up a story. A run collects them only when asked for a story.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::faults::schedule::FaultKind;

/// Something that happened in a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    /// The event's number in the trace. If the trace omits this event, it is the number of the preceding one.
    pub(crate) ordinal: u64,
    pub(crate) at: Duration,
    /// The member on which the event happened. `None` for events of the network or of the run as a whole.
    pub(crate) member: Option<u64>,
    pub(crate) kind: Kind,
    /// What happened, as a sentence.
    pub(crate) text: String,
}

/// The kind of an event, with the details that a story needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A process starts.
    Started,
    /// The process has recovered from its disk, and is at this revision.
    Recovered(i64),
    /// A process dies without warning, or a start fails.
    Crashed,
    /// A process stops gracefully.
    Stopped,
    /// A member was removed, or its node was destroyed.
    Left,
    /// A member becomes the leader of this term.
    Elected(u64),
    /// A member stops being the leader.
    Deposed,
    /// A member writes its vote in this term.
    Voted(u64),
    /// A member publishes a view.
    Applied {
        /// The entries since its last view.
        entries: RangeInclusive<u64>,
        /// The revisions since its last view. They may be none, and the end is its revision all the same.
        revisions: RangeInclusive<i64>,
    },
    /// A checkpoint is complete.
    Checkpoint,
    /// A log is truncated, a snapshot is installed, or a disk fails.
    Storage,
    /// A membership is committed.
    Membership,
    FaultBegan(FaultKind),
    FaultEnded(FaultKind),
    /// This client sends a request.
    Asked(u64),
    /// A request ends.
    Answered {
        client: u64,
        /// The number of the event in which it was sent.
        asked: u64,
        revision: Option<i64>,
    },
    /// This client creates a watcher.
    Watches(u64),
    /// A watcher receives events.
    Received {
        client: u64,
        revisions: RangeInclusive<i64>,
    },
    /// A client owns a lock, with the key of this revision.
    Owns(i64),
    /// The first member applies the entry with this index.
    Committed(u64),
    /// A phase or a round begins, or a step of the recovery phase.
    Phase,
    /// The run is over, and the checkers read the client history.
    HistoryChecked,
    /// This checker fails while the cluster runs.
    Failed(&'static str),
}

impl Kind {
    /// Whether the event changes a member's role or condition. Such events are rare, and any of them may be the cause
    /// of a failure.
    pub(crate) fn is_turning_point(&self) -> bool {
        matches!(
            self,
            Kind::Started
                | Kind::Crashed
                | Kind::Stopped
                | Kind::Left
                | Kind::Elected(_)
                | Kind::Deposed
                | Kind::Storage
                | Kind::Membership
                | Kind::FaultBegan(_)
                | Kind::FaultEnded(_)
                | Kind::Phase
        )
    }

    /// The client of this event.
    pub(crate) fn client(&self) -> Option<u64> {
        match self {
            Kind::Asked(client)
            | Kind::Watches(client)
            | Kind::Answered { client, .. }
            | Kind::Received { client, .. } => Some(*client),
            _ => None,
        }
    }
}
