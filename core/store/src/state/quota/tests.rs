//! Space, as apply decides about it. No request here passes an admission.

use std::collections::BTreeSet;

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    AuthUserGrantRoleRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};

use super::*;
use crate::api::auth::{AuthChange, Caller, Credential, UserPassword};
use crate::api::error::ApplyError;
use crate::api::response::CommandResponse;
use crate::auth::ROOT;
use crate::state::State;
use crate::state::cluster::VERSION;

const QUOTA: u64 = 1_000_000;

pub(in crate::state) fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'1'; bytes],
        ..PutRequest::default()
    }
}

pub(in crate::state) fn txn(success: &[PutRequest], failure: &[PutRequest]) -> Request {
    let operation = |put: &PutRequest| RequestOp {
        request: Some(Op::RequestPut(put.clone())),
    };
    Request::Txn(TxnRequest {
        compare: Vec::new(),
        success: success.iter().map(operation).collect(),
        failure: failure.iter().map(operation).collect(),
    })
}

pub(in crate::state) fn keep_value(key: &str) -> PutRequest {
    PutRequest {
        ignore_value: true,
        ..put(key, 0)
    }
}

impl State {
    /// A state whose member 1 has published this backend quota.
    pub(in crate::state) fn with_quota(bytes: u64) -> Self {
        let mut state = Self::new();
        state.publish_limits(1, bytes, 0);
        state
    }

    fn publish_limits(&mut self, member_id: u64, backend: u64, memory: u64) {
        let attributes = MemberAttributes {
            member_id,
            version: VERSION,
            directory_id: member_id,
            backend_quota_bytes: backend,
            memory_quota_bytes: memory,
            ..MemberAttributes::default()
        };
        self.run(Request::Publish(attributes)).unwrap();
    }

    pub(in crate::state) fn run(
        &mut self,
        command: impl Into<Command>,
    ) -> Result<CommandResponse, ApplyError> {
        self.apply(self.applied().map_or(0, |it| it + 1), &command.into())
    }

    /// Why there is no space for a command. It is applied if there is.
    pub(in crate::state) fn space_error(
        &mut self,
        command: impl Into<Command>,
    ) -> Option<SpaceError> {
        match self.run(command) {
            Ok(_) => None,
            Err(ApplyError::NoSpace(error)) => Some(error),
            Err(error) => panic!("{error}"),
        }
    }

    /// Adds keys until not even the smallest fits.
    pub(in crate::state) fn fill(&mut self, prefix: &str) {
        for bytes in [10_000, 0] {
            let key = |state: &Self| format!("{prefix}{}", state.kv().revision());
            while self
                .space_error(Request::Put(put(&key(self), bytes)))
                .is_none()
            {}
        }
    }

    pub(in crate::state) fn compact_all(&mut self) {
        let (revision, physical) = (self.kv().revision(), false);
        let compaction = CompactionRequest { revision, physical };
        self.run(Request::Compact(compaction)).unwrap();
    }

    fn used(&self) -> u64 {
        self.usage().bytes
    }
}

fn delete_all() -> Request {
    Request::DeleteRange(DeleteRangeRequest {
        key: vec![0],
        range_end: vec![0],
        prev_kv: false,
    })
}

#[test]
fn a_transaction_is_charged_for_its_more_expensive_branch_and_for_the_values_that_it_keeps() {
    let mut state = State::with_quota(QUOTA);
    state.run(Request::Put(put("a", 5000))).unwrap();
    let request = txn(&[put("b", 1)], &[put("b", 100), keep_value("a")]);
    let expected = (256 + 1 + 100) + (256 + 1 + 5000);
    assert_eq!(charge::of(&request, &state.kv().view()), expected);
}

#[test]
fn small_requests_that_write_large_values_again_stay_within_the_quota() {
    let mut state = State::with_quota(QUOTA);
    let keys = ["a", "b", "c"];
    for key in keys {
        state.run(Request::Put(put(key, 100_000))).unwrap();
    }
    let again = txn(&keys.map(keep_value), &[]);
    let errors: Vec<_> = (0..90)
        .filter_map(|_| state.space_error(again.clone()))
        .collect();
    assert_eq!(errors, vec![SpaceError::Backend; 87]);
    assert!(state.used() < QUOTA + QUOTA / 4);
}

