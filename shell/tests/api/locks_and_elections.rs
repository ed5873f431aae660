//! The lock and election services.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    ResponseHeader,
};
use metastore_proto::health::HealthCheckRequest;
use metastore_proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use metastore_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use metastore_test_support::{
    cluster::Cluster,
    connection::{Connection, single_threaded_runtime},
    eventually::eventually,
    server_process::ServerProcess,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

fn with_a_server<F: Future<Output = ()>>(test: impl FnOnce(Connection) -> F) {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        test(server.connect().await).await;
    });
}

async fn lease(connection: &Connection, ttl: i64) -> i64 {
    let request = LeaseGrantRequest { id: 0, ttl };
    let granted = connection.lease.clone().lease_grant(request).await;
    granted.expect("a lease").into_inner().id
}

async fn lock(connection: &Connection, name: &[u8], lease: i64) -> Result<LockResponse, Status> {
    let request = LockRequest {
        name: name.to_vec(),
        lease,
    };
    let locked = connection.lock.clone().lock(request).await;
    locked.map(tonic::Response::into_inner)
}

async fn unlock(connection: &Connection, key: &[u8]) -> i64 {
    let request = UnlockRequest { key: key.to_vec() };
    let unlocked = connection.lock.clone().unlock(request).await;
    revision(unlocked.expect("it is unlocked").into_inner().header)
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("every response has a header").revision
}

async fn exists(connection: &Connection, key: &[u8]) -> bool {
    let request = RangeRequest {
        key: key.to_vec(),
        ..RangeRequest::default()
    };
    let found = connection.kv.clone().range(request).await;
    found.expect("a range").into_inner().count == 1
}

/// Waits until a blocked call has written its key.
async fn wait_until_queued() {
    sleep(Duration::from_millis(300)).await;
}

#[test]
fn a_lock_goes_to_the_longest_waiting_client() {
    with_a_server(|connection| async move {
        let mut leases = Vec::new();
        for _ in 0..3 {
            leases.push(lease(&connection, 60).await);
        }
        let first = lock(&connection, b"name", leases[0]).await.expect("free");
        assert_eq!(first.key, format!("name/{:x}", leases[0]).into_bytes());
        assert_eq!(revision(first.header), 2);
        let again = lock(&connection, b"name", leases[0])
            .await
            .expect("the same owner");
        assert_eq!((again.key, revision(again.header)), (first.key.clone(), 2));
        let wait = |lease| {
            let connection = connection.clone();
            tokio::spawn(async move { lock(&connection, b"name", lease).await })
        };
        let mut second = wait(leases[1]);
        wait_until_queued().await;
        let mut third = wait(leases[2]);
        wait_until_queued().await;
        assert!(
            timeout(Duration::from_millis(1), &mut second)
                .await
                .is_err()
        );

        let unlocked = unlock(&connection, &first.key).await;
        let second = second.await.expect("a task").expect("its turn");
        assert!(revision(second.header) >= unlocked);
        assert!(
            timeout(Duration::from_millis(300), &mut third)
                .await
                .is_err()
        );
        unlock(&connection, &second.key).await;
        let third = third.await.expect("a task").expect("its turn");
        assert!(exists(&connection, &third.key).await);
        assert!(!exists(&connection, &second.key).await);
    });
}

#[test]
fn a_lock_without_a_lease_gets_one_of_a_minute() {
    with_a_server(|connection| async move {
        let locked = lock(&connection, b"name", 0).await.expect("free");
        let id = std::str::from_utf8(&locked.key[5..]).expect("hexadecimal");
        let request = LeaseTimeToLiveRequest {
            id: i64::from_str_radix(id, 16).expect("a number"),
            keys: true,
        };
        let status = connection.lease.clone().lease_time_to_live(request).await;
        let status = status.expect("a lease").into_inner();
        assert_eq!((status.granted_ttl, status.keys), (60, vec![locked.key]));
    });
}

#[test]
fn errors_of_locks_keep_their_text_and_have_the_code_unknown() {
    with_a_server(|connection| async move {
        let rejected = lock(&connection, b"name", 77).await.expect_err("no lease");
        assert_eq!(rejected.code(), Code::Unknown);
        assert_eq!(rejected.message(), "etcdserver: requested lease not found");
        let request = UnlockRequest { key: Vec::new() };
        let rejected = connection.lock.clone().unlock(request).await;
        let rejected = rejected.expect_err("no key");
        assert_eq!(rejected.code(), Code::Unknown);
        assert_eq!(rejected.message(), "etcdserver: key is not provided");
        assert!(unlock(&connection, b"missing").await >= 1);
    });
}

