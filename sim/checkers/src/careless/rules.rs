//! The guarantees of `docs/operating/split-brain.md`, in terms of what an operator can see.

use std::collections::BTreeMap;

use metastore_core::api::history::History;

use super::operator::{Operator, name};
use super::{MACHINES, PRODUCTION_MACHINES, Site, Status};
use crate::Failure;

/// The election timeouts within which one cluster must be left.
const CONFLICT_TIMEOUTS: u32 = 10;

/// The election timeouts in which a cluster must reach its list. Members join one at a time.
const SETTLE_TIMEOUTS: u32 = 60;

/// The history that each force has left, by the history that it has begun.
pub(super) type Forks = BTreeMap<History, History>;

/// Checks that nothing automatic has given up an acknowledged write.
pub(super) fn keeps_writes(operator: &mut Operator<'_, impl Site>) -> Result<(), Failure> {
    // A member may be between its old files and its new ones.
    operator.within(0, |operator| {
        let kept = operator.kept_writes();
        let lost = Vec::from_iter(operator.owed.difference(&kept));
        match lost.is_empty() {
            true => Ok(()),
            false => Err(Failure::new(
                "kept-writes",
                format!("no member has the acknowledged writes {lost:?}"),
            )),
        }
    })
}

/// Checks that no copy in the lab has taken the place of a member of `history`.
pub(super) fn keeps_copies_out(
    operator: &mut Operator<'_, impl Site>,
    history: History,
) -> Result<(), Failure> {
    for machine in PRODUCTION_MACHINES..MACHINES {
        let takes_part =
            |it: &Status| it.history == history && it.leader.is_some() && it.voters.len() > 1;
        if operator
            .site
            .status(machine)
            .is_some_and(|it| takes_part(&it))
        {
            let details = format!("the copy on machine {machine} has a leader");
            return Err(Failure::new("own-address", details));
        }
    }
    Ok(())
}

/// Checks for a while that these machines acknowledge no write, unless their voters are a majority of their list. They must come
/// from a force or a restore, and must have had their present list ever since.
pub(super) fn awaits_majority(
    operator: &mut Operator<'_, impl Site>,
    machines: &[usize],
    timeouts: usize,
) -> Result<(), Failure> {
    for _ in 0..timeouts {
        for &machine in machines {
            if operator.put(machine).is_some()
                && let Some(status) = operator.site.status(machine).filter(|it| !has_majority(it))
            {
                let details = format!("machine {machine} serves as a minority: {status:?}");
                return Err(Failure::new("one-cluster", details));
            }
        }
        operator.pass(1);
    }
    Ok(())
}

/// Waits until exactly these machines are the voters of one cluster, and each of them serves. Returns its history.
pub(super) fn becomes_healthy(
    operator: &mut Operator<'_, impl Site>,
    machines: &[usize],
) -> Result<History, String> {
    operator.within(SETTLE_TIMEOUTS, |operator| is_healthy(operator, machines))
}

pub(super) fn is_healthy(
    operator: &mut Operator<'_, impl Site>,
    machines: &[usize],
) -> Result<History, String> {
    let mut history = None;
    for &machine in machines {
        let status = operator
            .site
            .status(machine)
            .ok_or(format!("machine {machine} does not answer"))?;
        let mut voters = Vec::from_iter(status.voters.iter().map(|it| it.1));
        voters.sort_unstable();
        let is_complete = voters == machines
            && status.learners == 0
            && status
                .desired
                .iter()
                .cloned()
                .eq(machines.iter().map(|it| name(*it)));
        if !is_complete
            || status.has_conflict
            || *history.get_or_insert(status.history) != status.history
        {
            return Err(format!("machine {machine} reports {status:?}"));
        }
        operator
            .put(machine)
            .ok_or(format!("machine {machine} does not serve"))?;
    }
    history.ok_or("there is no machine".into())
}

/// The members that acknowledge a write now.
pub(super) fn serving(operator: &mut Operator<'_, impl Site>) -> Vec<(usize, Status)> {
    let mut all = operator.statuses();
    all.retain(|(machine, it)| it.leader.is_some() && operator.put(*machine).is_some());
    all
}

/// Checks that clusters that know of each other have settled or reported their conflict. The network must have no faults.
pub(super) fn leaves_one_cluster(
    operator: &mut Operator<'_, impl Site>,
    forks: &Forks,
) -> Result<(), Failure> {
    let verdict = operator.within(CONFLICT_TIMEOUTS, |operator| {
        let serving = serving(operator);
        for (one, other) in serving
            .iter()
            .flat_map(|it| serving.iter().map(move |other| (it, other)))
        {
            // Old volumes can elect their own leader within one history.
            let is_split = (one.1.history, one.1.leader) != (other.1.history, other.1.leader);
            if is_split && lists(&one.1, other.0) {
                check_pair(one, other, &serving, forks)?;
            }
        }
        has_quorum_that_serves(operator, &serving)
    });
    verdict.map_err(|it| Failure::new("one-cluster", it))
}

/// Checks two members of different clusters that both serve. The first one's cluster lists the second.
fn check_pair(
    (machine, one): &(usize, Status),
    (other_machine, other): &(usize, Status),
    serving: &[(usize, Status)],
    forks: &Forks,
) -> Result<(), String> {
    let is_left = forks.get(&other.history) == Some(&one.history)
        && one.voters.contains(&(other.id, *other_machine));
    let mut own_side = serving
        .iter()
        .filter(|it| (it.1.history, it.1.leader) == (one.history, one.leader));
    let why = if is_left {
        "the second was forced out of the first"
    } else if !own_side.any(|it| it.1.has_conflict) {
        "the first does not report it"
    } else {
        return Ok(());
    };
    Err(format!(
        "machines {machine} and {other_machine} serve two clusters, and {why}: {one:?} and {other:?}"
    ))
}

/// Checks that a cluster serves if most of its voters run, and neither rule holds them back.
fn has_quorum_that_serves(
    operator: &mut Operator<'_, impl Site>,
    serving: &[(usize, Status)],
) -> Result<(), String> {
    let mut all = operator.statuses();
    all.retain(|it| !it.1.is_fenced && (!it.1.awaits_majority || has_majority(&it.1)));
    for (machine, status) in all.iter().filter(|_| serving.is_empty()) {
        let is_with_it = |(machine, it): &&(usize, Status)| {
            it.history == status.history
                && it.voters == status.voters
                && it.voters.contains(&(it.id, *machine))
        };
        // A member that is still unanimous about its voters has no change of the membership pending.
        if status.learners == 0 && all.iter().filter(is_with_it).count() == status.voters.len() {
            return Err(format!(
                "all voters of machine {machine} run, and nobody serves: {status:?}"
            ));
        }
    }
    Ok(())
}

fn lists(status: &Status, machine: usize) -> bool {
    status.desired.contains(&name(machine)) || status.voters.iter().any(|it| it.1 == machine)
}

fn has_majority(status: &Status) -> bool {
    let voters = status
        .voters
        .iter()
        .filter(|it| status.desired.contains(&name(it.1)));
    status.desired.is_empty() || 2 * voters.count() > status.desired.len()
}
