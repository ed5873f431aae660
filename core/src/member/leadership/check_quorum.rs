//! Check quorum: tracks whether this member is in contact with a leader, and silences a leader that has lost its
//! quorum.
//!
//! openraft reports the last known leader until another one is elected. But if a follower has not heard from the leader
//! for an election timeout, or a leader has not heard from a quorum for that long, it may be partitioned. Its clients
//! are then told that there is no leader.
//!
//! This module also schedules heartbeats, which `raft/heartbeats.rs` sends.
//!
//! # Silence
//!
//! A follower that hears from a leader does not vote for another candidate, and an openraft leader never stops sending.
//! In a one-way partition, where the leader's messages arrive but the replies do not, the followers would therefore
//! never elect a new leader. To prevent this, a leader without a quorum stops sending for long enough to allow an
//! election (etcd's leader steps down instead). It then sends again for a while, because the network may have recovered
//! and no other member may be electable. Incoming messages do not end the silence early: they do not prove that their
//! senders can hear this leader.

use std::ops::Range;
use std::time::Duration;

use crate::api::error::RequestError;
use crate::member::context::Context;
use crate::member::kept::Kept;
use crate::raft::message::{MessageKind, PeerMessage};
use crate::raft::metrics::RaftStatus;

/// A leader without a quorum is silent in these election timeouts of each period, counted from the loss of contact. It still
/// sends in the first one, since members with a slow disk answer late. In the second one the others notice that their leader
/// is gone, and in the third each of them can stand for election.
const SILENT: Range<u128> = 1..3;
const PERIOD: u128 = 6;

/// What this member knows of its leader.
#[derive(Default)]
pub(crate) struct CheckQuorum {
    /// The newest term whose leader sent a message, and the time of its last one.
    heard: Option<(u64, Duration)>,
    /// The newest term that this member led, and since when.
    led: Option<(u64, Duration)>,
    /// The term that this member leads according to raft, with or without contact to a quorum.
    raft_leader_term: Option<u64>,
    /// The leader that this member is in contact with, and since when without a break.
    contact: Option<(u64, Duration)>,
    /// The newest term with a leader that this member was in contact with, and since when.
    elected: Option<(u64, Duration)>,
    /// When contact is lost unless another message arrives. None without a leader, and for a single voter.
    contact_until: Option<Duration>,
    /// When this leader sends its next heartbeats. None without followers.
    next_heartbeat: Option<Duration>,
    /// Since when this leader has had no quorum.
    without_quorum_since: Option<Duration>,
}

impl CheckQuorum {
    /// Records that a message has arrived from the current leader, which has this term.
    pub(crate) fn handle_leader_message(&mut self, cx: &Context, term: u64) {
        self.heard = Some((term, cx.now));
    }

    /// Sends the heartbeats that are due. They are skipped while raft is blocked, because they would pile up in its
    /// queue.
    pub(crate) fn poll(&mut self, cx: &Context, is_blocked: bool) {
        if let Some(due) = self.next_heartbeat.as_mut().filter(|due| **due <= cx.now) {
            *due = cx.now + cx.config.heartbeat;
            if is_blocked {
                return;
            }
            cx.raft.heartbeat(&cx.executor);
        }
    }

    /// Takes the latest raft status into account. Returns the leader if this member is in contact with it.
    pub(crate) fn update(&mut self, cx: &Context, status: &RaftStatus) -> Option<u64> {
        self.raft_leader_term = (status.leader == Some(cx.id)).then_some(status.term);
        self.schedule_heartbeats(cx, status);
        self.contact_until = None;
        let leader = status
            .leader
            .filter(|id| self.is_in_contact(cx, status, *id));
        let before = self.contact;
        self.contact = leader.map(|leader| match before {
            Some((same, since)) if same == leader => (leader, since),
            _ => (leader, cx.now),
        });
        let is_without_quorum = self.raft_leader_term.is_some() && leader.is_none();
        let since = self.without_quorum_since.unwrap_or(cx.now);
        self.without_quorum_since = is_without_quorum.then_some(since);
        if leader.is_some() && self.elected.map(|(term, _)| term) != Some(status.term) {
            self.elected = Some((status.term, cx.now));
        }
        leader
    }

