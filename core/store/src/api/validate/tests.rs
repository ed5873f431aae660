//! Tests the checks that do not depend on the state.

use metastore_proto::etcdserverpb::Compare;
use proptest::prelude::*;

use super::*;

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn put_op(key: &str) -> RequestOp {
    op(Request::RequestPut(PutRequest {
        key: key.into(),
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

fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
    op(Request::RequestTxn(TxnRequest {
        compare: Vec::new(),
        success,
        failure,
    }))
}

fn list(success: Vec<RequestOp>) -> Result<(), KvError> {
    txn(
        &TxnRequest {
            success,
            ..TxnRequest::default()
        },
        &TxnLimits::default(),
    )
}

#[test]
fn an_empty_key_is_rejected_first() {
    let limits = TxnLimits::default();
    let request = RangeRequest {
        sort_order: 9,
        ..RangeRequest::default()
    };
    assert_eq!(range(&request, &limits), Err(KvError::EmptyKey));
    let request = PutRequest {
        ignore_value: true,
        value: vec![1],
        ..PutRequest::default()
    };
    assert_eq!(put(&request, &limits), Err(KvError::EmptyKey));
    assert_eq!(
        delete_range(&DeleteRangeRequest::default(), &limits),
        Err(KvError::EmptyKey)
    );
}

#[test]
fn unknown_sort_options_are_rejected() {
    let limits = TxnLimits::default();
    for (sort_order, sort_target, good) in [
        (0, 0, true),
        (2, 4, true),
        (3, 0, false),
        (0, 5, false),
        (-1, 0, false),
    ] {
        let request = RangeRequest {
            key: b"k".to_vec(),
            sort_order,
            sort_target,
            ..RangeRequest::default()
        };
        let expected = if good {
            Ok(())
        } else {
            Err(KvError::InvalidSortOption)
        };
        assert_eq!(
            range(&request, &limits),
            expected,
            "{sort_order} {sort_target}"
        );
    }
}

#[test]
fn a_stream_must_be_in_key_order_without_filters() {
    let limits = TxnLimits::default();
    let plain = RangeRequest {
        key: b"k".to_vec(),
        ..RangeRequest::default()
    };
    assert_eq!(range_stream(&plain, &limits), Ok(()));
    let ascending = RangeRequest {
        sort_order: 1,
        ..plain.clone()
    };
    assert_eq!(range_stream(&ascending, &limits), Ok(()));
    let by_value = RangeRequest {
        sort_target: 4,
        max_mod_revision: 1,
        ..ascending
    };
    assert_eq!(
        range_stream(&by_value, &limits),
        Err(KvError::StreamSortUnsupported)
    );
    let descending = RangeRequest {
        sort_order: 2,
        ..plain.clone()
    };
    assert_eq!(
        range_stream(&descending, &limits),
        Err(KvError::StreamSortUnsupported)
    );
    let filtered = RangeRequest {
        min_create_revision: -1,
        ..plain
    };
    assert_eq!(
        range_stream(&filtered, &limits),
        Err(KvError::StreamFilterUnsupported)
    );
}

#[test]
fn a_put_must_not_set_what_it_ignores() {
    let limits = TxnLimits::default();
    let request = PutRequest {
        key: b"k".to_vec(),
        lease: 1,
        ignore_lease: true,
        ..PutRequest::default()
    };
    assert_eq!(put(&request, &limits), Err(KvError::LeaseProvided));
    let request = PutRequest {
        value: vec![1],
        ignore_value: true,
        ..request
    };
    assert_eq!(put(&request, &limits), Err(KvError::ValueProvided));
}

#[test]
fn nested_transactions_share_the_limit() {
    let limits = TxnLimits {
        txn_operations_max: 3,
    };
    let sized = |compare: usize, success: Vec<RequestOp>| {
        let compare = vec![
            Compare {
                key: b"k".to_vec(),
                ..Compare::default()
            };
            compare
        ];
        txn(
            &TxnRequest {
                compare,
                success,
                failure: Vec::new(),
            },
            &limits,
        )
    };
    let ranges = |count: usize| {
        vec![
            op(Request::RequestRange(RangeRequest {
                key: b"k".to_vec(),
                ..RangeRequest::default()
            }));
            count
        ]
    };
    assert_eq!(sized(3, ranges(3)), Ok(()));
    assert_eq!(sized(4, ranges(1)), Err(KvError::TooManyOperations));
    assert_eq!(sized(1, vec![nested(ranges(2), ranges(2))]), Ok(()));
    assert_eq!(
        sized(1, vec![nested(ranges(3), Vec::new())]),
        Err(KvError::TooManyOperations)
    );
    assert_eq!(sized(3, vec![nested(Vec::new(), Vec::new())]), Ok(()));
    assert_eq!(
        sized(3, vec![nested(ranges(1), Vec::new())]),
        Err(KvError::TooManyOperations)
    );
}

#[test]
fn checks_run_in_the_order_size_compares_operations_duplicates() {
    let limits = TxnLimits {
        txn_operations_max: 2,
    };
    let duplicates = vec![put_op("a"), put_op("a")];
    let mut request = TxnRequest {
        success: duplicates,
        ..TxnRequest::default()
    };
    assert_eq!(txn(&request, &limits), Err(KvError::DuplicateKey));
    request.failure = vec![RequestOp { request: None }];
    assert_eq!(txn(&request, &limits), Err(KvError::KeyNotFound));
    request.compare = vec![Compare::default()];
    assert_eq!(txn(&request, &limits), Err(KvError::EmptyKey));
    request.failure = vec![RequestOp { request: None }; 3];
    assert_eq!(txn(&request, &limits), Err(KvError::TooManyOperations));
}

#[test]
fn a_key_is_put_only_once_and_not_also_deleted() {
    assert_eq!(
        list(vec![put_op("a"), put_op("a")]),
        Err(KvError::DuplicateKey)
    );
    assert_eq!(
        list(vec![put_op("a"), delete_op("a", "")]),
        Err(KvError::DuplicateKey)
    );
    assert_eq!(
        list(vec![delete_op("a", "c"), put_op("b")]),
        Err(KvError::DuplicateKey)
    );
    assert_eq!(list(vec![delete_op("a", "b"), put_op("b")]), Ok(()));
    assert_eq!(
        list(vec![
            delete_op("a", "c"),
            delete_op("b", "d"),
            delete_op("b", "")
        ]),
        Ok(())
    );
    let branches = TxnRequest {
        success: vec![put_op("a")],
        failure: vec![put_op("a")],
        ..TxnRequest::default()
    };
    assert_eq!(txn(&branches, &TxnLimits::default()), Ok(()));
}

#[test]
fn a_delete_with_an_open_range_does_not_conflict_with_puts() {
    assert_eq!(
        list(vec![delete_op("a", "\0"), put_op("a"), put_op("b")]),
        Ok(())
    );
    assert_eq!(
        list(vec![delete_op("b", "a"), put_op("a")]),
        Ok(()),
        "an inverted range does not conflict either"
    );
}

#[test]
fn both_branches_of_a_nested_transaction_may_write_the_same_key() {
    assert_eq!(
        list(vec![nested(vec![put_op("a")], vec![put_op("a")])]),
        Ok(())
    );
    assert_eq!(
        list(vec![nested(vec![put_op("a")], vec![delete_op("a", "")])]),
        Ok(())
    );
    assert_eq!(
        list(vec![
            nested(vec![put_op("a")], vec![put_op("a")]),
            put_op("a")
        ]),
        Err(KvError::DuplicateKey)
    );
}

#[test]
fn writes_conflict_with_those_of_siblings_and_other_levels() {
    let put_nested = || nested(vec![put_op("a")], Vec::new());
    let delete_nested = || nested(Vec::new(), vec![delete_op("a", "")]);
    assert_eq!(
        list(vec![put_nested(), nested(Vec::new(), vec![put_op("a")])]),
        Err(KvError::DuplicateKey)
    );
    assert_eq!(
        list(vec![put_op("a"), delete_nested()]),
        Err(KvError::DuplicateKey)
    );
    assert_eq!(
        list(vec![put_nested(), delete_op("a", "")]),
        Err(KvError::DuplicateKey)
    );
    assert_eq!(
        list(vec![delete_nested(), put_nested()]),
        Err(KvError::DuplicateKey)
    );
    assert_eq!(
        list(vec![nested(vec![put_nested()], Vec::new()), put_op("a")]),
        Err(KvError::DuplicateKey)
    );
}

#[test]
fn a_nested_put_does_not_conflict_with_the_delete_of_a_later_sibling() {
    let put_nested = nested(vec![put_op("a")], Vec::new());
    assert_eq!(
        list(vec![
            put_nested,
            nested(vec![delete_op("a", "")], Vec::new())
        ]),
        Ok(())
    );
}

proptest! {
    /// Merged intervals have the same keys as the original ranges.
    #[test]
    fn a_key_set_is_the_union_of_its_ranges(
        ranges in prop::collection::vec(("[a-c]{1,2}", "[a-c]{0,2}"), 0..8),
        more in prop::collection::vec(("[a-c]{1,2}", "[a-c]{0,2}"), 0..8),
        keys in prop::collection::vec("[a-d]{1,3}", 20),
    ) {
        let (mut spans, mut others) = (KeySet::default(), KeySet::default());
        for (key, end) in &ranges {
            spans.insert(KeyRange::new(key.as_bytes(), end.as_bytes()));
        }
        for (key, end) in &more {
            others.insert(KeyRange::new(key.as_bytes(), end.as_bytes()));
        }
        spans.extend(others);
        for key in &keys {
            let all = ranges.iter().chain(&more);
            let mut ranges = all.map(|(key, end)| KeyRange::new(key.as_bytes(), end.as_bytes()));
            prop_assert_eq!(spans.contains(key.as_bytes()), ranges.any(|range| range.contains(key.as_bytes())), "{}", key);
        }
    }
}
