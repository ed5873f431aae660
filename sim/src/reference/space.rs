//! A model of the quotas, the NOSPACE alarm and admission.

use std::collections::BTreeSet;

use metastore_core::api::alarm::Alarm;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::{AuthError, PrefixFull, SpaceError};
use metastore_core::api::key::KeyRange;
use metastore_core::auth::Access;
use metastore_core::member::admission::{Admission, AdmissionError, AdmissionLimits, Operation};
use metastore_core::state::cluster::{TEST_VERSION, TEST_VERSION_USER, VERSION};
use metastore_core::state::published::Published;
use metastore_core::state::quota::{Limit, Limits, Usage};
use metastore_model::{Error, validate};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{AlarmType, PutRequest, RequestOp, TxnRequest};

use super::auth::only_reads;
use super::difference::same;
use super::{Model, retained};
use crate::runner::rng::Rng;

/// A state under some limits.
pub(super) struct Space<'a> {
    model: &'a Model,
    /// The bytes in use, the limit, and the error of each quota that the store has.
    quotas: Vec<(u64, Limit, SpaceError)>,
    usage: Usage,
    limits: Limits,
}

impl Model {
    /// The smallest backend quota of the voters, and the room that a quorum of the present ones has.
    pub(crate) fn limits(&self) -> Limits {
        let voters = || {
            self.attributes
                .values()
                .filter(|it| !self.non_voters.contains(&it.member_id))
        };
        let absent = &self.cluster.absent;
        let present = || voters().filter(|it| !absent.contains(&it.member_id));
        let quorum = (present().count() + absent.len()) / 2 + 1;
        let spared = present().count().saturating_sub(quorum);
        let memory = BTreeSet::from_iter(present().map(|it| (it.memory_quota_bytes, it.member_id)));
        let memory = memory.into_iter().filter(|it| it.0 > 0).nth(spared);
        let configured = voters().map(|it| (it.backend_quota_bytes, it.member_id));
        let configured = configured.filter(|it| it.0 > 0).min();
        let broken = Vec::from_iter(present().filter(|it| it.has_broken_disk));
        let sound = present().filter(|it| !it.has_broken_disk && it.disk_quota_bytes > 0);
        let disks = BTreeSet::from_iter(sound.map(|it| (it.disk_quota_bytes, it.member_id)));
        // The broken ones are the first that a quorum does without.
        let disk = disks.into_iter().nth(spared.saturating_sub(broken.len()));
        let limit = |(bytes, member)| Limit { member, bytes };
        Limits {
            backend: configured
                .into_iter()
                .chain(disk)
                .min_by_key(|it| it.0)
                .map(limit),
            memory: memory.map(limit),
            broken_disk: broken.get(spared).map(|it| it.member_id),
        }
    }

    pub(crate) fn usage(&self) -> Usage {
        let (sizes, leases) = (&self.sizes, self.leases.len() as u64);
        let taken = sizes.taken + 424 * leases;
        Usage {
            bytes: sizes.records + 64 * leases,
            memory_bytes: taken.max((taken + sizes.tombstones) * 5 / 7),
        }
    }

