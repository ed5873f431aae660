//! A server with little memory rejects writes while it can still restart, read, delete and compact.

use futures_util::{StreamExt, stream};
use metastore_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, Compare, DeleteRangeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, compare, request_op::Request,
};
use metastore_test_support::{
    cluster::{Cluster, status, status_text},
    connection::{Connection, single_threaded_runtime},
    eventually::eventually,
    server_process::ServerProcess,
};

const FULL: &str = "ResourceExhausted: etcdserver: mvcc: database space exceeded";

/// In bytes.
const LIMIT: usize = 300 << 20;
const VALUE_BYTES: usize = 100 << 10;
const INLINE_BYTES: usize = 256;

fn put(number: usize) -> PutRequest {
    PutRequest {
        key: format!("k{number:06}").into_bytes(),
        value: vec![b'v'; VALUE_BYTES],
        ..PutRequest::default()
    }
}

/// Puts a hundred of the longest values that never leave memory.
fn inline_values(batch: usize) -> TxnRequest {
    puts(batch, INLINE_BYTES)
}

/// Puts until the store is full; returns the number of keys.
async fn fill(connection: &mut Connection) -> usize {
    for number in 0..(LIMIT / INLINE_BYTES / 100) {
        match connection
            .kv
            .txn(inline_values(number))
            .await
            .map_err(status_text)
        {
            Ok(_) => {}
            Err(error) if error == FULL => return 100 * number,
            Err(other) => panic!("{other}"),
        }
    }
    panic!("the limit was never reached");
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        ..RangeRequest::default()
    }
}

/// Reads all keys in one response; returns their number.
async fn read_all(connection: &mut Connection, value_bytes: usize) -> usize {
    let response = connection.kv.range(all_keys()).await.expect("a response");
    let kvs = response.into_inner().kvs;
    assert!(kvs.iter().all(|kv| kv.value.len() == value_bytes));
    kvs.len()
}

