//! Write: the changes of one command that is being applied. They share one revision.

use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseRevokeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse,
};

use super::record::{Position, PutNumbers, Record};
use super::{Change, Changes, Store, View, header, range};
use crate::api::error::{KvError, LeaseError};
use crate::api::key::KeyRange;
use crate::api::lease::LeaseExpiry;
use crate::mvcc::work::Work;

impl Store {
    /// Puts one key.
    pub fn put(
        &mut self,
        request: &PutRequest,
        changes: &mut Changes,
    ) -> Result<PutResponse, KvError> {
        self.check_put(request)?;
        Ok(self.write(changes, true, |it| it.put(request)))
    }

    /// Deletes a range of keys. The revision changes only if there were any.
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
        changes: &mut Changes,
    ) -> Result<DeleteRangeResponse, KvError> {
        Ok(self.write(changes, true, |it| it.delete_range(request)))
    }

    /// Revokes a lease and deletes its keys in byte order. The revision changes only if it had keys.
    pub fn revoke_lease(
        &mut self,
        id: i64,
        changes: &mut Changes,
    ) -> Result<LeaseRevokeResponse, LeaseError> {
        let lease = self.leases.remove(id)?;
        self.operations.deletes += lease.keys.len() as u64;
        let mut write = Write::begin(self, changes);
        write.delete_keys(lease.keys.iter());
        write.commit();
        Ok(LeaseRevokeResponse {
            header: header(self.view.revision),
        })
    }

    /// Like [`Store::revoke_lease`], but fails if the id was reused for another lease.
    pub fn expire_lease(
        &mut self,
        expiry: &LeaseExpiry,
        changes: &mut Changes,
    ) -> Result<LeaseRevokeResponse, LeaseError> {
        if !self.leases.is_current(expiry) {
            return Err(LeaseError::NotFound);
        }
        self.revoke_lease(expiry.id, changes)
    }

    /// Runs a command that has passed its checks. See [`Write::with_response`].
    pub(crate) fn write<T>(
        &mut self,
        changes: &mut Changes,
        with_response: bool,
        run: impl FnOnce(&mut Write<'_>) -> T,
    ) -> T {
        let mut write = Write::begin(self, changes).with_response(with_response);
        let response = run(&mut write);
        write.commit();
        response
    }
}

/// A command that is being applied. All checks that could reject it must have passed already.
///
/// The keyspace changes immediately, so later operations see earlier ones. The revision changes at [`Write::commit`].
pub(crate) struct Write<'a> {
    store: &'a mut Store,
    changes: &'a mut Changes,
    /// Index of the first change of this command.
    first: usize,
    with_response: bool,
}

impl<'a> Write<'a> {
    pub(crate) fn begin(store: &'a mut Store, changes: &'a mut Changes) -> Self {
        let first = changes.len();
        Write {
            store,
            changes,
            first,
            with_response: true,
        }
    }

    /// Says whether anybody reads the responses. If not, they have no previous values, which need not be in memory.
    pub(crate) fn with_response(self, with_response: bool) -> Self {
        Self {
            with_response,
            ..self
        }
    }

    /// The state including this command's changes so far. Its revision has not advanced yet.
    pub(crate) fn view(&self) -> &View {
        &self.store.view
    }

    /// Counts a range, which only the member with the waiting client reads.
    pub(super) fn count_range(&mut self) {
        self.store.operations.ranges += 1;
    }

    /// The revision that responses inside this command report: the new one once anything has changed.
    pub(crate) fn revision(&self) -> i64 {
        self.store.view.revision + i64::from(self.changes.len() > self.first)
    }

    pub(crate) fn put(&mut self, request: &PutRequest) -> PutResponse {
        self.store.operations.puts += 1;
        self.store.operations.put_bytes += (request.key.len() + request.value.len()) as u64;
        let position = self.next_position();
        let Store { view, packer, .. } = &mut *self.store;
        let mut previous = None;
        let record = view.keyspace.push_with(&request.key, |history| {
            let kept = history.and_then(|history| history.live_at(i64::MAX));
            previous = kept.cloned();
            let value = match request.ignore_value {
                true => kept.map_or(&[][..], Record::value),
                false => &request.value,
            };
            let numbers = PutNumbers {
                position,
                create_revision: kept.map_or(position.0, Record::create_revision),
                version: kept.map_or(0, Record::version) + 1,
                lease: match request.ignore_lease {
                    true => kept.map_or(0, Record::lease),
                    false => request.lease,
                },
            };
            packer.put(&request.key, value, numbers)
        });
        let prev_kv = previous
            .as_ref()
            .filter(|_| request.prev_kv && self.with_response)
            .map(Record::to_key_value);
        self.record_change(record, previous);
        PutResponse {
            header: header(self.revision()),
            prev_kv,
        }
    }

