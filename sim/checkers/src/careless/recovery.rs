//! The operator stops making mistakes, and does what the members and the guide advise.

use super::operator::{Operator, flags};
use super::{Flags, Network, PRODUCTION_MACHINES, Site, rules};
use crate::Failure;

/// How often the operator looks at the machines and acts.
const VISITS_MAX: usize = 5;

/// The election timeouts between two visits.
const VISIT_TIMEOUTS: u32 = 30;

/// Checks that the advice leads to one healthy cluster on all machines.
pub(super) fn run(operator: &mut Operator<'_, impl Site>) -> Result<(), Failure> {
    let all = Vec::from_iter(0..PRODUCTION_MACHINES);
    operator.has_clients = true;
    operator.set_network(Network::default());
    for &machine in &all {
        let usual = flags(machine, &all);
        let is_usual = Flags {
            list: usual.list.clone(),
            ..operator.flags[machine].clone()
        } == usual;
        match is_usual && operator.site.is_running(machine) {
            true => operator.set_list(machine, &all),
            false => operator.start_with(machine, usual),
        }
    }
    let mut problem = String::new();
    for _ in 0..VISITS_MAX {
        let result = operator.within(VISIT_TIMEOUTS, |it| rules::is_healthy(it, &all));
        rules::keeps_writes(operator)?;
        let Err(found) = result else {
            return Ok(());
        };
        operator.site.tell(format!("finds that {found}"));
        problem = found;
        follow_advice(operator, &all);
    }
    Err(Failure::new(
        "advice",
        format!("after {VISITS_MAX} repairs, {problem}"),
    ))
}

fn follow_advice(operator: &mut Operator<'_, impl Site>, all: &[usize]) {
    let serving = rules::serving(operator);
    let chosen = serving.iter().max_by_key(|it| it.1.voters.len());
    let Some((_, chosen)) = chosen else {
        return force_a_survivor(operator, all);
    };
    // A member that is fenced, has exited, has foreign data or serves the other cluster says to move its data aside.
    for &machine in all {
        let is_sound = match operator.site.status(machine) {
            Some(it) => (it.history, it.leader) == (chosen.history, chosen.leader),
            None => operator.site.is_running(machine) && !operator.site.has_owner(machine),
        };
        if !is_sound {
            operator.wipe(machine);
            operator.restart(machine);
        }
    }
}

/// No cluster has a quorum. The advice is to force one member with only itself in its list, or to begin anew without any.
fn force_a_survivor(operator: &mut Operator<'_, impl Site>, all: &[usize]) {
    let Some((survivor, _)) = operator.statuses().pop() else {
        all.iter().for_each(|it| operator.wipe(*it));
        return all.iter().for_each(|it| operator.restart(*it));
    };
    operator.force(survivor);
    operator.start_with(survivor, flags(survivor, &[survivor]));
    // Whether it serves is checked at the next visit.
    _ = operator.within(10, |it| it.put(survivor).ok_or(()));
    operator.set_list(survivor, all);
}
