//! Quotas: decides whether the store has space for a request.
//!
//! There are two limits. The backend quota limits the size of the records, and the memory quota limits the memory that
//! the state needs. Each member publishes its own quotas. The smallest `--quota-backend-bytes` of any voter applies to
//! all. The quotas that come from disks and memory apply as far as a quorum needs them: a member with less drops out.
//! So does a member with a broken disk. If a quorum needs that one, nothing may be added to the store.
//!
//! The decision is made at apply. [`Space::check`] reads only replicated state, so all members
//! reject the same entries, and raise and clear the NOSPACE alarm at the same indexes. Admission runs the same check on
//! the published state, to keep writes that would be rejected anyway out of the log.

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::AlarmType;
use metastore_proto::metastorepb::Quotas;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::charge;
use super::cluster::ClusterState;
use super::{prefix_quota, reserve};
use crate::api::alarm::Alarm;
use crate::api::auth::AuthChange;
use crate::api::command::{Command, MemberAttributes, Request};
use crate::api::error::SpaceError;
use crate::api::key::KeyRange;
use crate::auth::AuthStore;
use crate::mvcc::leases::Leases;
use crate::mvcc::store::LEASE_QUOTA_BYTES;
use crate::mvcc::{PrefixSizes, Record, Store, View, footprint};
use crate::quorum::majority;

/// The leases of one owner may take this part of each quota.
const LEASE_SHARE_DIVISOR: u64 = 8;

/// Users, roles and prefix quotas may take this part of the backend quota besides, or so many bytes if that is more.
const SETTINGS_SHARE_DIVISOR: u64 = 8;
const SETTINGS_BYTES_MIN: u64 = 4 << 20;

/// Their part of the memory quota, which leaves less headroom.
const SETTINGS_MEMORY_DIVISOR: u64 = 13;

/// A quota, and the member that published it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// The member id.
    pub member: u64,
    /// The quota in bytes. It is 0 only in the result of [`Limits::on_disk`].
    pub bytes: u64,
}

/// The quotas that apply to the store. A field is `None` if there is no such limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The limit on [`Usage::bytes`].
    pub backend: Option<Limit>,
    /// The limit on [`Usage::memory_bytes`].
    pub memory: Option<Limit>,
    /// The id of a member with a broken disk, if the other voters are no quorum.
    pub broken_disk: Option<u64>,
}

impl Limits {
    /// The limits of a cluster. `voters` are sorted by id, and `absent` may name one that has never started.
    pub(super) fn of(voters: &[&MemberAttributes], absent: &[u64]) -> Self {
        let mut present = voters.to_vec();
        present.retain(|it| !absent.contains(&it.member_id));
        let quorum = majority(present.len() + absent.len());
        let configured = reached_by(voters.len(), voters, |it| it.backend_quota_bytes);
        let (broken, sound): (Vec<_>, Vec<_>) = present.iter().partition(|it| it.has_broken_disk);
        let disk = reached_by(quorum, &sound, |it| it.disk_quota_bytes);
        let spared = present.len().saturating_sub(quorum);
        Self {
            backend: configured.into_iter().chain(disk).min_by_key(|it| it.bytes),
            memory: reached_by(quorum, &present, |it| it.memory_quota_bytes),
            broken_disk: broken.get(spared).map(|it| it.member_id),
        }
    }

    /// What decides whether a write fits on the disks: the backend quota, unless a quorum needs a disk that takes nothing.
    pub fn on_disk(self) -> Option<Limit> {
        let broken = self.broken_disk.map(|member| Limit { member, bytes: 0 });
        broken.or(self.backend)
    }
}

/// The largest quota that `count` of the members have, or that all have if there are fewer. A quota of 0 is no limit. In a tie
/// for the smallest quota, the first member is reported.
fn reached_by(
    count: usize,
    members: &[&MemberAttributes],
    bytes: fn(&MemberAttributes) -> u64,
) -> Option<Limit> {
    let limits = members.iter().map(|it| Limit {
        member: it.member_id,
        bytes: bytes(it),
    });
    let mut limits = Vec::from_iter(limits.filter(|it| it.bytes > 0));
    limits.sort_by_key(|it| it.bytes);
    limits.get(members.len().saturating_sub(count)).copied()
}

/// The usage that counts against the limits. It is the same on all members at a given index, because compacted records
/// are excluded even while they are still in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The size of the keys, their history and the leases, in bytes.
    pub bytes: u64,
    /// An estimate of the memory that the same data and their indexes take, without the large values, which may leave it.
    pub memory_bytes: u64,
}

