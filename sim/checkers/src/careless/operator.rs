//! The operator's actions, and a record of which acknowledged writes they have given up.

use std::collections::BTreeSet;

use super::{Flags, MACHINES, Network, PRODUCTION_MACHINES, Site, Status};

pub(super) struct Operator<'a, S: Site> {
    pub(super) site: &'a mut S,
    pub(super) flags: [Flags; MACHINES],
    /// The machines that should be running.
    pub(super) started: BTreeSet<usize>,
    /// The acknowledged writes that the operator has not given up.
    pub(super) owed: BTreeSet<u64>,
    /// Whether clients write while time passes.
    pub(super) has_clients: bool,
    /// Copies of volumes, each with its machine.
    pub(super) copies: Vec<(usize, S::Volume)>,
    pub(super) has_snapshot: bool,
    last_write: u64,
}

pub(super) fn name(machine: usize) -> String {
    format!("n{machine}")
}

pub(super) fn list(machines: &[usize]) -> Vec<(String, usize)> {
    machines.iter().map(|it| (name(*it), *it)).collect()
}

/// The usual command line of a machine.
pub(super) fn flags(machine: usize, listed: &[usize]) -> Flags {
    Flags {
        name: name(machine),
        list: list(listed),
        ..Flags::default()
    }
}

impl<'a, S: Site> Operator<'a, S> {
    pub(super) fn new(site: &'a mut S) -> Self {
        Self {
            site,
            flags: std::array::from_fn(|it| flags(it, &[it])),
            started: BTreeSet::new(),
            owed: BTreeSet::new(),
            has_clients: true,
            copies: Vec::new(),
            has_snapshot: false,
            last_write: 0,
        }
    }

    pub(super) fn draw(&mut self, count: usize) -> usize {
        self.site.draw(count)
    }

    pub(super) fn pick(&mut self, machines: &[usize]) -> usize {
        machines[self.draw(machines.len())]
    }

    /// Some of the machines, and at least one.
    pub(super) fn pick_some(&mut self, machines: &[usize]) -> Vec<usize> {
        let certain = self.pick(machines);
        let mut all = machines.to_vec();
        all.retain(|it| *it == certain || self.draw(2) == 0);
        all
    }

    /// Kills any process on the machine, and starts one with these flags.
    pub(super) fn start_with(&mut self, machine: usize, mut flags: Flags) {
        self.stop(machine);
        flags.is_manual &= self.site.has_owner(machine);
        flags.forces &= flags.is_manual;
        flags.omits_url &= flags.is_manual;
        self.site
            .tell(format!("starts machine {machine}: {flags:?}"));
        if flags.forces {
            self.give_up_other_writes(machine);
        }
        self.site.start(machine, &flags);
        self.started.insert(machine);
        self.flags[machine] = flags;
    }

    /// Stops a machine, and forces its member if it has one.
    pub(super) fn force(&mut self, machine: usize) {
        self.stop(machine);
        if self.site.has_owner(machine) {
            self.site.tell(format!("forces machine {machine}"));
            self.site.force(machine);
            self.give_up_other_writes(machine);
        }
    }

    /// A force outside the lab gives up the earlier writes that the forced member lacks.
    fn give_up_other_writes(&mut self, forced: usize) {
        if forced < PRODUCTION_MACHINES {
            let held = self.site.writes_on(forced);
            self.owed.retain(|it| held.contains(it));
        }
    }

    /// Replaces the volume of a machine with the last snapshot, for a cluster of these machines.
    pub(super) fn restore(&mut self, machine: usize, members: &[usize]) {
        self.wipe(machine);
        self.site
            .tell(format!("restores machine {machine} with {members:?}"));
        self.site.restore(machine, &flags(machine, members));
    }

    /// Starts a machine with the flags that it had.
    pub(super) fn restart(&mut self, machine: usize) {
        self.start_with(machine, self.flags[machine].clone());
    }

    pub(super) fn stop(&mut self, machine: usize) {
        if self.started.remove(&machine) {
            self.site.tell(format!("stops machine {machine}"));
            self.site.kill(machine);
        }
    }

    pub(super) fn set_list(&mut self, machine: usize, listed: &[usize]) {
        self.site
            .tell(format!("lists {listed:?} on machine {machine}"));
        self.flags[machine].list = list(listed);
        self.site.set_list(machine, &self.flags[machine]);
    }

    pub(super) fn set_network(&mut self, network: Network) {
        self.site.tell(format!("{network:?}"));
        self.site.set_network(&network);
    }

    /// Stops a machine and destroys its volume, with the writes that are only there.
    pub(super) fn wipe(&mut self, machine: usize) {
        self.stop(machine);
        let held = self.site.writes_on(machine);
        self.site.tell(format!("wipes machine {machine}"));
        self.site.mount(machine, None);
        let left = self.kept_writes();
        self.owed
            .retain(|it| left.contains(it) || !held.contains(it));
    }

    /// The writes on all volumes outside the lab.
    pub(super) fn kept_writes(&mut self) -> BTreeSet<u64> {
        (0..PRODUCTION_MACHINES)
            .flat_map(|it| self.site.writes_on(it))
            .collect()
    }

    /// Makes one write, and returns its number if it is acknowledged.
    pub(super) fn put(&mut self, machine: usize) -> Option<u64> {
        self.last_write += 1;
        let write = self.last_write;
        let is_acknowledged = self.site.put(machine, write);
        let is_stranger = self.flags[machine].name != name(machine);
        if is_acknowledged && !is_stranger {
            self.owed.insert(write);
        }
        is_acknowledged.then_some(write)
    }

    /// Lets about this many election timeouts pass.
    pub(super) fn pass(&mut self, timeouts: usize) {
        let timeout = self.site.election_timeout();
        let end = self.site.now() + timeout * u32::try_from(timeouts).unwrap_or(u32::MAX);
        while self.site.now() < end {
            let machine = self.draw(PRODUCTION_MACHINES);
            if self.has_clients && self.started.contains(&machine) {
                self.put(machine);
            }
            self.site.wait(timeout / 5);
        }
    }

    /// Lets a random time of up to this many election timeouts pass, which is often none.
    pub(super) fn pause(&mut self, timeouts_max: usize) {
        let timeouts = self.draw(2) * self.draw(timeouts_max + 1);
        self.pass(timeouts);
    }

    /// The members outside the lab that answer, with their machines.
    pub(super) fn statuses(&mut self) -> Vec<(usize, Status)> {
        let status = |it| Some((it, self.site.status(it)?));
        (0..PRODUCTION_MACHINES).filter_map(status).collect()
    }

    /// Repeats `check` until it passes, for this many election timeouts and the site's slack.
    pub(super) fn within<T, E>(
        &mut self,
        timeouts: u32,
        mut check: impl FnMut(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let deadline =
            self.site.now() + self.site.election_timeout() * timeouts + self.site.slack();
        loop {
            let is_last = self.site.now() >= deadline;
            match check(self) {
                Err(_) if !is_last => self.pass(1),
                result => return result,
            }
        }
    }
}
