//! Leases: grant, keep-alive, expiry, and a restart of the server.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, future::join, stream};
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    PutRequest, RangeRequest, kv_client::KvClient, lease_client::LeaseClient,
};
use metastore_test_support::{
    connection::{Connection, single_threaded_runtime},
    server_process::ServerProcess,
};
use tonic::{Code, Status, transport::Channel};

/// A client of the lease and key-value services.
#[derive(Clone)]
struct Client {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
}

async fn connect(server: &ServerProcess) -> Client {
    let Connection { kv, lease, .. } = server.connect().await;
    Client { kv, lease }
}

impl Client {
    async fn grant(&mut self, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
        let request = LeaseGrantRequest { id, ttl };
        self.lease
            .lease_grant(request)
            .await
            .map(|r| r.into_inner())
    }

    /// Grants a lease of two seconds and attaches a key to it.
    async fn grant_with_a_key(&mut self, id: i64) {
        self.grant(id, 2).await.expect("a lease");
        self.put(&format!("k{id}"), id).await.expect("a put");
    }

    /// Revokes a lease; returns the new revision.
    async fn revoke(&mut self, id: i64) -> Result<i64, Status> {
        let response = self.lease.lease_revoke(LeaseRevokeRequest { id }).await?;
        Ok(response.into_inner().header.expect("a header").revision)
    }

    async fn put(&mut self, key: &str, lease: i64) -> Result<i64, Status> {
        let put = PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        };
        let response = self.kv.put(put).await?;
        Ok(response.into_inner().header.expect("a header").revision)
    }

    async fn time_to_live(&mut self, id: i64) -> LeaseTimeToLiveResponse {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let response = self.lease.lease_time_to_live(request).await;
        let mut response = response.expect("a response").into_inner();
        // The API guarantees no order.
        response.keys.sort();
        response
    }

    async fn leases(&mut self) -> Vec<i64> {
        let response = self.lease.lease_leases(LeaseLeasesRequest {}).await;
        let leases = response.expect("a list").into_inner().leases;
        leases.into_iter().map(|lease| lease.id).collect()
    }

    /// Sends all keep-alives on one stream, closes it, and collects the responses.
    async fn keep_alive(&mut self, ids: &[i64]) -> Vec<LeaseKeepAliveResponse> {
        let requests: Vec<_> = ids
            .iter()
            .map(|id| LeaseKeepAliveRequest { id: *id })
            .collect();
        let responses = self.lease.lease_keep_alive(stream::iter(requests)).await;
        let responses = responses.expect("a stream").into_inner();
        responses
            .map(|response| response.expect("the stream ends well"))
            .collect()
            .await
    }

    async fn count(&mut self) -> i64 {
        let all = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            count_only: true,
            ..RangeRequest::default()
        };
        self.kv
            .range(all)
            .await
            .expect("a range")
            .into_inner()
            .count
    }

    /// Waits until no key is left; returns the time.
    async fn wait_until_empty(&mut self) -> Instant {
        let limit = Instant::now() + Duration::from_secs(15);
        while self.count().await > 0 {
            assert!(
                Instant::now() < limit,
                "the keys of the lease are still there"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Instant::now()
    }
}

fn assert_refused<T: std::fmt::Debug>(response: Result<T, Status>, code: Code, text: &str) {
    let status = response.expect_err("an error");
    assert_eq!((status.code(), status.message()), (code, text));
}

fn renewals(responses: &[LeaseKeepAliveResponse]) -> Vec<(i64, i64)> {
    responses.iter().map(|a| (a.id, a.ttl)).collect()
}

#[test]
fn lease_ids_are_chosen_by_server_or_client_and_are_unique() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut client = connect(&server).await;
        let chosen = client.grant(0, 60).await.expect("a lease");
        assert!(chosen.id > 0);
        assert_eq!((chosen.ttl, chosen.error.as_str()), (60, ""));
        assert_eq!(chosen.header.map(|h| h.revision), Some(1));
        let negative = client.grant(-5, 60).await.expect("a lease");
        assert_eq!(negative.id, -5);
        assert_refused(
            client.grant(-5, 60).await,
            Code::FailedPrecondition,
            "etcdserver: lease already exists",
        );
        assert_refused(
            client.grant(7, 9_000_000_001).await,
            Code::OutOfRange,
            "etcdserver: too large lease TTL",
        );
        for (id, ttl) in [(11, 0), (12, -9), (13, 1), (14, 2)] {
            let raised = client.grant(id, ttl).await.expect("a lease");
            assert_eq!(
                raised.ttl, 2,
                "{ttl} s are less than a change of leaders takes"
            );
        }
        let mut listed = client.leases().await;
        assert!(
            [11, 12, 13, 14].contains(&listed[0]),
            "the soonest is first: {listed:?}"
        );
        listed.sort_unstable();
        let mut expected = vec![-5, 11, 12, 13, 14, chosen.id];
        expected.sort_unstable();
        assert_eq!(listed, expected);
    });
}

