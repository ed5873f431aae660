//! Varies what an operator can change when a member starts: its release and its limits on space.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::command::MemberAttributes;
use metastore_core::member::Input;
use metastore_core::state::cluster::{TEST_VERSION, VERSION};
use metastore_core::state::published::Published;

use super::driver::Call;
use super::{Cluster, Process};
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;

/// Tracks what the operator has started.
#[derive(Default)]
pub(crate) struct Operator {
    /// The attributes of the last process of each member that had some.
    attributes: RefCell<BTreeMap<u64, MemberAttributes>>,
    /// After each start: the members that were last started with the current release.
    upgraded: RefCell<Vec<BTreeSet<u64>>>,
    /// Whether any member has seen the current cluster version. From then on there is no way back.
    has_current_version: Cell<bool>,
}

impl Cluster {
    /// The cluster version of the newest release in this world. A world with two releases upgrades to an imaginary one.
    pub(super) fn newest_version(&self) -> u32 {
        match self.world.older_release_permille {
            0 => VERSION,
            _ => TEST_VERSION,
        }
    }

    /// Draws the release and the limits of a process. No limit is below the quota of the world.
    pub(super) fn draw_attributes(&self, id: u64, incarnation: u32) -> MemberAttributes {
        let (world, operator) = (&self.world, &self.operator);
        let mut rng = Rng::new(world.seed, &format!("operator {id} {incarnation}"));
        // A cluster is bootstrapped with one release.
        let is_first = incarnation == 1 && id <= world.members && world.older_release_permille > 0;
        let is_older = (is_first || rng.permille(world.older_release_permille))
            && self.faults_enabled.get()
            && !operator.has_current_version.get();
        let mut upgraded = operator
            .upgraded
            .borrow()
            .last()
            .cloned()
            .unwrap_or_default();
        let is_rolled_back = is_older && upgraded.remove(&id);
        self.sometimes.saw_if(is_rolled_back, Situation::RolledBack);
        upgraded.extend((!is_older).then_some(id));
        operator.upgraded.borrow_mut().push(upgraded);
        let quota = world.quota_bytes.unwrap_or(0);
        // The memory of a record is less than five times its size.
        let changed = [
            (quota * 3 / 2, 0),
            (quota * 4, quota * 6),
            (0, quota * 5),
            (0, 0),
        ];
        let (backend_quota_bytes, memory_quota_bytes) =
            match rng.permille(world.other_quota_permille) {
                true => changed[rng.index(changed.len())],
                false => (quota, 0),
            };
        let attributes = MemberAttributes {
            member_id: id,
            name: format!("m{id}"),
            version: match is_older {
                true => VERSION,
                false => self.newest_version(),
            },
            directory_id: self.disk(id).borrow().directory_id(),
            backend_quota_bytes,
            memory_quota_bytes,
            ..MemberAttributes::default()
        };
        operator
            .attributes
            .borrow_mut()
            .insert(id, attributes.clone());
        attributes
    }

    /// The memory quota that the operator has last given to a member, or 0 for none.
    pub(super) fn memory_quota(&self, id: u64) -> u64 {
        let started = self.operator.attributes.borrow();
        started.get(&id).map_or(0, |it| it.memory_quota_bytes)
    }

    /// Whether trouble keeps a member from taking part: it has dropped out, or is a learner that leaders would promote.
    pub(super) fn is_held_back(&self, process: &Process) -> bool {
        let view = process.published.borrow();
        let mut learners = view.members.iter().filter(|it| it.is_learner);
        view.condition.has_dropped_out
            || view.trouble.is_some()
                && self.world.auto_promote_learners > 0
                && learners.any(|it| it.id == process.id)
    }

    /// Once the faults are over, lifts the memory limit of each member that is held back because the store has outgrown
    /// the limit that it was started with. Only an operator can end that trouble.
    pub(crate) fn lift_outgrown_limits(&self) {
        if self.faults_enabled.get() {
            return;
        }
        let mut started = self.operator.attributes.borrow_mut();
        let processes = Vec::from_iter(started.keys().filter_map(|id| self.process(*id)));
        let views = processes.iter().map(|it| it.published.borrow());
        let newest = views.max_by_key(|it| it.applied);
        let used = newest.map_or(0, |it| it.usage.memory_bytes);
        for process in processes {
            let quota = &mut started.entry(process.id).or_default().memory_quota_bytes;
            // A member that is out returns only with a twentieth to spare.
            let is_outgrown = *quota > 0 && used + 1 + *quota / 20 >= *quota;
            if is_outgrown && self.is_held_back(&process) {
                let mut memory = process.contract.borrow().config().memory();
                (*quota, memory.quota_bytes) = (0, 0);
                process.inbox.push(Call::Disk(Input::Memory(memory)));
            }
        }
    }

