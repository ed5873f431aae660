use std::sync::Arc;

use metastore_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use proptest::prelude::*;

use super::*;
use crate::api::command::Command;
use crate::api::response::CommandResponse;
use crate::mvcc::{CompactionProgress, generate};
use crate::state::State;

fn quota(prefix: &[u8], bytes: u64) -> Request {
    let prefix = prefix.to_vec();
    Request::Quotas(Quotas {
        prefixes: vec![PrefixQuota { prefix, bytes }],
        users: Vec::new(),
    })
}

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'1'; bytes],
        ..PutRequest::default()
    }
}

fn txn(success: &[PutRequest], failure: &[PutRequest]) -> Request {
    let operation = |put: &PutRequest| RequestOp {
        request: Some(Op::RequestPut(put.clone())),
    };
    Request::Txn(TxnRequest {
        compare: Vec::new(),
        success: success.iter().map(operation).collect(),
        failure: failure.iter().map(operation).collect(),
    })
}

fn next_index(state: &State) -> u64 {
    state.applied().map_or(0, |it| it + 1)
}

fn apply(state: &mut State, request: Request) -> Option<CommandResponse> {
    state.apply(next_index(state), &request.into()).ok()
}

/// The prefix that has no room for a request.
fn full(state: &State, request: &Request, pending_bytes: u64) -> Option<String> {
    let published = Published {
        quotas: Arc::clone(&state.view().quotas),
        prefix_sizes: state.kv().prefix_sizes().clone(),
        ..Published::at_start(state.kv().view(), 0)
    };
    let checked =
        PrefixCharges::of(&published, request, &|_| pending_bytes)?.check(|_| pending_bytes);
    Some(String::from_utf8_lossy(checked.err()?.prefix.as_bytes()).into())
}

#[test]
fn history_counts_until_it_is_compacted_and_other_prefixes_go_on() {
    let mut state = State::new();
    apply(&mut state, quota(b"/a/", 10_000));
    let overwrite = Request::Put(put("/a/key", 3000));
    for _ in 0..3 {
        assert_eq!(full(&state, &overwrite, 0), None);
        apply(&mut state, overwrite.clone());
    }
    assert_eq!(full(&state, &overwrite, 0).as_deref(), Some("/a/"));
    let again = PutRequest {
        ignore_value: true,
        ..put("/a/key", 0)
    };
    assert!(full(&state, &Request::Put(again), 0).is_some());
    assert_eq!(full(&state, &Request::Put(put("/b/key", 99_000)), 0), None);
    let announcement = txn(&[put("/a/compact_rev_key", 4)], &[]);
    assert_eq!(full(&state, &announcement, 5000), None);

    let (revision, physical) = (state.kv().revision(), true);
    apply(
        &mut state,
        Request::Compact(CompactionRequest { revision, physical }),
    );
    while state.remove_compacted(1) == CompactionProgress::More {}
    assert_eq!(full(&state, &overwrite, 0), None);
    assert!(full(&state, &overwrite, 4000).is_some());
    let of_pending = PutRequest {
        ignore_value: true,
        ..put("/a/new", 0)
    };
    assert!(full(&state, &Request::Put(of_pending), 4000).is_some());
}

#[test]
fn a_key_counts_for_all_its_prefixes_and_a_transaction_for_its_dearer_branch() {
    let mut state = State::new();
    for (prefix, bytes) in [("/a/", 5000), ("/a/b/", 2000), ("/a/b/c", 9000)] {
        apply(&mut state, quota(prefix.as_bytes(), bytes));
    }
    for (request, expected) in [
        (txn(&[put("/a/b/c", 3000)], &[]), Some("/a/b/")),
        (txn(&[put("/a/c", 3000)], &[put("/a/d", 3000)]), None),
        (
            txn(&[], &[put("/a/c", 4000), put("/a/b/1", 1000)]),
            Some("/a/"),
        ),
    ] {
        assert_eq!(full(&state, &request, 0).as_deref(), expected);
    }
}

#[test]
fn a_change_that_makes_too_many_quotas_changes_nothing() {
    let mut state = State::new();
    let limit = |number| RateLimit {
        user: format!("user{number}"),
        calls_per_second: 5,
    };
    for (users, is_accepted) in [(0..QUOTAS_MAX, true), (1..QUOTAS_MAX + 1, false)] {
        let change = Quotas {
            prefixes: Vec::new(),
            users: users.map(limit).collect(),
        };
        let response = apply(&mut state, Request::Quotas(change));
        assert_eq!(
            response,
            Some(CommandResponse::QuotasChanged { is_accepted })
        );
    }
    let limits = ["user7", "user1024"].map(|user| rate_limit(&state.view().quotas, user));
    assert_eq!(limits, [Some(5), None]);
}

#[derive(Debug, Clone)]
enum Step {
    Apply(Request),
    DeleteInSteps(DeleteRangeRequest),
    Compact,
    Remove(usize),
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    let prefix = (generate::put(), 0..3usize, 0..3u64);
    prop_oneof![
        6 => generate::put().prop_map(|it| Step::Apply(Request::Put(it))),
        2 => generate::txn().prop_map(|it| Step::Apply(Request::Txn(it))),
        3 => prefix.prop_map(|(put, length, bytes)| {
            Step::Apply(quota(&put.key[..length.min(put.key.len())], bytes))
        }),
        1 => generate::delete_range().prop_map(Step::DeleteInSteps),
        1 => Just(Step::Compact),
        2 => (1..9usize).prop_map(Step::Remove),
        1 => Just(Step::Restore),
    ]
}

proptest! {
    /// `validate` counts the records again.
    #[test]
    fn the_sizes_of_prefixes_are_those_of_their_records(steps in prop::collection::vec(step(), 1..60)) {
        let mut state = State::new();
        state.skip(0);
        for step in steps {
            match step {
                Step::Apply(request) => drop(apply(&mut state, request)),
                Step::DeleteInSteps(delete) => {
                    let command = Command::from(Request::DeleteRange(delete));
                    if let Some(mut large) = state.begin_large_delete(&command, true, 1) {
                        while large.delete_some(1) {}
                        state.finish_large_delete(next_index(&state), large).unwrap();
                    }
                }
                Step::Compact => {
                    let (revision, physical) = (state.kv().revision(), false);
                    apply(&mut state, Request::Compact(CompactionRequest { revision, physical }));
                }
                Step::Remove(keys) => drop(state.remove_compacted(keys)),
                Step::Restore => {
                    while state.remove_compacted(9) == CompactionProgress::More {}
                    state = State::from_view(&state.view(), next_index(&state) - 1);
                }
            }
            state.validate();
        }
    }
}
