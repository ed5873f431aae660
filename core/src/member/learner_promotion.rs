//! Promotes learners without a request, if `--auto-promote-learners` is set.
//!
//! This protocol only decides when to try, and which learners. Each attempt has to pass the same rules as a client's
//! promotion, so a learner that lags is not promoted until it has caught up.

use std::time::Duration;

use super::context::Context;

/// The pause before each attempt.
const INTERVAL: Duration = Duration::from_secs(1);

/// Times a leader's attempts to promote its learners.
#[derive(Default)]
pub(super) struct LearnerPromotion {
    /// `None` unless this member leads and has a learner to promote.
    next_attempt: Option<Duration>,
}

impl LearnerPromotion {
    /// Returns the learners to try now.
    pub(super) fn poll(&mut self, cx: &Context) -> Vec<u64> {
        let is_enabled = cx.config.auto_promote_learners && cx.is_leader();
        if !is_enabled || started_learners(cx).next().is_none() {
            self.next_attempt = None;
            return Vec::new();
        }
        if *self.next_attempt.get_or_insert(cx.now + INTERVAL) > cx.now {
            return Vec::new();
        }
        self.next_attempt = Some(cx.now + INTERVAL);
        started_learners(cx).collect()
    }

    /// When the next attempt is due.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.next_attempt
    }
}

/// The learners that have published their name, which a member does when it has started.
fn started_learners(cx: &Context) -> impl Iterator<Item = u64> {
    let members = cx.published.committed_members.iter();
    let started = members.filter(|it| it.is_learner && !it.name.is_empty());
    started.map(|it| it.id)
}
