//! Takes a cluster in the state `auto` through its bootstrap, changes of size, and lost and damaged disks, all during
//! crashes and partitions. No operator changes its membership.

mod machine;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Arguments;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::command::Request;
use metastore_core::api::join::ClusterDescription;
use metastore_proto::etcdserverpb::PutRequest;

use self::machine::Machine;
use crate::cluster::Cluster;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::runner::world::World;
use crate::story::event::Kind;

const MACHINES: usize = 5;
/// How long a cluster without faults may take to reach its desired list.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The machines and their cluster.
struct Fleet {
    outer: Rc<Cluster>,
    cluster: Rc<Cluster>,
    machines: [Machine; MACHINES],
    rng: RefCell<Rng>,
    /// The keys whose puts were acknowledged.
    written: RefCell<Vec<Vec<u8>>>,
    has_backups: Cell<bool>,
    has_ended: Cell<bool>,
}

/// Runs such a cluster in place of `outer`, which must not be used afterwards.
pub(crate) async fn runs_itself(outer: &Rc<Cluster>) -> Result<(), Failure> {
    outer.trace.tell(
        None,
        Kind::Phase,
        format_args!("another cluster starts in the state auto"),
    );
    outer.serving().into_iter().for_each(|id| outer.destroy(id));
    outer.trace.flush();
    let world = World {
        members: 0,
        schedule: Vec::new(),
        quota_bytes: None,
        older_release_permille: 0,
        auto_promote_learners: 0,
        targeted_fault_permille: 0,
        coincidence_permille: 0,
        values_seed: outer.world.values_seed & !1,
        skips_reference: 1,
        ..outer.world.clone()
    };
    let fleet = Rc::new(Fleet {
        outer: Rc::clone(outer),
        rng: Rng::new(world.seed, "fleet").into(),
        cluster: Cluster::new(world, outer.trace.telling_beside()),
        machines: Machine::all(),
        written: RefCell::default(),
        has_backups: false.into(),
        has_ended: false.into(),
    });
    for at in 0..MACHINES {
        let fleet = Rc::clone(&fleet);
        spawn_local(async move { fleet.machines[at].run(&fleet).await });
    }
    spawn_local(Rc::clone(&fleet).write());
    let verdict = fleet.run().await;
    fleet.has_ended.set(true);
    fleet.cluster.trace.flush();
    verdict
}

impl Fleet {
    async fn run(self: &Rc<Self>) -> Result<(), Failure> {
        let mut size = self.draw_size();
        self.change(size, size).await?;
        for _ in 0..self.cluster.world.managed_changes {
            let before = std::mem::replace(&mut size, self.draw_size());
            self.change(before, size).await?;
        }
        // Only one disk survives, or only the backups do.
        self.set_faults(true);
        self.has_backups.set(self.draw(3) == 0);
        let survivor = (!self.has_backups.get()).then(|| self.draw(size));
        for (at, machine) in self
            .machines
            .iter()
            .enumerate()
            .filter(|it| Some(it.0) != survivor)
        {
            machine.set_list(self, size);
            machine.is_on.set(at < size);
            machine.lose_disk(self);
        }
        for _ in 0..3 {
            self.disturb().await;
        }
        self.first_failure()
    }

    /// Changes the list from `before` machines to `size`, while a minority of those that stay lose their disks.
    async fn change(self: &Rc<Self>, before: usize, size: usize) -> Result<(), Failure> {
        self.tell(format_args!(
            "the list changes from {before} to {size} machines"
        ));
        self.set_faults(true);
        let staying = before.min(size);
        let mut kept = Vec::from_iter(self.machines[..staying].iter().map(Machine::id));
        // A StatefulSet stops the machines that leave before they see the new list.
        let stops_first = size < before && 2 * size > before && self.draw(2) == 0;
        let stale = (staying > 1 && !stops_first && kept[0] != 0).then(|| self.draw(2 * staying));
        for (at, machine) in self.machines[..before.max(size)].iter().enumerate() {
            machine.is_on.set(at < size || !stops_first);
            machine.set_list(
                self,
                if stale == Some(at) && at < staying || !machine.is_on.get() {
                    before
                } else {
                    size
                },
            );
            self.pause(500).await;
        }
        let mut losses = if stops_first { 0 } else { (staying - 1) / 2 };
        for _ in 0..4 {
            if losses > 0 && self.draw(3) == 0 {
                let victim = self.draw(staying);
                self.ruin_disk(&self.machines[victim]);
                (losses, kept[victim]) = (losses - 1, 0);
            }
            self.disturb().await;
        }
        self.set_faults(false);
        self.settle(size).await?;
        // The machines that have left come back with the old list, and must stay out.
        for machine in self.machines.iter().take(before).skip(size) {
            machine.set_list(self, before);
            machine.is_on.set(true);
        }
        let settled = self.membership_index();
        sleep(Duration::from_secs(4)).await;
        if self.membership_index() != settled {
            self.fail("a stale list has changed the membership".into());
        }
        if let Some(id) = kept
            .iter()
            .find(|id| **id != 0 && !self.cluster.is_member(**id))
        {
            self.fail(format!(
                "m{id} was removed, although it is listed and has its disk"
            ));
        }
        self.machines[size..]
            .iter()
            .for_each(|it| it.is_on.set(false));
        self.machines[..size]
            .iter()
            .for_each(|it| it.set_list(self, size));
        self.first_failure()
    }

