//! A leader keeps its schedule of corruption checks, and falls silent without a quorum. A corrupt member campaigns only
//! when nobody else has become the leader for a long time.

use std::time::Duration;

use metastore_core::member::{Input, Member, Output, Report};
use metastore_core::raft::MessageKind;

use super::{Monitor, Step, Verdict};

/// The election timeouts without a leader after which a corrupt member may campaign.
const GRACE_TIMEOUTS: u32 = 4;

#[derive(Default)]
pub(super) struct Leadership {
    /// When this leader must begin its next corruption check, and when it began the last one.
    next_check: Option<Duration>,
    last_check: Option<Duration>,
    /// Since when this member has named no leader, and whether it has asked for votes since.
    leaderless: Option<(Duration, bool)>,
    /// Since when it has lacked a quorum in the term that it leads.
    without_quorum: Option<Duration>,
    /// The last term in which it has handed over or had a stalled WAL. Both suspend the rule about silence.
    exempt_term: u64,
    is_corrupt: bool,
    /// Whether it has sent entries or a heartbeat in this step.
    has_appended: bool,
    /// When it first led, and whether any peer has ever sent it hashes.
    first_led: Option<Duration>,
    has_hashes: bool,
    /// Whether it has sent a snapshot in this step without giving any peer the time to compare hashes.
    has_sent_unverified: bool,
    /// Whether it has begun a snapshot with too few voters for a comparison. That one goes on when more are added.
    has_begun_alone: bool,
}

impl Monitor for Leadership {
    fn input(&mut self, _: &Step<'_>, input: &Input) {
        self.has_hashes |=
            matches!(input, Input::Peer { message, .. } if message.kind() == MessageKind::Compare);
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        let Step {
            config,
            now,
            published,
            ..
        } = *step;
        match output {
            Output::Report(Report::Corrupt { .. }) => self.is_corrupt = true,
            Output::Report(Report::CorruptionCleared) => self.is_corrupt = false,
            Output::Publish(new) => {
                if new.wal_stalled_for.is_some() {
                    self.exempt_term = new.term;
                }
                if (new.term, new.leader) != (published.term, published.leader) {
                    let has_lost_quorum =
                        new.term == published.term && published.leader == Some(config.id);
                    (self.next_check, self.last_check, self.without_quorum) =
                        (None, None, has_lost_quorum.then_some(now));
                    self.leaderless = self
                        .leaderless
                        .or(Some((now, false)))
                        .filter(|_| new.leader.is_none());
                    if new.leader == Some(config.id) {
                        self.next_check = config.comparison_interval.map(|it| now + it);
                    }
                }
            }
            Output::Send { message, .. } => match message.kind() {
                MessageKind::Append => self.has_appended = true,
                MessageKind::Chunk => {
                    self.has_sent_unverified = !self.has_hashes
                        && self
                            .first_led
                            .is_some_and(|at| now < at + config.election_timeout)
                }
                MessageKind::Transfer => self.exempt_term = published.term,
                MessageKind::Compare if published.leader == Some(config.id) => {
                    self.next_check = config.comparison_interval.map(|it| now + it);
                    let pause = self.last_check.replace(now).map(|at| now - at);
                    ensure!(
                        pause.is_none_or(|it| it.is_zero() || it >= config.election_timeout / 2),
                        "it begins another corruption check after {pause:?}"
                    );
                }
                MessageKind::Vote if self.is_corrupt => {
                    let waited = self.leaderless.map_or(Duration::ZERO, |it| now - it.0);
                    ensure!(
                        waited >= GRACE_TIMEOUTS * config.election_timeout,
                        "it is corrupt, but campaigns after only {waited:?} without a leader"
                    );
                    self.leaderless = self.leaderless.map(|it| (it.0, true));
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, member: &Member) -> Verdict {
        let Step {
            config,
            now,
            published,
            ..
        } = *step;
        let timeouts_since =
            |at: Duration| (now - at).as_nanos() / config.election_timeout.as_nanos();
        if std::mem::take(&mut self.has_appended) && self.exempt_term != published.term {
            // It is silent in the second and third of every six election timeouts.
            let timeouts = self.without_quorum.map_or(0, timeouts_since);
            ensure!(
                !matches!(timeouts % 6, 1 | 2),
                "it prevents an election, {timeouts} election timeouts after it has lost its quorum"
            );
        }
        if self.is_corrupt
            && let Some((since, false)) = self.leaderless
        {
            let votes = published
                .committed_members
                .iter()
                .any(|it| it.id == config.id && !it.is_learner);
            ensure!(
                !votes
                    || member.inspect().leads()
                    || timeouts_since(since) < u128::from(2 * GRACE_TIMEOUTS),
                "it is corrupt and never campaigns, although there is no leader"
            );
        }
        if self.first_led.is_none() && member.inspect().leads() {
            self.first_led = Some(now);
        }
        if std::mem::take(&mut self.has_sent_unverified) {
            let (applied, newest) = member.inspect().memberships();
            let mut configs = [&applied, &newest]
                .into_iter()
                .flat_map(|it| it.membership().get_joint_config());
            ensure!(
                self.has_begun_alone || configs.any(|it| it.len() < 3),
                "it sends a snapshot that no other voter could verify yet"
            );
            self.has_begun_alone = true;
        }
        // Without a receiver or an applied entry, a check sends nothing.
        if self.is_corrupt || published.members.len() < 2 || published.applied == 0 {
            self.next_check = None;
        }
        ensure!(
            self.next_check.is_none_or(|at| at > now),
            "it skips a corruption check"
        );
        Ok(())
    }

    fn deadline(&self, _: &Step<'_>) -> Option<(Duration, &'static str)> {
        Some((self.next_check?, "begin a corruption check"))
    }
}