impl Usage {
    /// The usage of a store.
    pub fn of(store: &Store) -> Self {
        Self {
            bytes: store.retained_bytes() + LEASE_QUOTA_BYTES * store.leases().len() as u64,
            memory_bytes: charged_memory(store),
        }
    }

    /// Whether any limit is at least 90% used. Only then does a NOSPACE alarm that a write has raised block other writes.
    pub fn is_nearly_full(self, limits: Limits) -> bool {
        let measures = [
            (self.bytes, limits.on_disk()),
            (self.memory_bytes, limits.memory),
        ];
        measures
            .iter()
            .any(|(used, limit)| limit.is_some_and(|it| is_near(*used, it.bytes)))
    }

    /// The value of [`Usage::bytes`] at which the store is full, assuming that further data resembles what is
    /// stored. `None` if there is no limit.
    pub fn bytes_max(self, limits: Limits) -> Option<u64> {
        let by_memory = limits.memory.map(|limit| {
            let free = limit.bytes.saturating_sub(self.memory_bytes);
            // An almost empty store says nothing about its future values, so they are assumed to be large. That assumption
            // fades until a sixteenth of the memory is used.
            let assumed = (limit.bytes / 16).saturating_sub(self.memory_bytes) / 4;
            let bytes = u128::from(self.bytes) + 64 * u128::from(assumed);
            let more =
                u128::from(free) * bytes.max(1) / u128::from(self.memory_bytes + assumed).max(1);
            self.bytes
                .saturating_add(u64::try_from(more).unwrap_or(u64::MAX))
        });
        by_memory
            .into_iter()
            .chain(limits.backend.map(|it| it.bytes))
            .min()
    }
}

/// A memory quota together with the reserve for tombstones, in bytes.
pub fn with_tombstone_reserve(quota: u64) -> u64 {
    (quota / 5).saturating_mul(7)
}

/// What the puts take, or the quota whose reserve suffices for their tombstones if that is more. No delete raises it.
fn charged_memory(store: &Store) -> u64 {
    store.taken_bytes().max(store.peak_bytes() * 5 / 7)
}

/// The parts of a state that are needed to check a request against the quotas.
#[derive(Clone, Copy)]
pub struct Space<'a> {
    pub(super) view: &'a View,
    pub(super) leases: &'a Leases,
    pub(super) auth: &'a AuthStore,
    pub(super) cluster: &'a ClusterState,
    pub(super) quotas: &'a Quotas,
    pub(super) prefix_sizes: &'a PrefixSizes,
    pub(super) usage: Usage,
    pub(super) limits: Limits,
}

