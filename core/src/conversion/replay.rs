//! Applies the end of etcd's log to its database, by etcd's rules.
//!
//! The entries run on a small store that has only the keys which they can see or change, and only the values which they
//! read. A database of any size therefore needs little memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor};

use metastore_proto::etcdserverpb::compare::CompareTarget;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{AlarmType, PutRequest, TxnRequest};

use super::Log;
use super::entry::{Change, Header};
use crate::api::auth::{AuthChange, Caller, Credential};
use crate::api::command::Request;
use crate::api::key::KeyRange;
use crate::auth::{Access, AuthStore, IntervalSet, StoredAuth};
use crate::etcd_snapshot::{Import, Metadata, RaftMetadata, invalid};
use crate::mvcc::record::{PutNumbers, RecordPacker};
use crate::mvcc::values::missing_values::for_each_put;
use crate::mvcc::work::Work;
use crate::mvcc::{Changes, Record, Store};
use crate::storage::checkpoint::Decoder;

const DEPENDS_ON_RELEASE: &str = "its result depends on the release of etcd";

/// Collects from a database what a log needs, and then applies the log.
pub struct Replay<'a> {
    log: &'a Log,
    alarms: BTreeSet<(u64, i32)>,
    keys: IntervalSet,
    values: IntervalSet,
    leases: BTreeSet<i64>,
    /// The newest record of each needed key that exists.
    live: BTreeMap<Box<[u8]>, Record>,
    packer: RecordPacker,
}

/// What the entries can see or change.
#[derive(Default)]
struct Footprint<'a> {
    keys: Vec<KeyRange<'a>>,
    values: Vec<KeyRange<'a>>,
    leases: BTreeSet<i64>,
}

/// etcd's state machine.
struct Applier {
    store: Store,
    auth: AuthStore,
    /// Unlike ours, etcd's also counts a permission that is granted twice.
    auth_revision: u64,
    alarms: BTreeSet<(u64, i32)>,
}

impl<'a> Replay<'a> {
    /// `log` must follow the database that has this metadata.
    pub fn new(database: &RaftMetadata, log: &'a Log) -> Self {
        let mut footprint = Footprint::default();
        for (_, change) in &log.changes {
            if let Change::Request(_, request) = change {
                footprint.add(request);
            }
        }
        footprint.leases.remove(&0);
        let set = |ranges: Vec<KeyRange<'_>>| {
            IntervalSet::new(ranges.into_iter().filter(|it| it.contains(it.start())))
        };
        Self {
            log,
            alarms: database.alarms.clone(),
            keys: set(footprint.keys),
            values: set(footprint.values),
            leases: footprint.leases,
            live: BTreeMap::new(),
            packer: RecordPacker::default(),
        }
    }

    /// Takes the next record of the database, in order of position.
    pub fn observe(&mut self, record: &Record) {
        let (key, range) = (record.key(), KeyRange::One(record.key()));
        if record.is_tombstone()
            || !(self.keys.covers(range) || self.leases.contains(&record.lease()))
        {
            self.live.remove(key);
            return;
        }
        let numbers = PutNumbers {
            position: record.position(),
            create_revision: record.create_revision(),
            version: record.version(),
            lease: record.lease(),
        };
        let value = if self.values.covers(range) {
            record.value()
        } else {
            &[]
        };
        self.live
            .insert(key.into(), self.packer.put(key, value, numbers));
    }

    /// Applies the log to a database at `revision`. It updates `metadata`, and returns the new records in order.
    ///
    /// # Errors
    /// `InvalidData` if an entry cannot be applied exactly as etcd did, or if a CORRUPT alarm is left.
    pub fn apply(self, revision: i64, metadata: &mut Metadata) -> io::Result<Vec<Record>> {
        let mut applier = Applier {
            store: small_store(self.live.into_values(), revision, metadata)?,
            auth: metadata.auth.clone(),
            auth_revision: metadata.auth.revision(),
            alarms: self.alarms,
        };
        for (index, change) in &self.log.changes {
            if let Change::Request(header, request) = change {
                applier
                    .apply(header, request)
                    .map_err(|it| invalid(format!("cannot apply entry {index}: {it}")))?;
            }
        }
        if applier.has_alarm(AlarmType::Corrupt) {
            return Err(invalid(
                "etcd has a CORRUPT alarm, so its data are damaged, or stale after a cut-over of `metastore migrate`. \
                 If they are neither, run `etcdctl alarm disarm`",
            ));
        }
        let view = applier.store.view();
        metadata.compact_revision = view.compact_revision();
        metadata.leases = applier
            .store
            .leases()
            .terms()
            .map(|it| (it.id, it))
            .collect();
        metadata.auth = AuthStore::from_stored(StoredAuth {
            revision: applier.auth_revision,
            ..applier.auth.to_stored()
        });
        Ok((revision + 1..=view.revision())
            .flat_map(|it| view.records(it))
            .cloned()
            .collect())
    }
}

