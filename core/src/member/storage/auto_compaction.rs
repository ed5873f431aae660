//! Auto compaction: decides when the leader compacts the key history, and up to which revision.
//!
//! The decision depends on the local clock, so it only results in a proposal. Only a log entry moves the compact
//! revision.

use std::collections::VecDeque;
use std::time::Duration;

use metastore_proto::etcdserverpb::CompactionRequest;

use crate::api::error::{KvError, RequestError};
use crate::api::response::CommandResponse;
use crate::config::AutoCompaction;
use crate::member::context::Context;

/// The auto compaction schedule. Only the leader proposes compactions, but followers sample revisions too, so that a
/// new leader knows how old each revision is.
pub(crate) struct AutoCompactor {
    policy: AutoCompaction,
    /// When to check next. None if auto compaction is off.
    next_check: Option<Duration>,
    /// No compaction before this time.
    not_before: Duration,
    /// The revision at each check within the retention, and at the last one before it.
    samples: VecDeque<(Duration, i64)>,
    /// A proposed compaction has no result yet.
    is_running: bool,
}

/// What a check needs to know of the store.
#[derive(Debug, Clone, Copy)]
struct Revisions {
    newest: i64,
    compacted: i64,
}

/// The longest time between two periodic compactions.
const PERIOD_MAX: Duration = Duration::from_secs(3600);

/// Checks per period.
const CHECKS: u32 = 10;

/// The time between two compactions by number of revisions.
const REVISIONS_PERIOD: Duration = Duration::from_secs(300);

impl AutoCompactor {
    pub(crate) fn new(policy: AutoCompaction, now: Duration) -> Self {
        let (next_check, not_before) = match policy {
            AutoCompaction::Off => (None, now),
            AutoCompaction::Periodic(retention) => (Some(now), now.saturating_add(retention)),
            AutoCompaction::Revisions(_) => (Some(now + REVISIONS_PERIOD), now),
        };
        Self {
            policy,
            next_check,
            not_before,
            samples: VecDeque::new(),
            is_running: false,
        }
    }

    /// Returns the compaction to propose, if one is due.
    pub(crate) fn poll(&mut self, cx: &Context) -> Option<CompactionRequest> {
        let view = &cx.published.view;
        let revisions = Revisions {
            newest: view.revision(),
            compacted: view.compact_revision(),
        };
        // A new leader may have a compaction of its predecessor in its log that the view does not show yet.
        let leads = cx.is_leader() && cx.state_machine.borrow().has_applied_term(cx.term());
        let revision = self.check(cx.now, leads, revisions)?;
        Some(CompactionRequest {
            revision,
            physical: false,
        })
    }

    /// Handles the result of a proposed compaction. A failed compaction is proposed again at the next check. If the
    /// revision has already been compacted in the meantime, that counts as success.
    pub(crate) fn handle_result(
        &mut self,
        cx: &Context,
        result: &Result<CommandResponse, RequestError>,
    ) {
        let succeeded = matches!(result, Ok(_) | Err(RequestError::Kv(KvError::Compacted)));
        self.finish(cx.now, succeeded);
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.next_check
    }

    fn check(&mut self, now: Duration, is_leader: bool, revisions: Revisions) -> Option<i64> {
        if self.next_check.is_none_or(|at| at > now) {
            return None;
        }
        let revision = match self.policy {
            AutoCompaction::Off => None,
            AutoCompaction::Periodic(retention) => {
                self.next_check = Some(now + period(retention) / CHECKS);
                self.sample(now, retention, revisions.newest);
                let (at, revision) = *self.samples.front()?;
                (now.saturating_sub(at) >= retention).then_some(revision)
            }
            AutoCompaction::Revisions(kept) => {
                self.next_check = Some(now + REVISIONS_PERIOD);
                let kept = i64::try_from(kept).ok();
                kept.map(|kept| revisions.newest.saturating_sub(kept))
            }
        };
        let revision = revision.filter(|revision| *revision > revisions.compacted.max(0))?;
        if !is_leader || self.is_running || now < self.not_before {
            return None;
        }
        self.is_running = true;
        Some(revision)
    }

    fn finish(&mut self, now: Duration, succeeded: bool) {
        self.is_running = false;
        if let (true, AutoCompaction::Periodic(retention)) = (succeeded, self.policy) {
            // Checks are a tenth of a period apart and not exact: the check one period from now must not come too early.
            self.not_before = now + period(retention) - period(retention) / CHECKS / 2;
        }
    }

    /// Adds a sample and drops those that are older than the newest one outside the retention.
    fn sample(&mut self, now: Duration, retention: Duration, revision: i64) {
        self.samples.push_back((now, revision));
        let is_outside = |(at, _): &(Duration, i64)| now.saturating_sub(*at) >= retention;
        while self.samples.get(1).is_some_and(is_outside) {
            self.samples.pop_front();
        }
    }
}