    fn ruin_disk(&self, machine: &Machine) {
        if self.draw(2) == 0
            && self.cluster.process(machine.id()).is_some()
            && !self.written.borrow().is_empty()
        {
            machine.kill(self);
            let place = self
                .cluster
                .disk(machine.id())
                .borrow_mut()
                .flip_bit(&mut self.rng.borrow_mut());
            self.tell(format_args!("m{} is damaged: {place:?}", machine.id()));
        } else {
            self.outer.sometimes.saw(Situation::ManagedDiskLost);
            machine.lose_disk(self);
        }
    }

    /// Kills a process, and cuts some machines off for a while.
    async fn disturb(&self) {
        self.machines[self.draw(MACHINES)].kill(self);
        let cut_off = self.machines.iter().filter(|_| self.draw(5) == 0);
        let side = BTreeSet::from_iter(cut_off.flat_map(Machine::ids));
        self.cluster.network.borrow_mut().split(side.clone());
        self.pause(4000).await;
        self.cluster.network.borrow_mut().end_split(&side);
    }

    /// Waits until the first `size` machines are the voters, and each of them has all writes that were acknowledged before.
    async fn settle(&self, size: usize) -> Result<(), Failure> {
        let (deadline, count, machines) = (
            now() + SETTLE_TIMEOUT,
            self.written.borrow().len(),
            &self.machines[..size],
        );
        let check = |machine: &Machine| {
            let (id, written) = (machine.id(), self.written.borrow());
            let process = self
                .cluster
                .process(id)
                .ok_or(format!("m{id} does not run"))?;
            let (published, ids) = (
                process.published.borrow(),
                BTreeSet::from_iter(machines.iter().map(Machine::id)),
            );
            let (members, newest) = (
                &published.committed_members,
                process.newest_membership.borrow(),
            );
            let is_final = newest
                .as_ref()
                .is_some_and(|it| it.voters == [ids] && it.index <= published.applied);
            if !is_final
                || members.len() != size
                || published.cluster.desired_list != machine::list(size)
            {
                return Err(format!(
                    "m{id} has the members {members:?} instead of {size} voters"
                ));
            }
            let expected = written.get(..=count).ok_or("no write succeeds")?;
            let lost = expected
                .iter()
                .find(|key| published.view.history(key).is_none());
            lost.map_or(Ok(()), |key| {
                Err(format!(
                    "m{id} lacks the acknowledged key {}",
                    key.escape_ascii()
                ))
            })
        };
        while let Err(why) = machines.iter().try_for_each(check) {
            if now() > deadline {
                self.fail(why);
            }
            self.first_failure()?;
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Checks a machine that is about to become a member of `joined`.
    fn check_start(&self, machine: &Machine, joined: &ClusterDescription) -> Result<(), String> {
        let mut owners = self.machines.iter().filter_map(|it| it.owner.get());
        if let Some(other) = owners.find(|it| it.cluster_id != joined.id) {
            return Err(format!(
                "starts a second cluster, while m{} has its data",
                other.member_id
            ));
        }
        if joined.is_initial && self.has_backups.get() {
            return Err("bootstraps a cluster although there are backups".into());
        }
        match self.cluster.is_member(machine.id()) {
            true => Err(format!(
                "gives up the data of m{}, which is still a member",
                machine.id()
            )),
            false => Ok(()),
        }
    }

    async fn write(self: Rc<Self>) {
        for number in (0..).take_while(|_| !self.has_ended.get()) {
            let key = format!("w{number}").into_bytes();
            let put = Request::Put(PutRequest {
                key: key.clone(),
                value: vec![b'v'; self.draw(40)],
                ..PutRequest::default()
            });
            if let Some(Ok(_)) = self
                .cluster
                .command(self.machines[self.draw(MACHINES)].id(), put)
                .await
            {
                self.written.borrow_mut().push(key);
            }
            self.pause(200).await;
        }
    }

    fn membership_index(&self) -> Option<u64> {
        Some(self.cluster.checkers.borrow().memberships.newest()?.index)
    }

    fn set_faults(&self, are_enabled: bool) {
        self.cluster.faults_enabled.set(are_enabled);
        match are_enabled {
            true => self
                .cluster
                .network
                .borrow_mut()
                .resume_losses(&self.cluster.world),
            false => self.cluster.network.borrow_mut().stop_losses(),
        }
    }

    fn draw(&self, count: usize) -> usize {
        self.rng.borrow_mut().index(count)
    }

    fn draw_size(&self) -> usize {
        [1, 3, 3, 3, 4, 5, 5][self.draw(7)]
    }

    fn is_unlucky(&self) -> bool {
        self.cluster.faults_enabled.get() && self.draw(25) == 0
    }

    async fn pause(&self, millis_max: usize) {
        sleep(Duration::from_millis(1 + self.draw(millis_max) as u64)).await;
    }

    fn tell(&self, words: Arguments<'_>) {
        self.cluster.trace.tell(None, Kind::Phase, words);
    }

    fn fail(&self, why: String) {
        self.cluster.fail(Failure::new("managed", why));
    }

    fn first_failure(&self) -> Result<(), Failure> {
        self.cluster
            .failures
            .take_all()
            .into_iter()
            .next()
            .map_or(Ok(()), Err)
    }
}
