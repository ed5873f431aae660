//! Tests transactions. The random comparison with the model is in the tests of the store.

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::{CompactionRequest, Compare, DeleteRangeRequest, PutRequest};

use super::*;
use crate::api::command::{Command, Request as Replicated};
use crate::api::response::CommandResponse;
use crate::state::State;

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn put_op(key: &str, value: &str) -> RequestOp {
    op(Request::RequestPut(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }))
}

fn delete_op(key: &str, range_end: &str) -> RequestOp {
    let request = DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    };
    op(Request::RequestDeleteRange(request))
}

fn range_op(key: &str, revision: i64) -> RequestOp {
    op(Request::RequestRange(RangeRequest {
        key: key.into(),
        revision,
        ..RangeRequest::default()
    }))
}

fn version_is(key: &str, version: i64) -> Compare {
    let target_union = Some(TargetUnion::Version(version));
    Compare {
        key: key.into(),
        target: CompareTarget::Version as i32,
        target_union,
        ..Compare::default()
    }
}

fn success(operations: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success: operations,
        ..TxnRequest::default()
    }
}

/// A store at revision 3 with `a` = 1 of revision 2 and `b` = 2 of revision 3.
fn store() -> Store {
    let mut store = Store::new();
    for (key, value) in [("a", "1"), ("b", "2")] {
        store
            .txn(&success(vec![put_op(key, value)]), &mut Changes::new())
            .expect("a valid put");
    }
    store
}

fn run(store: &mut Store, request: &TxnRequest) -> Result<TxnResponse, KvError> {
    let response = store.txn(request, &mut Changes::new());
    store.validate();
    response
}

/// The revisions in all responses of the operations, including nested ones.
fn revisions(response: &TxnResponse) -> Vec<i64> {
    let revision = |header: &Option<ResponseHeader>| {
        header
            .as_ref()
            .expect("every response has a header")
            .revision
    };
    let mut all = Vec::new();
    for response in &response.responses {
        match response.response.as_ref().expect("set") {
            Response::ResponseRange(range) => all.push(revision(&range.header)),
            Response::ResponsePut(put) => all.push(revision(&put.header)),
            Response::ResponseDeleteRange(delete) => all.push(revision(&delete.header)),
            Response::ResponseTxn(txn) => {
                all.push(revision(&txn.header));
                all.extend(revisions(txn));
            }
        }
    }
    all
}

#[test]
fn each_response_has_the_revision_after_its_operation() {
    let nested = op(Request::RequestTxn(success(vec![range_op("a", 0)])));
    let operations = vec![
        range_op("a", 0),
        delete_op("none", ""),
        put_op("c", "3"),
        range_op("c", 0),
        nested,
    ];
    let response = run(&mut store(), &success(operations)).expect("a valid transaction");
    assert_eq!(
        response.header.as_ref().map(|header| header.revision),
        Some(4)
    );
    assert_eq!(
        revisions(&response),
        [3, 3, 4, 4, 0, 4],
        "the header of a nested transaction stays empty"
    );
}

#[test]
fn a_transaction_that_changes_nothing_keeps_the_revision() {
    let mut store = store();
    let response =
        run(&mut store, &success(vec![delete_op("none", "")])).expect("a valid transaction");
    assert_eq!(response.header.expect("set").revision, 3);
    assert_eq!(store.revision(), 3);
}

#[test]
fn all_changes_share_one_revision_in_the_order_of_operations() {
    let mut store = store();
    run(
        &mut store,
        &success(vec![put_op("z", ""), delete_op("a", "c"), put_op("c", "")]),
    )
    .expect("a valid transaction");
    let view = store.view();
    let events: Vec<_> = view
        .events(4, 9)
        .expect("a readable revision")
        .flat_map(|events| events.changes)
        .collect();
    let changes: Vec<_> = events
        .iter()
        .map(|change| format!("{:?}", change.record))
        .collect();
    assert_eq!(
        changes,
        [
            "put \"z\"@4.0",
            "delete \"a\"@4.1",
            "delete \"b\"@4.2",
            "put \"c\"@4.3"
        ]
    );
}

