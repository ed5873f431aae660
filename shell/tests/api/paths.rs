//! The direct path, tonic and the JSON gateway give the same answers to the same requests.

use metastore_server::methods::METHODS;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::{reply, send};
use metastore_test_support::json_client::{JsonClient, Reply, bytes, key, start};
use metastore_test_support::server_process::ServerProcess;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug)]
enum Path {
    /// A small uncompressed request.
    Direct,
    /// A compressed request, which the direct path does not take.
    Tonic,
    Gateway,
}

/// A response without the ids of its server, and the `metastore-space` metadata.
type Outcome = (Reply, Option<String>);

async fn call(
    path: Path,
    server: &ServerProcess,
    client: &JsonClient,
    name: &str,
    request: Value,
) -> Outcome {
    let (mut response, space) = match path {
        Path::Direct | Path::Tonic => {
            let result = client
                .unary(name, request, matches!(path, Path::Tonic))
                .await;
            let space = result
                .as_ref()
                .err()
                .and_then(|it| it.metadata().as_ref().get("metastore-space").cloned());
            (
                result.map_err(|it| format!("{:?}: {}", it.code(), it.message())),
                space,
            )
        }
        Path::Gateway => {
            let method = METHODS
                .iter()
                .find(|it| it.path == format!("/etcdserverpb.KV/{name}"));
            let line = format!("POST /v3/{}", method.expect("a KV method").json_paths[0]);
            let token = client.token.as_deref().map(|it| ("authorization", it));
            let mut response = send(
                server.client_address(),
                &line,
                token.as_slice(),
                &request.to_string(),
            )
            .await;
            let space = response.headers.remove("grpc-metadata-metastore-space");
            (reply(&response.read(false).await), space)
        }
    };
    if let Ok(Value::Object(header)) = response.as_mut().map(|it| &mut it["header"]) {
        header.retain(|name, _| name == "revision");
    }
    (
        response,
        space.map(|it| it.to_str().expect("ASCII").to_owned()),
    )
}

/// Valid and invalid requests of each method that the direct path serves. Only the key `k` is granted to the reader.
fn requests() -> Vec<(&'static str, Value)> {
    let put = json!({"key": bytes("k"), "value": bytes("v"), "prev_kv": true});
    vec![
        ("Put", put.clone()),
        ("Put", key("")),
        ("Put", json!({"key": bytes("k"), "lease": 404})),
        ("Range", key("k")),
        (
            "Range",
            json!({"key": bytes("a"), "range_end": bytes("z"), "limit": 1}),
        ),
        ("Range", json!({"key": bytes("k"), "revision": 1000})),
        ("Txn", json!({"success": [{"request_range": key("k")}]})),
        (
            "Txn",
            json!({"success": [{"request_put": put}, {"request_range": key("k")}]}),
        ),
        (
            "Txn",
            json!({"success": [{"request_put": put}, {"request_put": put}]}),
        ),
        ("DeleteRange", json!({"key": bytes("k"), "prev_kv": true})),
    ]
}

/// Sends the requests as every kind of caller to a new server, before and after its store is full.
async fn transcript(path: Path) -> Vec<String> {
    let (server, anonymous) = start(&["--quota-backend-bytes=200000"]);
    anonymous.add_user("reader").await;
    anonymous.grant("reader", "READ", "k", "").await;
    let root = anonymous.enable_auth().await;
    let callers = [
        ("root", root.clone()),
        ("reader", anonymous.log_in("reader").await),
        ("bad token", anonymous.with_token(Some("bad"))),
        ("anonymous", anonymous),
    ];
    let mut lines = Vec::new();
    for is_full in [false, true] {
        if is_full {
            fill(&server, &root).await;
        }
        for (caller, client) in &callers {
            let new_key = (
                "Put",
                json!({"key": bytes("new"), "value": bytes(&"v".repeat(3000))}),
            );
            for (name, request) in requests().into_iter().chain([new_key]) {
                let outcome = call(path, &server, client, name, request).await;
                lines.push(format!("{caller}, full: {is_full}, {name}: {outcome:?}"));
            }
        }
    }
    lines
}

/// Raises NOSPACE, and waits until the server has found out what fills the store.
async fn fill(server: &ServerProcess, root: &JsonClient) {
    let put = |number: u32| json!({"key": bytes(&format!("/large/{number}")), "value": bytes(&"v".repeat(30_000))});
    let mut number = 0;
    while root.call("Put", put(number)).await.is_ok() {
        number += 1;
    }
    eventually("a report of the largest prefixes", async || {
        let (response, space) = call(Path::Gateway, server, root, "Put", put(number)).await;
        space.ok_or(format!("{response:?}"))
    })
    .await;
}

#[tokio::test]
async fn all_three_paths_give_the_same_responses_errors_and_metadata() {
    let expected = transcript(Path::Gateway).await;
    for part in [
        "Ok(",
        "PermissionDenied",
        "Unauthenticated",
        "user name is empty",
        "space exceeded",
        "under /large/",
    ] {
        assert!(expected.iter().any(|it| it.contains(part)), "no {part}");
    }
    for path in [Path::Direct, Path::Tonic] {
        for (line, expected) in transcript(path).await.iter().zip(&expected) {
            assert_eq!(line, expected, "{path:?} differs from the gateway");
        }
    }
}

#[tokio::test]
async fn the_gateway_reports_malformed_json_before_a_missing_permission() {
    let (server, anonymous) = start(&[]);
    anonymous.enable_auth().await;
    for (body, error) in [
        ("{", "InvalidArgument: "),
        ("{}", "InvalidArgument: etcdserver: user name is empty"),
    ] {
        let mut response = send(server.client_address(), "POST /v3/kv/compaction", &[], body).await;
        let found = reply(&response.read(false).await).expect_err("it is rejected");
        assert!(found.starts_with(error), "{found}");
        assert_eq!(found.contains("user name"), body == "{}", "{found}");
    }
}
