//! What a member has observed of the link to each peer. Timeouts and windows follow it, but no decision about data does.

use std::collections::BTreeMap;
use std::time::Duration;

use super::flow_control::RoundTrip;
use super::message::Notice;

/// The link to one peer.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// The time from a small request to its reply.
    pub round_trip: RoundTrip,
    /// When the transport last reported that delayed bulk messages are still getting through.
    pub progressed_at: Duration,
    /// How often the peer has said that it follows this leader, and that its replies wait for its disk.
    pub stall_notices: u64,
    /// What the peer has last said about its trouble, and until when that counts.
    pub notice: Option<(Notice, Duration)>,
}

impl Link {
    /// The peer's notice, if it still counts.
    pub fn notice_at(&self, now: Duration) -> Option<Notice> {
        self.notice.filter(|it| now < it.1).map(|it| it.0)
    }
}

/// The links by member id.
pub(crate) type Links = BTreeMap<u64, Link>;
