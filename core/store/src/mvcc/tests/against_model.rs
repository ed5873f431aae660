//! Compares the store with the model after random steps.

use metastore_model::{Error, Model};
use metastore_proto::mvccpb::event::EventType;
use metastore_proto::mvccpb::{Event, KeyValue};
use proptest::prelude::*;
use prost::Message as _;

use super::*;
use crate::api::lease::LeaseTerms;
use crate::mvcc::generate::{self, LEASE};
use crate::storage::checkpoint;

#[derive(Clone, Debug)]
enum Step {
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    /// Revisions back from the newest one.
    Compact(i64),
    RemoveCompacted(usize),
    Range(RangeRequest),
    Grant,
    Revoke,
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => generate::put().prop_map(Step::Put),
        3 => generate::delete_range().prop_map(Step::Delete),
        4 => generate::txn().prop_map(Step::Txn),
        2 => (-1i64..8).prop_map(Step::Compact),
        3 => (0usize..40).prop_map(Step::RemoveCompacted),
        4 => generate::range().prop_map(Step::Range),
        2 => Just(Step::Grant),
        1 => Just(Step::Revoke),
        1 => Just(Step::Restore),
    ]
}

/// Converts changes of the store to events of the model.
pub(crate) fn events_of(changes: &[Change]) -> Vec<Event> {
    let event = |change: &Change| Event {
        r#type: match change.record.is_tombstone() {
            true => EventType::Delete.into(),
            false => EventType::Put.into(),
        },
        kv: Some(change.record.to_key_value()),
        prev_kv: change.previous.as_ref().map(Record::to_key_value),
    };
    changes.iter().map(event).collect()
}

/// Checks that all responses of the view equal those of the model.
fn compare_all(view: &View, model: &Model) {
    assert_eq!(
        (view.revision(), view.compact_revision()),
        (model.revision(), model.compact_revision())
    );
    for revision in 0..=model.revision() + 1 {
        assert_eq!(
            view.range(&everything(revision)).map_err(Error::of),
            model.range(&everything(revision))
        );
    }
    let first = model.compact_revision().max(2);
    let events: Vec<_> = view
        .events(first, usize::MAX)
        .expect("a readable revision")
        .collect();
    assert_eq!(events.len() as i64, model.revision() - first + 1);
    for events in &events {
        assert_eq!(
            events_of(&events.changes),
            model.events(events.revision),
            "revision {}",
            events.revision
        );
    }
}

fn restored(store: &Store) -> Store {
    let extra = b"extra data".to_vec();
    let bytes: Vec<u8> = checkpoint::Encoder::new(store.view(), &extra)
        .flatten()
        .collect();
    let (mut copy, copied_extra) = checkpoint::decode(&bytes).expect("a snapshot decodes");
    copy.validate();
    assert_eq!(copied_extra, extra);
    assert_eq!(copy.state_hash(), store.state_hash());
    let again: Vec<u8> = checkpoint::Encoder::new(copy.view(), &extra)
        .flatten()
        .collect();
    assert_eq!(again, bytes, "equal states give equal bytes");
    let terms: Vec<LeaseTerms> = store.leases().terms().collect();
    copy.restore_leases(&terms).expect("the leases of the keys");
    copy.validate();
    assert_eq!(copy.leases(), store.leases());
    copy
}

