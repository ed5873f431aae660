//! A member without a quorum: which requests it rejects, which it serves, and which streams it closes.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, future::join_all, stream};
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, MemberAddRequest,
    MemberListRequest, MemberRemoveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse, compare, request_op, response_op,
};
use metastore_proto::health::{HealthCheckRequest, HealthCheckResponse};
use metastore_proto::mvccpb::KeyValue;
use metastore_proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use metastore_proto::v3lockpb::LockRequest;
use metastore_test_support::{
    cluster::{Cluster, get, put, status, status_text},
    connection::{Connection, single_threaded_runtime},
    eventually::eventually,
    server_process::ServerProcess,
};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};

/// A short election timeout, so that members soon notice the loss of a leader.
const QUICK: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=250"];
const ELECTION_TIMEOUT: Duration = Duration::from_millis(250);
/// The request timeout: five seconds and two election timeouts.
const REQUEST_TIME: Duration = Duration::from_millis(5_500);

/// A request that fails at once if there is no leader.
fn requiring_a_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().expect("plain text"));
    request
}

fn watch() -> WatchRequest {
    let create = WatchCreateRequest {
        key: b"k".to_vec(),
        ..WatchCreateRequest::default()
    };
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

const NO_LEADER: &str = "Unavailable: etcdserver: no leader";
const TIMED_OUT: &str = "Unavailable: etcdserver: request timed out";
const DEADLINE_EXCEEDED: &str = "DeadlineExceeded: context deadline exceeded";
const UNHEALTHY: &str = "Unavailable: etcdserver: unhealthy cluster";
const FUTURE: &str = "OutOfRange: etcdserver: mvcc: required revision is a future revision";

/// A follower that has lost both others and knows no leader. It has the key `k` with the value `v`.
async fn last_of_three() -> ServerProcess {
    let mut cluster = Cluster::of(3, &QUICK);
    cluster.start();
    let leader = cluster.leader().await;
    let survivor = cluster.members.remove((leader + 1) % 3);
    put(&survivor, "k", "v").await.expect("a write");
    cluster.members.iter_mut().for_each(ServerProcess::kill);
    wait_until_leaderless(&survivor).await;
    survivor
}

async fn wait_until_leaderless(member: &ServerProcess) {
    eventually("no leader is known", async || {
        match status(member).await?.leader {
            0 => Ok(()),
            leader => Err(format!("{leader:x} is")),
        }
    })
    .await;
}

/// Asserts that the response waits for no other member.
async fn at_once<T>(response: impl Future<Output = T>) -> T {
    let answered = tokio::time::timeout(Duration::from_secs(2), response).await;
    answered.expect("it needs no other member")
}

/// Sends all requests at once and asserts that each fails with this status, and not before the request timeout.
async fn assert_all_time_out<T>(
    requests: impl IntoIterator<Item = impl Future<Output = Result<T, Status>>>,
    status: &str,
) {
    let began = Instant::now();
    let waits = requests.into_iter().map(|request| async move {
        let ended = request.await.map(|_| ()).map_err(status_text);
        (ended, began.elapsed())
    });
    for (number, (ended, after)) in join_all(waits).await.into_iter().enumerate() {
        assert_eq!(ended, Err(status.to_owned()), "request {number}");
        assert!(after >= REQUEST_TIME, "request {number} after {after:?}");
    }
}

/// One stream of each kind that requires a leader, and a watch that does not.
struct Streams {
    bound: Streaming<WatchResponse>,
    free: Streaming<WatchResponse>,
    renewals: Streaming<LeaseKeepAliveResponse>,
    leaders: Streaming<LeaderResponse>,
    health: Streaming<HealthCheckResponse>,
}

impl Streams {
    async fn open(connection: &mut Connection) -> Result<Self, Status> {
        let grant = LeaseGrantRequest { id: 7, ttl: 60 };
        connection.lease.lease_grant(grant).await?;
        let watching = || stream::iter([watch()]).chain(stream::pending());
        let renewal = stream::iter([LeaseKeepAliveRequest { id: 7 }]).chain(stream::pending());
        let bound = connection.watch.watch(requiring_a_leader(watching()));
        let mut bound = bound.await?.into_inner();
        let mut free = connection.watch.watch(watching()).await?.into_inner();
        let renewals = connection
            .lease
            .lease_keep_alive(requiring_a_leader(renewal));
        let mut renewals = renewals.await?.into_inner();
        let campaign = CampaignRequest {
            name: b"post".to_vec(),
            lease: 7,
            value: b"v".to_vec(),
        };
        connection.election.campaign(campaign).await?;
        let post = LeaderRequest {
            name: b"post".to_vec(),
        };
        let leaders = connection.election.observe(requiring_a_leader(post));
        let mut leaders = leaders.await?.into_inner();
        let server = HealthCheckRequest::default();
        let health = connection.health.watch(requiring_a_leader(server));
        let mut health = health.await?.into_inner();
        assert!(bound.message().await?.is_some_and(|it| it.created));
        assert!(free.message().await?.is_some_and(|it| it.created));
        assert!(renewals.message().await?.is_some_and(|it| it.id == 7));
        assert!(leaders.message().await?.is_some_and(|it| it.kv.is_some()));
        assert!(health.message().await?.is_some());
        Ok(Self {
            bound,
            free,
            renewals,
            leaders,
            health,
        })
    }
}

/// Asserts that the stream ends because there is no leader; returns the time.
async fn end_without_a_leader<T>(stream: &mut Streaming<T>) -> Instant {
    let ended = tokio::time::timeout(Duration::from_secs(5), stream.message()).await;
    let ended = ended.expect("it ends in time").map(|_| ());
    assert_eq!(ended.map_err(status_text), Err(NO_LEADER.to_owned()));
    Instant::now()
}

/// Waits until a member knows no leader; returns the time of the last status that still named one. `led` is an
/// earlier such time.
async fn last_led(member: &ServerProcess, mut led: Instant) -> Instant {
    let limit = led + Duration::from_secs(5);
    loop {
        let sent = Instant::now();
        match status(member).await.expect("a status").leader {
            0 => return led,
            leader => assert!(sent < limit, "{leader:x} is believed to lead"),
        }
        led = sent;
    }
}

async fn assert_no_stream_opens(connection: &mut Connection) {
    let no_leader = Err(NO_LEADER.to_owned());
    let watching = requiring_a_leader(stream::iter([watch()]).chain(stream::pending()));
    let watch = at_once(connection.watch.watch(watching)).await;
    assert_eq!(watch.map(|_| ()).map_err(status_text), no_leader);
    let renewal = stream::iter([LeaseKeepAliveRequest { id: 7 }]).chain(stream::pending());
    let renewals = connection
        .lease
        .lease_keep_alive(requiring_a_leader(renewal));
    let renewals = at_once(renewals).await;
    assert_eq!(renewals.map(|_| ()).map_err(status_text), no_leader);
    let post = LeaderRequest {
        name: b"post".to_vec(),
    };
    let leaders = at_once(connection.election.observe(requiring_a_leader(post))).await;
    assert_eq!(leaders.map(|_| ()).map_err(status_text), no_leader);
}

#[test]
fn streams_that_require_a_leader_end_without_one_and_others_stay_open() {
    let mut cluster = Cluster::of(3, &QUICK);
    cluster.start();
    single_threaded_runtime().block_on(async {
        cluster.leader().await;
        let survivor = cluster.members.pop().expect("three members");
        put(&survivor, "k", "v").await.expect("a write");
        let mut connection = survivor.connect().await;
        let mut streams = Streams::open(&mut connection).await.expect("all open");
        let began = Instant::now();
        cluster.members.iter_mut().for_each(ServerProcess::kill);
        let led = last_led(&survivor, began).await;
        assert_no_stream_opens(&mut connection).await;
        let ends = tokio::join!(
            end_without_a_leader(&mut streams.bound),
            end_without_a_leader(&mut streams.renewals),
            end_without_a_leader(&mut streams.leaders),
            end_without_a_leader(&mut streams.health),
        );
        for end in <[Instant; 4]>::from(ends) {
            let outlived = end - led;
            assert!(outlived >= 3 * ELECTION_TIMEOUT, "{outlived:?}");
            assert!(end - began < Duration::from_secs(5), "{:?}", end - began);
        }
        let waits = tokio::time::timeout(Duration::from_millis(300), streams.free.message()).await;
        assert!(
            waits.is_err(),
            "a watch that needs no leader goes on: {waits:?}"
        );

        let rejected = connection.kv.put(requiring_a_leader(PutRequest::default()));
        let rejected = rejected.await.map(|_| ()).map_err(status_text);
        assert_eq!(rejected, Err(NO_LEADER.to_owned()));
        assert_eq!(get(&survivor, "k", true).await, Ok(Some("v".to_owned())));
        let status = status(&survivor).await.expect("a status");
        assert_eq!(
            (status.leader, &status.errors[..]),
            (0, &["etcdserver: no leader".to_owned()][..])
        );
    });
}

#[test]
fn a_member_that_starts_alone_serves_serializable_reads() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        put(&cluster.members[0], "k", "v").await.expect("a write");
        assert_eq!(
            get(&cluster.members[2], "k", false).await,
            Ok(Some("v".to_owned()))
        );
        for member in &mut cluster.members {
            member.stop();
        }
        let alone = &mut cluster.members[2];
        alone.spawn();
        alone.wait_until_ready();
        assert_eq!(get(alone, "k", true).await, Ok(Some("v".to_owned())));
        cluster.members[1].start();
        put(&cluster.members[2], "k", "w")
            .await
            .expect("a write by the two");
    });
}

