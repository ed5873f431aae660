//! Injects coincidences: three faults within one election timeout, right after a member has entered a new state.
//!
//! Scheduled faults are spread over the whole fault phase, so three of them rarely overlap, and almost never at such a
//! moment.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::mem::{Discriminant, discriminant};
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;

use super::lost_answer;
use super::schedule::{DiskError, Fault, FaultKind};
use crate::cluster::Cluster;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// A state that a member has just entered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    Elected,
    InstalledSnapshot,
    ChangesMembership,
    TruncatedLog,
    Restarted,
}

/// The state of the coincidences.
pub(crate) struct Coincidences {
    rng: RefCell<Rng>,
    /// None begins before this time, so that the cluster gets something done between them.
    not_before: Cell<Duration>,
    /// The faults of any origin that began within the last election timeout.
    recent: RefCell<VecDeque<(Duration, Discriminant<FaultKind>)>>,
}

impl Coincidences {
    /// Creates the state for the world with this seed.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: RefCell::new(Rng::new(seed, "coincidences")),
            not_before: Cell::default(),
            recent: RefCell::default(),
        }
    }
}

/// Called when a member has entered a state. Sometimes starts a coincidence.
pub(crate) fn entered(cluster: &Rc<Cluster>, id: u64, trigger: Trigger) {
    let (world, coincidences) = (&cluster.world, &cluster.coincidences);
    let rng = &mut *coincidences.rng.borrow_mut();
    // Rare triggers get higher odds, because they would otherwise hardly ever start a coincidence.
    let is_rare = matches!(trigger, Trigger::InstalledSnapshot | Trigger::TruncatedLog);
    let (odds, early) = match is_rare {
        true => (3 * world.coincidence_permille, PAUSE / 2),
        false => (world.coincidence_permille, Duration::ZERO),
    };
    // The scripted sequence needs a working cluster, which is most likely right after the first election.
    let is_first = coincidences.not_before.get().is_zero() && trigger == Trigger::Elected;
    let loses_answer = odds > 0
        && lost_answer::is_possible(cluster)
        && (is_first || !is_rare && rng.permille(300));
    let is_drawn = is_first && loses_answer || rng.permille(odds);
    if !cluster.faults_enabled.get() || now() + early < coincidences.not_before.get() || !is_drawn {
        return;
    }
    coincidences.not_before.set(now() + PAUSE);
    if loses_answer {
        let rng = Rng::new(rng.next_u64(), "lost answer");
        return drop(spawn_local(lost_answer::run(Rc::clone(cluster), rng)));
    }
    let (leader, serving) = (cluster.leader(), cluster.serving());
    let faults = draw(rng, world.election_ms, (id, leader), &serving, |it| {
        world.allows(it)
    });
    let situation = match trigger {
        Trigger::Elected => Situation::ThreeAfterElection,
        Trigger::InstalledSnapshot => Situation::ThreeAfterSnapshot,
        Trigger::ChangesMembership => Situation::ThreeInChange,
        Trigger::TruncatedLog => Situation::ThreeAfterTruncation,
        Trigger::Restarted => Situation::ThreeAfterRestart,
    };
    for (fault, number) in faults.into_iter().zip(1..) {
        let cluster = Rc::clone(cluster);
        spawn_local(async move {
            sleep(fault.at).await;
            if cluster.faults_enabled.get() {
                cluster.sometimes.saw_if(number == FAULTS, situation);
                super::run_fault(&cluster, &fault).await;
            }
        });
    }
}

/// Records the start of any fault, to count how often faults coincide.
pub(super) fn count(cluster: &Cluster, kind: &FaultKind) {
    let mut recent = cluster.coincidences.recent.borrow_mut();
    let since = now().saturating_sub(Duration::from_millis(cluster.world.election_ms));
    recent.retain(|(at, other)| *at >= since && *other != discriminant(kind));
    recent.push_back((now(), discriminant(kind)));
    cluster
        .sometimes
        .saw_if(recent.len() >= FAULTS, Situation::ThreeFaults);
}

/// Three faults of different kinds, in the order of their times, which count from now. Fewer if the world allows too few
/// kinds. They mostly hit the member itself or the leader.
fn draw(
    rng: &mut Rng,
    election_ms: u64,
    (id, leader): (u64, Option<u64>),
    serving: &[u64],
    allows: impl Fn(&Fault) -> bool,
) -> Vec<Fault> {
    let mut faults: Vec<Fault> = Vec::new();
    // Half of the coincidences are over before the member has left its state.
    let within_ms = [election_ms / 20, election_ms * 9 / 10][rng.index(2)];
    for _ in 0..TRIES {
        let mut member = || match rng.index(3) {
            0 => id,
            1 => leader.unwrap_or(id),
            _ => serving
                .get(rng.index(serving.len().max(1)))
                .copied()
                .unwrap_or(id),
        };
        let (one, other) = (member(), member());
        let kind = match rng.index(11) {
            0 if serving.len() > 1 => FaultKind::Split(vec![one]),
            1 if one != other => FaultKind::OneWay(one, other),
            2 if one != other => FaultKind::HoldMessages(one, other),
            3 => FaultKind::PowerLoss(one),
            4 => FaultKind::LogWriteFails(one, DiskError::ALL[rng.index(3)]),
            5 => FaultKind::CheckpointsFail(one),
            6 => FaultKind::SlowDisk(one, rng.between(5, 60)),
            7 => FaultKind::HungDisk(one),
            8 => FaultKind::Pause(one),
            9 => FaultKind::Suspend(one),
            10 => FaultKind::Transfer(one),
            _ => continue,
        };
        let fault = Fault {
            number: 0,
            at: Duration::from_millis(rng.between(0, within_ms)),
            duration: Duration::from_millis(rng.between(election_ms / 10, election_ms * 5 / 2)),
            kind,
        };
        let is_new = faults
            .iter()
            .all(|it| discriminant(&it.kind) != discriminant(&fault.kind));
        if is_new && allows(&fault) && faults.len() < FAULTS {
            faults.push(fault);
        }
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}

const FAULTS: usize = 3;
const TRIES: usize = 40;
/// About twice as long as a coincidence lasts.
const PAUSE: Duration = Duration::from_secs(6);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn any_three_kinds_meet_within_an_election_timeout() {
        let mut rng = Rng::new(1, "test");
        let mut triples = BTreeSet::new();
        for _ in 0..10_000 {
            let faults = draw(&mut rng, 1000, (2, Some(1)), &[1, 2, 3], |_| true);
            assert!(faults.iter().all(|it| it.at < Duration::from_secs(1)));
            let name = |it: &Fault| format!("{:?}", discriminant(&it.kind));
            let kinds: BTreeSet<String> = faults.iter().map(name).collect();
            assert_eq!(kinds.len(), 3);
            triples.insert(kinds);
        }
        assert_eq!(triples.len(), 11 * 10 * 9 / 6);
    }
}