impl Space<'_> {
    /// Checks whether there is space for a command. Only puts, including those in transactions, and lease grants need
    /// any in the store.
    ///
    /// # Errors
    /// The first limit that the command would exceed. The limits of the whole store are checked first.
    pub fn check(&self, command: &Command) -> Result<(), SpaceError> {
        let request = command.request();
        let charge = charge::of(request, self.view);
        if charge == 0 {
            return self.check_settings(command);
        }
        if self.nospace_alarms().any(|it| it.until_bytes.is_none()) {
            return Err(SpaceError::Alarm);
        }
        let is_alarmed = self.nospace_alarms().next().is_some();
        for (used, limit, error) in self.measures() {
            let Some(Limit { bytes: quota, .. }) = limit else {
                continue;
            };
            let after = used.saturating_add(charge);
            let fits = after < quota && !(is_alarmed && is_near(used, quota));
            if !fits && !reserve::admits(self, request, after, quota) {
                return Err(error);
            }
        }
        match request {
            Request::LeaseGrant(_) => self.check_lease_share(command),
            _ => prefix_quota::check(self, request),
        }
    }

    /// Users, roles and prefix quotas count against no quota, so that they can be changed in a full store. But every member
    /// holds them in memory, and copies them for each checkpoint.
    fn check_settings(&self, command: &Command) -> Result<(), SpaceError> {
        use AuthChange::{RoleAdd, RoleGrantPermission, UserAdd, UserGrantRole};
        let adds = match command.request() {
            Request::Auth(it) => matches!(
                it.change,
                Some(UserAdd(_) | UserGrantRole(_) | RoleAdd(_) | RoleGrantPermission(_))
            ),
            Request::Quotas(it) => {
                it.prefixes.iter().any(|it| it.bytes > 0)
                    || it.users.iter().any(|it| it.calls_per_second > 0)
            }
            _ => false,
        };
        if !adds {
            return Ok(());
        }
        let bytes = self.auth.bytes()
            + (self.quotas.encoded_len() + command.request().encoded_len()) as u64;
        let exceeded = self.measures().into_iter().find(|(_, limit, error)| {
            let divisor = match error {
                SpaceError::Memory => SETTINGS_MEMORY_DIVISOR,
                _ => SETTINGS_SHARE_DIVISOR,
            };
            limit.is_some_and(|it| bytes > (it.bytes / divisor).max(SETTINGS_BYTES_MIN))
        });
        exceeded.map_or(Ok(()), |it| Err(it.2))
    }

    /// Leases belong to no prefix, and any user may grant them. So one user could fill the store for all others.
    fn check_lease_share(&self, command: &Command) -> Result<(), SpaceError> {
        let Some(owner) = self.auth.lease_owner(command.caller()) else {
            return Ok(());
        };
        let leases = self.leases.count_of(owner) + 1;
        let exceeds = |limit: Option<Limit>, lease_bytes: u64| {
            limit.is_some_and(|it| leases * lease_bytes > it.bytes / LEASE_SHARE_DIVISOR)
        };
        match exceeds(self.limits.backend, LEASE_QUOTA_BYTES)
            || exceeds(self.limits.memory, footprint::LEASE)
        {
            true => Err(SpaceError::Leases),
            false => Ok(()),
        }
    }

    /// The alarm that apply raises when it rejects an entry with `error`, if any. As in etcd, every write that does not
    /// fit into the store raises one. But the alarm blocks other writes only while the store is at least 90% full.
    pub fn alarm_after(&self, command: &Command, error: &SpaceError) -> Option<Alarm> {
        let is_of_store = matches!(error, SpaceError::Backend | SpaceError::Memory);
        if !is_of_store || self.nospace_alarms().next().is_some() {
            return None;
        }
        let backend = self.limits.on_disk().map_or(u64::MAX, |it| it.bytes);
        let full = self.usage.bytes.min(backend);
        let refused_bytes = charge::of(command.request(), self.view);
        Some(Alarm {
            member_id: self.nearly_full(refused_bytes)?.member,
            refused_bytes,
            kind: AlarmType::Nospace.into(),
            until_bytes: Some(full - full / 20),
        })
    }

    /// Whether an automatically raised alarm is over: usage has dropped by 5%, or no limit is 90% used any more and
    /// the refused write would fit.
    pub(super) fn has_ended(&self, alarm: &Alarm) -> bool {
        alarm.until_bytes.is_some_and(|bytes| {
            self.usage.bytes < bytes || self.nearly_full(alarm.refused_bytes).is_none()
        })
    }

    fn nospace_alarms(&self) -> impl Iterator<Item = &Alarm> {
        let alarms = self.cluster.alarms.iter();
        alarms.filter(|it| it.kind() == AlarmType::Nospace && !self.has_ended(it))
    }

    /// The first limit that is at least 90% used, or has no space for a write of this size.
    fn nearly_full(&self, write_bytes: u64) -> Option<Limit> {
        let mut measures = self.measures().into_iter();
        measures.find_map(|(used, limit, _)| {
            limit.filter(|it| {
                is_near(used, it.bytes) || used.saturating_add(write_bytes) >= it.bytes
            })
        })
    }

    fn measures(&self) -> [(u64, Option<Limit>, SpaceError); 2] {
        let (usage, limits) = (self.usage, self.limits);
        [
            (usage.bytes, limits.on_disk(), SpaceError::Backend),
            (usage.memory_bytes, limits.memory, SpaceError::Memory),
        ]
    }
}

fn is_near(bytes: u64, quota: u64) -> bool {
    bytes >= quota - quota / 10
}

/// The prefix under which reports group a key. It ends at the second slash, as in `/registry/pods/`, or at the first if
/// there is only one. A leading slash is not counted.
pub fn reported_prefix(key: &[u8]) -> &[u8] {
    let end = (1..key.len()).filter(|at| key[*at] == b'/').take(2).last();
    &key[..end.map_or(0, |at| at + 1)]
}

/// The [`reported_prefix`]es with the most bytes, history included, largest first. It reads the whole store.
pub fn largest_prefixes(view: &View, count: usize) -> Vec<(u64, &[u8])> {
    let mut sizes = BTreeMap::<&[u8], u64>::new();
    for history in view.histories(KeyRange::ALL) {
        *sizes.entry(reported_prefix(history.key())).or_default() +=
            history.iter().map(Record::size).sum::<u64>();
    }
    let mut sizes: Vec<_> = sizes
        .into_iter()
        .map(|(prefix, bytes)| (bytes, prefix))
        .collect();
    sizes.sort_unstable();
    sizes.into_iter().rev().take(count).collect()
}

#[cfg(test)]
pub(super) mod tests;