#[test]
fn nested_compares_see_the_state_before_the_whole_transaction() {
    let inner = TxnRequest {
        compare: vec![version_is("new", 0)],
        success: vec![put_op("seen", "")],
        failure: Vec::new(),
    };
    let request = success(vec![put_op("new", ""), op(Request::RequestTxn(inner))]);
    let mut store = store();
    run(&mut store, &request).expect("a valid transaction");
    let seen = store.view().range(&RangeRequest {
        key: b"seen".to_vec(),
        ..RangeRequest::default()
    });
    assert_eq!(seen.expect("the newest").count, 1);
}

#[test]
fn a_rejected_operation_rejects_the_whole_transaction() {
    let unknown_lease = op(Request::RequestPut(PutRequest {
        key: b"c".to_vec(),
        lease: 5,
        ..PutRequest::default()
    }));
    let keeps = PutRequest {
        key: b"none".to_vec(),
        ignore_lease: true,
        ..PutRequest::default()
    };
    let cases = [
        (range_op("a", 9), KvError::FutureRevision),
        (range_op("a", 2), KvError::Compacted),
        (range_op("a", -1), KvError::Compacted),
        (unknown_lease, KvError::LeaseNotFound),
        (op(Request::RequestPut(keeps)), KvError::KeyNotFound),
        (RequestOp { request: None }, KvError::KeyNotFound),
    ];
    let mut store = store();
    store
        .compact(&CompactionRequest {
            revision: 3,
            physical: false,
        })
        .expect("the newest");
    let before = store.state_hash();
    for (operation, error) in cases {
        let deep = op(Request::RequestTxn(success(vec![operation.clone()])));
        assert_eq!(
            run(
                &mut store,
                &success(vec![put_op("x", ""), operation.clone()])
            ),
            Err(error),
            "{operation:?}"
        );
        assert_eq!(
            run(&mut store, &success(vec![put_op("x", ""), deep])),
            Err(error),
            "{operation:?}"
        );
        let skipped = TxnRequest {
            failure: vec![operation.clone()],
            ..TxnRequest::default()
        };
        assert!(
            run(&mut store, &skipped).is_ok(),
            "a branch that does not run is not checked"
        );
        assert_eq!(store.state_hash(), before);
    }
}

/// The same errors as etcd 3.7.4.
#[test]
fn the_first_error_is_returned_and_for_a_put_the_lease_error() {
    let put = |key: &str, lease, ignore_value| {
        op(Request::RequestPut(PutRequest {
            key: key.into(),
            lease,
            ignore_value,
            ..PutRequest::default()
        }))
    };
    let no_lease = || put("x", 5, false);
    let no_key = || put("y", 0, true);
    let neither = || put("z", 5, true);
    let future = || range_op("a", 9);
    let compacted = || range_op("a", 2);
    let inner = |operation| op(Request::RequestTxn(success(vec![operation])));
    let mut store = store();
    let request = CompactionRequest {
        revision: 3,
        physical: false,
    };
    store.compact(&request).expect("the newest");
    for (operations, error) in [
        (vec![neither()], KvError::LeaseNotFound),
        (vec![no_lease(), no_key()], KvError::LeaseNotFound),
        (vec![no_key(), no_lease()], KvError::KeyNotFound),
        (vec![inner(no_key()), no_lease()], KvError::KeyNotFound),
        (vec![future(), no_lease()], KvError::FutureRevision),
        (vec![no_lease(), future()], KvError::LeaseNotFound),
        (vec![inner(compacted()), no_key()], KvError::Compacted),
        (vec![no_key(), inner(compacted())], KvError::KeyNotFound),
        (vec![future(), inner(compacted())], KvError::FutureRevision),
    ] {
        let request = success(operations);
        assert_eq!(run(&mut store, &request), Err(error), "{request:?}");
    }
    let by_itself = PutRequest {
        key: b"z".to_vec(),
        lease: 5,
        ignore_value: true,
        ..PutRequest::default()
    };
    let rejected = store.put(&by_itself, &mut Changes::new());
    assert_eq!(rejected, Err(KvError::LeaseNotFound));
}

