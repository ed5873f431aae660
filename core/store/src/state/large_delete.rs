//! Applies entries that delete many keys in small steps, so that they do not block the member.
//!
//! Unlike transactions, range deletes and lease revocations are never rejected for their size. The steps work on a
//! copy, which replaces the state when the entry is complete, so a checkpoint, a snapshot or a crash during the delete
//! sees the state before it. Between steps the member continues its other work, such as sending heartbeats. Only later
//! entries, and reads that must see the delete, have to wait.

use super::{Digest, State};
use crate::api::command::{Command, Request};
use crate::api::error::ApplyError;
use crate::api::response::CommandResponse;
use crate::mvcc::operations::Operations;
use crate::mvcc::{BulkDelete, BulkDeleteResponse};

/// A large delete in progress.
pub struct LargeDelete {
    delete: BulkDelete,
    digest: Digest,
    command: Command,
}

impl State {
    /// Starts a stepwise delete if the entry does nothing but delete more than `keys_max` keys. Until
    /// [`State::finish_large_delete`], the caller must not apply other entries or remove compacted records.
    pub fn begin_large_delete(
        &self,
        command: &Command,
        with_response: bool,
        keys_max: usize,
    ) -> Option<LargeDelete> {
        let delete = match command.request() {
            Request::DeleteRange(request) => {
                self.kv.begin_delete_range(request, with_response, keys_max)
            }
            Request::LeaseRevoke(revoke) => self.kv.begin_revoke(revoke.id, keys_max),
            Request::LeaseExpire(expiry) if self.kv.leases().is_current(expiry) => {
                self.kv.begin_revoke(expiry.id, keys_max)
            }
            _ => None,
        };
        // If it is not allowed, the entry is applied like any other, and fails there.
        let delete = delete.filter(|_| self.check_allowed(command).is_ok());
        delete.map(|delete| LargeDelete {
            delete,
            digest: self.digest,
            command: command.clone(),
        })
    }

    /// Applies a complete delete as the entry at `index`. The resulting state is the same as after [`State::apply`].
    ///
    /// # Panics
    /// See [`State::apply`]. Also if the delete is not complete.
    pub fn finish_large_delete(
        &mut self,
        index: u64,
        large: LargeDelete,
    ) -> Result<CommandResponse, ApplyError> {
        self.skip(index);
        self.count_operations();
        let result = Ok(match self.kv.finish_delete(large.delete) {
            BulkDeleteResponse::Range(response) => CommandResponse::DeleteRange(response),
            BulkDeleteResponse::Lease(response) => CommandResponse::LeaseRevoked(response),
        });
        let deletes = match large.command.request() {
            Request::DeleteRange(_) => 1,
            _ => self.kv.view.records(self.kv.revision()).len() as u64,
        };
        self.kv.operations = Operations {
            deletes,
            ..Operations::default()
        };
        self.count(large.command.request());
        self.end_alarms();
        self.digest = large.digest;
        self.digest.add_result(&self.kv, &result);
        result
    }
}

impl LargeDelete {
    /// Deletes about `keys_max` more keys. Returns whether there are more.
    pub fn delete_some(&mut self, keys_max: usize) -> bool {
        for record in self.delete.delete_some(keys_max) {
            self.digest.add_record(record);
        }
        !self.delete.is_done()
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    };
    use proptest::prelude::*;

    use super::*;
    use crate::api::lease::LeaseExpiry;
    use crate::mvcc::generate::{self, LEASE};

    /// A state with a lease, 100 adjacent keys and the effects of `requests`.
    fn state(requests: &[Request]) -> State {
        let mut state = State::new();
        let grant = Request::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl: 60 });
        let puts = (0..100u8).map(|number| {
            Request::Put(PutRequest {
                key: format!("b{number:02}").into_bytes(),
                value: vec![number],
                lease: if number % 3 == 0 { LEASE } else { 0 },
                ..PutRequest::default()
            })
        });
        let all = [grant].into_iter().chain(puts).chain(requests.to_vec());
        for (request, index) in all.zip(0..) {
            // Some requests are rejected.
            let _ = state.apply(index, &request.into());
        }
        state
    }

    fn request() -> impl Strategy<Value = Request> {
        prop_oneof![
            4 => generate::put().prop_map(Request::Put),
            1 => generate::delete_range().prop_map(Request::DeleteRange),
            2 => generate::txn().prop_map(Request::Txn),
        ]
    }

    fn large() -> impl Strategy<Value = Request> {
        let granted_index = 0;
        let expiry = LeaseExpiry {
            id: LEASE,
            granted_index,
        };
        prop_oneof![
            4 => generate::delete_range().prop_map(Request::DeleteRange),
            1 => Just(Request::DeleteRange(DeleteRangeRequest {
                key: vec![0],
                range_end: vec![0],
                prev_kv: true,
            })),
            1 => Just(Request::LeaseRevoke(LeaseRevokeRequest { id: LEASE })),
            1 => Just(Request::LeaseExpire(expiry)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

        /// A delete in steps gives the same state, digest and response as one in a single step.
        #[test]
        fn a_delete_in_steps_equals_a_single_delete(
            requests in prop::collection::vec(request(), 0..30),
            last in large(),
            keys in 1usize..40,
        ) {
            let [mut at_once, mut in_steps] = [state(&requests), state(&requests)];
            let index = at_once.applied().map_or(0, |applied| applied + 1);
            let command = Command::from(last);
            let before = in_steps.hash();
            let result = at_once.apply(index, &command);
            match in_steps.begin_large_delete(&command, true, keys) {
                Some(mut large) => {
                    while large.delete_some(keys) {}
                    prop_assert_eq!(in_steps.hash(), before, "an unfinished delete is not visible");
                    prop_assert_eq!(in_steps.finish_large_delete(index, large), result);
                }
                None => prop_assert_eq!(in_steps.apply(index, &command), result),
            }
            in_steps.validate();
            prop_assert_eq!(in_steps.hash(), at_once.hash());
            prop_assert_eq!(in_steps.digest(), at_once.digest());
            prop_assert_eq!(in_steps.kv().bytes_in_use(), at_once.kv().bytes_in_use());
        }
    }
}
