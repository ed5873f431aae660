//! Tests which costs are counted, that all members count the same, and which transactions are rejected.

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use proptest::prelude::*;

use super::*;
use crate::api::command::{Command, Request};
use crate::mvcc::{Changes, CompactionProgress, Store, generate};
use crate::state::State;
use crate::storage::checkpoint;

mod cost;

const KEYS: u64 = 2_000;
const KEY_BYTES: u64 = 7;
/// The value has one byte.
const RECORD_BYTES: u64 = 48 + KEY_BYTES + 1;

fn op(request: Op) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn key(number: u64) -> Vec<u8> {
    format!("k{number:06}").into_bytes()
}

fn put(key: Vec<u8>) -> PutRequest {
    PutRequest {
        key,
        value: b"v".to_vec(),
        ..PutRequest::default()
    }
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        ..RangeRequest::default()
    }
}

/// True for every existing key.
fn all_are_old() -> Compare {
    Compare {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        target: CompareTarget::Mod as i32,
        result: CompareResult::Less as i32,
        target_union: Some(TargetUnion::ModRevision(i64::MAX)),
    }
}

/// A transaction nested `depth` deep, with `width` compares over all keys at each level. Each compare has only a few
/// dozen bytes.
fn nested(depth: usize, width: usize) -> TxnRequest {
    let inner = || op(Op::RequestTxn(nested(depth - 1, width)));
    TxnRequest {
        compare: vec![all_are_old(); width],
        success: (depth > 1).then(inner).into_iter().collect(),
        ..TxnRequest::default()
    }
}

fn filled() -> State {
    let mut state = State::new();
    for number in 0..KEYS {
        let command = Command::from(Request::Put(put(key(number))));
        state.apply(number, &command).expect("a valid put");
    }
    state
}