    pub(super) fn space(&self, limits: Limits) -> Space<'_> {
        self.space_with(self.usage(), limits)
    }

    /// Compares the verdicts on a command in a store that has this state, but is filled to the edge of a quota. Runs
    /// reach neither quotas of real sizes nor the exact byte at which a rule begins to apply. It also tries
    /// the command at a random cluster version.
    pub(crate) fn check_edge(
        &self,
        published: &Published,
        command: &Command,
        rng: &mut Rng,
    ) -> Result<(), String> {
        let mut cluster = published.cluster.clone();
        cluster.version = [0, VERSION, TEST_VERSION][rng.index(3)];
        let is_known = cluster.version >= version_needed(command.request());
        same(
            &format!("version {} supports it", cluster.version),
            &cluster.supports(command.request()),
            &is_known,
        )?;
        let quota: u64 = [2_048, 500_000, 2 << 20, 2 << 30][rng.index(4)];
        let charge = self.space(published.limits).charge(command.request(), b"");
        let edge = match rng.between(0, 3) {
            3 => quota - quota / 10,
            reserves => (quota + reserves * reserve(quota)).saturating_sub(charge),
        };
        let used = (edge + rng.between(0, 2)).saturating_sub(1);
        let (mut core, limit) = (
            published.clone(),
            Some(Limit {
                member: 1,
                bytes: quota,
            }),
        );
        match rng.permille(500) {
            true => (core.usage.bytes, core.limits.backend) = (used, limit),
            false => (core.usage.memory_bytes, core.limits.memory) = (used, limit),
        }
        let model = self.space_with(core.usage, core.limits);
        let found = core
            .space()
            .check(command)
            .map_err(|it| (core.space().alarm_after(command, &it), it));
        let expected = model
            .check(command)
            .map_err(|it| (model.alarm_after(command, &it), it));
        same("space", &found, &expected)
            .map_err(|why| format!("with {:?} and {:?}:\n{why}", core.usage, core.limits))
    }

    fn space_with(&self, usage: Usage, limits: Limits) -> Space<'_> {
        let backend = on_disk(limits).map(|it| (usage.bytes, it, SpaceError::Backend));
        let memory = limits
            .memory
            .map(|it| (usage.memory_bytes, it, SpaceError::Memory));
        Space {
            model: self,
            quotas: backend.into_iter().chain(memory).collect(),
            usage,
            limits,
        }
    }

    /// What admission must decide on a member that has published this state. The outer error is that of validation.
    pub(super) fn admit(
        &self,
        operation: Operation<'_>,
        published: &Published,
        limits: &AdmissionLimits,
    ) -> Result<Result<Admission, AdmissionError>, Error> {
        validate_operation(operation, limits.shape.txn_operations_max)?;
        let (allowed, is_serializable) = match operation {
            Operation::Read { serializable } => (Ok(()), serializable),
            Operation::Range(it, caller) | Operation::RangeStream(it, caller) => (
                self.authorize(caller, Access::Read(KeyRange::new(&it.key, &it.range_end))),
                it.serializable,
            ),
            Operation::Command(command) | Operation::Batch(command) => {
                let allowed = self.authorize(command.caller(), Access::Execute(command.request()));
                match command.request() {
                    Request::Txn(txn) if only_reads(txn) => {
                        let mut reads =
                            txn.success.iter().chain(&txn.failure).map(|it| &it.request);
                        (
                            allowed,
                            reads.all(
                                |it| matches!(it, Some(Op::RequestRange(it)) if it.serializable),
                            ),
                        )
                    }
                    _ => return Ok(self.space(published.limits).admit(command, allowed, limits)),
                }
            }
        };
        let admission = match is_serializable || published.reads_need_no_quorum {
            true => Admission::View,
            false => Admission::ReadIndex,
        };
        Ok(allowed.map(|()| admission).map_err(AdmissionError::Denied))
    }
}

/// A broken disk that a quorum needs has room for nothing.
fn on_disk(limits: Limits) -> Option<Limit> {
    match limits.broken_disk {
        Some(member) => Some(Limit { member, bytes: 0 }),
        None => limits.backend,
    }
}

fn validate_operation(operation: Operation<'_>, operations_max: usize) -> Result<(), Error> {
    match operation {
        Operation::Read { .. } => Ok(()),
        Operation::Range(range, _) => validate::range(range),
        Operation::RangeStream(range, _) => validate::range_stream(range),
        Operation::Batch(command) => validate_operation(Operation::Command(command), usize::MAX),
        Operation::Command(command) => match command.request() {
            Request::Put(put) => validate::put(put),
            Request::DeleteRange(delete) => validate::delete_range(delete),
            Request::Txn(txn) => validate::txn(txn, operations_max),
            _ => Ok(()),
        },
    }
}