#[test]
fn a_revision_below_minus_one_is_compacted_in_a_store_without_compactions() {
    let mut store = store();
    assert!(run(&mut store, &success(vec![range_op("a", -1)])).is_ok());
    assert_eq!(
        run(&mut store, &success(vec![range_op("a", -2)])),
        Err(KvError::Compacted)
    );
    assert!(
        store
            .view()
            .txn_read_only(&success(vec![range_op("a", -1)]))
            .is_ok()
    );
    assert_eq!(
        store
            .view()
            .txn_read_only(&success(vec![range_op("a", -2)])),
        Err(KvError::Compacted)
    );
}

#[test]
fn a_range_at_a_compacted_revision_fails_before_and_after_background_compaction() {
    let request = success(vec![put_op("x", ""), range_op("a", 2)]);
    let mut store = store();
    run(&mut store, &success(vec![put_op("a", "3")])).expect("a valid put");
    store
        .compact(&CompactionRequest {
            revision: 4,
            physical: false,
        })
        .expect("the newest");
    assert_eq!(run(&mut store, &request), Err(KvError::Compacted));
    while store.remove_compacted(1) == crate::mvcc::CompactionProgress::More {}
    assert_eq!(run(&mut store, &request), Err(KvError::Compacted));
}

#[test]
fn a_key_can_be_deleted_by_an_open_range_and_put_in_one_transaction() {
    let mut store = store();
    run(
        &mut store,
        &success(vec![
            put_op("b", "new"),
            delete_op("a", "\0"),
            put_op("a", "new"),
        ]),
    )
    .expect("accepted as in etcd");
    let range = RangeRequest {
        key: b"a".to_vec(),
        range_end: vec![0],
        ..RangeRequest::default()
    };
    let kvs = store.view().range(&range).expect("the newest").kvs;
    assert_eq!(kvs.len(), 1);
    assert_eq!(
        (kvs[0].create_revision, kvs[0].version),
        (4, 1),
        "a put after the delete creates the key again"
    );
    let view = store.view();
    let changes = view
        .events(4, 1)
        .expect("a readable revision")
        .next()
        .expect("revision 4")
        .changes;
    assert_eq!(changes.len(), 4);
    assert_eq!(
        changes[2].previous.as_ref().map(|record| record.value()),
        Some(&b"new"[..])
    );
}

fn holds(view: &View, compare: &Compare) -> bool {
    compare::holds(view, compare, &mut Work::unbounded()).expect("no limit")
}

#[test]
fn a_missing_key_compares_as_zeros_but_has_no_value() {
    let view = store().view();
    let on = |target: CompareTarget, result: CompareResult| {
        let compare = Compare {
            key: b"none".to_vec(),
            target: target as i32,
            result: result as i32,
            ..Compare::default()
        };
        holds(&view, &compare)
    };
    for target in [
        CompareTarget::Version,
        CompareTarget::Create,
        CompareTarget::Mod,
        CompareTarget::Lease,
    ] {
        assert!(on(target, CompareResult::Equal));
        assert!(!on(target, CompareResult::NotEqual));
    }
    assert!(!on(CompareTarget::Value, CompareResult::Equal));
    assert!(!on(CompareTarget::Value, CompareResult::NotEqual));
}

#[test]
fn compares_with_unknown_enum_values_are_defined() {
    let view = store().view();
    let compare = |result: i32, target: i32| Compare {
        key: b"a".to_vec(),
        result,
        target,
        ..Compare::default()
    };
    assert!(
        holds(&view, &compare(9, 0)),
        "a compare with an unknown result is true"
    );
    assert!(holds(&view, &compare(0, 9)), "an unknown target is equal");
    assert!(!holds(&view, &compare(3, 9)));
    let other = Compare {
        target_union: Some(TargetUnion::Lease(1)),
        ..compare(1, CompareTarget::Version as i32)
    };
    assert!(
        holds(&view, &other),
        "a number for another target is read as 0"
    );
}

#[test]
fn a_compare_over_a_range_holds_for_every_existing_key() {
    let view = store().view();
    let newer = |range_end: &str, than: i64| {
        let compare = Compare {
            key: b"a".to_vec(),
            range_end: range_end.into(),
            target: CompareTarget::Mod as i32,
            result: CompareResult::Greater as i32,
            target_union: Some(TargetUnion::ModRevision(than)),
        };
        holds(&view, &compare)
    };
    assert!(newer("z", 1));
    assert!(!newer("z", 2), "a has revision 2");
    assert!(!newer("a", 0), "an empty range compares as a missing key");
    assert!(newer("a", -1));
}