/// A transaction that puts a hundred keys.
fn puts(batch: usize, value_bytes: usize) -> TxnRequest {
    let put = |index| {
        Request::RequestPut(PutRequest {
            key: format!("k{batch:06}{index:02}").into_bytes(),
            value: vec![b'v'; value_bytes],
            ..PutRequest::default()
        })
    };
    TxnRequest {
        success: (0..100).map(put).map(op).collect(),
        ..TxnRequest::default()
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Deletes all keys; returns a revision whose compaction frees them. A compaction keeps the tombstones of its own revision,
/// so one key is deleted later than the others.
async fn delete_all(connection: &mut Connection) -> i64 {
    delete_from(connection, b"k000001").await;
    delete_from(connection, b"k").await
}

async fn delete_from(connection: &mut Connection, key: &[u8]) -> i64 {
    let delete = DeleteRangeRequest {
        key: key.to_vec(),
        range_end: b"l".to_vec(),
        ..DeleteRangeRequest::default()
    };
    let deleted = connection.kv.delete_range(delete).await;
    let header = deleted.expect("no room is needed").into_inner().header;
    header.expect("a header").revision
}

async fn compact(connection: &mut Connection, revision: i64) {
    let request = CompactionRequest {
        revision,
        physical: false,
    };
    let compacted = connection.kv.compact(request).await;
    compacted.expect("no room is needed");
}

/// Waits until the compacted revisions are gone. The newest revision stays for watchers.
async fn wait_until_compacted(server: &ServerProcess) {
    eventually("what was compacted is gone", async || {
        match status(server).await?.db_size_in_use {
            0..10_000_000 => Ok(()),
            bytes => Err(format!("{bytes} bytes are left")),
        }
    })
    .await;
}

/// The transaction that the Kubernetes API server sends before a compaction.
fn compaction_record(revision: i64) -> TxnRequest {
    let key = b"compact_rev_key".to_vec();
    TxnRequest {
        compare: vec![Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Version.into(),
            key: key.clone(),
            target_union: Some(compare::TargetUnion::Version(0)),
            ..Compare::default()
        }],
        success: vec![op(Request::RequestPut(PutRequest {
            key: key.clone(),
            value: revision.to_string().into_bytes(),
            ..PutRequest::default()
        }))],
        failure: vec![op(Request::RequestRange(RangeRequest {
            key,
            ..RangeRequest::default()
        }))],
    }
}

#[test]
#[ignore = "takes about a minute of CPU time or more"]
fn nightly_a_store_that_fills_its_memory_can_be_read_restarted_and_emptied() {
    let mut server = ServerProcess::metastore(&["--quota-backend-bytes=-1"]);
    server.limit_memory(LIMIT);
    server.start();
    assert!(server.stderr().contains("ulimit -d"), "{}", server.stderr());
    single_threaded_runtime().block_on(async {
        let mut connection = server.connect().await;
        let stored = fill(&mut connection).await;
        // The index takes about as much again for each key.
        assert!(stored * 2 * INLINE_BYTES > LIMIT / 5, "{stored}");
        let alarms = connection.maintenance.alarm(AlarmRequest::default()).await;
        let alarms = alarms.expect("a response").into_inner().alarms;
        assert_eq!(alarms.len(), 1);
        assert_eq!(alarms[0].alarm(), AlarmType::Nospace);
        for _ in 0..2 {
            assert_eq!(read_all(&mut connection, INLINE_BYTES).await, stored);
            server.kill();
            server.start_full();
            connection = server.connect().await;
            let rejected = connection
                .kv
                .txn(inline_values(stored))
                .await
                .map_err(status_text);
            assert_eq!(rejected.map(|_| ()), Err(FULL.to_owned()));
        }
        let revision = delete_all(&mut connection).await;
        let recorded = connection.kv.txn(compaction_record(revision)).await;
        assert!(
            recorded
                .expect("room is kept for it")
                .into_inner()
                .succeeded
        );
        compact(&mut connection, revision).await;
        wait_until_compacted(&server).await;
        let again = fill(&mut connection).await;
        assert!(again.abs_diff(stored) <= 200, "{again} instead of {stored}");
        assert!(server.is_running());
    });
    server.stop();
}

#[test]
fn a_full_store_can_be_compacted_as_kubernetes_does_it() {
    let mut server = ServerProcess::metastore(&["--quota-backend-bytes=1000000"]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut connection = server.connect().await;
        let mut newest = 1;
        for length in [VALUE_BYTES, 1000, 0] {
            let put = PutRequest {
                key: b"k".to_vec(),
                value: vec![b'v'; length],
                ..PutRequest::default()
            };
            let error = loop {
                match connection.kv.put(put.clone()).await {
                    Ok(_) => newest += 1,
                    Err(error) => break status_text(error),
                }
            };
            assert_eq!(error, FULL);
        }
        let recorded = connection.kv.txn(compaction_record(newest)).await;
        assert!(recorded.expect("room is kept").into_inner().succeeded);
        let rejected = connection.kv.put(put(0)).await.map_err(status_text);
        let nothing_for_others = rejected.map(|_| ());
        assert_eq!(nothing_for_others, Err(FULL.to_owned()));
        compact(&mut connection, newest).await;
        eventually("there is room again", async || {
            let taken = connection.clone().kv.put(put(0)).await;
            taken.map(|_| ()).map_err(status_text)
        })
        .await;
    });
    server.stop();
}

/// The index of small keys takes more memory than the keys, and a delete adds to it.
#[test]
fn small_keys_that_fill_the_memory_can_be_deleted_at_once() {
    let mut server = ServerProcess::metastore(&["--quota-backend-bytes=-1"]);
    server.limit_memory(LIMIT / 3 * 2);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut connection = server.connect().await;
        let kv = connection.kv.clone();
        let writes = stream::iter(0..LIMIT).map(|batch| {
            let mut kv = kv.clone();
            async move { kv.txn(puts(batch, 16)).await.map_err(status_text) }
        });
        let error = writes.buffered(16).filter_map(async |it| it.err());
        let error = std::pin::pin!(error).next().await;
        assert_eq!(error.as_deref(), Some(FULL));
        let revision = delete_all(&mut connection).await;
        server.kill();
        server.start_full();
        connection = server.connect().await;
        let recorded = connection.kv.txn(compaction_record(revision)).await;
        recorded.expect("room is kept, also beside what deletions leave");
        compact(&mut connection, revision).await;
        wait_until_compacted(&server).await;
        let taken = connection.kv.txn(puts(0, 16)).await;
        taken.expect("there is room again");
    });
    server.stop();
}

