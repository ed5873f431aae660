//! What a member in trouble and its leader tell each other, and what each of them then refuses.

use std::time::Duration;

use super::DropOut;
use super::quorum::{evidence_time, has_sound_quorum};
use crate::api::condition::Condition;
use crate::member::context::Context;
use crate::raft::message::{Forwarded, Notice, Outlook};
use crate::raft::metrics;
use crate::raft::network::Request;

impl DropOut {
    /// Returns whether this member refuses a request of raft because of its trouble.
    pub(crate) fn refuses(
        &mut self,
        cx: &Context,
        condition: Condition,
        request: &Request,
    ) -> bool {
        let is_heartbeat = matches!(request, Request::Append(it) if it.entries.is_empty());
        if is_heartbeat {
            self.handle_heartbeat(cx);
        }
        let (leader, is_refused) = match request {
            // A former leader without its files must learn of its successor.
            Request::Append(it) | Request::AppendInOrder(it) => (
                it.vote,
                self.is_out || self.has_lost_files() && !is_heartbeat,
            ),
            Request::Chunk(it) => (
                it.vote(),
                condition.has_dropped_out && !self.wants_snapshot(cx),
            ),
            Request::Vote(_) | Request::PreVote(_) | Request::Transfer(_) => {
                return !condition.may_vote();
            }
            _ => return false,
        };
        // A deposed leader must be told so.
        let is_deposed = || leader < metrics::vote(&cx.raft);
        if let Request::Chunk(chunk) = request
            && !is_refused
            && !is_deposed()
        {
            self.handle_chunk(cx, chunk);
        }
        is_refused && !is_deposed()
    }

    /// Tells the leader if a quorum cannot count on this member.
    pub(crate) fn send_notice(&self, cx: &mut Context, condition: Condition, leader: u64) {
        if condition.is_degraded {
            let notice = Notice {
                takes_entries: condition.takes_entries(),
                wants_snapshot: self.wants_snapshot(cx),
            };
            cx.send(leader, 0, Forwarded::Notice(notice));
        }
    }
}

/// Records the notice of a follower. Returns the outlook with which this member, which has led since `led_since`, answers it.
pub(crate) fn handle_notice(
    cx: &Context,
    condition: Condition,
    led_since: Duration,
    (from, notice): (u64, Notice),
) -> Option<Outlook> {
    let until = cx.now + evidence_time(cx);
    cx.update_link(from, |it| it.notice = Some((notice, until)));
    // A new leader that has not heard from the others yet must not call a member back.
    let outlook = outlook(cx, condition);
    (outlook.has_quorum || cx.now >= led_since + evidence_time(cx)).then_some(outlook)
}

/// What this leader tells a member in trouble, or one that is about to get a snapshot.
pub(crate) fn outlook(cx: &Context, condition: Condition) -> Outlook {
    Outlook {
        has_quorum: has_sound_quorum(cx, condition.is_degraded.then_some(cx.id)),
        usage: cx.published.usage,
        limits: cx.published.limits,
    }
}
