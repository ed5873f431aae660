//! A member names a leader only while it is in contact, and looks for its peers while it has none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metastore_core::member::{Input, Member, Output};
use metastore_core::raft::MessageKind;
use metastore_core::raft::disk_op::DiskOp;

use super::{Monitor, Step, Verdict};

#[derive(Default)]
pub(super) struct Contact {
    /// When each peer last sent entries, a heartbeat or a chunk.
    heard: BTreeMap<u64, Duration>,
    /// The member holds the messages of a new peer until the write with this ticket has stored its directory id.
    holds_until: Option<u64>,
    stores_directories: bool,
    /// The peers whose messages may be held. One of them may have become a stranger when its turn comes.
    held: BTreeSet<u64>,
    /// Whether held messages are handled in this step.
    is_releasing: bool,
    leaderless_since: Option<Duration>,
    /// When it last asked its peers for the member list.
    asked: Option<Duration>,
    /// Whether a stranger or a removal notice has ever given it a reason to ask while it has a leader.
    has_doubts: bool,
    /// An unknown sender that claims to lead, and since when, until the member has asked its peers about it.
    stranger: Option<(u64, Duration)>,
    /// Those that this follower has asked in this step, although its last view does not list them.
    unlisted_receivers: Vec<u64>,
}

impl Contact {
    /// When a follower must stop naming its leader.
    fn expiry(&self, step: &Step<'_>) -> Option<Duration> {
        let leader = step.published.leader.filter(|it| *it != step.config.id)?;
        Some(
            self.heard
                .get(&leader)
                .map_or(Duration::ZERO, |at| *at + step.config.election_timeout),
        )
    }

    /// When a member without a leader must ask for the member list, because it may have been removed.
    fn next_question(&self, step: &Step<'_>) -> Option<Duration> {
        Some(
            self.leaderless_since?.max(self.asked.unwrap_or_default())
                + step.config.election_timeout,
        )
    }
}

impl Monitor for Contact {
    fn input(&mut self, step: &Step<'_>, input: &Input) {
        if let Input::Peer {
            from,
            directory,
            message,
        } = input
        {
            self.held.insert(*from);
            let is_stranger = step.published.members.iter().all(|it| it.id != *from);
            let is_handled = step.published.wal_stalled_for.is_none()
                && step.published.applied > 0
                && *directory != 0;
            if is_stranger
                && is_handled
                && message.kind() == MessageKind::Append
                && self.asked != Some(step.now)
            {
                self.stranger.get_or_insert((*from, step.now));
            }
            self.has_doubts |= is_stranger || message.kind() == MessageKind::RemovalNotice;
        }
        match input {
            Input::Peer { from, message, .. }
                if matches!(message.kind(), MessageKind::Append | MessageKind::Chunk) =>
            {
                self.heard.insert(*from, step.now);
            }
            Input::Written { up_to, .. } if self.holds_until.is_some() => {
                self.heard.values_mut().for_each(|at| *at = step.now);
                self.is_releasing = true;
                self.holds_until.take_if(|ticket| *ticket <= *up_to);
            }
            _ => {}
        }
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        if let Output::Publish(published) = output {
            let is_listed = |id: &u64| published.members.iter().any(|it| it.id == *id);
            self.has_doubts |= self.is_releasing && !self.held.iter().all(is_listed);
        }
        match output {
            Output::Disk(DiskOp::Directories(_)) => self.stores_directories = true,
            Output::Disk(DiskOp::Write { ticket, .. }) if self.stores_directories => {
                (self.holds_until, self.stores_directories) = (Some(*ticket), false);
            }
            Output::Publish(published) if published.leader.is_some() => {
                self.leaderless_since = None
            }
            Output::Send { to, message } if message.kind() == MessageKind::ListMembers => {
                self.stranger = None;
                if self.expiry(step).is_some()
                    && step.published.members.iter().all(|it| it.id != *to)
                {
                    self.unlisted_receivers.push(*to);
                }
                let is_due = self.next_question(step).is_some_and(|at| at <= step.now)
                    || self.asked == Some(step.now);
                ensure!(
                    is_due || self.has_doubts,
                    "it asks for the member list without a reason"
                );
                let pause = self.asked.replace(step.now).map(|at| step.now - at);
                ensure!(
                    pause.is_none_or(|it| it.is_zero() || it >= step.config.election_timeout / 4),
                    "it asks for the member list again after {pause:?}"
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, member: &Member) -> Verdict {
        self.is_releasing = false;
        if self.holds_until.is_none() {
            self.held.clear();
        }
        // The last view may still list a member whose removal is in the log. That member is no longer asked.
        let (applied_at, newest_at) = member.inspect().memberships_at();
        let changing = (applied_at != newest_at).then(|| member.inspect().memberships());
        let is_leaving = |id: &u64| {
            changing.as_ref().is_some_and(|(applied, newest)| {
                applied.membership().get_node(id).is_some()
                    && newest.membership().get_node(id).is_none()
            })
        };
        let mut listed = step.published.members.iter().map(|it| it.id);
        let has_peers = listed.any(|id| id != step.config.id && !is_leaving(&id));
        // Without peers, its questions cannot be seen.
        self.has_doubts |= !has_peers;
        let is_known = |id: &u64| {
            let memberships: [_; 2] = member.inspect().memberships().into();
            memberships
                .iter()
                .any(|it| it.membership().get_node(id).is_some())
                || member.state_view().removed.contains(id)
        };
        self.stranger.take_if(|(id, _)| !has_peers || is_known(id));
        for id in self.unlisted_receivers.drain(..) {
            ensure!(
                is_known(&id),
                "it asks the stranger {id} for the member list although it has a leader"
            );
        }
        let since = self.leaderless_since.unwrap_or(step.now);
        self.leaderless_since = (has_peers && step.published.leader.is_none()).then_some(since);
        ensure!(
            self.expiry(step).is_none_or(|at| at > step.now),
            "its leader is {:?}, from which it has not heard for an election timeout",
            step.published.leader
        );
        Ok(())
    }

    fn deadline(&self, step: &Step<'_>) -> Option<(Duration, &'static str)> {
        let expiry = self
            .expiry(step)
            .map(|at| (at, "report that its leader is silent"));
        let soon = self
            .stranger
            .map(|(_, since)| since + step.config.election_timeout / 4);
        let question = soon
            .or(self.next_question(step))
            .map(|at| (at, "ask for the member list"));
        expiry.into_iter().chain(question).min()
    }
}