    pub(crate) fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        self.store.operations.deletes += 1;
        let deleted_records: Vec<Record> = match KeyRange::new(&request.key, &request.range_end) {
            KeyRange::One(key) => self.live(key).into_iter().collect(),
            range => {
                let histories = self.store.view.keyspace.histories(range);
                histories
                    .filter_map(|history| history.live_at(i64::MAX))
                    .cloned()
                    .collect()
            }
        };
        let deleted = range::key_count(deleted_records.len());
        let prev_kvs = if request.prev_kv && self.with_response {
            deleted_records.iter().map(Record::to_key_value).collect()
        } else {
            Vec::new()
        };
        for previous in deleted_records {
            self.delete(previous);
        }
        DeleteRangeResponse {
            header: header(self.revision()),
            deleted,
            prev_kvs,
        }
    }

    /// Deletes the given keys in this order. Keys that do not exist are skipped.
    pub(crate) fn delete_keys<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) {
        for key in keys {
            if let Some(previous) = self.live(key) {
                self.delete(previous);
            }
        }
    }

    /// Reads a range inside the command. Revision 0 includes the changes of the command.
    pub(crate) fn range(&self, request: &RangeRequest) -> RangeResponse {
        let at = range::at_revision(request);
        let response = range::read(&self.store.view, at, request);
        RangeResponse {
            header: header(self.revision()),
            ..response
        }
    }

    /// Makes the changes a new revision, if there are any.
    pub(crate) fn commit(self) {
        let changes = &self.changes.as_slice()[self.first..];
        for change in changes {
            self.store.residency.add(&change.record);
            self.store
                .usage
                .add(&change.record, change.previous.as_ref());
        }
        match changes {
            [] => return,
            [only] => self.store.view.log.push_one(only.record.clone()),
            all => self
                .store
                .view
                .log
                .push(all.iter().map(|change| change.record.clone()).collect()),
        }
        self.store.view.revision += 1;
    }

    fn delete(&mut self, previous: Record) {
        let position = self.next_position();
        let record = self.store.packer.tombstone(previous.key(), position);
        self.store.view.keyspace.push(record.clone());
        self.record_change(record, Some(previous));
    }

    fn live(&self, key: &[u8]) -> Option<Record> {
        self.store
            .view
            .keyspace
            .get(key)?
            .live_at(i64::MAX)
            .cloned()
    }

    fn next_position(&self) -> Position {
        let sub = self.changes.len() - self.first;
        (
            self.store.view.revision + 1,
            u32::try_from(sub).expect("a command changes fewer than 2^32 keys"),
        )
    }

    /// Updates size, leases and changes for a record that is already in the keyspace.
    fn record_change(&mut self, record: Record, previous: Option<Record>) {
        self.store.bytes_in_use += record.size();
        let from = previous.as_ref().map_or(0, Record::lease);
        self.store
            .leases
            .move_key(record.key(), from, record.lease());
        self.changes.push(Change { record, previous });
    }
}

/// Adds the cost of a put to `work`.
///
/// # Errors
/// If the total exceeds the limit.
pub(crate) fn count_put(view: &View, request: &PutRequest, work: &mut Work) -> Result<(), KvError> {
    let kept = request.ignore_value || request.prev_kv;
    let history = kept.then(|| view.keyspace.get(&request.key)).flatten();
    let record = history.and_then(|history| history.live_at(i64::MAX));
    let kept = record.map_or(0, Record::size);
    let bytes = (request.key.len() + request.value.len()) as u64 + kept;
    work.add(Work::WRITE + Work::for_bytes(bytes))
}

/// Adds the cost of a delete to `work`.
///
/// # Errors
/// If the total exceeds the limit.
pub(crate) fn count_delete(
    view: &View,
    request: &DeleteRangeRequest,
    work: &mut Work,
) -> Result<(), KvError> {
    let range = KeyRange::new(&request.key, &request.range_end);
    for record in view.newest_retained(range) {
        work.add(match record.is_tombstone() {
            true => Work::SCAN,
            false if request.prev_kv => Work::WRITE + Work::for_bytes(record.size()),
            false => Work::WRITE,
        })?;
    }
    Ok(())
}
