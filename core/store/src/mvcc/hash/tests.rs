//! Compares hashes of the key history with those of etcd 3.7.4 after the same requests.

use metastore_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};

use super::*;
use crate::mvcc::{COMPACTIONS_MAX, Changes, CompactionProgress, Store};

fn put(store: &mut Store, key: &str, value: &str) {
    let put = PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    store.put(&put, &mut Changes::new()).expect("a plain put");
}

fn delete(store: &mut Store, key: &str) {
    let delete = DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = store.delete_range(&delete, &mut Changes::new());
    assert_eq!(deleted.expect("a plain delete").deleted, 1);
}

/// Compacts, hashes as a member does, and finishes the background compaction. Returns the hash with its two revisions.
fn compact(store: &mut Store, revision: i64) -> (u32, i64, i64) {
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    store.compact(&request).expect("a later revision");
    let view = store.view();
    while store.remove_compacted(1) == CompactionProgress::More {}
    let newest = *store.compactions().last().expect("one compaction");
    let response = newest.hash(&view);
    (
        response.hash,
        response.compact_revision,
        response.hash_revision,
    )
}

fn hashes(store: &Store, revisions: impl Iterator<Item = i64>) -> Vec<u32> {
    let view = store.view();
    let hashes = revisions.map(|at| view.hash_kv(at).expect("a readable revision").hash);
    hashes.collect()
}

/// Revisions 2 to 10.
fn history() -> Store {
    let mut store = Store::new();
    put(&mut store, "a", "1");
    put(&mut store, "b", "1");
    put(&mut store, "a", "2");
    delete(&mut store, "b");
    put(&mut store, "c", "1");
    put(&mut store, "a", "3");
    put(&mut store, "b", "2");
    delete(&mut store, "c");
    put(&mut store, "d", "1");
    store
}

/// The hash of an empty history.
const OF_NOTHING: u32 = 0x40a4_756d;

#[test]
fn hashes_equal_etcds_before_and_after_compactions() {
    let mut store = history();
    let all = [
        0x9a39_6dd7,
        0x7fbe_2b22,
        0xb7fa_ff84,
        0x5475_2fea,
        0xb766_4359,
        0xf982_15e6,
        0x9ffa_8a05,
        0xd647_aaa1,
        0x1a23_eec0,
    ];
    assert_eq!(hashes(&store, [-1, 1].into_iter()), [OF_NOTHING; 2]);
    assert_eq!(hashes(&store, 2..=10), all);
    assert_eq!(hashes(&store, 0..=0), [0x1a23_eec0]);

    // At a delete. The hash still includes the values from before the compaction.
    assert_eq!(compact(&mut store, 5), (0x5475_2fea, -1, 5));
    let left = [
        0x2a43_8482,
        0x2661_e9c8,
        0xdc24_8a61,
        0x7b77_a43d,
        0x6017_da64,
    ];
    assert_eq!(hashes(&store, 6..=10), left);
    assert_eq!(compact(&mut store, 8), (0xdc24_8a61, 5, 8));
    assert_eq!(hashes(&store, 9..=10), [0xd77e_10bd, 0xdbf9_7276]);
    assert_eq!(compact(&mut store, 10), (0xdbf9_7276, 8, 10));
    assert_eq!(hashes(&store, 0..=0), [0x8d1f_0f9e]);
    assert_eq!(hashes(&store, [-1, i64::MIN].into_iter()), [OF_NOTHING; 2]);
    assert_eq!(store.view().hash_kv(9), Err(KvError::Compacted));
    assert_eq!(store.view().hash_kv(11), Err(KvError::FutureRevision));

    for value in 0..24 {
        put(&mut store, "e", &value.to_string());
    }
    let kept: Vec<u32> = (12..=32)
        .step_by(2)
        .map(|at| compact(&mut store, at).0)
        .collect();
    assert_eq!((kept[1], kept[10]), (0x06ff_f90f, 0x1150_2348));
    assert_eq!(hashes(&store, 33..=34), [0x69a5_81f3, 0x9617_dbce]);
    for key in ["a", "b", "d", "e"] {
        delete(&mut store, key);
    }
    assert_eq!(compact(&mut store, 38), (0xdb6e_6170, 32, 38));
    assert_eq!(hashes(&store, 0..=0), [OF_NOTHING]);
}

#[test]
fn one_view_can_hash_several_compactions() {
    let mut one_by_one = history();
    let expected = [5, 8, 10].map(|at| compact(&mut one_by_one, at));
    let mut at_once = history();
    for revision in [5, 8, 10] {
        let request = CompactionRequest {
            revision,
            physical: false,
        };
        at_once.compact(&request).expect("a later revision");
    }
    let view = at_once.view();
    let hashed = at_once.compactions().iter().map(|compaction| {
        let response = compaction.hash(&view);
        (
            response.hash,
            response.compact_revision,
            response.hash_revision,
        )
    });
    assert_eq!(hashed.collect::<Vec<_>>(), expected);
}

#[test]
fn a_store_remembers_its_last_compactions() {
    let mut store = Store::new();
    for number in 0..12 {
        put(&mut store, "k", &number.to_string());
        compact(&mut store, number + 2);
    }
    let kept = store.compactions();
    assert_eq!(kept.len(), COMPACTIONS_MAX);
    let pairs = kept.iter().map(|it| (it.before, it.revision));
    assert!(pairs.eq((3..13).map(|before| (before, before + 1))));
}