fn change_lease(step: &Step, store: &mut Store, model: &mut Model, changes: &mut Changes) {
    if matches!(step, Step::Grant) {
        let granted = store.leases.grant(0, LEASE, 60).is_ok();
        assert_eq!(granted, model.grant(LEASE).is_ok());
    } else {
        let revoked = store.revoke_lease(LEASE, changes).ok();
        let revision = revoked.and_then(|response| Some(response.header?.revision));
        assert_eq!(revision, model.revoke(LEASE).ok());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// Applies random steps to the store and the model. All responses and views must agree.
    #[test]
    fn the_store_agrees_with_the_model(steps in prop::collection::vec(step(), 1..60)) {
        let (mut store, mut model) = (Store::new(), Model::default());
        store.leases.grant(0, LEASE, 60).expect("a new id");
        model.grant(LEASE).expect("a new id");
        let mut changes = Changes::new();
        let mut early: Option<(View, i64)> = None;
        for step in &steps {
            changes.clear();
            let before = model.revision();
            match step {
                Step::Put(put) => prop_assert_eq!(store.put(put, &mut changes).map_err(Error::of), model.put(put)),
                Step::Delete(delete) => {
                    prop_assert_eq!(store.delete_range(delete, &mut changes), Ok(model.delete_range(delete)));
                }
                Step::Txn(txn) => {
                    if crate::mvcc::txn::is_read_only(txn) {
                        prop_assert_eq!(store.view().txn_read_only(txn).map_err(Error::of), model.txn(txn));
                    }
                    prop_assert_eq!(store.txn(txn, &mut changes).map_err(Error::of), model.txn(txn));
                }
                Step::Compact(back) => {
                    let request = CompactionRequest { revision: model.revision() - back, physical: false };
                    prop_assert_eq!(store.compact(&request).map_err(Error::of), model.compact(request.revision));
                }
                Step::RemoveCompacted(keys) => {
                    let hash = (store.state_hash(), store.view().hash_kv(0));
                    store.remove_compacted(*keys);
                    prop_assert_eq!((store.state_hash(), store.view().hash_kv(0)), hash);
                }
                Step::Range(range) => {
                    let response = model.range(range);
                    prop_assert_eq!(&read_both_ways(&store.view(), range).map_err(Error::of), &response);
                    let limits = crate::api::validate::TxnLimits::default();
                    if let (Ok(()), Ok(response)) = (crate::api::validate::range_stream(range, &limits), response) {
                        let chunks: Vec<_> = store.view().range_stream(range, 12).expect("the range succeeds").map(|it| it.into_response()).collect();
                        prop_assert_eq!(merged(chunks), response);
                    }
                }
                Step::Grant | Step::Revoke => change_lease(step, &mut store, &mut model, &mut changes),
                Step::Restore => store = restored(&store),
            }
            store.validate();
            if model.revision() > before {
                prop_assert_eq!(events_of(changes.as_slice()), model.changes(model.revision()));
            } else {
                prop_assert!(changes.is_empty(), "without a new revision there are no changes");
            }
            if early.is_none() && model.revision() > 8 {
                early = Some((store.view(), model.compact_revision()));
            }
        }
        compare_all(&store.view(), &model);
        if let Some((view, compact_revision)) = early {
            let at = view.revision();
            for revision in compact_revision.max(1)..=at {
                let past = view.range(&everything(revision)).expect("the view has this revision");
                let expected: Vec<KeyValue> = model.keys(revision).values().map(|kv| (**kv).clone()).collect();
                prop_assert_eq!(past.kvs, expected, "a view never changes");
            }
        }
        while store.remove_compacted(3) == CompactionProgress::More {
            store.validate();
        }
        store.validate();
        compare_all(&store.view(), &model);
        let records = store.view().retained().map(Record::size).sum::<u64>();
        prop_assert_eq!(store.bytes_in_use(), records, "background compaction removes every compacted record");
    }
}

/// Merges the chunks of a stream.
fn merged(chunks: Vec<RangeResponse>) -> RangeResponse {
    let (last, rest) = chunks.split_last().expect("there is always a chunk");
    let mut kvs = Vec::new();
    for chunk in rest {
        assert!(
            chunk.header.is_none() && !chunk.more && chunk.count == 0,
            "only the last chunk has totals"
        );
        // A chunk may be empty, because it ends after a bounded number of deleted keys.
        kvs.extend(chunk.kvs.iter().cloned());
    }
    kvs.extend(last.kvs.iter().cloned());
    RangeResponse {
        kvs,
        ..last.clone()
    }
}

/// Reads a range as a whole and in pieces.
fn read_both_ways(view: &View, range: &RangeRequest) -> Result<RangeResponse, KvError> {
    let response = view.range(range);
    assert_eq!(in_pieces(view, range), response);
    response
}

/// Decodes a range from its pieces, as a client does.
fn in_pieces(view: &View, range: &RangeRequest) -> Result<RangeResponse, KvError> {
    let selection = view.select_range(range, &mut crate::mvcc::work::Work::unbounded())?;
    Ok(RangeResponse::decode(selection.into_message()).expect("a message"))
}
