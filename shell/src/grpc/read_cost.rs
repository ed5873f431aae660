//! Tells cheap reads, which the connection thread does itself while its other connections wait, from expensive ones.

use metastore_core::mvcc;
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{RangeRequest, TxnRequest};

/// How much an expensive read may cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadCost {
    /// It reads as many keys as its limit says, and only counts the others.
    Limited,
    /// It may read everything.
    Unlimited,
}

/// A read of more keys is expensive.
const CHEAP_READ_KEYS: i64 = 128;

/// The cost of a range; `None` if it is cheap.
pub(super) fn of_range(range: &RangeRequest) -> Option<ReadCost> {
    let cheap = keys_at_most(range).is_some_and(|keys| keys <= CHEAP_READ_KEYS);
    let limited = range.limit > 0 && mvcc::is_in_key_order(range);
    (!cheap).then_some(match limited {
        true => ReadCost::Limited,
        false => ReadCost::Unlimited,
    })
}

/// The cost of a read-only transaction, whichever branch it takes; `None` if it is cheap.
pub(super) fn of_txn(txn: &TxnRequest) -> Option<ReadCost> {
    (!is_cheap(txn)).then_some(ReadCost::Unlimited)
}

fn is_cheap(txn: &TxnRequest) -> bool {
    let operations = txn.success.iter().chain(&txn.failure);
    let keys = operations.map(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => keys_at_most(range),
        _ => None,
    });
    let compares_single_keys = txn.compare.iter().all(|it| it.range_end.is_empty());
    let keys = keys.sum::<Option<i64>>();
    compares_single_keys && keys.is_some_and(|keys| keys <= CHEAP_READ_KEYS)
}

/// The most keys in the response; `None` if that is unknown, or if the range has to read other keys, too.
fn keys_at_most(range: &RangeRequest) -> Option<i64> {
    if range.range_end.is_empty() {
        return Some(1);
    }
    let limited = (1..=CHEAP_READ_KEYS).contains(&range.limit);
    // The keys beyond the limit are counted. For the present revision their number is known; for a past one each key is
    // read.
    let is_present = range.revision <= 0;
    (limited && is_present && mvcc::is_in_key_order(range)).then_some(range.limit)
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
    use metastore_proto::etcdserverpb::{Compare, RequestOp};

    use super::*;

    fn is_cheap_range(range: &RangeRequest) -> bool {
        of_range(range).is_none()
    }

    fn up_to(limit: i64) -> RangeRequest {
        RangeRequest {
            key: b"a".to_vec(),
            range_end: b"b".to_vec(),
            limit,
            ..RangeRequest::default()
        }
    }

    fn reads(ranges: &[RangeRequest]) -> TxnRequest {
        let operation = |range: &RangeRequest| RequestOp {
            request: Some(Request::RequestRange(range.clone())),
        };
        TxnRequest {
            success: ranges.iter().map(operation).collect(),
            ..TxnRequest::default()
        }
    }

    #[test]
    fn a_read_of_one_key_or_with_a_small_limit_is_cheap() {
        let one = RangeRequest {
            range_end: Vec::new(),
            ..up_to(0)
        };
        assert!(is_cheap_range(&one));
        assert!(is_cheap_range(&up_to(128)));
        for limit in [0, 129, i64::MAX, -1] {
            assert!(!is_cheap_range(&up_to(limit)), "{limit}");
        }
        assert_eq!(of_range(&up_to(129)), Some(ReadCost::Limited));
        assert_eq!(of_range(&up_to(0)), Some(ReadCost::Unlimited));
    }

    #[test]
    fn a_sorted_or_filtered_range_is_expensive() {
        let sorted = RangeRequest {
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Mod as i32,
            ..up_to(1)
        };
        let filtered = RangeRequest {
            min_mod_revision: 5,
            ..up_to(1)
        };
        assert!(!is_cheap_range(&sorted) && !is_cheap_range(&filtered));
    }

    #[test]
    fn a_range_at_a_past_revision_is_expensive() {
        let past = RangeRequest {
            revision: 7,
            ..up_to(1)
        };
        assert!(!is_cheap_range(&past));
        let one = RangeRequest {
            range_end: Vec::new(),
            ..past
        };
        assert!(is_cheap_range(&one));
    }

    #[test]
    fn the_ranges_of_a_transaction_add_up() {
        assert!(is_cheap(&TxnRequest::default()));
        assert!(is_cheap(&reads(&[up_to(64), up_to(64)])));
        assert!(!is_cheap(&reads(&[up_to(64), up_to(65)])));
        assert!(!is_cheap(&reads(&[up_to(1), up_to(0)])));
        let compare = Compare {
            key: b"a".to_vec(),
            range_end: b"b".to_vec(),
            ..Compare::default()
        };
        let compares = TxnRequest {
            compare: vec![compare],
            ..reads(&[up_to(1)])
        };
        assert!(!is_cheap(&compares));
    }
}
