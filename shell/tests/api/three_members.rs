//! A cluster of three: every member serves clients, and one may be lost.

use std::{
    os::unix::process::ExitStatusExt,
    thread,
    time::{Duration, Instant},
};

use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, TxnRequest,
};
use metastore_test_support::{
    cluster::{Cluster, get, put, status},
    connection::single_threaded_runtime,
    eventually::eventually,
    operation::{Operation, Response},
    server_process::ServerProcess,
};

#[test]
fn three_members_bootstrap_a_cluster_and_each_of_them_serves() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        cluster.leader().await;
        for (index, member) in cluster.members.iter().enumerate() {
            put(member, &format!("k{index}"), "v")
                .await
                .expect("a write");
        }
        for member in &cluster.members {
            for key in ["k0", "k1", "k2"] {
                let found = get(member, key, false).await;
                assert_eq!(found, Ok(Some("v".to_owned())), "{key}");
            }
        }
    });
}

/// Logs name members by the ids that etcdctl prints.
#[test]
fn a_dead_member_is_logged_rarely_and_by_the_id_that_etcdctl_prints() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let dead = (leader + 1) % 3;
        let of_the_dead = status(&cluster.members[dead]).await.expect("a status");
        let id = of_the_dead.header.expect("a header").member_id;
        cluster.members[dead].kill();
        let before = cluster.members[leader].stderr().lines().count();
        let until = Instant::now() + Duration::from_secs(8);
        let mut number = 0;
        while Instant::now() < until {
            number += 1;
            put(&cluster.members[leader], &format!("k{number}"), "v")
                .await
                .expect("two are a majority");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let log = cluster.members[leader].stderr();
        let log: Vec<&str> = log.lines().skip(before).collect();
        assert!(log.len() <= 6, "{} lines: {log:#?}", log.len());
        let named = |id: &str| log.iter().any(|line| line.contains(id));
        assert!(named(&format!("{id:x}")), "{log:#?}");
        assert!(!named(&id.to_string()), "{log:#?}");
    });
}

#[test]
fn writes_go_on_within_two_seconds_when_the_leader_is_killed() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        put(&cluster.members[leader], "before", "v")
            .await
            .expect("a write");
        cluster.members[leader].kill();
        let mut survivors = cluster;
        let mut dead = survivors.members.remove(leader);
        let took = survivors
            .write_through_any("after", Duration::from_secs(10))
            .await;
        assert!(
            took < Duration::from_secs(2),
            "the first write took {took:?}"
        );
        // The killed member restarts and has both keys.
        dead.start();
        assert_eq!(get(&dead, "before", false).await, Ok(Some("v".to_owned())));
        assert_eq!(get(&dead, "after", false).await, Ok(Some(String::new())));
        let status = status(&dead).await.expect("a status");
        assert_ne!(status.leader, 0);
    });
}

/// Sends one request of each kind; returns the responses.
async fn send_every_kind(member: &ServerProcess, id: i64) -> Vec<(&'static str, Response)> {
    let mut connection = member.connect().await;
    let key = b"k".to_vec();
    let put = Operation::Put(PutRequest {
        key: key.clone(),
        ..PutRequest::default()
    });
    let written = put.send(&mut connection).await;
    let compaction = CompactionRequest {
        revision: written.revision().expect("a header"),
        physical: false,
    };
    let mut responses = vec![(put.kind(), written)];
    for operation in [
        Operation::Range(RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        }),
        Operation::Delete(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        }),
        Operation::Txn(TxnRequest::default()),
        Operation::Compact(compaction),
        Operation::Grant(LeaseGrantRequest { id, ttl: 60 }),
        Operation::KeepAlive(vec![LeaseKeepAliveRequest { id }]),
        Operation::TimeToLive(LeaseTimeToLiveRequest { id, keys: true }),
        Operation::Leases,
        Operation::Revoke(LeaseRevokeRequest { id }),
    ] {
        let response = operation.send(&mut connection).await;
        responses.push((operation.kind(), response));
    }
    responses
}

/// Asserts that all response headers have the term of the member's status; returns the term. `lease` counts the
/// leases of the test.
async fn check_term(member: &ServerProcess, lease: &mut i64) -> u64 {
    let (term, responses) = eventually("a term that lasts", async || {
        let term = status(member).await?.raft_term;
        *lease += 1;
        let responses = send_every_kind(member, *lease).await;
        match status(member).await?.raft_term {
            later if later == term => Ok((term, responses)),
            later => Err(format!("{term} was followed by {later}")),
        }
    })
    .await;
    for (kind, mut response) in responses {
        let headers = response.headers_mut();
        let reported: Vec<u64> = headers.iter().map(|it| it.raft_term).collect();
        assert_eq!(reported, [term], "{kind}: {response:?}");
    }
    term
}

#[test]
fn headers_have_the_current_term() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let mut lease = 0;
        let mut earlier = 0;
        for member in &cluster.members {
            earlier = earlier.max(check_term(member, &mut lease).await);
        }
        let leader = cluster.leader().await;
        cluster.members.remove(leader).kill();
        let limit = Duration::from_secs(10);
        cluster.write_through_any("k", limit).await;
        for member in &cluster.members {
            let term = check_term(member, &mut lease).await;
            assert!(term > earlier, "{term} after {earlier}");
        }
    });
}

#[test]
fn a_second_signal_ends_a_member_that_is_slow_to_stop() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let leader = single_threaded_runtime().block_on(cluster.leader());
    let mut stopping = cluster.members.remove(leader);
    // The stopping leader waits for a new one, and no member is left.
    cluster.members.iter_mut().for_each(ServerProcess::kill);
    stopping.signal(libc::SIGTERM);
    while !stopping.stderr().contains("shutting down") {
        assert!(stopping.is_running(), "{}", stopping.stderr());
        thread::sleep(Duration::from_millis(5));
    }
    let began = Instant::now();
    stopping.signal(libc::SIGINT);
    let status = stopping.wait_for_exit();
    assert!(began.elapsed() < Duration::from_millis(500), "{status}");
    assert_eq!(status.signal(), Some(libc::SIGINT), "{status}");
    let log = stopping.stderr();
    let mut lines = log.lines().filter(|line| line.starts_with("metastore: "));
    assert_eq!(
        lines.next(),
        Some("metastore: received signal 2 while starting or shutting down; ending at once")
    );
    assert_eq!(lines.next(), None, "{log}");
}