fn txn(operations: Vec<Op>) -> TxnRequest {
    TxnRequest {
        success: operations.into_iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

/// The cost of a transaction on a copy of the store, and whether it is accepted.
fn counted(store: &Store, request: &TxnRequest) -> (u64, Result<(), KvError>) {
    let mut copy = Store::from_view(store.view(), store.bytes_in_use());
    copy.leases = store.leases().clone();
    let mut work = Work::for_entry();
    let response = copy.txn_with_limit(request, &mut Changes::new(), &mut work, false);
    (work.done(), response.map(drop))
}

#[test]
fn expensive_compares_are_rejected_without_effect() {
    let mut state = filled();
    let before = state.kv().state_hash();
    let mut expensive = nested(60, 40);
    expensive.success.push(op(Op::RequestPut(put(key(0)))));
    let rejected = Err(KvError::TooManyOperations.into());
    let command = Command::from(Request::Txn(expensive.clone()));
    assert_eq!(state.apply(KEYS, &command), rejected);
    assert_eq!(state.kv().state_hash(), before);
    assert!(state.take_work() < 2 * Work::ENTRY_MAX, "it stops early");
    assert!(state.kv().view().txn_exceeds(&expensive, Work::ENTRY_MAX));
    // A third of it is accepted.
    let mut cheaper = nested(20, 40);
    cheaper.success.push(op(Op::RequestPut(put(key(0)))));
    assert!(!state.kv().view().txn_exceeds(&cheaper, Work::ENTRY_MAX));
    let command = Command::from(Request::Txn(cheaper));
    assert!(state.apply(KEYS + 1, &command).is_ok());
}

#[test]
fn a_transaction_that_is_rejected_after_writes_has_no_effect() {
    let mut state = filled();
    let before = (state.kv().state_hash(), state.kv().bytes_in_use());
    let listing = || Op::RequestRange(all_keys());
    let delete = Op::RequestDeleteRange(DeleteRangeRequest {
        key: key(0),
        range_end: key(100),
        prev_kv: true,
    });
    let mut operations = vec![Op::RequestPut(put(b"new".to_vec())), delete];
    operations.extend((0..300).map(|_| listing()));
    let command = Command::from(Request::Txn(txn(operations)));
    let rejected = Err(KvError::TooManyOperations.into());
    assert_eq!(state.apply_without_response(KEYS, &command), rejected);
    assert_eq!((state.kv().state_hash(), state.kv().bytes_in_use()), before);
    state.validate();
}

#[test]
fn keys_written_by_earlier_operations_are_counted() {
    let store = Store::new();
    let mut operations: Vec<Op> = (0..1_000)
        .map(|number| Op::RequestPut(put(key(number))))
        .collect();
    operations.extend((0..500).map(|_| Op::RequestRange(all_keys())));
    let request = txn(operations);
    assert!(
        !store.view().txn_exceeds(&request, Work::ENTRY_MAX),
        "the store is empty before the transaction"
    );
    assert_eq!(counted(&store, &request).1, Err(KvError::TooManyOperations));
}

#[test]
fn each_kind_of_operation_has_its_cost() {
    let state = filled();
    let count = |operation: Op| counted(state.kv(), &txn(vec![operation])).0;
    let list = |change: fn(&mut RangeRequest)| {
        let mut request = all_keys();
        change(&mut request);
        count(Op::RequestRange(request))
    };
    assert_eq!(list(|it| it.count_only = true), KEYS);
    let record = Work::for_bytes(RECORD_BYTES);
    assert_eq!(list(|it| it.limit = 1), KEYS + Work::READ + record);
    assert_eq!(
        list(|it| it.keys_only = true),
        KEYS * (1 + Work::READ) + Work::for_bytes(KEYS * KEY_BYTES)
    );
    let sorted = list(|it| {
        it.limit = 1;
        it.sort_target = SortTarget::Mod as i32;
        it.sort_order = SortOrder::Descend as i32;
    });
    assert_eq!(sorted, KEYS * (1 + Work::SORT) + Work::READ + record);
    let delete = DeleteRangeRequest {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        prev_kv: false,
    };
    assert_eq!(count(Op::RequestDeleteRange(delete)), KEYS * Work::WRITE);
    let compare = TxnRequest {
        compare: vec![all_are_old()],
        ..TxnRequest::default()
    };
    assert_eq!(counted(state.kv(), &compare).0, KEYS);
}

#[test]
fn usual_transactions_are_far_below_the_limit() {
    let state = filled();
    let unchanged = |number: u64| Compare {
        key: key(number),
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(number as i64 + 2)),
        ..Compare::default()
    };
    let mut large = put(key(0));
    large.value = vec![0; 10_000];
    let large = (0..128).map(|number| {
        let key = key(number);
        Op::RequestPut(PutRequest {
            key,
            ..large.clone()
        })
    });
    let request = TxnRequest {
        compare: (0..128).map(unchanged).collect(),
        ..txn(large.collect())
    };
    let (work, result) = counted(state.kv(), &request);
    assert_eq!(result, Ok(()));
    assert!(work < Work::ENTRY_MAX / 40, "{work}");
}

/// The same state restored from a snapshot. Its leaves are filled differently and it has no compacted records.
fn restored(store: &Store) -> Store {
    let bytes: Vec<u8> = checkpoint::Encoder::new(store.view(), b"")
        .flatten()
        .collect();
    let (mut copy, _) = checkpoint::decode(&bytes).expect("a snapshot decodes");
    let terms: Vec<_> = store.leases().terms().collect();
    copy.restore_leases(&terms).expect("the leases of the keys");
    copy
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// All members count the same, whatever the progress of their background compaction, and after a snapshot.
    #[test]
    fn all_members_count_the_same(
        steps in prop::collection::vec((generate::txn(), any::<bool>(), 0usize..20), 1..60),
        requests in prop::collection::vec(generate::txn(), 8),
    ) {
        let mut uncompacted = Store::new();
        let mut compacted = Store::new();
        // More keys than fit in a leaf, between the few keys of the random requests.
        for number in 0..100 {
            let put = put(format!("b{number:02}").into_bytes());
            for store in [&mut uncompacted, &mut compacted] {
                store.put(&put, &mut Changes::new()).expect("a valid put");
            }
        }
        for (request, compacts, steps) in steps {
            let responses = [&mut uncompacted, &mut compacted].map(|it| it.txn(&request, &mut Changes::new()));
            prop_assert_eq!(&responses[0], &responses[1]);
            if compacts {
                let compaction = CompactionRequest { revision: compacted.revision() - 1, physical: false };
                for store in [&mut uncompacted, &mut compacted] {
                    let _ = store.compact(&compaction);
                }
            }
            while steps > 10 && compacted.remove_compacted(steps) == CompactionProgress::More {}
        }
        let copy = restored(&uncompacted);
        for request in &requests {
            let counts = [&uncompacted, &compacted, &copy].map(|store| counted(store, request));
            prop_assert_eq!(counts[0], counts[1]);
            prop_assert_eq!(counts[0], counts[2]);
            let exceeds = |store: &Store, most| store.view().txn_exceeds(request, most);
            for most in [0, 1, 10, 40, 100] {
                prop_assert_eq!(exceeds(&uncompacted, most), exceeds(&compacted, most));
                prop_assert_eq!(exceeds(&uncompacted, most), exceeds(&copy, most));
                let (done, result) = &counts[0];
                prop_assert!(result.is_err() || !exceeds(&copy, most) || *done > most);
            }
        }
    }
}
