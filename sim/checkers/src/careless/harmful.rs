//! Mistakes that split a cluster or destroy data, in any order and during faults.

use super::operator::{Operator, flags};
use super::rules::{self, Forks};
use super::{Flags, Network, PRODUCTION_MACHINES, Site};
use crate::Failure;

struct Careless<'a, 'b, S: Site> {
    operator: &'a mut Operator<'b, S>,
    /// The list that the operator has in mind.
    listed: Vec<usize>,
    forks: Forks,
}

/// Makes `count` mistakes, and checks the rules between some of them.
pub(super) fn run<S: Site>(operator: &mut Operator<'_, S>, count: usize) -> Result<(), Failure> {
    let listed = operator
        .statuses()
        .first()
        .map(|it| operator.flags[it.0].list.iter().map(|it| it.1).collect());
    let mut careless = Careless {
        listed: listed.unwrap_or_default(),
        operator,
        forks: Forks::new(),
    };
    for left in (0..count).rev() {
        careless.prepare();
        careless.err()?;
        careless.operator.pause(6);
        rules::keeps_writes(careless.operator)?;
        if left == 0 || careless.operator.draw(3) > 0 {
            careless.settle()?;
        }
    }
    Ok(())
}

impl<S: Site> Careless<'_, '_, S> {
    /// Takes a backup for later mistakes, and lets the network fail.
    fn prepare(&mut self) {
        let operator = &mut *self.operator;
        operator.has_clients = operator.draw(3) > 0;
        let machine = operator.pick(&self.listed);
        if !operator.has_snapshot || operator.draw(3) == 0 {
            operator.has_snapshot |= operator.site.take_snapshot(machine);
        }
        if operator.draw(3) == 0 {
            operator.stop(machine);
            operator
                .copies
                .extend(operator.site.copy(machine).map(|it| (machine, it)));
            operator.restart(machine);
        }
        let mut network = Network::default();
        match operator.draw(6) {
            0 | 1 => network.cut_off = operator.pick_some(&self.listed).into_iter().collect(),
            2 => network.misdirected = Some((machine, operator.draw(PRODUCTION_MACHINES))),
            3 => network.unresolved = Some(machine),
            _ => {}
        }
        operator.set_network(network);
        operator.pause(3);
    }

    fn err(&mut self) -> Result<(), Failure> {
        let victims = self.operator.pick_some(&self.listed);
        let victim = self.operator.pick(&victims);
        match self.operator.draw(12) {
            0..3 => self.force(victim),
            3 | 10 => self.force_all_survivors()?,
            4 => victims.iter().for_each(|it| {
                self.operator.wipe(*it);
                self.operator.restart(*it);
            }),
            5 | 6 => self.restore(&victims)?,
            7 => self.mount_old_volume(),
            8 => self.change_lists(),
            9 => self.add_learners(victim),
            _ => {
                let is_manual = self.operator.draw(2) == 0;
                let omits_url = self.operator.draw(3) == 0;
                for victim in victims {
                    self.operator.start_with(
                        victim,
                        Flags {
                            is_manual,
                            omits_url,
                            ..flags(victim, &self.listed)
                        },
                    );
                }
            }
        }
        Ok(())
    }

    /// Forces a member although the others have their data, and may still be running.
    fn force(&mut self, victim: usize) {
        let operator = &mut *self.operator;
        let before = operator.site.status(victim);
        let stops_others = operator.draw(2) == 0;
        let mut others = self.listed.clone();
        others.retain(|it| stops_others && *it != victim);
        others.iter().for_each(|it| operator.stop(*it));
        let is_manual = operator.draw(3) == 0;
        if !is_manual {
            operator.force(victim);
        }
        let alone = Flags {
            forces: true,
            is_manual,
            omits_url: operator.draw(2) == 0,
            ..flags(victim, &[victim])
        };
        operator.start_with(victim, alone);
        _ = operator.within(0, |it| it.site.status(victim).ok_or(()));
        operator.pause(2);
        if let Some((before, after)) = before.zip(operator.site.status(victim)) {
            self.forks.insert(after.history, before.history);
        }
        operator.flags[victim].forces &= operator.draw(4) == 0;
        if operator.draw(3) > 0 {
            operator.set_list(victim, &self.listed);
        }
        if operator.draw(2) == 0 {
            operator.stop(victim);
        }
        others.iter().for_each(|it| operator.restart(*it));
        operator.pause(8);
        if !operator.started.contains(&victim) {
            operator.restart(victim);
        }
    }

    /// Most disks are lost, and every survivor is forced.
    fn force_all_survivors(&mut self) -> Result<(), Failure> {
        let operator = &mut *self.operator;
        let (survivors, lost) = self.listed.split_at((self.listed.len() - 1) / 2);
        self.listed.iter().for_each(|it| operator.stop(*it));
        lost.iter().for_each(|it| operator.wipe(*it));
        survivors.iter().for_each(|it| operator.force(*it));
        for &machine in &self.listed {
            operator.start_with(machine, flags(machine, &self.listed));
            operator.pause(1);
        }
        rules::awaits_majority(operator, survivors, 8)
    }

    /// Restores each victim alone, or as a part of the listed cluster. A conversion from etcd leaves the same kind of data.
    fn restore(&mut self, victims: &[usize]) -> Result<(), Failure> {
        let operator = &mut *self.operator;
        let is_alone = operator.draw(3) > 0;
        let has_snapshot = operator.has_snapshot;
        for &victim in victims.iter().filter(|_| has_snapshot) {
            let alone = [victim];
            let members = if is_alone { &alone[..] } else { &self.listed };
            operator.restore(victim, members);
            let listed = match operator.draw(5) {
                0 => members,
                _ => &self.listed,
            };
            operator.start_with(victim, flags(victim, listed));
            let timeouts = operator.draw(3);
            rules::awaits_majority(operator, &alone, timeouts)?;
        }
        if let Some(&victim) = victims.first().filter(|_| operator.draw(4) == 0) {
            self.add_learners(victim);
        }
        Ok(())
    }

    /// Adds listed machines by hand, whether or not they are empty and will ever start.
    fn add_learners(&mut self, machine: usize) {
        let operator = &mut *self.operator;
        for target in operator.pick_some(&self.listed) {
            let step = format!("adds machine {target} as a learner on machine {machine}");
            operator.site.tell(step);
            operator.site.add_learner(machine, target);
            operator.pass(1);
        }
    }

    /// Such a member has the right ids and an old log. Nothing can detect that, so it may lose the writes made so far.
    fn mount_old_volume(&mut self) {
        let operator = &mut *self.operator;
        if let Some((machine, volume)) = operator.copies.pop() {
            operator.stop(machine);
            operator
                .site
                .tell(format!("mounts an old volume on machine {machine}"));
            operator.site.mount(machine, Some(&volume));
            operator.owed.clear();
            operator.restart(machine);
        }
    }

    /// Gives a new list to some of the machines.
    fn change_lists(&mut self) {
        let (operator, all) = (&mut *self.operator, Vec::from_iter(0..PRODUCTION_MACHINES));
        self.listed = operator.pick_some(&all);
        for machine in operator.pick_some(&all) {
            match operator.started.contains(&machine) {
                true => operator.set_list(machine, &self.listed),
                false => operator.start_with(machine, flags(machine, &self.listed)),
            }
        }
    }

    /// Ends the faults of the network, and checks what the members make of the mistakes.
    fn settle(&mut self) -> Result<(), Failure> {
        self.operator.set_network(Network::default());
        rules::leaves_one_cluster(self.operator, &self.forks)?;
        self.operator.pause(16);
        rules::keeps_writes(self.operator)
    }
}
