//! Digest: a running checksum of the effects of all entries. Members compare histories with it, without reading states.

use metastore_proto::etcdserverpb::TxnResponse;

use crate::api::error::ApplyError;
use crate::api::response::CommandResponse;
use crate::mvcc::{Changes, Record, Store};

/// Equal on two members if every entry had the same effects on both. The cost depends on the size of the effects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest(u32);

impl Digest {
    pub(crate) fn from_value(value: u32) -> Self {
        Self(value)
    }

    /// The checksum.
    pub fn value(self) -> u32 {
        self.0
    }

    /// Adds the effects of an entry: its records, the revisions after it and its result.
    pub(super) fn add_entry(
        &mut self,
        store: &Store,
        changes: &Changes,
        result: &Result<CommandResponse, ApplyError>,
    ) {
        for change in changes {
            self.add_record(&change.record);
        }
        self.add_result(store, result);
    }

    /// Adds one record written by an entry.
    pub(super) fn add_record(&mut self, record: &Record) {
        self.update(record.as_bytes());
    }

    /// Adds the revisions and the result of an entry, after all its records.
    pub(super) fn add_result(
        &mut self,
        store: &Store,
        result: &Result<CommandResponse, ApplyError>,
    ) {
        let revisions = [store.revision(), store.compact_revision()];
        self.update(revisions.map(i64::to_le_bytes).as_flattened());
        match result {
            Ok(CommandResponse::LeaseGranted(response)) => {
                self.update(&response.id.to_le_bytes());
                self.update(&response.ttl.to_le_bytes());
            }
            Ok(
                CommandResponse::Txn(TxnResponse { succeeded, .. })
                | CommandResponse::TxnWithoutResponse { succeeded },
            ) => {
                self.update(&[u8::from(*succeeded)]);
            }
            Ok(CommandResponse::AuthChanged { auth_revision, .. }) => {
                self.update(&auth_revision.to_le_bytes())
            }
            Ok(_) => {}
            Err(error) => self.update(error.to_string().as_bytes()),
        }
    }

    /// Adds the id of a removed member.
    pub(super) fn add_removed_member(&mut self, id: u64) {
        self.update(&id.to_le_bytes());
    }

    fn update(&mut self, bytes: &[u8]) {
        self.0 = crc32c::crc32c_append(self.0, bytes);
    }
}