/// Builds a store without history from records in the order of their keys.
fn small_store(
    mut records: impl Iterator<Item = Record>,
    revision: i64,
    metadata: &Metadata,
) -> io::Result<Store> {
    let mut bytes = Cursor::new(Vec::new());
    let compacted = Metadata {
        compact_revision: revision,
        ..metadata.clone()
    };
    let mut import = Import::new(&mut bytes, compacted, 1)?;
    records.try_for_each(|it| import.push(it))?;
    if import
        .finish(&BTreeMap::from([(1, Vec::new())]))?
        .missing_leases
        > 0
    {
        return Err(invalid("the WAL uses a key whose lease is missing"));
    }
    let mut decoder = Decoder::new();
    let decoded = decoder
        .push(bytes.get_ref())
        .and_then(|()| decoder.finish());
    let (mut store, _) = decoded.map_err(|it| invalid(it.to_string()))?;
    store
        .restore_leases(&Vec::from_iter(metadata.leases.values().cloned()))
        .map_err(invalid)?;
    // No range is ever read. The compact revision only decides whether a transaction with one fails.
    store.view.compact_revision = metadata.compact_revision;
    Ok(store)
}

impl<'a> Footprint<'a> {
    fn add(&mut self, request: &'a Request) {
        for_each_put(request, &mut |put: &'a PutRequest| {
            self.keys.push(KeyRange::One(&put.key));
            self.values
                .extend(put.ignore_value.then_some(KeyRange::One(&put.key)));
            self.leases.insert(put.lease);
        });
        match request {
            Request::DeleteRange(it) => self.keys.push(KeyRange::new(&it.key, &it.range_end)),
            Request::LeaseRevoke(it) => _ = self.leases.insert(it.id),
            Request::Txn(txn) => self.add_txn(txn),
            _ => {}
        }
    }

    fn add_txn(&mut self, txn: &'a TxnRequest) {
        for compare in &txn.compare {
            let range = KeyRange::new(&compare.key, &compare.range_end);
            self.keys.push(range);
            self.values
                .extend((compare.target() == CompareTarget::Value).then_some(range));
        }
        for operation in operations(txn) {
            match operation {
                Op::RequestDeleteRange(it) => self.keys.push(KeyRange::new(&it.key, &it.range_end)),
                Op::RequestTxn(nested) => self.add_txn(nested),
                Op::RequestPut(_) | Op::RequestRange(_) => {}
            }
        }
    }
}

