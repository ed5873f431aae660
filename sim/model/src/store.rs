//! A store that keeps all keys of every revision.

use std::collections::BTreeSet;
use std::rc::Rc;

use im::OrdMap;
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use metastore_proto::mvccpb::event::EventType;
use metastore_proto::mvccpb::{Event, KeyValue};

use crate::compare::branch;
use crate::keys::{KeyChange, Keys, apply};
use crate::{Error, RangeResult, Transaction, error, header};

/// The model of the store. It starts empty, at revision 1. It does not [`validate`](crate::validate) requests.
/// Cloning is cheap.
#[derive(Clone)]
pub struct Model {
    /// The keys and the events of each revision.
    revisions: OrdMap<i64, Rc<(Keys, Vec<Event>)>>,
    compact_revision: i64,
    leases: Rc<BTreeSet<i64>>,
}

impl Default for Model {
    fn default() -> Self {
        Self {
            revisions: (0..=1)
                .map(|it: i64| (it, Rc::<(Keys, Vec<Event>)>::default()))
                .collect(),
            compact_revision: -1,
            leases: Rc::default(),
        }
    }
}

impl Model {
    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revisions.get_max().map_or(1, |(newest, _)| *newest)
    }

    /// The compact revision. -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The keys at a revision. The model keeps them even after a compaction.
    pub fn keys(&self, revision: i64) -> &Keys {
        &self.revisions[&revision].0
    }

    /// The keys of the newest revision.
    pub fn newest(&self) -> &Keys {
        self.keys(self.revision())
    }

    /// The changes of a revision, in order. The previous record of a change may be from the same revision.
    pub fn changes(&self, revision: i64) -> &[Event] {
        &self.revisions[&revision].1
    }

    /// The changes of a revision as watch events. Previous records that have since been compacted are omitted.
    pub fn events(&self, revision: i64) -> Vec<Event> {
        let mut events = self.changes(revision).to_vec();
        if revision <= self.compact_revision {
            for event in &mut events {
                event.prev_kv.take_if(|kv| kv.mod_revision != revision);
            }
        }
        events
    }

    /// The ids of all leases.
    pub fn leases(&self) -> &BTreeSet<i64> {
        &self.leases
    }

    /// The keys of a lease, in order.
    pub fn keys_of(&self, lease: i64) -> Vec<&[u8]> {
        let attached = self.newest().iter().filter(|(_, kv)| kv.lease == lease);
        attached.map(|(key, _)| &**key).collect()
    }

    /// Reads a range. A revision of 0 or less means the newest.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let revision = match request.revision {
            ..=0 => self.revision(),
            revision => revision,
        };
        self.check_revision(revision)?;
        Ok(RangeResult::of(self.keys(revision), request).into_response(self.revision()))
    }

    /// Puts a key.
    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, Error> {
        self.check_put(request)?;
        let mut transaction = self.begin();
        let response = transaction.put(request);
        self.commit(transaction.into_changes());
        Ok(response)
    }

    /// Deletes a range.
    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let mut transaction = self.begin();
        let response = transaction.delete_range(request);
        self.commit(transaction.into_changes());
        response
    }

    /// Runs a transaction. Any error is detected before the first change is made.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        self.check_txn(request)?;
        let mut transaction = self.begin();
        let response = transaction.txn(request, &|revision| Some(self.keys(revision).clone()));
        self.commit(transaction.into_changes());
        Ok(response.expect("the transaction was checked"))
    }

    /// Grants a lease.
    pub fn grant(&mut self, lease: i64) -> Result<(), Error> {
        match Rc::make_mut(&mut self.leases).insert(lease) {
            true => Ok(()),
            false => Err(error::LEASE_EXISTS),
        }
    }

    /// Revokes a lease and deletes its keys. Returns the store's revision afterwards.
    pub fn revoke(&mut self, lease: i64) -> Result<i64, Error> {
        if !Rc::make_mut(&mut self.leases).remove(&lease) {
            return Err(error::LEASE_NOT_FOUND);
        }
        let mut transaction = self.begin();
        transaction.revoke(lease);
        self.commit(transaction.into_changes());
        Ok(self.revision())
    }

    /// Sets the compact revision.
    pub fn compact(&mut self, revision: i64) -> Result<CompactionResponse, Error> {
        self.check_revision(revision)?;
        if revision == self.compact_revision {
            return Err(error::COMPACTED);
        }
        self.compact_revision = revision;
        Ok(CompactionResponse {
            header: header(self.revision()),
        })
    }

    /// Drops the compacted revisions, except those that wrote a value which is live at the compact revision. This
    /// bounds the memory of a long run.
    pub fn forget_compacted(&mut self) {
        let oldest = self.compact_revision.max(1);
        let live: BTreeSet<i64> = self
            .keys(oldest)
            .values()
            .map(|kv| kv.mod_revision)
            .collect();
        let all = std::mem::take(&mut self.revisions).into_iter();
        self.revisions = all
            .filter(|(it, _)| *it >= oldest || live.contains(it))
            .collect();
    }

    fn begin(&self) -> Transaction<'_> {
        Transaction::new(self.newest(), self.revision())
    }

    fn commit(&mut self, changes: Vec<KeyChange>) {
        if changes.is_empty() {
            return;
        }
        let (mut keys, mut events) = (self.newest().clone(), Vec::new());
        for change in &changes {
            let tombstone = || KeyValue {
                key: change.0.to_vec(),
                mod_revision: self.revision() + 1,
                ..KeyValue::default()
            };
            let (kind, kv) = match change.1.as_deref() {
                Some(kv) => (EventType::Put, kv.clone()),
                None => (EventType::Delete, tombstone()),
            };
            events.push(Event {
                r#type: kind.into(),
                kv: Some(kv),
                prev_kv: apply(&mut keys, change).as_deref().cloned(),
            });
        }
        self.revisions
            .insert(self.revision() + 1, Rc::new((keys, events)));
    }

    fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.revision() {
            return Err(error::FUTURE_REVISION);
        }
        if revision < self.compact_revision {
            return Err(error::COMPACTED);
        }
        Ok(())
    }

    fn check_put(&self, request: &PutRequest) -> Result<(), Error> {
        if request.lease != 0 && !self.leases.contains(&request.lease) {
            return Err(error::LEASE_NOT_FOUND);
        }
        let needs_key = request.ignore_value || request.ignore_lease;
        if needs_key && !self.newest().contains_key(request.key.as_slice()) {
            return Err(error::KEY_NOT_FOUND);
        }
        Ok(())
    }

    fn check_txn(&self, request: &TxnRequest) -> Result<(), Error> {
        for operation in branch(self.newest(), request).1 {
            match operation.request.as_ref().ok_or(error::KEY_NOT_FOUND)? {
                // Unlike in a range request, a negative revision is checked, too.
                Request::RequestRange(range) if range.revision != 0 => {
                    self.check_revision(range.revision)?
                }
                Request::RequestPut(put) => self.check_put(put)?,
                Request::RequestTxn(nested) => self.check_txn(nested)?,
                Request::RequestRange(_) | Request::RequestDeleteRange(_) => {}
            }
        }
        Ok(())
    }
}
