//! Mistakes and faults after which a healthy cluster must be the same healthy cluster, with all its writes.

use metastore_core::api::history::History;

use super::operator::{Operator, flags, name};
use super::{Flags, MACHINES, Network, PRODUCTION_MACHINES, Site, rules};
use crate::Failure;

/// A healthy cluster.
struct Healthy<'a, 'b, S: Site> {
    operator: &'a mut Operator<'b, S>,
    machines: Vec<usize>,
    history: History,
    /// The volume of machine 0 from when it was the only voter, and had a learner.
    first_volume: Option<S::Volume>,
    first_history: History,
}

/// Bootstraps a cluster, and checks it after each of `count` mistakes.
pub(super) fn run<S: Site>(operator: &mut Operator<'_, S>, count: usize) -> Result<(), Failure> {
    let machines = Vec::from_iter(0..[3, 3, 5][operator.draw(3)]);
    let first_volume = match operator.draw(3) {
        0 => begin_alone(operator, &machines)?,
        _ => None,
    };
    for &machine in &machines {
        operator.start_with(machine, flags(machine, &machines));
    }
    let history = rules::becomes_healthy(operator, &machines).map_err(harmed)?;
    let mut cluster = Healthy {
        operator,
        machines,
        history,
        first_volume,
        first_history: history,
    };
    for done in 0..count {
        let victim = cluster.operator.pick(&cluster.machines);
        // Only a young cluster has the same terms and indexes as its first volume.
        let is_young = done == 0 && cluster.first_volume.is_some();
        match cluster.operator.draw(13) {
            _ if is_young => cluster.mount_first_volume()?,
            0 => cluster.replace_disk(victim),
            1 => cluster.recover_beside(victim)?,
            2 | 3 => cluster.run_drill()?,
            4 => cluster.force_in_lab(victim)?,
            5 => cluster.recycle_address(victim),
            6 => cluster.resolve_late(victim)?,
            7 => cluster.move_to_new_machines(),
            8 => cluster.corrupt_leader()?,
            9 => cluster.force_and_unfence(victim)?,
            10 => cluster.forget_restore()?,
            11 => cluster.force_removed(),
            _ => cluster.mount_first_volume()?,
        }
        cluster.check()?;
    }
    Ok(())
}

/// Bootstraps machine 0 alone, and copies its volume as soon as machine 1 is its learner.
fn begin_alone<S: Site>(
    operator: &mut Operator<'_, S>,
    machines: &[usize],
) -> Result<Option<S::Volume>, Failure> {
    operator.start_with(0, flags(0, &[0]));
    rules::becomes_healthy(operator, &[0]).map_err(harmed)?;
    operator.set_list(0, machines);
    operator.start_with(1, flags(1, machines));
    let timeout = operator.site.election_timeout();
    let deadline = operator.site.now() + timeout * 10;
    while operator.site.now() < deadline {
        if operator.site.status(0).is_some_and(|it| it.learners > 0) {
            operator.stop(0);
            return Ok(operator.site.copy(0));
        }
        operator.site.wait(timeout / 20);
    }
    Ok(None)
}

fn harmed(details: String) -> Failure {
    Failure::new("unharmed", details)
}

fn are_fenced(operator: &mut Operator<'_, impl Site>, machines: &[usize]) -> Result<(), Failure> {
    operator.within(10, |operator| {
        let mut all = machines.iter();
        match all.find(|it| !operator.site.status(**it).is_some_and(|it| it.is_fenced)) {
            Some(it) => Err(Failure::new(
                "one-cluster",
                format!("machine {it} is not fenced"),
            )),
            None => Ok(()),
        }
    })
}