impl Applier {
    /// A request that fails here has failed in etcd too, so its error is dropped.
    fn apply(&mut self, header: &Header, request: &Request) -> Result<(), &'static str> {
        if self.is_stopped_by_alarm(request)? || !self.is_permitted(header, request)? {
            return Ok(());
        }
        let (store, changes) = (&mut self.store, &mut Changes::new());
        match request {
            Request::Put(put) => _ = store.put(put, changes),
            Request::DeleteRange(delete) => _ = store.delete_range(delete, changes),
            Request::Txn(txn) => {
                _ = store.txn_with_limit(txn, changes, &mut Work::unbounded(), false)
            }
            Request::Compact(it) if it.revision > store.revision() => {}
            Request::Compact(it) => {
                store.view.compact_revision = store.compact_revision().max(it.revision)
            }
            Request::LeaseGrant(grant) => _ = store.grant_lease(0, grant),
            Request::LeaseRevoke(revoke) => _ = store.revoke_lease(revoke.id, changes),
            Request::LeaseRemaining(times) => store.record_remaining(times),
            Request::Alarm(it) if it.is_active => {
                _ = self.alarms.insert((it.alarm.member_id, it.alarm.kind))
            }
            Request::Alarm(it) => _ = self.alarms.remove(&(it.alarm.member_id, it.alarm.kind)),
            Request::Auth(it) => it.change.iter().try_for_each(|it| self.change_auth(it))?,
            _ => unreachable!("etcd's log has no such request"),
        }
        Ok(())
    }

    fn has_alarm(&self, kind: AlarmType) -> bool {
        self.alarms.iter().any(|it| it.1 == kind as i32)
    }

    fn is_stopped_by_alarm(&self, request: &Request) -> Result<bool, &'static str> {
        let mut has_put = false;
        for_each_put(request, &mut |_| has_put = true);
        Ok(match request {
            Request::Alarm(_) | Request::Auth(_) | Request::LeaseRemaining(_) => false,
            _ if self.has_alarm(AlarmType::Corrupt) => true,
            _ if !self.has_alarm(AlarmType::Nospace) => false,
            Request::Txn(txn) if has_put && !is_plain(txn) => return Err(DEPENDS_ON_RELEASE),
            _ => has_put || matches!(request, Request::LeaseGrant(_)),
        })
    }

    fn is_permitted(&self, header: &Header, request: &Request) -> Result<bool, &'static str> {
        if !self.auth.is_enabled() {
            return Ok(true);
        }
        let (caller, leases) = (
            Caller::User((*header.user).into(), Credential::Certificate),
            self.store.leases(),
        );
        let allows = |access| self.auth.authorize(&caller, access, leases).is_ok();
        let may_use_keys =
            || header.auth_revision >= self.auth_revision && allows(Access::Apply(request));
        Ok(match request {
            Request::Auth(_) => allows(Access::Root),
            Request::Txn(txn) if !is_plain(txn) && !may_use_keys() => {
                return Err(DEPENDS_ON_RELEASE);
            }
            Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => may_use_keys(),
            Request::LeaseRevoke(it) => {
                allows(Access::Root)
                    || may_use_keys()
                    || leases.get(it.id).is_none_or(|it| it.keys.is_empty())
            }
            // etcd checks the others before it proposes them.
            _ => true,
        })
    }

    fn change_auth(&mut self, change: &AuthChange) -> Result<(), &'static str> {
        let before = self.auth.revision();
        let AuthChange::RoleGrantPermission(grant) = change else {
            let _ = self.auth.apply(change);
            self.auth_revision += self.auth.revision() - before;
            return Ok(());
        };
        let granted = self.auth.permissions_of(&grant.name).unwrap_or_default();
        if let Some(new) = &grant.perm {
            let same_key = || granted.iter().filter(|it| it.key == new.key);
            if same_key().count() > 1
                && same_key().any(|it| it.range_end == new.range_end && it != new)
            {
                return Err(
                    "its result depends on the order in which etcd stores the permissions of a role",
                );
            }
        }
        self.auth_revision += u64::from(self.auth.apply(change).is_ok());
        Ok(())
    }
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success
        .iter()
        .chain(&txn.failure)
        .flat_map(|it| &it.request)
}

/// Whether a transaction is simple enough that its rejection here is certain to match etcd's.
fn is_plain(txn: &TxnRequest) -> bool {
    operations(txn).all(|it| match it {
        Op::RequestPut(put) => put.lease == 0 && !put.prev_kv,
        other => !matches!(other, Op::RequestTxn(_)),
    })
}