#[test]
fn a_revoke_deletes_the_keys_of_a_lease_in_one_revision() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut client = connect(&server).await;
        assert_refused(
            client.put("a", 5).await,
            Code::NotFound,
            "etcdserver: requested lease not found",
        );
        for id in [5, 6] {
            client.grant(id, 60).await.expect("a lease");
        }
        for key in ["b", "a", "c"] {
            client.put(key, 5).await.expect("a put");
        }
        client.put("c", 6).await.expect("a put that moves the key");
        let status = client.time_to_live(5).await;
        assert_eq!((status.id, status.granted_ttl), (5, 60));
        assert!((58..60).contains(&status.ttl), "{} s left", status.ttl);
        assert_eq!(status.keys, [b"a", b"b"]);
        assert_eq!(client.revoke(5).await.expect("revoked"), 6);
        assert_eq!(client.count().await, 1);
        client
            .put("c", 0)
            .await
            .expect("a put that detaches the key");
        assert_eq!(client.revoke(6).await.expect("revoked"), 7, "it had no key");
        assert_refused(
            client.revoke(6).await,
            Code::NotFound,
            "etcdserver: requested lease not found",
        );
        let unknown = client.time_to_live(6).await;
        assert_eq!((unknown.id, unknown.ttl, unknown.granted_ttl), (6, -1, 0));
        assert_eq!(unknown.header.map(|h| h.revision), Some(7));
    });
}

#[test]
fn a_lease_expires_soon_after_its_ttl_since_the_last_keep_alive() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut client = connect(&server).await;
        client.grant(5, 2).await.expect("a lease");
        client.put("a", 5).await.expect("a put");
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let responses = client.keep_alive(&[5]).await;
            assert_eq!(renewals(&responses), [(5, 2)]);
            assert_eq!(responses[0].header.as_ref().map(|h| h.revision), Some(2));
        }
        let sent = Instant::now();
        client.keep_alive(&[5]).await;
        let confirmed = Instant::now();
        let expired = client.wait_until_empty().await;
        assert!(
            expired >= sent + Duration::from_secs(2),
            "{:?} early",
            sent + Duration::from_secs(2) - expired
        );
        assert!(
            expired < confirmed + Duration::from_secs(4),
            "{:?}",
            expired - confirmed
        );
        assert_eq!(renewals(&client.keep_alive(&[5]).await), [(5, 0)]);
        assert!(client.leases().await.is_empty());
    });
}

#[test]
fn keep_alives_are_answered_in_order_also_for_unknown_leases() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut client = connect(&server).await;
        for id in 1..=50 {
            client.grant(id, 100 + id).await.expect("a lease");
        }
        let ids: Vec<i64> = (0..500).map(|i| i % 60 + 1).collect();
        let responses = client.keep_alive(&ids).await;
        let ttl = |id| if id <= 50 { 100 + id } else { 0 };
        let expected: Vec<(i64, i64)> = ids.iter().map(|id| (*id, ttl(*id))).collect();
        assert_eq!(renewals(&responses), expected);
    });
}

#[test]
fn a_killed_server_restarts_with_its_leases_and_expires_them() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    let granted = single_threaded_runtime().block_on(async {
        let mut client = connect(&server).await;
        client.grant(5, 3).await.expect("a lease");
        client.grant(-6, 500).await.expect("a lease");
        client.put("a", 5).await.expect("a put");
        client.put("b", 5).await.expect("a put");
        Instant::now()
    });
    server.kill();
    server.start();
    single_threaded_runtime().block_on(async {
        let mut client = connect(&server).await;
        assert_eq!(client.leases().await, [5, -6]);
        assert_eq!(client.time_to_live(5).await.keys, [b"a", b"b"]);
        let expired = client.wait_until_empty().await;
        assert!(expired >= granted + Duration::from_secs(3), "never early");
        assert_eq!(client.leases().await, [-6]);
        let status = client.time_to_live(-6).await;
        assert_eq!(status.granted_ttl, 500);
    });
}

#[test]
fn a_keep_alive_that_waited_returns_the_revision_of_its_arrival() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut client = connect(&server).await;
        let last = LEASES_AT_ONCE;
        let earlier = stream::iter(1..last).map(|id| {
            let mut client = client.clone();
            async move { client.grant_with_a_key(id).await }
        });
        earlier.buffer_unordered(64).collect::<Vec<()>>().await;
        client.grant_with_a_key(last).await;
        // The server is stopped until all leases have expired. Then it revokes them in batches, and the keep-alive
        // arrives before the last batch.
        server.signal(libc::SIGSTOP);
        tokio::time::sleep(Duration::from_millis(2_200)).await;
        let waking = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            server.signal(libc::SIGCONT);
        };
        let (responses, ()) = join(client.keep_alive(&[last]), waking).await;
        assert_eq!(renewals(&responses), [(last, 0)], "its time is over");
        let reported = responses[0].header.as_ref().map(|it| it.revision);
        client.wait_until_empty().await;
        let ended = client.time_to_live(last).await.header.map(|it| it.revision);
        assert_eq!(ended, Some(1 + 2 * LEASES_AT_ONCE));
        assert!(
            reported < ended,
            "{reported:?}, and it waited until {ended:?}"
        );
    });
}

/// Enough leases for several batches.
const LEASES_AT_ONCE: i64 = 2_000;

/// Vitess 0.24 tells a lock from data by this field. etcd 3.7.5 leaves it out, but 3.4 to 3.6 do not.
#[tokio::test]
async fn a_range_without_values_has_the_leases() {
    use metastore_test_support::json_client::{bytes, start};
    use serde_json::json;

    let (_server, client) = start(&[]);
    client.ok("LeaseGrant", json!({"ID": 7, "TTL": 600})).await;
    let put = json!({"key": bytes("lock"), "value": bytes("v"), "lease": 7});
    client.ok("Put", put).await;
    let range = json!({"key": bytes("l"), "range_end": bytes("m"), "keys_only": true});
    let txn = json!({"success": [{"request_range": range}]});
    for response in [
        &client.ok("Range", range.clone()).await,
        &client.ok("RangeStream", range).await["range_response"],
        &client.ok("Txn", txn).await["responses"][0]["response_range"],
    ] {
        let kv = &response["kvs"][0];
        assert!(kv["lease"] == "7" && kv["value"].is_null(), "{response}");
    }
}
