//! Callers without credentials cannot exhaust the budgets of authenticated users or prevent them from logging in.

use futures_util::future::join_all;
use metastore_proto::etcdserverpb::AuthenticateRequest;
use metastore_test_support::certificates::Authority;
use metastore_test_support::http_client::{get, post, send};
use metastore_test_support::json_client::{JsonClient, bytes, credentials, key};
use metastore_test_support::raw_client::{RawCall, RawClient};
use metastore_test_support::server_process::ServerProcess;
use serde_json::json;

use super::{BAD_TOKEN, NO_USER, start, watch};

/// A new connection logs in, and root's first calls on other new connections are served.
async fn assert_root_is_served(server: &ServerProcess) {
    let (url, address) = (server.client_url(), server.client_address());
    let token = JsonClient::new(&url).log_in("root").await.token;
    let root = JsonClient::new(&url).with_token(token.as_deref());
    let large = json!({"key": bytes("k"), "value": bytes(&"v".repeat(400_000))});
    root.ok("Put", large.clone()).await;
    let mut watches = Vec::from_iter((0..10).map(|_| root.open("Watch", watch("k"))));
    for stream in &mut watches {
        assert_eq!(stream.next().await.unwrap()["created"], true);
    }
    let token = token.as_deref();
    assert_eq!(
        post(address, "kv/put", token, &large.to_string()).await.0,
        200
    );
    let create = watch("k").to_string();
    assert!(
        post(address, "watch", token, &create)
            .await
            .1
            .contains("created")
    );
    for path in ["/readyz", "/metrics"] {
        assert_eq!(get(address, path).await.0, 200, "{path}");
    }
    JsonClient::new(&url)
        .ok("/grpc.health.v1.Health/Check", json!({}))
        .await;
}

#[tokio::test]
async fn silent_calls_without_credentials_take_nothing_from_users() {
    let keys = Authority::new("keys");
    let jwt = format!(
        "--auth-token=jwt,sign-method=ES256,priv-key={}",
        keys.path("server.key")
    );
    for tokens in ["--auth-token=simple", &jwt] {
        let (server, anonymous) =
            start(&[tokens, "--max-open-streams=32", "--max-inflight-calls=32"]);
        anonymous.enable_auth().await;
        let flood = |method| {
            let mut client = RawClient::connect(server.client_address());
            client.start_all(&RawCall::without_body(method), 20);
            client
        };
        let methods = [
            "Watch/Watch",
            "Lease/LeaseKeepAlive",
            "/grpc.health.v1.Health/Watch",
            "/v3lockpb.Lock/Lock",
            "KV/Put",
            "Auth/Authenticate",
        ];
        let mut silent = Vec::from_iter(methods.repeat(12).into_iter().map(flood));
        let last = silent.last_mut().unwrap();
        last.run_until(|it| it.rejected >= 16);
        assert_root_is_served(&server).await;
    }
}

#[tokio::test]
async fn streams_with_a_bad_token_or_through_the_gateway_take_nothing_from_users() {
    let (server, anonymous) = start(&["--max-open-streams=32"]);
    let root = anonymous.enable_auth().await;
    root.add_user("alice").await;
    let mut deleted = Vec::new();
    for _ in 0..16 {
        let alice = JsonClient::new(&server.client_url()).log_in("alice").await;
        alice.ok("Status", json!({})).await;
        deleted.push(alice);
    }
    root.ok("UserDelete", json!({"name": "alice"})).await;
    let mut streams = Vec::new();
    for alice in deleted.iter().flat_map(|it| [it; 4]) {
        let mut stream = alice.open("Watch", watch("k"));
        let reason = &stream.next().await.unwrap()["cancel_reason"];
        assert!(reason.as_str().unwrap().ends_with("invalid auth token"));
        streams.push(stream);
    }
    let create = watch("k").to_string();
    let open = |_| send(server.client_address(), "POST /v3/watch", &[], &create);
    let responses = join_all((0..40).map(open)).await;
    assert!(responses.iter().all(|it| it.status == 200));
    assert_root_is_served(&server).await;
}

/// The client has to learn that it must log in again, however large its request is.
#[tokio::test]
async fn a_large_request_without_a_user_is_denied_before_it_is_decoded() {
    let (_server, anonymous) = start(&[]);
    anonymous.enable_auth().await;
    let without_key = |length| json!({"value": bytes(&"v".repeat(length))});
    let small = anonymous.call("Put", without_key(1)).await.unwrap_err();
    assert!(small.ends_with("key is not provided"), "{small}");
    for (token, expected) in [(None, NO_USER), (Some("bad"), BAD_TOKEN)] {
        let large = anonymous
            .with_token(token)
            .call("Put", without_key(100_000))
            .await;
        assert_eq!(large.unwrap_err(), expected);
    }
    assert_eq!(
        anonymous.call("Range", key("k")).await.unwrap_err(),
        NO_USER
    );
}

#[tokio::test]
async fn a_login_does_not_wait_for_all_guesses_of_another_connection() {
    let (server, anonymous) = start(&["--bcrypt-cost=8"]);
    anonymous.enable_auth().await;
    let mut guesser = RawClient::connect(server.client_address());
    guesser.open_windows();
    for number in 0..300 {
        let guess = AuthenticateRequest {
            name: "root".into(),
            password: format!("guess-{number}"),
        };
        guesser.start(&RawCall::grpc("Auth/Authenticate", &guess));
    }
    guesser.run_until(|it| it.rejected > 0);
    anonymous.ok("Authenticate", credentials("root")).await;
    guesser.ping();
    assert!(guesser.open_calls() > 100, "{}", guesser.open_calls());
}
