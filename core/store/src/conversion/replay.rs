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
use super::applier::Applier;
use super::entry::Change;
use crate::api::command::Request;
use crate::api::key::KeyRange;
use crate::auth::IntervalSet;
use crate::etcd_snapshot::{Import, Metadata, RaftMetadata, invalid};
use crate::mvcc::missing_values::for_each_put;
use crate::mvcc::record::{PutNumbers, RecordPacker};
use crate::mvcc::{Record, Store};
use crate::storage::checkpoint::Decoder;

/// Collects from a database what a log needs, and then applies the log.
pub struct Replay<'a> {
    log: &'a Log,
    database: &'a RaftMetadata,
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

impl<'a> Replay<'a> {
    /// `log` must follow the database that has this metadata.
    pub fn new(database: &'a RaftMetadata, log: &'a Log) -> Self {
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
            database,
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
        let store = small_store(self.live.into_values(), revision, metadata)?;
        let mut applier = Applier::new(store, metadata.auth.clone(), self.database);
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
        metadata.auth = applier.auth();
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
    if import.finish(Vec::new())?.missing_leases > 0 {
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
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Op::RequestDeleteRange(it)) => {
                    self.keys.push(KeyRange::new(&it.key, &it.range_end))
                }
                Some(Op::RequestTxn(nested)) => self.add_txn(nested),
                Some(Op::RequestPut(_) | Op::RequestRange(_)) | None => {}
            }
        }
    }
}
