//! A machine, with its volume and its command line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metastore_checkers::careless::{self, Flags, MACHINES};
use metastore_core::api::join::ClusterDescription;
use metastore_core::api::standing::Fence;
use metastore_core::member::joiner::Owner;
use metastore_core::member::{Member, Recovered};
use metastore_core::raft::{self, Force, RESTORED_INDEX};
use metastore_core::state::StateView;

use super::process::{Process, Role};
use crate::clients::backups::restored_checkpoint;
use crate::cluster::disk::Disk;
use crate::runner::rng::Rng;

const SEGMENT_BYTES: usize = 65_536;
const INTACT: &str = "these disks never fail";

#[derive(Default)]
pub(super) struct Machine {
    pub(super) flags: Flags,
    /// It is `None` while the data directory has no owner.
    pub(super) volume: Option<Volume>,
    pub(super) joining_id: Option<u64>,
    pub(super) process: Option<Process>,
}

/// A data directory with an owner.
pub(super) struct Volume {
    pub(super) disk: Disk,
    pub(super) owner: Owner,
    /// The cluster as the owner has found it, unless it was restored.
    pub(super) joined: Option<ClusterDescription>,
    pub(super) fence: Option<Fence>,
    pub(super) is_retired: bool,
}

/// The peer URL of a machine.
pub(super) fn url(machine: usize) -> String {
    machine.to_string()
}

pub(super) fn machine_at(url: &str) -> usize {
    url.parse().expect("every URL is that of a machine")
}

/// The peer URL that the process on a machine advertises. The default leads nowhere.
pub(super) fn advertised(machine: usize, flags: &Flags) -> String {
    url(if flags.omits_url { MACHINES } else { machine })
}

/// The list that a member publishes.
pub(super) fn member_list(flags: &Flags) -> String {
    let entries = flags.list.iter().filter(|_| !flags.is_manual);
    Vec::from_iter(entries.map(|(name, machine)| format!("{name}={}", url(*machine)))).join(",")
}

impl Machine {
    pub(super) fn member(&self) -> Option<&Member> {
        match &self.process.as_ref()?.role {
            Role::Member(member) => Some(member),
            Role::Joining(..) => None,
        }
    }

    pub(super) fn end_process(&mut self) {
        if let (Some(Role::Member(_)), Some(volume)) =
            (self.process.take().map(|it| it.role), &mut self.volume)
        {
            volume.disk.crash();
        }
    }
}

impl Volume {
    pub(super) fn new(owner: Owner, joined: Option<ClusterDescription>, rng: &mut Rng) -> Self {
        Self {
            disk: Disk::new(
                owner.member_id,
                SEGMENT_BYTES,
                Rng::new(rng.next_u64(), "disk"),
            ),
            owner,
            joined,
            fence: None,
            is_retired: false,
        }
    }

    /// The result of `metastore snapshot restore`. The ids follow from `token` and the list.
    pub(super) fn restored(
        state: &StateView,
        (machine, flags): (usize, &Flags),
        token: u64,
        rng: &mut Rng,
    ) -> Self {
        let id = |of: &str| Rng::new(token, &format!("{of} {:?}", flags.list)).next_u64();
        let members = flags
            .list
            .iter()
            .map(|it| (id(&url(it.1)), vec![url(it.1)]));
        let checkpoint = restored_checkpoint(state, &BTreeMap::from_iter(members));
        let owner = Owner {
            cluster_id: id("cluster"),
            member_id: id(&url(machine)),
        };
        let mut volume = Self::new(owner, None, rng);
        volume.disk.open().expect(INTACT);
        volume
            .disk
            .place_checkpoint(RESTORED_INDEX, checkpoint.expect(INTACT));
        volume.disk.crash();
        volume
    }

    pub(super) fn copy(&self, rng: &mut Rng) -> Self {
        Self {
            disk: self.disk.copy(Rng::new(rng.next_u64(), "copy")),
            owner: self.owner,
            joined: self.joined.clone(),
            fence: self.fence.clone(),
            is_retired: self.is_retired,
        }
    }

    pub(super) fn force(&mut self, force: &Force) {
        self.disk.open_forced(force).expect(INTACT);
        self.disk.crash();
        (self.fence, self.is_retired) = (None, false);
    }

    pub(super) fn forge(&mut self, write: u64) -> bool {
        let log = self.disk.open().expect(INTACT).log;
        let records = careless::forged_records(&log, write);
        let has_write = records.is_some();
        self.disk
            .write(Duration::ZERO, 1, records.unwrap_or_default(), true);
        self.disk.commit(None).expect(INTACT);
        self.disk.crash();
        has_write
    }

    /// The writes with the right value, committed or not.
    pub(super) fn writes(&self, rng: &mut Rng) -> BTreeSet<u64> {
        let Recovered {
            checkpoint, log, ..
        } = self.copy(rng).disk.open().expect(INTACT);
        let view = raft::replay(checkpoint, log).expect(INTACT).view().kv;
        view.held()
            .flat_map(|it| careless::writes_in(&it.to_bytes()).next())
            .collect()
    }
}
