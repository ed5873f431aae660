//! Promotes learners without a request: all of them if `--auto-promote-learners` is set, and otherwise those that the desired
//! list names.
//!
//! A learner has caught up if it replicates, within one round, all that was committed before that round (Raft thesis, section
//! 4.2.1). This protocol only decides when to try. Each attempt also has to pass the rules for a client's promotion.

use std::time::Duration;

use super::reconciler::is_listed;
use crate::member::context::Context;

/// Times a leader's attempts to promote its learners.
#[derive(Default)]
pub(crate) struct LearnerPromotion {
    /// When the current round ends, and the commit index at its start. A round lasts an election timeout. `None` unless this
    /// member leads and has a learner to promote.
    round: Option<(Duration, u64)>,
}

impl LearnerPromotion {
    /// Returns the learners to try now.
    pub(crate) fn poll(&mut self, cx: &Context) -> Vec<u64> {
        if !cx.is_leader() || candidates(cx).next().is_none() {
            self.round = None;
            return Vec::new();
        }
        if self.deadline().is_some_and(|at| at > cx.now) {
            return Vec::new();
        }
        let next = (cx.now + cx.config.election_timeout, cx.published.committed);
        let Some((_, committed)) = self.round.replace(next) else {
            return Vec::new();
        };
        let followers = cx.followers();
        let has_caught_up = |id: &u64| {
            followers.active.contains(id) && followers.matched.get(id) >= Some(&committed)
        };
        candidates(cx).filter(has_caught_up).collect()
    }

    /// When the next attempt is due.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.round.map(|(end, _)| end)
    }
}

/// The learners that should become voters, and have published their name. A member does that when it has started.
fn candidates(cx: &Context) -> impl Iterator<Item = u64> {
    let members = cx.published.committed_members.iter();
    let started = members.filter(|it| it.is_learner && !it.name.is_empty());
    let wanted = started.filter(|it| cx.config.auto_promote_learners || is_listed(cx, it));
    wanted.map(|it| it.id)
}
