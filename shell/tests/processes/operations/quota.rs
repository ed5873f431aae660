//! The behaviour of all members when the store is full.

use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::send;
use metastore_test_support::json_client::{JsonClient, bytes, key};
use serde_json::json;

#[tokio::test]
async fn nospace_says_what_filled_the_store_lets_small_overwrites_pass_and_ends_by_itself() {
    let mut cluster = Cluster::of(3, &["--quota-backend-bytes=1000000"]);
    cluster.start();
    let [first, other] = [0, 1].map(|it| JsonClient::new(&cluster.members[it].client_url()));
    first.ok("Put", key("leader")).await;
    let pod = |number: u32| format!("/registry/pods/{number}");
    for number in 0..34 {
        let put = first
            .call(
                "Put",
                json!({"key": bytes(&pod(number)), "value": bytes(&"v".repeat(30_000))}),
            )
            .await;
        assert_eq!(put.is_ok(), number < 33);
    }
    for client in [&other, &first] {
        eventually("an alarm", async || {
            (client.ok("Alarm", json!({})).await["alarms"][0]["alarm"] == "NOSPACE")
                .then_some(())
                .ok_or("none".into())
        })
        .await;
    }
    let report = eventually("a report", async || {
        let response = send(
            cluster.members[0].client_address(),
            "POST /v3/kv/put",
            &[],
            &key("new").to_string(),
        )
        .await;
        response
            .headers
            .get("grpc-metadata-metastore-space")
            .cloned()
            .ok_or("none".into())
    });
    assert!(
        report
            .await
            .to_str()
            .unwrap()
            .contains(" under /registry/pods/, ")
    );
    other.ok("Put", key("leader")).await;

    // Each key is 3% of the store.
    for (number, has_room) in [(0, false), (1, true)] {
        other.ok("DeleteRange", key(&pod(number))).await;
        let revision = other.ok("Put", key("leader")).await["header"]["revision"].take();
        other
            .ok("Compact", json!({"revision": revision, "physical": true}))
            .await;
        let expected =
            (!has_room).then_some("ResourceExhausted: etcdserver: mvcc: database space exceeded");
        assert_eq!(
            other.call("Put", key("newer")).await.err().as_deref(),
            expected
        );
    }
    // The rejected put must not raise it again.
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    other.ok("Put", key("newest")).await;
    check_hashes(first, other).await;
}

async fn check_hashes(first: JsonClient, other: JsonClient) {
    let hash = async |client: &JsonClient| {
        eventually("no alarm", async || {
            client.ok("Alarm", json!({})).await["alarms"]
                .as_null()
                .ok_or("one".into())
        })
        .await;
        client.ok("Hash", json!({})).await["hash"].take()
    };
    let before = hash(&first).await;
    assert_eq!(before, hash(&other).await);
    first.add_user("alice").await;
    assert_ne!(before, hash(&other).await);
}

#[tokio::test]
async fn the_smallest_quota_of_the_members_applies_on_all_until_that_member_gets_a_larger_one() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[2].set_extra_flags(&["--quota-backend-bytes=100000"]);
    cluster.start();
    let client = JsonClient::new(&cluster.members[0].client_url());
    let put = async |number: u32| {
        let put = json!({"key": bytes(&number.to_string()), "value": bytes(&"v".repeat(10_000))});
        client.call("Put", put).await
    };
    for number in 0..10 {
        assert_eq!(put(number).await.is_ok(), number < 9);
    }
    let alarms = client.ok("Alarm", json!({})).await;
    assert_eq!(alarms["alarms"][0]["alarm"], "NOSPACE");
    cluster.members[2].stop();
    cluster.members[2].set_extra_flags(&["--quota-backend-bytes=200000"]);
    cluster.members[2].start();
    put(9).await.unwrap();
    assert!(client.ok("Alarm", json!({})).await["alarms"].is_null());
}