    /// When the next heartbeat is due or contact with the leader times out, whichever is first.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.contact_until
            .into_iter()
            .chain(self.next_heartbeat)
            .min()
    }

    /// Since when raft considers this member the leader.
    pub(crate) fn led_since(&self) -> Option<Duration> {
        let led = self.led.filter(|it| Some(it.0) == self.raft_leader_term);
        led.map(|(_, since)| since)
    }

    /// When this leader sends its next heartbeats. `None` without followers.
    pub(crate) fn next_heartbeat(&self) -> Option<Duration> {
        self.next_heartbeat
    }

    /// Whether this leader sends heartbeats in this step. Work that is done only then needs no timer of its own.
    pub(crate) fn is_at_heartbeat(&self, cx: &Context) -> bool {
        self.next_heartbeat == Some(cx.now + cx.config.heartbeat)
    }

    /// The term in which raft considers this member the leader. A newer leader may already exist.
    pub(crate) fn raft_leader_term(&self) -> Option<u64> {
        self.raft_leader_term
    }

    /// The time since which this member has been in uninterrupted contact with the current leader.
    pub(crate) fn contact_since(&self) -> Option<Duration> {
        self.contact.map(|(_, since)| since)
    }

    /// The error for a request that times out now. As in etcd, the error depends on the likely cause: the request began
    /// within two election timeouts before the current leader was elected, or contact with the leader was interrupted
    /// while the request was pending.
    pub(crate) fn timeout_error(&self, cx: &Context) -> RequestError {
        let begun = cx.now.saturating_sub(cx.config.request_timeout);
        let leader_was_lost = self.elected.is_some_and(|(_, at)| {
            let lost = at.saturating_sub(2 * cx.config.election_timeout);
            lost <= begun && begun < at
        });
        match self.contact {
            _ if leader_was_lost => RequestError::TimedOutLeaderLost,
            Some((_, since)) if since > begun => RequestError::TimedOutDisconnected,
            _ => RequestError::TimedOut,
        }
    }

    /// Whether this leader is currently withholding appends and snapshot chunks, so that the others can hold an
    /// election.
    pub(crate) fn is_silent(&self, cx: &Context) -> bool {
        let Some(since) = self.without_quorum_since else {
            return false;
        };
        let timeouts = (cx.now - since).as_nanos() / cx.config.election_timeout.as_nanos();
        SILENT.contains(&(timeouts % PERIOD))
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        kept.add("the leadership", self.contact.map(|(leader, _)| leader));
    }

    /// A new leader sends no heartbeat at once: the first entry of its term makes it known.
    fn schedule_heartbeats(&mut self, cx: &Context, status: &RaftStatus) {
        let has_followers = status.membership.membership().nodes().nth(1).is_some();
        let next = self.next_heartbeat;
        self.next_heartbeat = (self.raft_leader_term.is_some() && has_followers)
            .then(|| next.unwrap_or(cx.now + cx.config.heartbeat));
    }

    fn is_in_contact(&mut self, cx: &Context, status: &RaftStatus, leader: u64) -> bool {
        let last = self.last_contact(cx, status, leader);
        if leader == cx.id && status.is_only_voter(cx.id) {
            return true;
        }
        let until = last.map(|at| at + cx.config.election_timeout);
        self.contact_until = until.filter(|until| *until > cx.now);
        self.contact_until.is_some()
    }

    /// When a message last showed that this leader leads. None if there was none since this member started.
    fn last_contact(&mut self, cx: &Context, status: &RaftStatus, leader: u64) -> Option<Duration> {
        if leader != cx.id {
            let heard = self.heard.filter(|(term, _)| *term == status.term);
            return heard.map(|(_, at)| at);
        }
        // A new leader has the votes of a quorum.
        let (_, since) = *match &mut self.led {
            Some(led) if led.0 == status.term => led,
            led => led.insert((status.term, cx.now)),
        };
        Some(status.quorum_answered.map_or(since, |at| at.max(since)))
    }
}

/// Whether a message makes its receiver believe that the sender leads.
pub(crate) fn is_sent_by_leader(message: &PeerMessage) -> bool {
    matches!(message.kind(), MessageKind::Append | MessageKind::Chunk)
}