impl Space<'_> {
    fn admit(
        &self,
        command: &Command,
        allowed: Result<(), AuthError>,
        limits: &AdmissionLimits,
    ) -> Result<Admission, AdmissionError> {
        // A write that raises the alarm has to enter the log.
        let full = self
            .check(command)
            .err()
            .filter(|it| self.alarm_after(command, it).is_none());
        Err(match (allowed, full) {
            (Err(AuthError::InvalidToken), _) => AdmissionError::Denied(AuthError::InvalidToken),
            _ if command.encode().len() as u64 > limits.request_bytes_max => {
                AdmissionError::TooLarge
            }
            _ if self.model.cluster.version < version_needed(command.request()) => {
                AdmissionError::NotCapable
            }
            (Err(error), None | Some(SpaceError::Prefix(_) | SpaceError::Leases)) => {
                AdmissionError::Denied(error)
            }
            (_, Some(error)) => AdmissionError::NoSpace(error),
            (Ok(()), None) => return Ok(Admission::Propose),
        })
    }

    /// The alarms whose cause is not gone.
    pub(super) fn alarms(&self) -> Vec<Alarm> {
        let lasts = |alarm: &&Alarm| {
            let is_still_full =
                |bytes| self.usage.bytes >= bytes && self.tight(alarm.refused_bytes).is_some();
            alarm.until_bytes.is_none_or(is_still_full)
        };
        self.model
            .cluster
            .alarms
            .iter()
            .filter(lasts)
            .copied()
            .collect()
    }

    pub(super) fn check(&self, command: &Command) -> Result<(), SpaceError> {
        let (request, alarms) = (command.request(), self.nospace_alarms());
        let charge = self.charge(request, b"");
        if charge == 0 {
            return Ok(());
        }
        if alarms.iter().any(|it| it.until_bytes.is_none()) {
            return Err(SpaceError::Alarm);
        }
        for (used, Limit { bytes, .. }, error) in &self.quotas {
            let is_full =
                used + charge >= *bytes || !alarms.is_empty() && is_nearly_full(*used, *bytes);
            if is_full && !self.may_use_reserve(request, used + charge, *bytes) {
                return Err(error.clone());
            }
        }
        if let Request::LeaseGrant(_) = request {
            return self.check_lease_budget(command);
        }
        for (prefix, &allowed_bytes) in self.model.prefix_quotas.iter() {
            let (used_bytes, charge) = (
                self.model.sizes.prefixes[prefix],
                self.charge(request, prefix),
            );
            let after = used_bytes + charge;
            if charge > 0
                && after > allowed_bytes
                && !self.may_use_reserve(request, after, allowed_bytes)
            {
                let prefix = prefix.clone();
                return Err(SpaceError::Prefix(Box::new(PrefixFull {
                    prefix,
                    used_bytes,
                    allowed_bytes,
                    charge,
                })));
            }
        }
        Ok(())
    }

    /// The alarm that a rejected entry raises. It lasts until the store has shrunk by 5%.
    pub(super) fn alarm_after(&self, command: &Command, error: &SpaceError) -> Option<Alarm> {
        let is_first = self.nospace_alarms().is_empty();
        (is_first && [SpaceError::Backend, SpaceError::Memory].contains(error)).then_some(())?;
        let refused_bytes = self.charge(command.request(), b"");
        let full = self
            .usage
            .bytes
            .min(on_disk(self.limits).map_or(u64::MAX, |it| it.bytes));
        Some(Alarm {
            member_id: self.tight(refused_bytes)?.member,
            kind: AlarmType::Nospace.into(),
            until_bytes: Some(full - full / 20),
            refused_bytes,
        })
    }

    /// The leases of one owner may take an eighth of each quota.
    fn check_lease_budget(&self, command: &Command) -> Result<(), SpaceError> {
        let owner = self.model.auth.lease_owner(command.caller());
        let leases = 1 + self
            .model
            .leases
            .values()
            .filter(|it| it.owner == owner)
            .count() as u64;
        let fits =
            |limit: Option<Limit>, bytes| limit.is_none_or(|it| leases * bytes <= it.bytes / 8);
        match owner.is_none() || fits(self.limits.backend, 64) && fits(self.limits.memory, 424) {
            true => Ok(()),
            false => Err(SpaceError::Leases),
        }
    }

    fn nospace_alarms(&self) -> Vec<Alarm> {
        self.alarms()
            .into_iter()
            .filter(|it| it.kind() == AlarmType::Nospace)
            .collect()
    }

    /// The first limit that is nearly reached, or that a write with this charge would reach.
    fn tight(&self, charge: u64) -> Option<Limit> {
        let mut quotas = self.quotas.iter();
        Some(
            quotas
                .find(|(used, it, _)| is_nearly_full(*used, it.bytes) || used + charge >= it.bytes)?
                .1,
        )
    }

    /// The bytes that a request may add under a prefix.
    fn charge(&self, request: &Request, prefix: &[u8]) -> u64 {
        match request {
            Request::Put(put) => self.charge_put(put, prefix),
            Request::Txn(txn) => self.charge_txn(txn, prefix),
            Request::LeaseGrant(_) => 64,
            _ => 0,
        }
    }

    fn charge_put(&self, put: &PutRequest, prefix: &[u8]) -> u64 {
        let kept = self
            .value_bytes(&put.key)
            .filter(|_| put.ignore_value)
            .unwrap_or(0);
        u64::from(put.key.starts_with(prefix))
            * (256 + put.key.len() + put.value.len() + kept) as u64
    }

    fn charge_txn(&self, txn: &TxnRequest, prefix: &[u8]) -> u64 {
        let charge = |operation: &RequestOp| match &operation.request {
            Some(Op::RequestPut(put)) => self.charge_put(put, prefix),
            Some(Op::RequestTxn(nested)) => self.charge_txn(nested, prefix),
            _ => 0,
        };
        u64::max(
            txn.success.iter().map(charge).sum(),
            txn.failure.iter().map(charge).sum(),
        )
    }

    fn may_use_reserve(&self, request: &Request, after: u64, quota: u64) -> bool {
        let reserve = reserve(quota);
        let overwrites = match request {
            Request::Put(put) => self.overwrites(put),
            Request::Txn(txn) => self.all_overwrite(txn),
            _ => false,
        };
        let may_announce = |(key, prefix): (&[u8], &[u8])| {
            let exists = self.value_bytes(key).is_some();
            prefix.is_empty()
                || self.model.prefix_quotas.contains_key(prefix)
                || exists && after <= quota + 2 * reserve
        };
        overwrites && after <= quota + reserve
            || self.announcement(request).is_some_and(may_announce)
    }

    /// The key and its prefix, if this is the write with which Kubernetes announces a compaction.
    fn announcement<'r>(&self, request: &'r Request) -> Option<(&'r [u8], &'r [u8])> {
        let Request::Txn(TxnRequest {
            success, failure, ..
        }) = request
        else {
            return None;
        };
        let [
            RequestOp {
                request: Some(Op::RequestPut(put)),
            },
        ] = &success[..]
        else {
            return None;
        };
        let (prefix, kv) = (put.key.strip_suffix(b"compact_rev_key")?, &self.model.kv);
        let versions = retained(kv)
            .filter(|it| it.kv.key == put.key && it.kv.mod_revision >= kv.compact_revision());
        let is_revision =
            (1..=20).contains(&put.value.len()) && put.value.iter().all(u8::is_ascii_digit);
        let reads = failure
            .iter()
            .all(|it| matches!(it.request, Some(Op::RequestRange(_))));
        (is_revision && reads && versions.count() < 64).then_some((&put.key, prefix))
    }

    fn all_overwrite(&self, txn: &TxnRequest) -> bool {
        txn.success
            .iter()
            .chain(&txn.failure)
            .all(|it| match &it.request {
                Some(Op::RequestPut(put)) => self.overwrites(put),
                Some(Op::RequestTxn(nested)) => self.all_overwrite(nested),
                _ => true,
            })
    }

    fn overwrites(&self, put: &PutRequest) -> bool {
        self.value_bytes(&put.key)
            .is_some_and(|old| put.value.len() <= old + (old / 8).max(2048))
    }

    fn value_bytes(&self, key: &[u8]) -> Option<usize> {
        Some(self.model.kv.newest().get(key)?.value.len())
    }
}

/// The lowest cluster version at which all members know a request.
fn version_needed(request: &Request) -> u32 {
    match request {
        Request::Quotas(change) if change.users.iter().any(|it| it.user == TEST_VERSION_USER) => {
            TEST_VERSION
        }
        _ => 0,
    }
}

/// The bytes by which overwrites may exceed a quota.
fn reserve(quota: u64) -> u64 {
    (quota / 20).max((quota / 4).min(256 << 10))
}

/// Whether nine tenths of a quota are used.
pub(crate) fn is_nearly_full(used: u64, quota: u64) -> bool {
    used >= quota - quota / 10
}