impl<S: Site> Healthy<'_, '_, S> {
    fn check(&mut self) -> Result<(), Failure> {
        self.operator.set_network(Network::default());
        let history = rules::becomes_healthy(self.operator, &self.machines).map_err(harmed)?;
        if history != self.history {
            return Err(harmed(format!("{:?} has become {history:?}", self.history)));
        }
        rules::keeps_copies_out(self.operator, history)?;
        rules::keeps_writes(self.operator)?;
        (PRODUCTION_MACHINES..MACHINES).for_each(|it| self.operator.stop(it));
        Ok(())
    }

    fn replace_disk(&mut self, victim: usize) {
        if self.machines.len() >= 3 {
            self.operator.wipe(victim);
            self.operator.pause(3);
            self.operator.restart(victim);
        }
    }

    /// A member is forced or restored beside its cluster, and is started with the usual list. It must be the one that is fenced.
    fn recover_beside(&mut self, victim: usize) -> Result<(), Failure> {
        let operator = &mut *self.operator;
        if self.machines.len() < 3 {
            return Ok(());
        }
        match operator.draw(2) == 0 && operator.site.take_snapshot(victim) {
            true => operator.restore(victim, &[victim]),
            false => operator.force(victim),
        }
        operator.start_with(victim, flags(victim, &self.machines));
        rules::awaits_majority(operator, &[victim], 3)?;
        are_fenced(operator, &[victim])?;
        self.replace_disk(victim);
        Ok(())
    }

    /// A member is forced by mistake, and fences the others. The operator takes that back as their message says.
    fn force_and_unfence(&mut self, victim: usize) -> Result<(), Failure> {
        let (operator, mut others) = (&mut *self.operator, self.machines.clone());
        others.retain(|it| *it != victim);
        if others.len() < 2 {
            return Ok(());
        }
        operator.force(victim);
        operator.start_with(victim, flags(victim, &[victim]));
        are_fenced(operator, &others)?;
        operator.wipe(victim);
        for &machine in &others {
            operator.site.unfence(machine);
            operator.restart(machine);
        }
        operator.start_with(victim, flags(victim, &self.machines));
        Ok(())
    }

    /// One of three members runs on a forgotten restore while another loses its disk. They must not outvote the third.
    fn forget_restore(&mut self) -> Result<(), Failure> {
        let operator = &mut *self.operator;
        let [restored, lost, _] = self.machines[..] else {
            return Ok(());
        };
        if !operator.site.take_snapshot(restored) {
            return Ok(());
        }
        [restored, lost]
            .into_iter()
            .for_each(|it| operator.stop(it));
        let volumes = [restored, lost].map(|it| (it, operator.site.copy(it)));
        let owed = operator.owed.clone();
        operator.restore(restored, &[restored]);
        operator.wipe(lost);
        // The third member has no leader by then, so it fences nobody.
        operator.pass(3);
        [restored, lost]
            .into_iter()
            .for_each(|it| operator.restart(it));
        if operator.within(12, |it| it.put(restored).ok_or(())).is_ok() {
            let details = "a restore and an empty disk have outvoted a member with data";
            return Err(Failure::new("one-cluster", details));
        }
        [restored, lost]
            .into_iter()
            .for_each(|it| operator.stop(it));
        for (machine, volume) in volumes {
            operator.site.mount(machine, volume.as_ref());
            operator.restart(machine);
        }
        operator.owed = owed;
        Ok(())
    }

    /// A machine that the cluster has left is forced, to read its data.
    fn force_removed(&mut self) {
        let operator = &mut *self.operator;
        let mut others = (0..PRODUCTION_MACHINES).filter(|it| !self.machines.contains(it));
        if let Some(machine) = others.find(|it| operator.site.has_owner(*it)) {
            operator.force(machine);
            operator.start_with(machine, flags(machine, &[machine]));
            let restarted = operator.pick(&self.machines);
            operator.restart(restarted);
            operator.pass(8);
            operator.wipe(machine);
        }
    }

