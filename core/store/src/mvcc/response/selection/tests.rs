//! Selections against plain reads, and what they cost.

use std::sync::Arc;

use bytes::Buf;
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{PutRequest, RequestOp};
use proptest::prelude::*;

use super::*;
use crate::mvcc::{Changes, Store};

/// A store with keys and values of these lengths.
fn view(lengths: &[(usize, usize)]) -> View {
    let mut store = Store::new();
    for (number, (key, value)) in lengths.iter().enumerate() {
        let put = PutRequest {
            key: format!("{number:06}{}", "k".repeat(*key)).into(),
            value: (0..=250).cycle().skip(number % 250).take(*value).collect(),
            ..PutRequest::default()
        };
        store.put(&put, &mut Changes::default()).expect("a put");
    }
    store.view()
}

fn all() -> RangeRequest {
    RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    }
}

fn txn(range: RangeRequest, times: usize) -> TxnRequest {
    let request = Some(Request::RequestRange(range));
    TxnRequest {
        success: vec![RequestOp { request }; times],
        ..TxnRequest::default()
    }
}

fn length() -> impl Strategy<Value = usize> {
    prop_oneof![0..3_usize, 100..140_usize, 4080..4100_usize]
}

proptest! {
    #[test]
    fn a_page_is_the_longest_beginning_of_its_range_that_fits(
        lengths in prop::collection::vec((length(), length()), 0..8),
        bytes_max in prop_oneof![0..600_usize, 0..20_000_usize],
        (limit, sort_order, keys_only) in (0..6_i64, 0..3, any::<bool>()),
    ) {
        let (view, work) = (view(&lengths), &mut Work::unbounded());
        let request = RangeRequest { limit, sort_order, keys_only, ..all() };
        let size = |kvs: &[_]| RangeResponse { kvs: kvs.to_vec(), ..RangeResponse::default() }.encoded_len();
        let mut expected = view.range(&request).unwrap();
        while expected.kvs.len() > 1 && size(&expected.kvs) > bytes_max {
            expected.kvs.pop();
            expected.more = true;
        }
        let page = view.select_page(&request, bytes_max, work).unwrap();
        prop_assert_eq!(page.encoded_len(), expected.encoded_len());
        prop_assert_eq!(page.into_response(), expected);
    }

    #[test]
    fn an_encoded_selection_has_the_bytes_of_the_response(
        lengths in prop::collection::vec((length(), length()), 0..6),
        keys_only: bool,
        limit in 0..4_i64,
    ) {
        let (view, request) = (view(&lengths), RangeRequest { keys_only, limit, ..all() });
        let (selection, mut bytes) = (view.select_range(&request, &mut Work::unbounded())?, Vec::new());
        selection.encode(&mut bytes);
        prop_assert_eq!(selection.encoded_len(), bytes.len());
        prop_assert_eq!(bytes, view.range(&request)?.encode_to_vec());
    }

    #[test]
    fn a_lazy_message_has_the_bytes_of_the_response_however_it_is_read(
        lengths in prop::collection::vec((length(), length()), 0..12),
        keys_only: bool,
        times in 0..3_usize,
        step in 1..9000_usize,
    ) {
        let (view, request) = (view(&lengths), txn(RangeRequest { keys_only, ..all() }, times));
        let selection = view.select_txn(&request, &mut Work::unbounded(), usize::MAX);
        let mut message = selection?.expect("no limit").into_message();
        let mut bytes = Vec::new();
        while message.has_remaining() {
            bytes.extend_from_slice(&message.copy_to_bytes(step.min(message.remaining())));
        }
        prop_assert_eq!(bytes, view.txn_read_only(&request)?.encode_to_vec());
    }
}

#[test]
fn an_unread_response_does_not_hold_its_values() {
    let selection = view(&[(0, 200_000); 10]).select_range(&all(), &mut Work::unbounded());
    let message = selection.expect("a range").into_message();
    assert!(message.remaining() > 2_000_000 && message.memory_bytes() < 1000);
}

#[test]
fn a_read_costs_as_many_keys_as_it_looks_at() {
    let view = view(&[(0, 1); 4000]);
    let is_cheap = |change: fn(&mut RangeRequest)| {
        let mut request = all();
        change(&mut request);
        view.select_range(&request, &mut Work::at_most(300)).is_ok()
    };
    assert!(is_cheap(|it| it.range_end.clear()));
    assert!(is_cheap(|it| it.range_end = b"000100".to_vec()));
    assert!(is_cheap(|it| it.limit = 128));
    assert!(is_cheap(|it| it.count_only = true));
    assert!(!is_cheap(|_| {}));
    assert!(!is_cheap(|it| it.limit = 400));
    assert!(!is_cheap(|it| (it.limit, it.sort_order) = (1, 2)));
    assert!(!is_cheap(|it| (it.limit, it.min_mod_revision) = (1, 5)));
    assert!(!is_cheap(|it| (it.limit, it.revision) = (1, 7)));
}

#[test]
fn the_ranges_of_a_transaction_add_up_in_work_and_in_memory() {
    let view = view(&[(0, 1); 100]);
    let select = |times, work_max, memory_max| {
        let work = &mut Work::at_most(work_max);
        view.select_txn(&txn(all(), times), work, memory_max)
            .map(|it| it.is_some())
    };
    assert_eq!(select(3, 300, 1600), Ok(true));
    assert_eq!(select(3, 299, 1600), Err(KvError::TooManyOperations));
    assert_eq!(select(3, 300, 1599), Ok(false));
    assert_eq!(select(1, 100, 0), Ok(true));
}

#[test]
fn a_cancelled_read_ends_at_its_first_leaf() {
    let mut work = Work::cancellable(u64::MAX, Arc::new(true.into()));
    assert!(
        view(&[(0, 1); 100])
            .select_range(&all(), &mut work)
            .is_err()
    );
    assert!(work.done() <= 16);
}

#[test]
fn the_cost_of_a_write_includes_the_response_of_either_branch() {
    let request = TxnRequest {
        failure: txn(all(), 2).success,
        ..TxnRequest::default()
    };
    let request = crate::api::command::Request::Txn(request);
    let cost = view(&[(0, 32_000)]).write_cost(&request, &mut Work::unbounded());
    assert!(matches!(cost, Ok(2000..2100)), "{cost:?}");
}
