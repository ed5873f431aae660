//! The digest: a running checksum of the effects of all entries. It lets members compare their histories without
//! scanning their states.
//!
//! The digest covers the effects on keys and leases. Members also compare the rest of the
//! state. That part is hashed in its checkpoint encoding, so new fields are covered automatically.

use std::sync::{Arc, Weak};

use metastore_proto::etcdserverpb::TxnResponse;
use metastore_proto::metastorepb::Quotas;
use prost::Message;

use super::State;
use crate::api::error::ApplyError;
use crate::api::response::CommandResponse;
use crate::auth::AuthStore;
use crate::mvcc::{Changes, Record, Store};

/// A checksum that is equal on two members if every entry had the same effects on both. Updating it takes time
/// proportional to the size of an entry's effects.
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
        self.0 = record.append_to_crc(self.0);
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

/// Computes the hash that members compare.
#[derive(Default)]
pub struct StateHasher {
    auth: CachedHash<AuthStore>,
    quotas: CachedHash<Quotas>,
}

impl StateHasher {
    /// The digest combined with the parts of the state that it does not cover.
    pub fn hash(&mut self, state: &State) -> u32 {
        // A new field of the state does not compile until it is hashed, or left out on purpose.
        let State {
            activity: _,
            cluster,
            members,
            digest,
            // These are the settings.
            auth: _,
            quotas: _,
            // The digest has the changes of these.
            kv: _,
            removed: _,
            // These follow from the membership and the attributes, or are local.
            non_voters: _,
            limits: _,
            applied: _,
            work: _,
            compared: _,
        } = state;
        let mut hash = *digest;
        hash.update(self.settings(state).as_flattened());
        hash.update(&cluster.encode_length_delimited_to_vec());
        for attributes in members.values() {
            hash.update(&attributes.encode_length_delimited_to_vec());
        }
        hash.value()
    }

    /// The hash of the users and roles, and that of the quotas.
    pub fn settings(&mut self, state: &State) -> [[u8; 4]; 2] {
        let encode_auth = |it: &AuthStore| it.encode().unwrap_or_default().encode_to_vec();
        let auth = self.auth.of(&state.auth, encode_auth);
        let quotas = self.quotas.of(&state.quotas, Quotas::encode_to_vec);
        [auth, quotas].map(u32::to_le_bytes)
    }
}

/// The hash of a value that may be large and rarely changes.
#[derive(Default)]
struct CachedHash<T> {
    /// While a weak reference exists, a change moves the value to another address.
    value: Weak<T>,
    hash: u32,
}

impl<T> CachedHash<T> {
    fn of(&mut self, value: &Arc<T>, encode: impl FnOnce(&T) -> Vec<u8>) -> u32 {
        if self.value.as_ptr() != Arc::as_ptr(value) {
            self.value = Arc::downgrade(value);
            self.hash = crc32c::crc32c(&encode(value));
        }
        self.hash
    }
}
