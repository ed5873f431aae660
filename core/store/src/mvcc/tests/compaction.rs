//! Tests compactions and the hash of the key history.

use super::*;

#[test]
fn the_compact_revision_only_increases() {
    check("compact 0", "@1");
    check("compact 0; compact 0", "Compacted");
    check("compact -1", "Compacted");
    check("compact 2", "FutureRevision");
    check("put a 1; compact 2; compact 1", "Compacted");
}

#[test]
fn compacting_at_a_tombstone_keeps_its_delete_event() {
    check(
        "put a 1; del a; compact 3; finish; events 3",
        "delete \"a\"@3.0",
    );
    check(
        "put a 1; del a; put b 1; compact 4; finish; events 3",
        "Compacted",
    );
}

#[test]
fn a_tombstone_kept_at_the_compact_revision_is_removed_by_the_next_compaction() {
    let mut store = Store::new();
    for command in [
        "put a 1",
        "del a",
        "compact 3",
        "finish",
        "put b 1",
        "compact 4",
        "finish",
    ] {
        execute(&mut store, &command.split(' ').collect::<Vec<_>>()).expect("a valid command");
    }
    assert_eq!(store.view().keyspace.len(), 1, "only b is left");
}

#[test]
fn a_watch_from_the_compact_revision_misses_nothing() {
    check(
        "put a 1; put a 2; put a 3; compact 3; finish; events 3",
        "put \"a\"@3.0, put \"a\"@4.0 was 3",
    );
}

#[test]
fn revisions_never_decrease_when_the_newest_record_is_compacted_away() {
    check("put a 1; del a; compact 3; finish; put b 1", "@4");
    check(
        "put a 1; del a; compact 3; finish; put b 1; compact 4; finish; get a..",
        "b=1 (4,4,1)",
    );
}

#[test]
fn a_key_with_a_million_versions_is_read_fast_and_removed_in_steps() {
    let versions = 1_000_000;
    let mut store = Store::new();
    let mut changes = Changes::new();
    let put = PutRequest {
        key: b"k".to_vec(),
        value: b"v".to_vec(),
        ..PutRequest::default()
    };
    let mut kept = store.view();
    for version in 0..versions {
        store.put(&put, &mut changes).expect("a valid put");
        changes.clear();
        if version % 1000 == 0 {
            kept = store.view();
        }
    }
    let read = |store: &Store, at: i64| {
        let request = RangeRequest {
            key: b"k".to_vec(),
            revision: at,
            ..RangeRequest::default()
        };
        store
            .view()
            .range(&request)
            .map(|response| response.kvs[0].version)
    };
    for at in [2, 3, 500_000, versions, versions + 1] {
        assert_eq!(read(&store, at), Ok(at - 1));
    }
    let record = store.bytes_in_use() / versions as u64;
    store
        .compact(&CompactionRequest {
            revision: versions,
            physical: false,
        })
        .expect("in the past");
    let mut before = store.bytes_in_use();
    while store.remove_compacted(32) == CompactionProgress::More {
        let after = store.bytes_in_use();
        assert!(
            before - after <= 32 * 33 * record,
            "one call frees only a few chunks"
        );
        before = after;
    }
    assert_eq!(store.bytes_in_use(), 2 * record);
    assert_eq!(read(&store, versions - 1), Err(KvError::Compacted));
    assert_eq!(read(&store, versions), Ok(versions - 1));
    drop(kept);
    store.validate();
}

#[test]
fn a_tombstone_is_removed_if_the_compact_revision_moves_during_background_compaction() {
    let mut store = Store::new();
    let put = |store: &mut Store, key: &str| {
        let request = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        store
            .put(&request, &mut Changes::new())
            .expect("a valid put");
    };
    let compact = |store: &mut Store, revision| {
        let request = CompactionRequest {
            revision,
            physical: false,
        };
        store.compact(&request).expect("an existing revision");
    };
    put(&mut store, "c");
    let delete = DeleteRangeRequest {
        key: b"c".to_vec(),
        ..DeleteRangeRequest::default()
    };
    store
        .delete_range(&delete, &mut Changes::new())
        .expect("a valid delete");
    put(&mut store, "a");
    compact(&mut store, 3);
    // This passes the put, the end of its revision and the tombstone. The tombstone is at the compact revision, so it
    // stays.
    assert_eq!(store.remove_compacted(3), CompactionProgress::More);
    compact(&mut store, 4);
    while store.remove_compacted(1) == CompactionProgress::More {}
    assert_eq!(
        store.bytes_in_use(),
        store.view().retained().map(Record::size).sum::<u64>()
    );
    store.validate();
}

#[test]
fn the_history_hash_does_not_depend_on_background_compaction() {
    let mut store = Store::new();
    for command in [
        "put a 1",
        "put b 1",
        "put a 2",
        "del b",
        "put c 1",
        "put a 3",
        "compact 5",
    ] {
        execute(&mut store, &command.split(' ').collect::<Vec<_>>()).expect("a valid command");
    }
    let hashes = |store: &Store| {
        (5..=7)
            .map(|at| store.view().hash_kv(at).map(|response| response.hash))
            .collect::<Vec<_>>()
    };
    let expected = hashes(&store);
    while store.remove_compacted(1) == CompactionProgress::More {
        assert_eq!(hashes(&store), expected);
    }
    assert_eq!(hashes(&store), expected);
    assert_eq!(store.view().hash_kv(4), Err(KvError::Compacted));
    assert_eq!(store.view().hash_kv(8), Err(KvError::FutureRevision));
    let newest = store.view().hash_kv(0).expect("the newest is readable");
    assert_eq!((newest.hash_revision, newest.compact_revision), (7, 5));
}

#[test]
fn the_history_hash_covers_positions_and_messages() {
    let mut store = Store::new();
    execute(&mut store, &["put", "k", "v"]).expect("a valid put");
    execute(&mut store, &["del", "k"]).expect("a valid delete");
    let mut bytes = b"key".to_vec();
    bytes.extend_from_slice(b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0");
    // key "k", create revision 2, mod revision 2, version 1, value "v".
    bytes.extend_from_slice(b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\x01v");
    bytes.extend_from_slice(b"\0\0\0\0\0\0\0\x03_\0\0\0\0\0\0\0\0t\x0a\x01k");
    let response = store.view().hash_kv(0).expect("the newest is readable");
    assert_eq!(response.hash, crc32c::crc32c(&bytes));
    assert_eq!(response.compact_revision, -1);
}

#[test]
fn a_stream_detects_that_its_revision_was_compacted() {
    let mut store = Store::new();
    for key in ["a", "b", "c"] {
        execute(&mut store, &["put", key, "1"]).expect("a valid put");
    }
    let mut stream = store
        .view()
        .range_stream(&everything(3), 1)
        .expect("readable");
    assert_eq!(
        stream.next().map(|chunk| chunk.into_response().kvs.len()),
        Some(1)
    );
    assert!(!stream.overtaken_by(3));
    assert!(stream.overtaken_by(4));
    let last = stream.next().expect("a second chunk").into_response();
    assert_eq!(
        (last.count, last.header.expect("in the last").revision),
        (2, 4)
    );
    assert!(stream.next().is_none());
}
