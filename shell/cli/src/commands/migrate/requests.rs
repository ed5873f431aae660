//! Builds the requests that replay revisions on the target.

use std::collections::BTreeSet;

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use metastore_proto::mvccpb::KeyValue;

pub(super) fn is_delete(change: &KeyValue) -> bool {
    change.version == 0
}

/// Builds transactions for as many of these consecutive revisions as can safely be in flight together.
///
/// Sending one revision at a time would cost an fsync each, and could not keep up with a busy source. But a server may
/// execute concurrent requests in any order. Each transaction therefore has one compare that holds only after its
/// predecessor was applied, and another that prevents it from being applied twice.
pub(super) fn pipeline<'a>(revisions: impl IntoIterator<Item = &'a [KeyValue]>) -> Vec<TxnRequest> {
    let (mut txns, mut changed, mut after_last) = (Vec::new(), BTreeSet::new(), None);
    for changes in revisions {
        let put = changes.iter().find(|it| !is_delete(it));
        let own = put.unwrap_or(&changes[0]);
        let not_yet = mod_revision(own, CompareResult::Less, own.mod_revision);
        let compare = after_last.take().into_iter().chain([not_yet]).collect();
        txns.push(TxnRequest {
            compare,
            success: changes.iter().map(|it| operation(it, Vec::new())).collect(),
            failure: Vec::new(),
        });
        // A missing key proves that this delete was applied only if no earlier revision of the window changed the key.
        let Some(proof) = put.or_else(|| changes.iter().find(|it| !changed.contains(&it.key)))
        else {
            break;
        };
        let expected = put.map_or(0, |it| it.mod_revision);
        after_last = Some(mod_revision(proof, CompareResult::Equal, expected));
        changed.extend(changes.iter().map(|it| &it.key));
    }
    txns
}

/// Builds the fewest operations for one revision, by merging deletes of adjacent keys into range deletes. `keys` must
/// contain the keys that existed before the revision, at least between its first and its last deleted key.
pub(super) fn with_ranges(changes: &[KeyValue], mut keys: BTreeSet<Vec<u8>>) -> Vec<RequestOp> {
    keys.extend(changes.iter().map(|it| it.key.clone()));
    let are_neighbours = |a: &KeyValue, b: &KeyValue| {
        is_delete(a) && is_delete(b) && keys.range::<Vec<u8>, _>(&a.key..).nth(1) == Some(&b.key)
    };
    let merge = |run: &[KeyValue]| {
        let end = run[1..].last().map_or(Vec::new(), |it| after(&it.key));
        operation(&run[0], end)
    };
    changes.chunk_by(are_neighbours).map(merge).collect()
}

/// Returns the smallest key that is greater than `key`.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

fn operation(change: &KeyValue, range_end: Vec<u8>) -> RequestOp {
    let KeyValue {
        key, value, lease, ..
    } = change.clone();
    let request = match is_delete(change) {
        true => Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        }),
        false => Request::RequestPut(PutRequest {
            key,
            value,
            lease,
            ..PutRequest::default()
        }),
    };
    RequestOp {
        request: Some(request),
    }
}

fn mod_revision(of: &KeyValue, result: CompareResult, revision: i64) -> Compare {
    Compare {
        key: of.key.clone(),
        range_end: Vec::new(),
        target: CompareTarget::Mod.into(),
        result: result.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::{Changes, Record, Store};
    use proptest::prelude::*;

    use super::*;

    fn execute(store: &mut Store, txn: &TxnRequest) {
        store
            .txn(txn, &mut Changes::new())
            .expect("a valid transaction");
    }

    fn txn_of(success: Vec<RequestOp>) -> TxnRequest {
        TxnRequest {
            success,
            ..TxnRequest::default()
        }
    }

    /// The hash and the revisions of a store after puts and deletes of a few keys.
    fn history() -> impl Strategy<Value = (u32, Vec<Vec<KeyValue>>)> {
        prop::collection::vec(prop::collection::btree_map(1..6_u8, 0..2_i64, 1..4), 1..30).prop_map(
            |txns| {
                let mut store = Store::new();
                for txn in txns {
                    let changes = txn.into_iter().map(|(key, version)| KeyValue {
                        key: vec![key],
                        version,
                        ..KeyValue::default()
                    });
                    execute(
                        &mut store,
                        &txn_of(changes.map(|it| operation(&it, Vec::new())).collect()),
                    );
                }
                let revisions = (2..=store.revision()).map(|it| {
                    store
                        .view()
                        .records(it)
                        .iter()
                        .map(Record::to_key_value)
                        .collect()
                });
                (store.state_hash(), revisions.collect())
            },
        )
    }

    proptest! {
        #[test]
        fn a_pipeline_may_be_executed_in_any_order((hash, revisions) in history(), order in Just((0..30).collect::<Vec<usize>>()).prop_shuffle()) {
            let mut target = Store::new();
            for _ in &revisions {
                let txns = pipeline(revisions.iter().filter(|it| it[0].mod_revision > target.revision()).map(Vec::as_slice));
                order.iter().filter_map(|index| txns.get(*index)).for_each(|txn| execute(&mut target, txn));
            }
            prop_assert_eq!(target.state_hash(), hash);
        }

        #[test]
        fn ranges_delete_no_other_key((hash, revisions) in history()) {
            let (mut target, mut keys) = (Store::new(), BTreeSet::new());
            for changes in revisions {
                execute(&mut target, &txn_of(with_ranges(&changes, keys.clone())));
                for change in changes {
                    keys.remove(&change.key);
                    keys.extend((!is_delete(&change)).then_some(change.key));
                }
            }
            prop_assert_eq!(target.state_hash(), hash);
        }
    }
}
