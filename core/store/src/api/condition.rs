//! The condition of a member: whether it may serve, vote, lead and take entries, and why not.
//!
//! The member's protocols report what they find, and the member combines that in each step. Admission, watches, the probes
//! and the status only read the result.

use std::fmt;

use super::error::RequestError;

/// The error of a member that cannot serve. Clients know that nothing was done, and that another member may serve them.
pub const UNAVAILABLE: RequestError = RequestError::NotLeader { leader: None };

/// What a member knows about its own health. The default is that of a healthy member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the findings are independent"
)]
pub struct Condition {
    /// It has left raft in favour of another cluster, and waits for its operator.
    pub is_fenced: bool,
    /// It is in the state `auto`, and the voters of its cluster have not been a majority of the list since the last force,
    /// restore or bootstrap. It runs raft, so that others can join.
    pub awaits_majority: bool,
    /// It has no leader, and its log or a peer says that it is no member.
    pub may_be_removed: bool,
    /// Whether its state differs from that of the others.
    pub corruption: Corruption,
    /// It refuses entries because of its [trouble](super::trouble::Trouble).
    pub has_dropped_out: bool,
    /// A restart would forget its votes and acknowledgements. Such a member has also dropped out.
    pub has_lost_files: bool,
    /// Whether its WAL keeps up.
    pub wal: WalHealth,
    /// Since its start, it has yet to apply what was committed before, or to get the vote for which it was added.
    pub is_catching_up: bool,
    /// It has no leader, and an election is not the reason.
    pub is_cut_off: bool,
    /// It knows that it lacks committed entries, and has applied none for two election timeouts, or is a request timeout behind.
    pub is_lagging: bool,
    /// A quorum cannot count on it: it has [trouble](super::trouble::Trouble), or waits for a disk. It may still serve.
    pub is_degraded: bool,
    /// Apply waits for a damaged value that no peer has supplied.
    pub lacks_value: bool,
    /// An operator moves its clients away, or it is about to stop.
    pub is_draining: bool,
    /// What it does with its clients because of all this.
    pub clients: ClientPolicy,
}

/// The result of the corruption check for this member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Corruption {
    /// Nothing was found.
    #[default]
    None,
    /// Its state differs from that of a peer, and no majority has decided which is right.
    Suspected,
    /// A majority has another state.
    Confirmed,
}

/// How long the WAL has kept the member waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WalHealth {
    /// No write has waited for an election timeout.
    #[default]
    Sound,
    /// A write has, so no leader sends further entries. A leader can still commit on the disks of its followers.
    Stalled,
    /// Raft waits for the fsync of a vote, and does nothing else.
    Blocked,
    /// A write has waited for a request timeout. The member takes nothing that would have to wait too.
    Hung,
}

/// What a member does with its clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientPolicy {
    /// It serves them as well as it can. Without evidence that another member would do better, a sick one does that too.
    #[default]
    Serve,
    /// It stays open, but sends those clients on that are known to try their next endpoint.
    PassOn,
    /// It closes their connections, refuses new ones, and gives out no data.
    Close,
}

/// Why a member cannot serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// See [`Condition::is_fenced`].
    Fenced,
    /// See [`Condition::awaits_majority`].
    AwaitsMajority,
    /// See [`Condition::corruption`].
    Corrupt,
    /// See [`Condition::has_dropped_out`].
    DroppedOut,
    /// See [`Condition::wal`].
    Stalled,
    /// See [`Condition::is_catching_up`].
    CatchingUp,
    /// See [`Condition::is_cut_off`].
    CutOff,
    /// See [`Condition::is_lagging`].
    Lagging,
}

impl Condition {
    /// The most serious reason why this member cannot serve. An ordinary election is none.
    pub fn reason(&self) -> Option<Reason> {
        Some(match self {
            _ if self.is_fenced => Reason::Fenced,
            _ if self.awaits_majority => Reason::AwaitsMajority,
            _ if self.is_corrupt() => Reason::Corrupt,
            _ if self.has_dropped_out => Reason::DroppedOut,
            _ if self.wal != WalHealth::Sound => Reason::Stalled,
            _ if self.is_catching_up => Reason::CatchingUp,
            _ if self.is_cut_off => Reason::CutOff,
            _ if self.is_lagging => Reason::Lagging,
            _ => return None,
        })
    }

    /// Whether its state may be wrong.
    pub fn is_corrupt(&self) -> bool {
        self.corruption != Corruption::None
    }

    /// Whether it has let its clients go.
    pub fn is_closed(&self) -> bool {
        self.clients == ClientPolicy::Close
    }

    /// Whether it sends those clients on that are known to try their next endpoint.
    pub fn passes_calls_on(&self) -> bool {
        self.clients != ClientPolicy::Serve
    }

    /// The same for requests to the lessor. They need neither this member's disk nor its state, but only a good link
    /// to a leader, which a member that lags may not have.
    pub fn passes_renewals_on(&self, has_leader: bool) -> bool {
        self.passes_calls_on() && (!has_leader || self.reason() == Some(Reason::Lagging))
    }

    /// Whether it votes and campaigns. One that has merely dropped out must, because it may have the longest log.
    pub fn may_vote(&self) -> bool {
        !self.is_fenced && !self.has_lost_files
    }

    /// Whether it accepts the leadership when that is offered. It still campaigns, because any leader is better than none.
    pub fn may_lead(&self) -> bool {
        !self.is_draining && !self.is_degraded && !self.has_damaged_state()
    }

    /// Whether it is corrupt or lacks a value. Such a leader resigns, whatever the condition of the others.
    pub fn has_damaged_state(&self) -> bool {
        self.is_corrupt() || self.lacks_value
    }

    /// Whether a leader should send it entries.
    pub fn takes_entries(&self) -> bool {
        !self.has_dropped_out && self.wal != WalHealth::Hung
    }

    /// The error for every request that needs its data, including serializable reads, because they may be wrong.
    pub fn rejection(&self) -> Option<RequestError> {
        match self.corruption {
            Corruption::Confirmed => Some(RequestError::Corrupt),
            _ if self.is_fenced || self.may_be_removed => Some(RequestError::Stopped),
            _ => self.awaits_majority.then_some(UNAVAILABLE),
        }
    }

    /// The error for a write. After a short stall a write still succeeds, and few clients repeat one that has failed.
    pub fn write_rejection(&self) -> Option<RequestError> {
        match self.is_corrupt() {
            true => Some(RequestError::Corrupt),
            false => (self.has_dropped_out || self.is_wal_stuck()).then_some(UNAVAILABLE),
        }
    }

    /// Whether the WAL keeps this member from appending or applying a new entry in time.
    pub fn is_wal_stuck(&self) -> bool {
        matches!(self.wal, WalHealth::Blocked | WalHealth::Hung)
    }
}

impl Reason {
    /// All reasons, the most serious first.
    pub const ALL: [Self; 8] = [
        Self::Fenced,
        Self::AwaitsMajority,
        Self::Corrupt,
        Self::DroppedOut,
        Self::Stalled,
        Self::CatchingUp,
        Self::CutOff,
        Self::Lagging,
    ];
}

/// Completes the sentence "The member …".
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fenced => "is fenced",
            Self::AwaitsMajority => "waits for a majority of its list",
            Self::Corrupt => "is corrupt",
            Self::DroppedOut => "has dropped out",
            Self::Stalled => "waits for its disk",
            Self::CatchingUp => "is catching up",
            Self::CutOff => "is cut off",
            Self::Lagging => "does not keep up with its leader",
        })
    }
}
