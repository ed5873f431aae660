//! Tests single facts about the store.

use metastore_proto::etcdserverpb::*;
use metastore_proto::mvccpb::KeyValue;

use super::*;
use crate::api::error::KvError;

pub(crate) mod against_model;
mod compaction;

fn everything(revision: i64) -> RangeRequest {
    RangeRequest {
        key: vec![0],
        range_end: vec![0],
        revision,
        ..RangeRequest::default()
    }
}

/// Runs commands and compares the response to the last one.
///
/// Commands are `put k v`, `del k[..e]`, `get k[..e][@r]`, `events r`, `compact r`, and `finish`, which finishes the
/// background compaction. `k..` means all keys from `k` on.
#[track_caller]
fn check(commands: &str, response: &str) {
    let mut store = Store::new();
    let mut last = String::new();
    for command in commands.split(';') {
        let words: Vec<&str> = command.split_whitespace().collect();
        last = match execute(&mut store, &words) {
            Ok(response) => response,
            Err(error) => format!("{error:?}"),
        };
        store.validate();
    }
    assert_eq!(last, response, "{commands}");
}

fn execute(store: &mut Store, words: &[&str]) -> Result<String, KvError> {
    let mut changes = Changes::new();
    match words {
        ["put", key, value] => {
            let request = PutRequest {
                key: key.as_bytes().to_vec(),
                value: value.as_bytes().to_vec(),
                ..Default::default()
            };
            let response = store.put(&request, &mut changes)?;
            Ok(format!("@{}", response.header.expect("set").revision))
        }
        ["del", range] => {
            let (key, range_end) = parse_range(range);
            let request = DeleteRangeRequest {
                key,
                range_end,
                prev_kv: false,
            };
            let response = store.delete_range(&request, &mut changes)?;
            let revision = response.header.expect("set").revision;
            Ok(format!("{} @{revision}", response.deleted))
        }
        ["get", what] => {
            let (range, revision) = what.split_once('@').unwrap_or((what, "0"));
            let (key, range_end) = parse_range(range);
            let response = store.view().range(&RangeRequest {
                key,
                range_end,
                revision: revision.parse().expect("a number"),
                ..Default::default()
            })?;
            let lines: Vec<String> = response.kvs.iter().map(line).collect();
            Ok(lines.join(" "))
        }
        ["events", from] => {
            let view = store.view();
            let events = view.events(from.parse().expect("a number"), usize::MAX)?;
            let changes = events.flat_map(|events| events.changes).map(|change| {
                let was = change.previous.map_or(String::new(), |record| {
                    format!(" was {}", record.mod_revision())
                });
                format!("{:?}{was}", change.record)
            });
            Ok(changes.collect::<Vec<_>>().join(", "))
        }
        ["compact", revision] => {
            let revision = revision.parse().expect("a number");
            let response = store.compact(&CompactionRequest {
                revision,
                physical: false,
            })?;
            Ok(format!("@{}", response.header.expect("set").revision))
        }
        ["finish"] => {
            while store.remove_compacted(1) == CompactionProgress::More {}
            Ok(String::new())
        }
        words => panic!("no such command: {words:?}"),
    }
}

/// Parses `KEY` or `KEY..END`. An empty end means an open range.
fn parse_range(text: &str) -> (Vec<u8>, Vec<u8>) {
    match text.split_once("..") {
        None => (text.into(), Vec::new()),
        Some((key, "")) => (key.into(), vec![0]),
        Some((key, end)) => (key.into(), end.into()),
    }
}

fn line(kv: &KeyValue) -> String {
    format!(
        "{}={} ({},{},{})",
        String::from_utf8_lossy(&kv.key),
        String::from_utf8_lossy(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version
    )
}

#[test]
fn the_first_write_is_revision_2() {
    check("put a 1", "@2");
}

#[test]
fn a_put_keeps_the_create_revision_and_increments_the_version() {
    check("put a 1; put a 1; get a", "a=1 (2,3,2)");
    check("put a 1; del a; put a 2; get a", "a=2 (4,4,1)");
}

#[test]
fn a_delete_without_keys_creates_no_revision() {
    check("put a 1; del b..", "0 @2");
    check("put a 1; put b 1; del a..z", "2 @4");
}

#[test]
fn the_past_is_readable_down_to_the_compact_revision() {
    check("put a 1; put a 2; get a@2", "a=1 (2,2,1)");
    check("put a 1; put a 2; get a@4", "FutureRevision");
    check("put a 1; put a 2; compact 3; get a@2", "Compacted");
    check(
        "put a 1; put a 2; put b 1; compact 3; finish; get a@3",
        "a=2 (2,3,2)",
    );
    check(
        "put a 1; put b 1; compact 3; finish; get a..@3",
        "a=1 (2,2,1) b=1 (3,3,1)",
    );
}

#[test]
fn a_range_whose_end_is_before_its_start_is_empty() {
    check("put a 1; put b 1; get b..a", "");
}

#[test]
fn a_view_can_be_sent_to_other_threads() {
    fn assert_send<T: Send + Sync>() {}
    assert_send::<View>();
}

#[test]
fn the_store_rejects_empty_keys() {
    let mut store = Store::new();
    let mut changes = Changes::new();
    let put = PutRequest::default();
    assert_eq!(store.put(&put, &mut changes), Err(KvError::EmptyKey));
    let txn = TxnRequest {
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }],
        ..TxnRequest::default()
    };
    assert_eq!(store.txn(&txn, &mut changes), Err(KvError::EmptyKey));
    assert_eq!(store.revision(), 1);
    assert!(changes.is_empty());
}
