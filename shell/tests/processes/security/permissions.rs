//! Permissions that change: on other members, under open streams, and across restarts.

use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::json_client::{JsonClient, bytes, key};
use serde_json::json;

use super::{BAD_TOKEN, DENIED, NO_USER, start, watch};

#[tokio::test]
async fn the_first_request_after_a_change_finds_it_on_a_member_that_is_behind() {
    let mut cluster = Cluster::of(3, &["--bcrypt-cost=4"]);
    cluster.start();
    let leader = cluster.leader().await;
    let behind = &cluster.members[(leader + 1) % 3];
    let root = JsonClient::new(&cluster.members[leader].client_url())
        .enable_auth()
        .await;
    root.add_user("alice").await;
    let mut alice = JsonClient::new(&behind.client_url()).log_in("alice").await;
    for round in 0..24 {
        let is_granted = round % 2 == 0;
        behind.signal(libc::SIGSTOP);
        match is_granted {
            true => root.grant("alice", "READWRITE", "k", "").await,
            false => root.revoke("alice", "k", "").await,
        }
        if round >= 18 {
            alice.token = root.log_in("alice").await.token;
        }
        let mut call = match round % 3 {
            0 => alice.open("Put", key("k")),
            1 if is_granted => alice.open("Watch", watch("k")),
            _ => alice.open("Range", key("k")),
        };
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        behind.signal(libc::SIGCONT);
        let served = call.next().await.map(|it| it["canceled"].is_null());
        assert_eq!(
            served,
            is_granted.then_some(true).ok_or(DENIED.into()),
            "round {round}"
        );
    }
}