fn range(serializable: bool) -> RequestOp {
    let range = RangeRequest {
        key: b"k".to_vec(),
        serializable,
        ..RangeRequest::default()
    };
    RequestOp {
        request: Some(request_op::Request::RequestRange(range)),
    }
}

fn txn(success: &[RequestOp], failure: &[RequestOp]) -> TxnRequest {
    TxnRequest {
        compare: Vec::new(),
        success: success.to_vec(),
        failure: failure.to_vec(),
    }
}

fn nested(txn: TxnRequest) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestTxn(txn)),
    }
}

/// The values in the range responses of a transaction.
fn values(response: TxnResponse) -> Vec<Vec<u8>> {
    let ranges = response.responses.into_iter().map(|it| match it.response {
        Some(response_op::Response::ResponseRange(range)) => range,
        other => panic!("a range returned {other:?}"),
    });
    ranges
        .flat_map(|range| range.kvs)
        .map(|kv| kv.value)
        .collect()
}

#[test]
fn a_transaction_that_only_reads_needs_the_quorum_unless_every_range_is_serializable() {
    single_threaded_runtime().block_on(async {
        let survivor = last_of_three().await;
        let connection = survivor.connect().await;
        let send = |request: TxnRequest| {
            let mut kv = connection.kv.clone();
            async move { kv.txn(request).await.map(Response::into_inner) }
        };
        let (stale, newest) = ([range(true)], [range(false)]);
        for request in [txn(&stale, &[]), txn(&stale, &stale)] {
            let response = at_once(send(request)).await.expect("what is here");
            assert_eq!(values(response), [b"v"]);
        }
        // A transaction without a range is serializable too, including its compares.
        let written_once = Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Version.into(),
            key: b"k".to_vec(),
            target_union: Some(compare::TargetUnion::Version(1)),
            ..Compare::default()
        };
        let bare = TxnRequest {
            compare: vec![written_once],
            ..TxnRequest::default()
        };
        let response = at_once(send(bare)).await.expect("what is here");
        assert!(response.succeeded);

        let reads = [
            txn(&newest, &[]),
            txn(&[range(true), range(false)], &[]),
            // The branch that does not run counts, too.
            txn(&stale, &newest),
        ];
        // A transaction with a nested one always counts as a write.
        let writes = [
            txn(&[nested(txn(&stale, &[]))], &[]),
            txn(&[nested(txn(&newest, &[]))], &[]),
            txn(&[nested(TxnRequest::default())], &[]),
        ];
        tokio::join!(
            assert_all_time_out(reads.map(send), TIMED_OUT),
            assert_all_time_out(writes.map(send), DEADLINE_EXCEEDED),
        );
    });
}

