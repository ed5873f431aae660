//! What a member in trouble and its leader tell each other, and what each of them then refuses or gives up.

use super::quorum::{evidence_time, has_sound_quorum, notice_of};
use crate::config::MemoryShares;
use crate::member::Member;
use crate::member::requests::pending_proposals::Proposer;
use crate::raft::message::{Forwarded, Notice, Outlook, PeerMessage};
use crate::raft::metrics;
use crate::raft::network::{Reply, Request};

impl Member {
    pub(in crate::member) fn handle_memory(&mut self, shares: MemoryShares) {
        self.cx.config.set_memory(shares);
        self.cx.state_machine.borrow_mut().memory = shares;
        self.storage
            .log_compaction
            .set_limits(self.cx.config.limits);
        self.storage
            .snapshot_install
            .set_values(self.cx.config.values);
    }

    /// Brings the trouble up to date, and what this member publishes about its disks.
    pub(in crate::member) fn find_trouble(&mut self) {
        let is_leader = self.cluster.check_quorum.raft_leader_term().is_some();
        let drop_out = &mut self.cluster.drop_out;
        let has_broken_disk = drop_out.poll(&self.cx, &self.storage.checkpoints, is_leader);
        if let Some(attributes) = &mut self.cx.config.attributes {
            attributes.has_broken_disk = has_broken_disk;
            attributes.disk_quota_bytes = drop_out.room().map_or(0, |it| it.quota_bytes);
        }
    }

    /// The leader's work. Returns whether it has handed over or proposed something.
    pub(in crate::member) fn poll_drop_out(&mut self) -> bool {
        let cx = &self.cx;
        let Some(since) = self
            .cluster
            .check_quorum
            .led_since()
            .filter(|_| cx.is_leader())
        else {
            return false;
        };
        if self.cluster.drop_out.should_hand_over(cx)
            && has_sound_quorum(cx, Some(cx.id))
            && self.requests.leader_transfer.resign(cx)
        {
            self.cluster.drop_out.handed_over_at = Some(cx.now);
            return true;
        }
        // A new leader has yet to hear from its followers.
        let is_due = match self.cluster.check_quorum.next_heartbeat() {
            Some(_) => {
                self.cluster.check_quorum.is_at_heartbeat(cx)
                    && cx.now >= since + cx.config.election_timeout
            }
            None => !cx.published.cluster.absent.is_empty(),
        };
        let is_due = is_due && !self.requests.leader_transfer.has_transferred(cx.term());
        let Some(request) = is_due.then(|| self.cluster.absences.poll(cx)).flatten() else {
            return false;
        };
        self.requests
            .proposals
            .propose(cx, Proposer::Absences, request);
        true
    }

    /// Returns whether this member refuses a request because of its trouble. The call has then been handled.
    pub(in crate::member) fn refuses_in_trouble(
        &mut self,
        (from, call): (u64, u64),
        request: &Request,
    ) -> bool {
        let condition = self.condition();
        let (cx, drop_out) = (&self.cx, &mut self.cluster.drop_out);
        let is_heartbeat = matches!(request, Request::Append(it) if it.entries.is_empty());
        if is_heartbeat {
            drop_out.handle_heartbeat(cx);
        }
        let (leader, is_refused) = match request {
            // A former leader without its files must learn of its successor.
            Request::Append(it) | Request::AppendInOrder(it) => (
                Some(it.vote),
                drop_out.is_out || drop_out.has_lost_files() && !is_heartbeat,
            ),
            Request::Chunk(it) => (
                Some(it.vote()),
                condition.has_dropped_out && !drop_out.wants_snapshot(cx),
            ),
            Request::Vote(_) | Request::PreVote(_) | Request::Transfer(_) => {
                (None, !condition.may_vote())
            }
            _ => return false,
        };
        // A deposed leader must be told so.
        let is_deposed = || leader.is_some_and(|it| it < metrics::vote(&cx.raft));
        if let Request::Chunk(chunk) = request
            && !is_refused
            && !is_deposed()
        {
            drop_out.handle_chunk(cx, chunk);
        }
        if !is_refused || is_deposed() {
            return false;
        }
        let reply = Reply::Failed("this member has dropped out".into());
        cx.outbox.borrow_mut().reply(from, call, reply);
        if leader.is_some() {
            self.cluster.election_timer.handle_leader_message(cx);
            self.send_notice(from);
        }
        true
    }

    /// What this member has to tell a leader. `None` if a quorum can count on it.
    pub(in crate::member) fn notice(&self) -> Option<Notice> {
        let condition = self.condition();
        condition.is_degraded.then(|| Notice {
            takes_entries: condition.takes_entries(),
            wants_snapshot: self.cluster.drop_out.wants_snapshot(&self.cx),
        })
    }

    pub(in crate::member) fn send_notice(&mut self, leader: u64) {
        if let Some(notice) = self.notice() {
            self.cx.send(leader, 0, Forwarded::Notice(notice));
        }
    }

    pub(in crate::member) fn handle_notice(&mut self, from: u64, notice: Notice) {
        let cx = &self.cx;
        let Some(since) = self.cluster.check_quorum.led_since() else {
            return;
        };
        let until = cx.now + evidence_time(cx);
        cx.update_link(from, |it| it.notice = Some((notice, until)));
        if notice.wants_snapshot {
            self.storage.value_repair.send_snapshot(cx, from);
        }
        // A new leader that has not heard from the others yet must not call a member back.
        let outlook = self.outlook();
        if outlook.has_quorum || cx.now >= since + evidence_time(cx) {
            self.send_outlook(from, outlook);
        }
    }

    pub(in crate::member) fn handle_outlook(&mut self, term: u64, outlook: Outlook) {
        if term >= metrics::vote(&self.cx.raft).leader_id.term {
            self.cluster
                .drop_out
                .handle_outlook(&self.cx, term, outlook);
            if self.cluster.drop_out.may_be_replaced(&self.cx) {
                self.retire_if_managed(false);
            }
        }
    }

    /// Returns whether a message of raft is worth sending. The receiver of a snapshot first learns its size.
    pub(in crate::member) fn prepare_sending(&mut self, to: u64, message: &PeerMessage) -> bool {
        if message.chunk_number() == Some(0) {
            self.send_outlook(to, self.outlook());
        }
        message.entries().is_empty() || notice_of(&self.cx, to).is_none_or(|it| it.takes_entries)
    }

    fn outlook(&self) -> Outlook {
        Outlook {
            has_quorum: has_sound_quorum(&self.cx, self.notice().map(|_| self.cx.id)),
            usage: self.cx.published.usage,
            limits: self.cx.published.limits,
        }
    }

    fn send_outlook(&mut self, to: u64, outlook: Outlook) {
        if let Some(term) = self.cluster.check_quorum.raft_leader_term() {
            self.cx.send(to, 0, Forwarded::Outlook { term, outlook });
        }
    }
}