    /// Checks a view against the releases of the members. Returns `false` if the process is too old for the cluster
    /// version. It then exits, as a server would, and is restarted with the current release.
    pub(super) fn knows_version(self: &Rc<Self>, process: &Process, published: &Published) -> bool {
        let (state, operator) = (&published.cluster, &self.operator);
        let newest = self.newest_version();
        if state.version >= newest && !operator.has_current_version.replace(true) {
            let upgraded = operator.upgraded.borrow();
            // A member that starts for the first time may publish its release just after the version has risen.
            let before = process.published.borrow();
            let started = before
                .committed_members
                .iter()
                .filter(|it| !it.name.is_empty());
            let stays = |id| published.committed_members.iter().any(|it| it.id == id);
            let all = BTreeSet::from_iter(started.map(|it| it.id).filter(|id| stays(*id)));
            if !upgraded.iter().any(|it| it.is_superset(&all)) {
                let details = format!(
                    "m{} has version {newest}, and {all:?} never had that release together",
                    process.id
                );
                self.fail(Failure::new("releases", details));
            }
            let is_upgrade = self.world.older_release_permille > 0 && self.faults_enabled.get();
            self.sometimes
                .saw_if(is_upgrade, Situation::UpgradedUnderFaults);
        }
        let is_too_old = state.version > process.version;
        if is_too_old {
            self.crash(
                process.id,
                "because its release is too old",
                self.down_time(),
            );
        }
        !is_too_old
    }

    /// Restarts the members of the older release with the current one, one at a time. This includes removed members
    /// that are still running, because once the cluster version has increased, the others refuse their handshakes and
    /// tell them to upgrade.
    pub(crate) async fn finish_upgrade(self: &Rc<Self>) {
        let nodes = self.nodes.borrow().all();
        for id in nodes {
            if self
                .process(id)
                .is_some_and(|it| it.version < self.newest_version())
            {
                self.crash(id, "for its upgrade", Duration::from_millis(10));
                sleep(Duration::from_millis(500)).await;
            }
        }
    }

    /// Checks that the cluster eventually has the current version, the smallest backend quota among its voters, and the memory of a quorum.
    pub(crate) async fn check_published_attributes(&self) -> Result<(), Failure> {
        let mut verdict = Ok(());
        for _ in 0..TRIES {
            if let Some(leader) = self.leader().and_then(|id| self.process(id)) {
                verdict = self.compare_attributes(&leader.published.borrow());
            }
            if verdict.is_ok() {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        verdict
    }

    fn compare_attributes(&self, published: &Published) -> Result<(), Failure> {
        let (version, newest) = (published.cluster.version, self.newest_version());
        if version != newest {
            let details =
                format!("all members have version {newest}, and the cluster has {version}");
            return Err(Failure::new("liveness", details));
        }
        let mut processes = published
            .committed_members
            .iter()
            .filter_map(|it| self.process(it.id));
        if let Some(process) = processes.find(|it| it.is_unannounced.get()) {
            let details = format!(
                "m{} never reports that its attributes are published",
                process.id
            );
            return Err(Failure::new("liveness", details));
        }
        let started = self.operator.attributes.borrow();
        let voters = published
            .committed_members
            .iter()
            .filter(|it| !it.is_learner);
        let voters = Vec::from_iter(voters.filter_map(|it| started.get(&it.id)));
        let smallest = |bytes: fn(&MemberAttributes) -> u64, spared| {
            let mut limits = Vec::from_iter(voters.iter().map(|it| bytes(it)).filter(|it| *it > 0));
            limits.sort_unstable();
            limits.get(spared).copied()
        };
        let expected = [
            smallest(|it| it.backend_quota_bytes, 0),
            smallest(
                |it| it.memory_quota_bytes,
                voters.len().saturating_sub(1) / 2,
            ),
        ];
        let found = [published.limits.on_disk(), published.limits.memory].map(|it| Some(it?.bytes));
        match found == expected {
            true => Ok(()),
            false => {
                let details =
                    format!("the limits are {found:?}, and those of the voters {expected:?}");
                Err(Failure::new("space", details))
            }
        }
    }
}

/// The number of attempts, 200 ms apart. Together they take longer than a lost proposal needs to time out and be
/// retried.
const TRIES: u64 = 50;