    /// Starts a copy of a volume in the lab, under the name of its original. It is forced first if the flags say so.
    fn start_copy(&mut self, original: usize, lab: usize, flags: Flags) {
        self.operator.stop(original);
        let copy = self.operator.site.copy(original);
        self.operator.restart(original);
        self.operator.site.mount(lab, copy.as_ref());
        if flags.forces {
            self.operator.force(lab);
        }
        self.operator.start_with(
            lab,
            Flags {
                name: name(original),
                ..flags
            },
        );
    }

    /// Copies of the volumes run in the lab during a rolling restart.
    fn run_drill(&mut self) -> Result<(), Failure> {
        let pairs = Vec::from_iter(
            self.machines
                .clone()
                .into_iter()
                .zip(PRODUCTION_MACHINES..MACHINES),
        );
        let mut lab = flags(0, &self.machines);
        lab.is_manual = self.operator.draw(2) == 0;
        if self.operator.draw(3) > 0 {
            lab.list = pairs.iter().map(|it| (name(it.0), it.1)).collect();
        }
        for &(original, copy) in &pairs {
            self.start_copy(original, copy, lab.clone());
        }
        for (original, _) in pairs {
            self.operator.stop(original);
            self.operator.pass(4);
            rules::keeps_copies_out(self.operator, self.history)?;
            self.operator.restart(original);
            self.operator.pause(3);
        }
        Ok(())
    }

    /// A copy is forced in the lab, and the name of its original may lead there for a while.
    fn force_in_lab(&mut self, victim: usize) -> Result<(), Failure> {
        let lab = Flags {
            list: vec![(name(victim), PRODUCTION_MACHINES)],
            forces: true,
            ..Flags::default()
        };
        self.start_copy(victim, PRODUCTION_MACHINES, lab);
        self.operator.pass(2);
        let misdirected = (self.operator.draw(2) == 0).then_some((victim, PRODUCTION_MACHINES));
        self.operator.set_network(Network {
            misdirected,
            ..Network::default()
        });
        let restarted = self.operator.pick(&self.machines);
        self.operator.restart(restarted);
        self.operator.pass(8);
        // The copy gets the list of production back, and calls a member that has just lost its disk.
        if misdirected.is_none() && restarted != victim {
            let usual = flags(victim, &self.machines);
            self.operator.start_with(PRODUCTION_MACHINES, usual);
            self.replace_disk(restarted);
            let served = self.operator.within(30, |it| it.put(restarted).ok_or(()));
            served.map_err(|()| harmed(format!("a drill keeps machine {restarted} out")))?;
            self.operator.stop(PRODUCTION_MACHINES);
        }
        Ok(())
    }

    /// Another cluster's member has the address of one that is down.
    fn recycle_address(&mut self, victim: usize) {
        let operator = &mut *self.operator;
        operator.stop(victim);
        let volume = operator.site.copy(victim);
        operator.site.mount(victim, None);
        let stranger = Flags {
            name: "stranger".into(),
            list: vec![("stranger".into(), victim)],
            ..Flags::default()
        };
        operator.start_with(victim, stranger);
        operator.pass(6);
        operator.stop(victim);
        operator.site.mount(victim, volume.as_ref());
        operator.start_with(victim, flags(victim, &self.machines));
    }

    /// A member restarts, and must serve before its name resolves again.
    fn resolve_late(&mut self, victim: usize) -> Result<(), Failure> {
        let unresolved = Some(victim);
        self.operator.set_network(Network {
            unresolved,
            ..Network::default()
        });
        self.operator.restart(victim);
        let served = self.operator.within(10, |it| it.put(victim).ok_or(()));
        served
            .map(drop)
            .map_err(|()| harmed(format!("machine {victim} does not serve through tunnels")))
    }

