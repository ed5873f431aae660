//! A member closes only on current evidence that the others serve, and lets its clients go when it knows that it should.

use std::time::Duration;

use metastore_core::api::{self, condition::ClientPolicy};
use metastore_core::member::{Input, Member, Output};
use metastore_core::raft::message::{Body, Forwarded};

use super::{Monitor, Step, Verdict};

#[derive(Default)]
pub(super) struct Condition {
    /// When a peer last said that the others serve.
    others_served: Option<Duration>,
    /// Since when the member has had no leader, and has heard nothing at all.
    isolated_since: Option<Duration>,
}

/// Whether one of the rules against a split brain closes the member, which needs no word of its peers.
fn is_withheld(condition: api::condition::Condition) -> bool {
    condition.is_fenced || condition.awaits_majority
}

impl Monitor for Condition {
    fn input(&mut self, step: &Step<'_>, input: &Input) {
        if let Input::Peer { message, .. } = input {
            self.isolated_since = None;
            if let Body::Forwarded(Forwarded::InquiryAnswer {
                others_serve: true, ..
            }) = message.body
            {
                self.others_served = Some(step.now);
            }
        }
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        if let Output::Publish(new) = output
            && new.condition.is_closed()
            && !step.published.condition.is_closed()
        {
            let reason = new.condition.reason();
            ensure!(
                is_withheld(new.condition) || self.others_served.is_some(),
                "it closes for the reason {reason:?}, but nobody has said that the others serve"
            );
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, member: &Member) -> Verdict {
        let (published, condition) = (step.published, step.published.condition);
        let needs_others = || {
            let (_, newest) = member.inspect().memberships();
            newest
                .membership()
                .voter_ids()
                .any(|id| id != step.config.id)
        };
        let is_isolated = published.leader.is_none()
            && condition.clients == ClientPolicy::Serve
            && published.members.len() > 1
            && needs_others();
        self.isolated_since = is_isolated.then(|| self.isolated_since.unwrap_or(step.now));
        // A step may end before its last round.
        if is_withheld(condition) || member.poll_timeout() == Some(step.now) {
            return Ok(());
        }
        ensure!(
            condition.clients == ClientPolicy::Serve || published.leader != Some(step.config.id),
            "it leads, but turns its clients away: {condition:?}"
        );
        ensure!(
            condition.clients != ClientPolicy::PassOn || condition.reason().is_some(),
            "it passes calls on without a reason"
        );
        Ok(())
    }

    fn deadline(&self, step: &Step<'_>) -> Option<(Duration, &'static str)> {
        let (condition, timeout) = (step.published.condition, step.config.election_timeout);
        let is_closed = condition.is_closed() && !is_withheld(condition);
        let opens = self
            .others_served
            .filter(|_| is_closed)
            .map(|at| (at + 4 * timeout, "open, because its evidence has ended"));
        let passes_on = self
            .isolated_since
            .map(|at| (at + 2 * timeout, "pass calls on, because it hears nobody"));
        opens.into_iter().chain(passes_on).min()
    }
}