#[test]
fn the_smallest_limit_of_any_voter_applies() {
    let mut state = State::with_quota(QUOTA);
    state.set_non_voters(BTreeSet::from([3]));
    state.publish_limits(2, 5000, 0);
    state.publish_limits(3, 1000, 0);
    let backend = |state: &State| state.limits().backend.map(|it| (it.member, it.bytes));
    assert_eq!(backend(&state), Some((2, 5000)));
    state.set_non_voters(BTreeSet::new());
    assert_eq!(backend(&state), Some((3, 1000)));
}

#[test]
fn a_broken_disk_stops_puts_only_if_a_quorum_needs_it() {
    let on_disk = |broken: &[u64], absent: &[u64]| {
        let voters = [1, 2, 3].map(|member_id| MemberAttributes {
            member_id,
            backend_quota_bytes: QUOTA,
            has_broken_disk: broken.contains(&member_id),
            ..MemberAttributes::default()
        });
        let limits = Limits::of(&voters.each_ref(), absent);
        assert_eq!(limits.backend.map(|it| it.bytes), Some(QUOTA));
        limits.on_disk().map(|it| it.bytes)
    };
    assert_eq!(on_disk(&[2], &[]), Some(QUOTA));
    assert_eq!(on_disk(&[2], &[2]), Some(QUOTA));
    assert_eq!(on_disk(&[2], &[3]), Some(0));
    assert_eq!(on_disk(&[2, 3], &[]), Some(0));
}

#[test]
fn nospace_is_raised_by_a_refused_entry_and_ends_with_a_compaction_or_a_higher_quota() {
    let mut state = State::with_quota(QUOTA);
    state.fill("k");
    assert_eq!(state.cluster().alarms.len(), 1);
    state.publish_limits(1, 2 * QUOTA, 0);
    assert_eq!(state.cluster().alarms, []);

    state.fill("k");
    state.run(delete_all()).unwrap();
    assert_eq!(state.cluster().alarms.len(), 1, "history counts");
    state.compact_all();
    // Background compaction has removed nothing yet, as on a member that is slower than the others.
    assert!(state.kv().bytes_in_use() > QUOTA);
    assert_eq!(state.cluster().alarms, []);
    assert_eq!(state.space_error(Request::Put(put("new", 1_500_000))), None);
    state.validate();
}

#[test]
fn nospace_for_a_large_write_blocks_no_other_and_ends_when_that_write_would_fit() {
    let mut state = State::with_quota(QUOTA);
    assert_eq!(
        state.space_error(Request::Put(put("huge", 2_000_000))),
        Some(SpaceError::Backend)
    );
    assert_eq!(state.space_error(Request::Put(put("small", 100))), None);
    for (quota, alarms) in [(QUOTA, 1), (2 * QUOTA, 1), (3 * QUOTA, 0)] {
        state.publish_limits(1, quota, 0);
        assert_eq!(state.cluster().alarms.len(), alarms, "{quota}");
    }
}

#[test]
fn overwrites_that_grow_little_pass_from_a_bounded_reserve() {
    let mut state = State::with_quota(QUOTA);
    state.run(Request::Put(put("pod", 20_000))).unwrap();
    state.fill("k");
    let update = |bytes| txn(&[put("pod", bytes)], &[]);
    assert_eq!(state.space_error(update(40_000)), Some(SpaceError::Backend));
    let with_new_key = txn(&[put("pod", 1), put("new", 1)], &[]);
    assert_eq!(state.space_error(with_new_key), Some(SpaceError::Backend));
    let passed = (0..100).filter(|_| state.space_error(update(21_000)).is_none());
    assert_eq!(passed.count(), 12);
    assert!(state.used() <= QUOTA + QUOTA / 4);
}

