//! The events that a story is made of. Only a run that tells its story keeps them.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::faults::schedule::FaultKind;

/// Something that happened in a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    /// Its number in the trace, or that of the last event before it, if the trace does not have it.
    pub(crate) ordinal: u64,
    pub(crate) at: Duration,
    /// Where it happened. None for the network and the run as a whole.
    pub(crate) member: Option<u64>,
    pub(crate) kind: Kind,
    /// What happened, as a sentence.
    pub(crate) text: String,
}

/// What a story needs to know of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A process starts.
    Started,
    /// It has read its disk, and is at this revision.
    Recovered(i64),
    /// A process ends without a warning, or a start fails.
    Crashed,
    /// A process ends gracefully.
    Stopped,
    /// A member was removed, or its node was destroyed.
    Left,
    /// A member takes itself for the leader of this term.
    Elected(u64),
    /// It no longer does.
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
    /// Users or roles are changed.
    AuthChange,
    /// A phase or a round begins, or a step of the recovery phase.
    Phase,
    /// The run is over, and the checkers read the client history.
    HistoryChecked,
    /// This checker fails while the cluster runs.
    Failed(&'static str),
}

impl Kind {
    /// Whether this changes what a member is, or what happens to it. Such events are few, and each may be the cause.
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