/// The keys that a range stream returns.
async fn in_chunks(
    connection: &Connection,
    request: RangeRequest,
) -> Result<Vec<KeyValue>, Status> {
    let mut kv = connection.kv.clone();
    let mut chunks = kv.range_stream(request).await?.into_inner();
    let mut found = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        found.extend(chunk.range_response.unwrap_or_default().kvs);
    }
    Ok(found)
}

#[test]
fn a_range_stream_needs_the_quorum_unless_it_is_serializable() {
    single_threaded_runtime().block_on(async {
        let survivor = last_of_three().await;
        let connection = survivor.connect().await;
        let request = |serializable, revision| RangeRequest {
            key: b"k".to_vec(),
            serializable,
            revision,
            ..RangeRequest::default()
        };
        let in_chunks = |request| in_chunks(&connection, request);
        let whole = |request| {
            let mut kv = connection.kv.clone();
            async move { kv.range(request).await.map(|it| it.into_inner().kvs) }
        };
        let found = at_once(in_chunks(request(true, 0)))
            .await
            .expect("what is here");
        let values: Vec<_> = found.into_iter().map(|kv| kv.value).collect();
        assert_eq!(values, [b"v"]);
        // Only a serializable read compares the revision with the local state. Others wait for the quorum first.
        let rejected = Err(FUTURE.to_owned());
        let chunks = at_once(in_chunks(request(true, AHEAD))).await;
        assert_eq!(chunks.map_err(status_text), rejected);
        let found = at_once(whole(request(true, AHEAD))).await;
        assert_eq!(found.map_err(status_text), rejected);
        tokio::join!(
            assert_all_time_out(
                [request(false, 0), request(false, AHEAD)].map(in_chunks),
                TIMED_OUT
            ),
            assert_all_time_out([request(false, AHEAD)].map(whole), TIMED_OUT),
        );
    });
}