#[test]
fn no_other_key_can_block_the_write_before_a_compaction() {
    let mut state = State::with_quota(10_000);
    let announce = |key: &str| txn(&[put(key, 9)], &[]);
    state.run(announce("/old/compact_rev_key")).unwrap();
    state.fill("k");
    assert!(
        state
            .space_error(announce("/new/compact_rev_key"))
            .is_some()
    );
    let passed = (0..1000).filter(|_| {
        state
            .space_error(announce("/old/compact_rev_key"))
            .is_none()
    });
    assert!((1..64).contains(&passed.count()));
    state.run(delete_all()).unwrap();
    assert!(
        state.used() > 15_000,
        "tombstones have used up every reserve"
    );
    assert!(
        state
            .space_error(txn(&[put("compact_rev_key", 400)], &[]))
            .is_some()
    );
    let passed = (0..1000).filter(|_| state.space_error(announce("compact_rev_key")).is_none());
    assert_eq!(passed.count(), 64, "this exception is bounded, too");
}

#[test]
fn callers_without_a_permission_share_an_eighth_of_the_quota_for_their_leases() {
    let mut state = State::with_quota(64 * 8 * 10);
    let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
    let root = UserPassword {
        name: ROOT.into(),
        ..UserPassword::default()
    };
    for change in [
        AuthChange::UserAdd(root),
        AuthChange::UserGrantRole(AuthUserGrantRoleRequest { user, role }),
        AuthChange::SetEnabled(true),
    ] {
        state.run(Request::from(change)).unwrap();
    }
    let by = |name: &str, request| {
        Command::new(request, Caller::User(name.into(), Credential::Certificate))
    };
    let grant = |name: &str, id| by(name, Request::LeaseGrant(LeaseGrantRequest { id, ttl: 60 }));
    let errors = (1..=100).filter_map(|id| state.space_error(grant(&format!("visitor {id}"), id)));
    assert_eq!(errors.collect::<Vec<_>>(), vec![SpaceError::Leases; 90]);
    assert_eq!(state.cluster().alarms, []);
    assert!((101..120).all(|id| state.space_error(grant(ROOT, id)).is_none()));

    let terms: Vec<_> = state.kv().leases().terms().collect();
    let mut restored = Leases::default();
    restored.restore_terms(&terms).unwrap();
    assert_eq!(
        restored,
        *state.kv().leases(),
        "a checkpoint has the owners"
    );
    let revoke = Request::LeaseRevoke(LeaseRevokeRequest { id: 1 });
    state.run(by(ROOT, revoke)).unwrap();
    assert_eq!(state.space_error(grant("visitor", 1)), None);
}

/// Adds keys until one is refused, and calls `visit` after each.
fn fill_memory(state: &mut State, like: &PutRequest, mut visit: impl FnMut(&State)) {
    let next = |state: &State| PutRequest {
        key: [&like.key[..], &state.kv().revision().to_be_bytes()].concat(),
        ..like.clone()
    };
    while state.space_error(Request::Put(next(state))).is_none() {
        visit(state);
    }
}

#[test]
fn the_capacity_is_right_within_a_fifth_once_a_tenth_is_used() {
    for value_bytes in [0, 100, 256, 1000, 30_000] {
        let (mut state, mut estimates) = (State::new(), Vec::new());
        state.publish_limits(1, 0, QUOTA / 2);
        fill_memory(&mut state, &put("k", value_bytes), |it| {
            estimates.extend(it.usage().bytes_max(it.limits()))
        });
        for estimate in &estimates[estimates.len() / 10..] {
            assert!(
                estimate.abs_diff(state.used()) < state.used() / 5,
                "{estimate} for {}",
                state.used()
            );
        }
    }
}

#[test]
fn the_tombstones_of_a_full_store_fit_into_their_reserve() {
    for like in [put("", 0), put("k", 256), put(&"k".repeat(2000), 0)] {
        let mut state = State::new();
        state.publish_limits(1, 0, QUOTA);
        fill_memory(&mut state, &like, |_| ());
        let full = state.usage().memory_bytes;
        state.run(delete_all()).unwrap();
        assert_eq!(state.usage().memory_bytes, full);
        let stored: usize = state.kv().view().retained().map(Record::stored_len).sum();
        assert!((stored as u64) < with_tombstone_reserve(QUOTA));
    }
}