#[tokio::test]
async fn a_watcher_that_loses_its_permission_is_canceled_and_the_others_continue() {
    let (_server, anonymous) = start(&[]);
    let mut before_auth = anonymous.open("Watch", watch("a"));
    before_auth.next().await.unwrap();
    let root = anonymous.enable_auth().await;
    assert_eq!(
        before_auth.next().await.unwrap_err(),
        "Unavailable: etcdserver: user name is empty"
    );
    root.add_user("alice").await;
    root.grant("alice", "READ", "a", "").await;
    root.grant("alice", "READ", "b", "").await;
    let mut stream = root.log_in("alice").await.open("Watch", watch("a"));
    stream.next().await.unwrap();
    stream.ask(watch("b")).await.unwrap();
    root.revoke("alice", "b", "").await;
    let ended = stream.next().await.unwrap();
    assert_eq!(
        (&ended["watch_id"], &ended["canceled"]),
        (&json!("1"), &json!(true))
    );
    assert_eq!(
        ended["cancel_reason"],
        "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    );
    root.ok("Put", key("b")).await;
    root.ok("Put", key("a")).await;
    assert_eq!(
        stream.next().await.unwrap()["events"][0]["kv"]["key"],
        bytes("a")
    );
    root.ok(
        "UserChangePassword",
        json!({"name": "alice", "password": "new"}),
    )
    .await;
    assert_eq!(
        stream.next().await.unwrap_err(),
        "Unavailable: etcdserver: invalid auth token"
    );
}

/// etcd 3.7.4 ends the stream.
#[tokio::test]
async fn a_denied_keep_alive_costs_only_its_lease() {
    let (_server, anonymous) = start(&[]);
    let root = anonymous.enable_auth().await;
    root.add_user("alice").await;
    for id in [1, 2] {
        root.ok("LeaseGrant", json!({"ID": id, "TTL": 60})).await;
    }
    root.ok("Put", json!({"key": bytes("k"), "lease": 1})).await;
    let mut stream = root
        .log_in("alice")
        .await
        .open("LeaseKeepAlive", json!({"ID": 1}));
    assert!(stream.next().await.unwrap()["TTL"].is_null());
    assert_eq!(stream.ask(json!({"ID": 2})).await.unwrap()["TTL"], "60");
}

#[tokio::test]
async fn a_campaign_and_an_observer_fail_when_their_permission_is_revoked_and_leave_no_key() {
    let (_server, anonymous) = start(&[]);
    let root = anonymous.enable_auth().await;
    root.add_user("alice").await;
    root.grant("alice", "READWRITE", "e/", "e0").await;
    let (alice, name) = (root.log_in("alice").await, json!({"name": bytes("e")}));
    root.ok("Campaign", name.clone()).await;
    let (campaign, mut observer) = (
        alice.open("Campaign", name.clone()),
        alice.open("Observe", name),
    );
    observer.next().await.unwrap();
    let has_keys = async |count: &str| {
        let found = root
            .ok(
                "Range",
                json!({"key": bytes("e/"), "range_end": bytes("e0")}),
            )
            .await;
        (found["count"] == count)
            .then_some(())
            .ok_or(found.to_string())
    };
    eventually("alice waits", async || has_keys("2").await).await;
    root.revoke("alice", "e/", "e0").await;
    for mut call in [campaign, observer] {
        assert_eq!(
            call.next().await.unwrap_err(),
            "Unknown: etcdserver: permission denied"
        );
    }
    eventually("her key is deleted", async || has_keys("1").await).await;
}

#[tokio::test]
async fn users_survive_a_kill_and_simple_tokens_do_not() {
    for flags in [&[][..], &["--snapshot-count=2"]] {
        let (mut server, anonymous) = start(flags);
        let root = anonymous.enable_auth().await;
        root.add_user("alice").await;
        root.grant("alice", "WRITE", "k", "").await;
        let before = root.log_in("alice").await;
        before.ok("Put", key("k")).await;
        server.kill();
        server.start();
        let anonymous = JsonClient::new(&server.client_url());
        let alice = anonymous.log_in("alice").await;
        assert_eq!(alice.ok("Put", key("k")).await["header"]["revision"], "3");
        for (client, error) in [
            (anonymous.with_token(before.token.as_deref()), BAD_TOKEN),
            (anonymous, NO_USER),
            (alice, DENIED),
        ] {
            assert_eq!(client.call("Range", key("k")).await.unwrap_err(), error);
        }
    }
}

#[tokio::test]
async fn the_server_itself_still_expires_leases_and_compacts() {
    let (_server, anonymous) = start(&["--auto-compaction-retention=1s"]);
    let root = anonymous.enable_auth().await;
    root.ok("LeaseGrant", json!({"ID": 1, "TTL": 2})).await;
    root.ok("Put", json!({"key": bytes("k"), "lease": 1})).await;
    eventually("the revision before the expiry is compacted", async || {
        let found = root
            .call("Range", json!({"key": bytes("k"), "revision": 2}))
            .await;
        found
            .err()
            .filter(|it| it.ends_with("compacted"))
            .ok_or("not yet".into())
    })
    .await;
}

#[tokio::test]
async fn listings_and_denied_requests_add_nothing_to_the_log() {
    let (_server, anonymous) = start(&[]);
    let root = anonymous.enable_auth().await;
    let before = root.ok("Status", json!({})).await;
    for method in ["UserList", "RoleList", "AuthStatus", "Alarm"] {
        root.ok(method, json!({})).await;
    }
    anonymous.call("Put", key("k")).await.unwrap_err();
    anonymous
        .call("Txn", json!({"success": [{"request_txn": {}}]}))
        .await
        .unwrap_err();
    assert_eq!(
        root.ok("Status", json!({})).await["raftIndex"].as_str(),
        Some(before["raftIndex"].as_str().unwrap())
    );
}

/// Its empty store says that auth is disabled, and so do the first entries that it is going to get.
#[tokio::test]
async fn a_member_that_has_never_caught_up_serves_no_data_and_no_change() {
    let mut cluster = Cluster::of(3, &[]);
    let late = &mut cluster.members[0];
    late.spawn();
    late.wait_until_ready();
    let anonymous = JsonClient::new(&late.client_url());
    for (method, request) in [
        ("Watch", watch("k")),
        ("Range", json!({"key": bytes("k"), "serializable": true})),
        (
            "MemberAdd",
            json!({"peerURLs": ["http://127.0.0.1:1"], "isLearner": true}),
        ),
    ] {
        assert_eq!(
            anonymous.call(method, request).await.unwrap_err(),
            "Unavailable: etcdserver: no leader"
        );
    }
}