    /// The first volume comes back. It leads alone, and each start raises its term.
    fn mount_first_volume(&mut self) -> Result<(), Failure> {
        let (operator, usual) = (&mut *self.operator, flags(0, &self.machines));
        let Some(volume) = self.first_volume.as_ref().filter(|_| self.machines[0] == 0) else {
            return Ok(());
        };
        operator.wipe(0);
        operator.site.tell("mounts the first volume".into());
        operator.site.mount(0, Some(volume));
        operator.set_network(Network {
            cut_off: [0].into(),
            ..Network::default()
        });
        let is_manual = operator.draw(2) == 0;
        for _ in 0..[1, 1, 3, 7][operator.draw(4)] {
            let flags = Flags {
                is_manual,
                ..usual.clone()
            };
            operator.start_with(0, flags);
            operator.pass(2);
        }
        operator.set_network(Network::default());
        operator.pass(8);
        for &machine in &self.machines[1..] {
            let served = operator.within(10, |it| it.put(machine).ok_or(()));
            served.map_err(|()| harmed(format!("an old volume has stopped machine {machine}")))?;
        }
        // etcd has one cluster here. A force in between may have left none of the first members.
        if self.history == self.first_history && operator.site.is_running(0) {
            are_fenced(operator, &[0])?;
        }
        operator.wipe(0);
        operator.start_with(0, usual);
        Ok(())
    }

    /// Lists only the new machines, and starts them empty.
    fn move_to_new_machines(&mut self) {
        let mut new = Vec::from_iter(0..PRODUCTION_MACHINES);
        new.retain(|it| !self.machines.contains(it));
        if new.is_empty() {
            return;
        }
        new.iter().for_each(|it| self.operator.wipe(*it));
        self.machines
            .iter()
            .for_each(|it| self.operator.set_list(*it, &new));
        // A member takes up to two seconds to read its list.
        self.operator.site.wait(std::time::Duration::from_secs(2));
        self.operator.pause(3);
        new.iter()
            .for_each(|it| self.operator.start_with(*it, flags(*it, &new)));
        self.machines = new;
    }

    /// A member with a wrong entry leads while another is replaced, and the only good copy must survive that.
    fn corrupt_leader(&mut self) -> Result<(), Failure> {
        let [corrupt, good, replaced] = self.machines[..] else {
            return Ok(());
        };
        let operator = &mut *self.operator;
        operator.wipe(replaced);
        let write = operator
            .within(10, |it| it.put(good).ok_or("no write".to_owned()))
            .map_err(harmed)?;
        operator.stop(corrupt);
        operator.site.forge(corrupt, write);
        operator.restart(corrupt);
        let leads = operator.within(20, |operator| {
            let status = operator.site.status(corrupt).ok_or(())?;
            operator.site.move_leader(good, status.id);
            (status.leader == Some(status.id)).then_some(()).ok_or(())
        });
        operator.restart(replaced);
        let joins = operator.within(30, |it| {
            it.site
                .status(replaced)
                .filter(|it| it.voters.len() == 3)
                .ok_or(())
        });
        if leads.is_ok() && joins.is_err() {
            return Err(Failure::new(
                "checked-copy",
                "the replacement does not complete beside a dispute".to_owned(),
            ));
        }
        operator.pass(20);
        rules::keeps_writes(operator).map_err(|it| Failure::new("checked-copy", it.details))?;
        if !operator.site.writes_on(corrupt).contains(&write) {
            let machines = &self.machines;
            let is_noticed =
                operator.within(10, |it| rules::is_healthy(it, machines).err().ok_or(()));
            is_noticed.map_err(|()| {
                Failure::new(
                    "checked-copy",
                    "all members serve, although their data differ",
                )
            })?;
            // The advice for a dispute in which most members are wrong.
            [corrupt, replaced]
                .into_iter()
                .for_each(|it| operator.wipe(it));
            [corrupt, replaced]
                .into_iter()
                .for_each(|it| operator.restart(it));
            operator.force(good);
            operator.restart(good);
            self.history = rules::becomes_healthy(operator, &self.machines).map_err(harmed)?;
        }
        Ok(())
    }
}
