//! Paginated lists: continuing after a compaction, and limiting a page by its size in bytes.

use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::RangeRequest;
use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::send;
use metastore_test_support::json_client::{JsonClient, bytes, start};
use serde_json::{Value, json};
use tonic::Code;

const COMPACTED: &str = "OutOfRange: etcdserver: mvcc: required revision has been compacted";

/// Puts ten keys in one revision.
async fn fill(client: &JsonClient, value: &str) {
    let put = |number| json!({"key": bytes(&format!("k{number}")), "value": bytes(value)});
    client
        .ok(
            "BatchPut",
            json!({"puts": Vec::from_iter((0..10).map(put))}),
        )
        .await;
}

fn page(limit: u32, revision: u32) -> Value {
    json!({"key": bytes("k4"), "range_end": bytes("l"), "limit": limit, "revision": revision})
}

#[tokio::test]
async fn every_member_reads_the_pages_of_a_compacted_revision_for_the_stated_time() {
    let mut cluster = Cluster::of(3, &["--page-retention=5s"]);
    cluster.start();
    let clients = [0, 1, 2].map(|it| JsonClient::new(&cluster.members[it].client_url()));
    fill(&clients[0], "old").await;
    let before = clients[0].ok("Range", page(2, 2)).await;
    let began = Instant::now();
    for revision in [3, 4] {
        fill(&clients[0], "new").await;
        clients[0]
            .ok("Compact", json!({"revision": revision, "physical": true}))
            .await;
    }
    for client in &clients {
        let after = client.ok("Range", page(2, 2)).await;
        assert_eq!(after["header"]["revision"], "4");
        assert!(
            ["kvs", "more", "count"]
                .iter()
                .all(|it| after[it] == before[it]),
            "{after}"
        );
        assert_eq!(
            client.call("Range", page(0, 2)).await.unwrap_err(),
            COMPACTED,
            "it is no page"
        );
    }
    let ended = eventually("the time is over", async || {
        clients[1]
            .call("Range", page(2, 2))
            .await
            .err()
            .ok_or("it is read".into())
    });
    assert_eq!(ended.await, COMPACTED);
    assert!(began.elapsed() >= Duration::from_secs(5));
}

#[tokio::test]
async fn a_page_ends_at_the_bytes_that_the_client_or_the_member_allows() {
    let (server, client) = start(&["--max-page-bytes=3500"]);
    fill(&client, &"v".repeat(1000)).await;
    let kv = server.connect().await.kv;
    let read = async |limit, bytes_max: Option<&str>| {
        let range = RangeRequest {
            key: b"k".into(),
            range_end: b"l".into(),
            limit,
            ..RangeRequest::default()
        };
        let mut request = tonic::Request::new(range);
        if let Some(bytes_max) = bytes_max {
            request
                .metadata_mut()
                .insert("metastore-max-bytes", bytes_max.parse().unwrap());
        }
        let response = kv
            .clone()
            .range(request)
            .await
            .map_err(|it| it.code())?
            .into_inner();
        assert_eq!(
            (response.count, response.more),
            (10, response.kvs.len() < 10)
        );
        Ok(response.kvs.len())
    };
    for (limit, bytes_max, expected) in [
        (0, None, Ok(10)),
        (2, None, Ok(2)),
        (99, None, Ok(3)),
        (0, Some("5500"), Ok(5)),
        (99, Some("5500"), Ok(3)),
        (0, Some("1"), Ok(1)),
        (0, Some("1MB"), Err(Code::InvalidArgument)),
    ] {
        assert_eq!(
            read(limit, bytes_max).await,
            expected,
            "{limit} keys, {bytes_max:?} bytes"
        );
    }
    let header = [("grpc-metadata-metastore-max-bytes", "2500")];
    let mut response = send(
        server.client_address(),
        "POST /v3/kv/range",
        &header,
        &page(0, 0).to_string(),
    )
    .await;
    assert_eq!(response.read(false).await.matches("\"key\"").count(), 2);
}