fn period(retention: Duration) -> Duration {
    retention.min(PERIOD_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;

    /// A store that gains one revision per second, and its compactions.
    struct Scene {
        compactor: AutoCompactor,
        now: Duration,
        is_leader: bool,
        writes: bool,
        revision: i64,
        compact_revision: i64,
        compactions: Vec<(u64, i64)>,
    }

    impl Scene {
        fn new(policy: AutoCompaction) -> Self {
            Self {
                compactor: AutoCompactor::new(policy, Duration::ZERO),
                now: Duration::ZERO,
                is_leader: true,
                writes: true,
                revision: 1,
                compact_revision: -1,
                compactions: Vec::new(),
            }
        }

        fn pass(&mut self, seconds: u64) {
            let end = self.now + Duration::from_secs(seconds);
            loop {
                self.check();
                let Some(at) = self.compactor.deadline().filter(|at| *at <= end) else {
                    break;
                };
                self.go_to(at);
            }
            self.go_to(end);
        }

        fn go_to(&mut self, at: Duration) {
            let passed = i64::try_from((at - self.now).as_secs()).expect("a short time");
            self.revision += if self.writes { passed } else { 0 };
            self.now = at;
        }

        fn check(&mut self) {
            let revisions = Revisions {
                newest: self.revision,
                compacted: self.compact_revision,
            };
            if let Some(revision) = self.compactor.check(self.now, self.is_leader, revisions) {
                self.compactions.push((self.now.as_secs(), revision));
                self.compact_revision = revision;
                self.compactor.finish(self.now, true);
            }
        }
    }

    #[test]
    fn a_long_retention_compacts_every_hour() {
        let mut scene = Scene::new(AutoCompaction::Periodic(Duration::from_secs(3 * HOUR)));
        scene.pass(5 * HOUR);
        let hour = i64::try_from(HOUR).expect("small");
        assert_eq!(
            scene.compactions,
            [
                (3 * HOUR, 1),
                (4 * HOUR, 1 + hour),
                (5 * HOUR, 1 + 2 * hour)
            ]
        );
    }

    #[test]
    fn a_short_retention_compacts_once_per_retention() {
        let mut scene = Scene::new(AutoCompaction::Periodic(Duration::from_secs(600)));
        scene.pass(1800);
        assert_eq!(scene.compactions, [(600, 1), (1200, 601), (1800, 1201)]);
    }

    #[test]
    fn a_number_of_revisions_is_kept_every_five_minutes() {
        let mut scene = Scene::new(AutoCompaction::Revisions(500));
        scene.pass(900);
        assert_eq!(scene.compactions, [(600, 101), (900, 401)]);
    }

    #[test]
    fn nothing_is_compacted_without_new_revisions() {
        for policy in [
            AutoCompaction::Periodic(Duration::from_secs(600)),
            AutoCompaction::Revisions(10),
        ] {
            let mut scene = Scene::new(policy);
            scene.pass(1200);
            scene.writes = false;
            scene.pass(1200);
            let before = scene.compactions.len();
            scene.pass(HOUR);
            assert_eq!(scene.compactions.len(), before, "{policy:?}");
            scene.writes = true;
            scene.pass(1200);
            assert!(scene.compactions.len() > before, "{policy:?}");
        }
    }

    #[test]
    fn a_follower_proposes_nothing_and_knows_the_past_once_it_leads() {
        let mut scene = Scene::new(AutoCompaction::Periodic(Duration::from_secs(600)));
        scene.is_leader = false;
        scene.pass(1500);
        assert!(scene.compactions.is_empty());
        scene.is_leader = true;
        scene.pass(60);
        assert_eq!(scene.compactions, [(1560, 961)]);
    }

    #[test]
    fn a_failed_compaction_is_proposed_again_at_the_next_check() {
        let mut scene = Scene::new(AutoCompaction::Periodic(Duration::from_secs(600)));
        let revisions = Revisions {
            newest: 1000,
            compacted: -1,
        };
        scene.pass(599);
        let check = |scene: &mut Scene, seconds| {
            let now = Duration::from_secs(seconds);
            scene.compactor.check(now, true, revisions)
        };
        assert_eq!(check(&mut scene, 600), Some(1));
        assert_eq!(check(&mut scene, 660), None, "one is running");
        scene.compactor.finish(Duration::from_secs(670), false);
        assert_eq!(check(&mut scene, 719), None);
        assert_eq!(check(&mut scene, 720), Some(121));
    }

    #[test]
    fn the_samples_are_bounded() {
        let mut scene = Scene::new(AutoCompaction::Periodic(Duration::from_secs(24 * HOUR)));
        scene.pass(100 * HOUR);
        assert!(scene.compactor.samples.len() <= 242);
    }

    #[test]
    fn off_is_off() {
        let scene = Scene::new(AutoCompaction::Off);
        assert_eq!(scene.compactor.deadline(), None);
    }
}