#[test]
fn a_transaction_is_read_only_if_both_branches_have_only_ranges() {
    let range = |serializable| {
        op(Request::RequestRange(RangeRequest {
            key: b"a".to_vec(),
            serializable,
            ..RangeRequest::default()
        }))
    };
    assert!(is_read_only(&success(vec![range(false)])));
    assert!(is_read_only(&TxnRequest::default()));
    assert!(!is_read_only(&TxnRequest {
        failure: vec![put_op("a", "")],
        ..TxnRequest::default()
    }));
    assert!(!is_read_only(&success(vec![op(Request::RequestTxn(
        TxnRequest::default()
    ))])));
    assert!(is_serializable(&success(vec![range(true)])));
    assert!(is_serializable(&TxnRequest::default()));
    assert!(!is_serializable(&TxnRequest {
        failure: vec![range(false)],
        ..success(vec![range(true)])
    }));
}

/// A transaction with `width` operations at each of `depth` levels. The last level reads one key.
fn deep(depth: usize, width: usize) -> TxnRequest {
    let bottom = || match depth {
        1 => range_op("k", 0),
        _ => op(Request::RequestTxn(deep(depth - 1, width))),
    };
    success((0..width).map(|_| bottom()).collect())
}

fn large_value() -> Command {
    let put = PutRequest {
        key: b"k".to_vec(),
        value: vec![b'v'; 1 << 20],
        ..PutRequest::default()
    };
    Replicated::Put(put).into()
}

#[test]
fn a_transaction_with_a_huge_response_is_rejected_with_and_without_a_client() {
    let [mut with_client, mut without_client] = [State::new(), State::new()];
    for state in [&mut with_client, &mut without_client] {
        state.apply(0, &large_value()).expect("a valid put");
    }
    // It would read 42³ MiB.
    let mut expensive = deep(3, 42);
    expensive.success.insert(0, put_op("before", "v"));
    let expensive = Command::from(Replicated::Txn(expensive));
    let read = RANGES_READ.get();
    let rejected = Err(KvError::TooManyOperations.into());
    assert_eq!(
        without_client.apply_without_response(1, &expensive),
        rejected
    );
    assert_eq!(RANGES_READ.get(), read);
    assert_eq!(with_client.apply(1, &expensive), rejected);
    assert!(
        RANGES_READ.get() - read < 200,
        "only a few megabytes are read"
    );
    for state in [&with_client, &without_client] {
        assert_eq!(state.kv().revision(), 2);
        state.validate();
    }
    assert_eq!(with_client.hash(), without_client.hash());
}

#[test]
fn the_state_does_not_depend_on_whether_a_client_waits() {
    let [mut with_client, mut without_client] = [State::new(), State::new()];
    let read_and_write = |key: &str| {
        let inner = success(vec![range_op("a", 0), put_op(key, "1"), range_op(key, 0)]);
        let request = TxnRequest {
            compare: vec![version_is("a", 1)],
            success: vec![delete_op("a", "b"), op(Request::RequestTxn(inner.clone()))],
            failure: vec![
                put_op("a", "1"),
                op(Request::RequestTxn(inner)),
                range_op("a", 0),
            ],
        };
        Command::from(Replicated::Txn(request))
    };
    for (index, key) in (0..).zip(["x", "y", "z", "x"]) {
        let command = read_and_write(key);
        let result = with_client
            .apply(index, &command)
            .expect("a valid transaction");
        let result_without_response = without_client.apply_without_response(index, &command);
        let CommandResponse::Txn(response) = result else {
            panic!("the transaction has a response")
        };
        let succeeded = response.succeeded;
        assert_eq!(
            result_without_response,
            Ok(CommandResponse::TxnWithoutResponse { succeeded })
        );
        assert_eq!(with_client.hash(), without_client.hash());
        assert_eq!(with_client.digest(), without_client.digest());
    }
    let future = success(vec![range_op("a", 99), put_op("a", "1")]);
    let future = Command::from(Replicated::Txn(future));
    assert_eq!(
        with_client.apply(4, &future),
        without_client.apply_without_response(4, &future)
    );
    assert_eq!(with_client.digest(), without_client.digest());
}