/// The memory of a quorum sets the limit, also while a member is down. A member that has as much must be able to start with its
/// data, and to receive a snapshot that does not fit beside them.
#[test]
#[ignore = "takes about a minute of CPU time or more"]
fn nightly_a_cluster_stores_no_more_than_a_quorum_can_hold() {
    let flags = [
        "--quota-backend-bytes=-1",
        "--snapshot-catchup-entries=10",
        "--snapshot-count=500",
    ];
    let mut cluster = Cluster::of(3, &flags);
    cluster.members[1].limit_memory(LIMIT + (1 << 20));
    cluster.members[2].limit_memory(LIMIT);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let deciding = status(&cluster.members[1]).await.expect("a status");
        let deciding = deciding.header.expect("a header").member_id;
        let mut connection = cluster.members[0].connect().await;
        let stored = fill(&mut connection).await;
        let rejected = connection
            .kv
            .txn(inline_values(stored))
            .await
            .map_err(status_text);
        assert_eq!(rejected.map(|_| ()), Err(FULL.to_owned()));
        let reported = cluster.members[0].stderr();
        assert!(
            reported.contains(&format!("\"{deciding:x}\"")),
            "{reported}"
        );

        cluster.members[1].kill();
        // A delete succeeds in a full store, and waits for a leader.
        let revision = delete_all(&mut connection).await;
        compact(&mut connection, revision).await;
        wait_until_compacted(&cluster.members[0]).await;
        let stored = fill(&mut connection).await;
        cluster.members[1].start_full();
        let mut back = cluster.members[1].connect().await;
        assert_eq!(read_all(&mut back, INLINE_BYTES).await, stored);
        assert!(cluster.members[1].is_running());
        let log = cluster.members[1].stderr();
        assert_eq!(log.matches("restarting to load").count(), 1, "{log}");
    });
}

/// A transaction of a few hundred bytes that writes all values again.
fn write_again(keys: usize) -> TxnRequest {
    let again = |number| PutRequest {
        value: Vec::new(),
        ignore_value: true,
        ..put(number)
    };
    TxnRequest {
        success: (0..keys)
            .map(again)
            .map(Request::RequestPut)
            .map(op)
            .collect(),
        ..TxnRequest::default()
    }
}

#[test]
fn small_requests_that_write_large_values_again_exhaust_the_memory_neither_at_once_nor_at_a_restart()
 {
    let mut server = ServerProcess::metastore(&["--quota-backend-bytes=70000000"]);
    server.limit_memory(LIMIT);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut connection = server.connect().await;
        for number in 0..100 {
            connection.kv.put(put(number)).await.expect("room");
        }
        // 900 MB if all were executed.
        let writes = (0..90).map(|_| {
            let mut kv = connection.kv.clone();
            async move { kv.txn(write_again(100)).await.map_err(status_text) }
        });
        let results = futures_util::future::join_all(writes).await;
        let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        assert!(
            errors.len() >= 80 && errors.iter().all(|it| it == FULL),
            "{errors:?}"
        );
        // 600 MB again, of which a compaction frees each part. A replay of the log has to free them as it goes.
        let mut revision = connection
            .kv
            .range(RangeRequest {
                count_only: true,
                ..all_keys()
            })
            .await
            .expect("a count")
            .into_inner()
            .header
            .expect("a header")
            .revision;
        for _ in 0..60 {
            compact(&mut connection, revision).await;
            connection.kv.txn(write_again(100)).await.expect("room");
            revision += 1;
        }
        server.kill();
        server.start_full();
        assert_eq!(
            read_all(&mut server.connect().await, VALUE_BYTES).await,
            100
        );
    });
    server.stop();
}
