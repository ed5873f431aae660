use metastore_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use proptest::prelude::*;

use super::*;
use crate::api::command::Command;
use crate::api::response::CommandResponse;
use crate::mvcc::{CompactionProgress, generate};
use crate::state::State;
use crate::state::quota::tests::{keep_value, put, txn};

fn quota(prefix: &[u8], bytes: u64) -> Request {
    let prefix = prefix.to_vec();
    Request::Quotas(Quotas {
        prefixes: vec![PrefixQuota { prefix, bytes }],
        users: Vec::new(),
    })
}

fn next_index(state: &State) -> u64 {
    state.applied().map_or(0, |it| it + 1)
}

fn apply(state: &mut State, request: Request) -> Option<CommandResponse> {
    state.apply(next_index(state), &request.into()).ok()
}

/// The prefix that has no room for a request. The request is applied if there is none.
fn full(state: &mut State, request: Request) -> Option<String> {
    match state.space_error(request)? {
        SpaceError::Prefix(full) => String::from_utf8(full.prefix).ok(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn history_counts_until_it_is_compacted_and_other_prefixes_go_on() {
    let mut state = State::with_quota(0);
    apply(&mut state, quota(b"/a/", 10_000));
    let overwrite = Request::Put(put("/a/key", 3000));
    for _ in 0..4 {
        assert_eq!(full(&mut state, overwrite.clone()), None);
    }
    assert_eq!(full(&mut state, overwrite.clone()).as_deref(), Some("/a/"));
    assert_eq!(full(&mut state, Request::Put(put("/b/key", 99_000))), None);
    let announcement = txn(&[put("/a/compact_rev_key", 4)], &[]);
    assert_eq!(full(&mut state, announcement), None);
    state.compact_all();
    assert_eq!(full(&mut state, overwrite), None);
}

#[test]
fn a_value_that_has_grown_since_the_admission_is_charged_as_it_is() {
    let mut state = State::with_quota(0);
    apply(&mut state, quota(b"/a/", 3_000_000));
    apply(&mut state, Request::Put(put("/a/key", 500_000)));
    let again = txn(&[keep_value("/a/key")], &[]);
    let passed = (0..20).filter(|_| full(&mut state, again.clone()).is_none());
    assert_eq!(passed.count(), 5);
}

#[test]
fn an_object_under_a_full_prefix_can_be_updated_before_its_delete() {
    let mut state = State::with_quota(0);
    apply(&mut state, quota(b"/pods/", 1_000_000));
    apply(&mut state, Request::Put(put("/pods/a", 20_000)));
    state.fill("/pods/");
    assert_eq!(full(&mut state, txn(&[put("/pods/a", 20_500)], &[])), None);
}

#[test]
fn a_key_counts_for_all_its_prefixes_and_a_transaction_for_its_dearer_branch() {
    let mut state = State::with_quota(0);
    for (prefix, bytes) in [("/a/", 5000), ("/a/b/", 2000), ("/a/b/c", 9000)] {
        apply(&mut state, quota(prefix.as_bytes(), bytes));
    }
    for (request, expected) in [
        (txn(&[put("/a/b/c", 3000)], &[]), Some("/a/b/")),
        (
            txn(&[], &[put("/a/c", 4000), put("/a/b/1", 1000)]),
            Some("/a/"),
        ),
        (txn(&[put("/a/c", 3000)], &[put("/a/d", 3000)]), None),
    ] {
        assert_eq!(full(&mut state, request).as_deref(), expected);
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
    /// So many revisions back.
    Compact(i64),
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
        1 => (0..4i64).prop_map(Step::Compact),
        2 => (1..9usize).prop_map(Step::Remove),
        1 => Just(Step::Restore),
    ]
}

proptest! {
    /// `validate` counts the records again, and what each later compaction would free.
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
                Step::Compact(back) => {
                    let (revision, physical) = (state.kv().revision() - back, false);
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