#[test]
fn a_serializable_member_list_is_local_and_a_linearizable_one_needs_the_quorum() {
    single_threaded_runtime().block_on(async {
        let survivor = last_of_three().await;
        let connection = survivor.connect().await;
        let list = |linearizable| {
            let mut cluster = connection.cluster.clone();
            async move {
                let list = MemberListRequest { linearizable };
                cluster.member_list(list).await.map(Response::into_inner)
            }
        };
        let known = at_once(list(false)).await.expect("what is known here");
        let mut names: Vec<_> = known.members.iter().map(|it| &it.name[..]).collect();
        names.sort_unstable();
        assert_eq!(names, ["m1", "m2", "m3"]);
        assert_all_time_out([list(true)], TIMED_OUT).await;
    });
}

#[test]
fn without_a_leader_a_write_times_out_and_a_membership_change_fails_at_once() {
    single_threaded_runtime().block_on(async {
        let survivor = last_of_three().await;
        let connection = survivor.connect().await;
        let own = status(&survivor).await.expect("a status").header;
        let id = own.expect("a header").member_id;
        let mut cluster = connection.cluster.clone();
        for is_learner in [false, true] {
            let add = MemberAddRequest {
                peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
                is_learner,
            };
            let rejected = at_once(cluster.member_add(add)).await.map(|_| ());
            assert_eq!(rejected.map_err(status_text), Err(UNHEALTHY.to_owned()));
        }
        let remove = cluster.member_remove(MemberRemoveRequest { id });
        let rejected = at_once(remove).await.map(|_| ()).map_err(status_text);
        assert_eq!(rejected, Err(UNHEALTHY.to_owned()));

        let put = |key: &str| {
            let (mut kv, key) = (connection.kv.clone(), key.into());
            let put = PutRequest {
                key,
                ..PutRequest::default()
            };
            async move { kv.put(put).await }
        };
        let lock = async {
            let lock = LockRequest {
                name: b"name".to_vec(),
                lease: 7,
            };
            connection.lock.clone().lock(lock).await
        };
        tokio::join!(
            assert_all_time_out([put("a"), put("b")], DEADLINE_EXCEEDED),
            assert_all_time_out([lock], DEADLINE_EXCEEDED),
        );
    });
}

#[test]
fn a_keep_alive_without_a_leader_has_etcds_error() {
    // Long enough that a keep-alive reaches the leader before it notices the loss of the others.
    let mut cluster = Cluster::of(3, &["--heartbeat-interval=100", "--election-timeout=500"]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let leader = cluster.members.remove(leader);
        let mut connection = leader.connect().await;
        let grant = LeaseGrantRequest { id: 7, ttl: 60 };
        connection.lease.lease_grant(grant).await.expect("a lease");
        let mut streams = Vec::new();
        for _ in 0..2 {
            let (requests, mut outgoing) = mpsc::unbounded_channel();
            let renew = move || {
                let sent = requests.send(LeaseKeepAliveRequest { id: 7 });
                sent.expect("the stream is open");
            };
            // Sent first, since a server may send no headers before its first response.
            renew();
            let outgoing = stream::poll_fn(move |context| outgoing.poll_recv(context));
            let responses = connection.lease.lease_keep_alive(outgoing).await;
            let mut responses = responses.expect("a stream").into_inner();
            let renewed = responses.message().await.expect("a response");
            assert_eq!(renewed.map(|it| it.ttl), Some(60));
            streams.push((renew, responses));
        }
        let [(renew_early, mut early), (renew_late, mut late)] =
            streams.try_into().unwrap_or_else(|_| unreachable!("two"));

        cluster.members.iter_mut().for_each(ServerProcess::kill);
        renew_early();
        let waits_for_the_quorum = assert_all_time_out([early.message()], TIMED_OUT);
        let waits_for_a_leader = async {
            let reported = status(&leader).await.expect("a status");
            let id = reported.header.expect("a header").member_id;
            assert_eq!(reported.leader, id, "it does not miss the others yet");
            wait_until_leaderless(&leader).await;
            renew_late();
            assert_all_time_out([late.message()], NO_LEADER).await;
        };
        tokio::join!(waits_for_the_quorum, waits_for_a_leader);
    });
}

/// A revision far in the future.
const AHEAD: i64 = 1_000_000_000;
