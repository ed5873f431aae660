//! A denied request has no effect, whichever path it arrives by.

use std::io::{Read, Write};
use std::net::TcpStream;

use metastore_test_support::http_client::{post, reply};
use metastore_test_support::json_client::{JsonClient, bytes, key};
use serde_json::{Value, json};

use super::{BAD_TOKEN, start};

/// Method, path of the gateway, and request of every write that adds a value of this length.
fn writes(length: usize) -> [(&'static str, &'static str, Value); 6] {
    let value = bytes(&"v".repeat(length));
    let put = json!({"key": bytes("name/k"), "value": value});
    let leader = json!({"key": bytes("name/k"), "rev": 1});
    [
        ("Put", "kv/put", put.clone()),
        ("Txn", "kv/txn", json!({"success": [{"request_put": put}]})),
        ("BatchPut", "batch/put", json!({"puts": [put]})),
        ("Lock", "lock/lock", json!({"name": bytes("name")})),
        (
            "Campaign",
            "election/campaign",
            json!({"name": bytes("name"), "value": value}),
        ),
        (
            "Proclaim",
            "election/proclaim",
            json!({"leader": leader, "value": value}),
        ),
    ]
}

#[tokio::test]
async fn a_denied_write_raises_no_alarm_and_adds_nothing_to_the_log() {
    let (server, anonymous) = start(&["--quota-backend-bytes=1000000"]);
    let root = anonymous.enable_auth().await;
    root.add_user("alice").await;
    root.grant("alice", "READ", "name/", "name0").await;
    let alice = anonymous.log_in("alice").await;
    let fill = json!({"key": bytes("fill"), "value": bytes(&"v".repeat(990_000))});
    root.ok("Put", fill).await;
    let before = root.ok("Status", json!({})).await;
    // The short ones take the direct way, and the long ones do not fit into one frame.
    for (method, path, request) in [writes(12_000), writes(40_000)].into_iter().flatten() {
        for (client, expected) in [
            (&alice, "permission denied"),
            (&anonymous, "user name is empty"),
        ] {
            let (token, body) = (client.token.as_deref(), request.to_string());
            let by_gateway = reply(&post(server.client_address(), path, token, &body).await.1);
            for result in [client.call(method, request.clone()).await, by_gateway] {
                let error = result.unwrap_err();
                assert!(error.ends_with(expected), "{method}: {error}");
            }
        }
    }
    let grant = anonymous.call("LeaseGrant", json!({"TTL": 60})).await;
    assert!(grant.unwrap_err().ends_with("user name is empty"));
    let after = root.ok("Status", json!({})).await;
    assert_eq!(after["raftIndex"], before["raftIndex"]);
    assert!(after["errors"].is_null(), "{after}");
}

#[tokio::test]
async fn a_token_from_before_a_new_password_does_not_use_up_the_rate_of_its_user() {
    let (server, anonymous) = start(&[]);
    let root = anonymous.enable_auth().await;
    root.add_user("alice").await;
    let old = JsonClient::new(&server.client_url()).log_in("alice").await;
    let password = json!({"name": "alice", "password": "secret-alice"});
    root.ok("UserChangePassword", password).await;
    let limit = json!({"users": [{"user": "alice", "calls_per_second": 1}]});
    root.ok("SetQuotas", limit).await;
    for _ in 0..5 {
        assert_eq!(old.call("Range", key("k")).await.unwrap_err(), BAD_TOKEN);
    }
    anonymous
        .log_in("alice")
        .await
        .ok("Status", json!({}))
        .await;
}

#[tokio::test]
async fn a_request_that_arrives_after_its_permission_was_revoked_is_denied() {
    let (server, anonymous) = start(&[]);
    let root = anonymous.enable_auth().await;
    root.add_user("alice").await;
    root.ok("UserGrantRole", json!({"user": "alice", "role": "root"}))
        .await;
    let token = anonymous.log_in("alice").await.token.expect("a token");
    let mut socket = TcpStream::connect(server.client_address()).expect("a listener");
    let head = format!(
        "POST /v3/admin/keys HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\nContent-Length: 2\r\n\
         Expect: 100-continue\r\nConnection: close\r\n\r\n"
    );
    socket.write_all(head.as_bytes()).expect("a connection");
    // The server asks for the body only after it has admitted the call.
    let mut line = [0; "HTTP/1.1 100 Continue\r\n\r\n".len()];
    socket.read_exact(&mut line).expect("an interim response");
    root.ok("UserRevokeRole", json!({"name": "alice", "role": "root"}))
        .await;
    socket.write_all(b"{}").expect("a connection");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
}