#[test]
fn a_waiting_client_keeps_its_own_lease_alive_or_gets_an_error() {
    with_a_server(|connection| async move {
        let first = lock(&connection, b"name", 0).await.expect("free");
        let (short, long) = (lease(&connection, 2).await, lease(&connection, 60).await);
        let wait = |lease| {
            let connection = connection.clone();
            tokio::spawn(async move { lock(&connection, b"name", lease).await })
        };
        let (lost, kept) = (wait(short), wait(long));
        wait_until_queued().await;
        sleep(Duration::from_secs(5)).await;
        unlock(&connection, &first.key).await;
        kept.await.expect("a task").expect("its turn");
        let reported = lost.await.expect("a task").expect_err("its key is gone");
        assert_eq!(reported.code(), Code::Unknown);
        assert_eq!(reported.message(), "mutex: session is expired");
    });
}

/// Cancels a call for a lock that another client owns, and waits until the key of the call is deleted.
async fn cancel_waiting(connection: &Connection, own: i64) {
    let key = format!("name/{own:x}").into_bytes();
    let left = timeout(Duration::from_millis(500), lock(connection, b"name", own)).await;
    assert!(left.is_err(), "it waits");
    for _ in 0..100 {
        if !exists(connection, &key).await {
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    panic!("the key of a client that left is still there");
}

#[test]
fn a_cancelled_wait_for_a_lock_deletes_its_key() {
    with_a_server(|connection| async move {
        lock(&connection, b"name", 0).await.expect("free");
        let own = lease(&connection, 60).await;
        cancel_waiting(&connection, own).await;
        // The key is deleted even if it existed before the call.
        let request = PutRequest {
            key: format!("name/{own:x}").into_bytes(),
            lease: own,
            ..PutRequest::default()
        };
        connection.kv.clone().put(request).await.expect("a put");
        cancel_waiting(&connection, own).await;
    });
}

/// Asserts that another client gets the lock, although the lease of the cancelled call still exists.
async fn assert_free(connection: &Connection) {
    let other = lease(connection, 600).await;
    let locked = timeout(TIMEOUT, lock(connection, b"name", other)).await;
    let locked = locked.expect("no other client waits").expect("free");
    unlock(connection, &locked.key).await;
}

/// Another client owns the lock, so that no call can succeed just as it is cancelled.
#[test]
fn a_lock_cancelled_during_its_first_write_leaves_no_key() {
    with_a_server(|connection| async move {
        let owner = lock(&connection, b"name", 0).await.expect("free");
        let own = lease(&connection, 600).await;
        for round in 0..200_u64 {
            let lease = match round % 2 {
                0 => own,
                _ => lease(&connection, 600).await,
            };
            let limit = Duration::from_micros(round % 40 * 100);
            let cancelled = timeout(limit, lock(&connection, b"name", lease)).await;
            assert!(cancelled.is_err(), "it has an owner: {cancelled:?}");
        }
        unlock(&connection, &owner.key).await;
        assert_free(&connection).await;
    });
}

/// The write is in the leader's log when its client cancels. It is committed much later, perhaps by another leader.
#[test]
fn a_lock_cancelled_without_a_quorum_leaves_no_key() {
    let mut cluster = Cluster::of(3, &["--heartbeat-interval=50", "--election-timeout=250"]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let connection = cluster.members[leader].connect().await;
        let own = lease(&connection, 600).await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        for index in others {
            cluster.members[index].kill();
        }
        for _ in 0..2 {
            let limit = Duration::from_millis(100);
            let cancelled = timeout(limit, lock(&connection, b"name", own)).await;
            assert!(cancelled.is_err(), "there is no quorum: {cancelled:?}");
        }
        sleep(Duration::from_secs(7)).await;
        for index in others {
            cluster.members[index].spawn();
        }
        eventually("a write", async || {
            let mut kv = connection.kv.clone();
            let put = kv.put(PutRequest {
                key: b"k".to_vec(),
                ..PutRequest::default()
            });
            put.await.map(drop).map_err(|status| status.to_string())
        })
        .await;
        assert_free(&connection).await;
    });
}

fn campaign_request(lease: i64, value: &[u8]) -> CampaignRequest {
    CampaignRequest {
        name: b"post".to_vec(),
        lease,
        value: value.to_vec(),
    }
}

fn proclaim(leader: Option<&LeaderKey>) -> ProclaimRequest {
    ProclaimRequest {
        leader: leader.cloned(),
        value: b"d".to_vec(),
    }
}

fn leader_request() -> LeaderRequest {
    LeaderRequest {
        name: b"post".to_vec(),
    }
}

async fn campaign(connection: &Connection, lease: i64, value: &[u8]) -> LeaderKey {
    let mut election = connection.election.clone();
    let elected = election.campaign(campaign_request(lease, value)).await;
    let elected = elected.expect("its turn").into_inner();
    elected.leader.expect("the key")
}

#[test]
fn an_election_has_campaign_proclaim_and_resign() {
    with_a_server(|connection| async move {
        let (one, other) = (lease(&connection, 60).await, lease(&connection, 60).await);
        let mut election = connection.election.clone();
        let error = election
            .leader(leader_request())
            .await
            .expect_err("no leader");
        assert_eq!(
            (error.code(), error.message()),
            (Code::Unknown, "election: no leader")
        );
        let first = campaign(&connection, one, b"a").await;
        assert_eq!(first.key, format!("post/{one:x}").into_bytes());
        assert_eq!((first.name.as_slice(), first.lease), (&b"post"[..], one));
        // A second campaign with the same lease replaces the value.
        let again = campaign(&connection, one, b"b").await;
        assert_eq!(again, first);
        let waiting = tokio::spawn({
            let connection = connection.clone();
            async move { campaign(&connection, other, b"c").await }
        });
        wait_until_queued().await;
        let proclaimed = election.proclaim(proclaim(Some(&first))).await;
        proclaimed.expect("it is the leader");
        let named = election.leader(leader_request()).await;
        let named = named.expect("there is a leader").into_inner();
        assert_eq!(named.kv.expect("a leader").value, b"d");

        let resign = ResignRequest {
            leader: Some(first.clone()),
        };
        election
            .resign(resign.clone())
            .await
            .expect("it was the leader");
        let second = waiting.await.expect("a task");
        let rejected = election.proclaim(proclaim(Some(&first))).await;
        assert_eq!(
            rejected
                .expect_err("it is not the leader any more")
                .message(),
            "election: not leader"
        );
        election.resign(resign).await.expect("nothing happens");
        let missing = [
            election.proclaim(proclaim(None)).await.map(drop),
            election
                .resign(ResignRequest { leader: None })
                .await
                .map(drop),
        ];
        for missing in missing {
            let missing = missing.expect_err("no leader key");
            assert_eq!(
                (missing.code(), missing.message()),
                (Code::Unknown, "\"leader\" field must be provided")
            );
        }
        assert!(exists(&connection, &second.key).await);
    });
}

/// The header has the revision of the campaign's key, although others write while it waits.
#[test]
fn a_campaign_that_waited_returns_the_header_of_its_key() {
    with_a_server(|connection| async move {
        let (one, other) = (lease(&connection, 60).await, lease(&connection, 60).await);
        let first = campaign(&connection, one, b"a").await;
        let waiting = tokio::spawn({
            let mut election = connection.election.clone();
            async move { election.campaign(campaign_request(other, b"b")).await }
        });
        let key = format!("post/{other:x}").into_bytes();
        let in_line = async { while !exists(&connection, &key).await {} };
        timeout(TIMEOUT, in_line).await.expect("it gets in line");
        let request = PutRequest {
            key: b"else".to_vec(),
            ..PutRequest::default()
        };
        let written = connection.kv.clone().put(request).await.expect("a put");
        assert_eq!(revision(written.into_inner().header), first.rev + 2);
        let resign = ResignRequest {
            leader: Some(first.clone()),
        };
        let resigned = connection.election.clone().resign(resign).await;
        assert_eq!(
            revision(resigned.expect("it was the leader").into_inner().header),
            first.rev + 3
        );
        let elected = waiting.await.expect("a task").expect("its turn");
        let elected = elected.into_inner();
        assert_eq!(elected.leader.expect("the key").rev, first.rev + 1);
        assert_eq!(revision(elected.header), first.rev + 1);
    });
}

/// No client library sends such a leader key, but any client can.
#[test]
fn a_leader_key_without_a_key_is_rejected_and_nothing_is_written() {
    with_a_server(|connection| async move {
        let own = lease(&connection, 60).await;
        let before = unlock(&connection, b"missing").await;
        for leader in [
            LeaderKey::default(),
            LeaderKey {
                name: b"post".to_vec(),
                lease: own,
                ..LeaderKey::default()
            },
        ] {
            let mut election = connection.election.clone();
            let proclaimed = election.proclaim(proclaim(Some(&leader))).await;
            let leader = Some(leader);
            let resigned = election.resign(ResignRequest { leader }).await;
            for rejected in [proclaimed.map(|_| ()), resigned.map(|_| ())] {
                let rejected = rejected.expect_err("no key");
                assert_eq!(rejected.code(), Code::Unknown);
                assert_eq!(rejected.message(), "etcdserver: key is not provided");
            }
        }
        assert_eq!(unlock(&connection, b"missing").await, before);
        // Any name gives a valid key.
        let nameless = lock(&connection, b"", own).await.expect("free");
        assert_eq!(nameless.key, format!("/{own:x}").into_bytes());
        let binary = lock(&connection, b"\0\xff", own).await.expect("free");
        assert!(exists(&connection, &binary.key).await);
        assert_eq!(revision(binary.header), before + 2);
    });
}

/// A leader may campaign again with another value, and cancel.
#[test]
fn a_leader_that_cancels_a_second_campaign_still_leads() {
    with_a_server(|connection| async move {
        let own = lease(&connection, 60).await;
        let first = campaign(&connection, own, b"first").await;
        for round in 0..200_u64 {
            let value = round.to_string();
            let limit = Duration::from_micros(round % 20 * 200);
            // It may succeed or time out.
            let _ = timeout(limit, campaign(&connection, own, value.as_bytes())).await;
        }
        wait_until_queued().await;
        assert_eq!(campaign(&connection, own, b"last").await, first);
    });
}

#[test]
fn an_observer_gets_every_leader_and_proclamation() {
    with_a_server(|connection| async move {
        let (one, other) = (lease(&connection, 60).await, lease(&connection, 60).await);
        // A server may send no headers before there is a leader.
        let observed = tokio::spawn({
            let mut election = connection.election.clone();
            async move { election.observe(leader_request()).await }
        });
        wait_until_queued().await;
        let first = campaign(&connection, one, b"a").await;
        let observed = observed.await.expect("a task");
        let mut observed = observed.expect("a stream").into_inner();
        let mut received = async || {
            let next = timeout(TIMEOUT, observed.message()).await;
            let next = next.expect("in time").expect("a live stream");
            let next = next.expect("it goes on");
            let kv = next.kv.expect("a leader");
            (kv.value, kv.mod_revision, revision(next.header))
        };
        assert_eq!(received().await, (b"a".to_vec(), first.rev, first.rev));
        let mut election = connection.election.clone();
        let proclaimed = election.proclaim(proclaim(Some(&first))).await;
        proclaimed.expect("it is the leader");
        assert_eq!(received().await.0, b"d");
        let waiting = tokio::spawn({
            let connection = connection.clone();
            async move { campaign(&connection, other, b"c").await }
        });
        wait_until_queued().await;
        let leader = Some(first);
        let resigned = election.resign(ResignRequest { leader }).await;
        resigned.expect("it was the leader");
        waiting.await.expect("a task");
        assert_eq!(received().await.0, b"c");
    });
}

/// Clients retry elsewhere on `Unavailable`. Any other code is final for them.
#[test]
fn waiting_calls_end_with_unavailable_when_the_server_stops() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let connection = server.connect().await;
        let (one, other) = (lease(&connection, 60).await, lease(&connection, 60).await);
        lock(&connection, b"name", one).await.expect("free");
        campaign(&connection, one, b"a").await;

        let mut waiting = tokio::task::JoinSet::new();
        let it = connection.clone();
        waiting.spawn(async move { lock(&it, b"name", other).await.map(drop) });
        let mut it = connection.election.clone();
        waiting.spawn(async move { it.campaign(campaign_request(other, b"b")).await.map(drop) });
        let mut it = connection.election.clone();
        let error = LeaderRequest {
            name: b"nobody".to_vec(),
        };
        waiting.spawn(async move { it.observe(error).await.map(drop) });
        let mut it = connection.election.clone();
        waiting.spawn(async move {
            let mut observed = it.observe(leader_request()).await?.into_inner();
            while observed.message().await?.is_some() {}
            Ok(())
        });
        let mut it = connection.lease.clone();
        waiting.spawn(async move {
            let renewals = stream::iter([LeaseKeepAliveRequest { id: one }]);
            let renewals = renewals.chain(stream::pending());
            let mut renewed = it.lease_keep_alive(renewals).await?.into_inner();
            while renewed.message().await?.is_some() {}
            Ok(())
        });
        let mut it = connection.health.clone();
        waiting.spawn(async move {
            let request = HealthCheckRequest::default();
            let mut watched = it.watch(request).await?.into_inner();
            while watched.message().await?.is_some() {}
            Ok(())
        });
        wait_until_queued().await;
        server.signal(libc::SIGTERM);
        while let Some(ended) = waiting.join_next().await {
            let ended = ended.expect("a task").expect_err("the server stops");
            assert_eq!(
                (ended.code(), ended.message()),
                (Code::Unavailable, "etcdserver: server stopped")
            );
        }
        server.wait_for_exit();
    });
}

const TIMEOUT: Duration = Duration::from_secs(10);
