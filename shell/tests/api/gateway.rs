//! Features of the JSON gateway that go beyond etcd's. The differential test covers the rest.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::{get, post, reply, send};
use metastore_test_support::json_client::{bytes, key, start, watch};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocket};

/// Sends the beginning of a request, and reads up to the first line that begins like this.
fn exchange(address: SocketAddr, request: &str, last: &str) -> (TcpStream, String) {
    let mut socket = TcpStream::connect(address).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    socket.write_all(request.as_bytes()).unwrap();
    let (mut reader, mut text) = (BufReader::with_capacity(1, socket), String::new());
    while !text.contains(&format!("\n{last}")) {
        assert_ne!(reader.read_line(&mut text).unwrap(), 0, "{text}");
    }
    (reader.into_inner(), text)
}

/// etcd 3.7.4 rejects padded base64 unless the number of its line breaks is a multiple of four.
#[tokio::test]
async fn base64_may_have_line_breaks() {
    let (server, client) = start(&[]);
    post(
        server.client_address(),
        "kv/put",
        None,
        r#"{"key":"YWJj\nZA=="}"#,
    )
    .await;
    assert_eq!(client.ok("Range", key("abcd")).await["count"], "1");
}

/// etcd 3.7.4 takes the name for EQUAL.
#[tokio::test]
async fn an_unknown_enum_name_is_an_error() {
    let (server, _) = start(&[]);
    let (status, text) = post(
        server.client_address(),
        "kv/txn",
        None,
        r#"{"compare":[{"key":"YQ==","result":"NOTEQUAL"}]}"#,
    )
    .await;
    assert!(
        status == 400 && text.contains("result must be one of EQUAL, GREATER, LESS, NOT_EQUAL"),
        "{text}"
    );
}

#[tokio::test]
async fn watches_answer_while_their_request_is_open_and_end_with_their_client() {
    let (server, anonymous) = start(&[]);
    let (address, root) = (server.client_address(), anonymous.enable_auth().await);
    let (token, create) = (root.token.as_deref().unwrap(), watch("k").to_string());
    let head = format!(
        "POST /v3/watch HTTP/1.1\r\nAuthorization: {token}\r\nTransfer-Encoding: chunked\r\n\r\n"
    );
    let (open, text) = exchange(
        address,
        &format!("{head}{:x}\r\n{create}\r\n", create.len()),
        "{",
    );
    assert!(text.ends_with("\"created\":true}}\n"), "{text}");
    for place in [
        "Authorization: ",
        "Sec-WebSocket-Protocol: Bearer, ",
        "Cookie: a=b; token=",
        "Other: ",
    ] {
        // Key and answer are the example of RFC 6455.
        let upgrade = format!(
            "GET /v3/watch HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{place}{token}\r\n\r\n"
        );
        let (socket, head) = exchange(address, &upgrade, "\r\n");
        assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
        let mut socket = WebSocket::from_raw_socket(socket, Role::Client, None);
        socket.send(create.as_str().into()).unwrap();
        let mut next = || reply(socket.read().unwrap().to_text().unwrap()).unwrap();
        assert_eq!(next()["canceled"] == true, place == "Other: ");
        if place != "Other: " {
            root.ok("Put", key("k")).await;
            assert_eq!(next()["events"][0]["kv"]["key"], bytes("k"));
        }
    }
    drop(open);
    let ended = r#"grpc_code="Canceled",grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 5"#;
    eventually("all five have ended", async || {
        get(address, "/metrics")
            .await
            .1
            .find(ended)
            .ok_or("no".into())
    })
    .await;
}

#[tokio::test]
async fn only_listed_origins_and_hosts_are_served() {
    let (server, _) = start(&[
        "--cors=https://app.example,http://old.example:80",
        "--host-whitelist=localhost,127.0.0.1",
    ]);
    for (header, status, is_readable) in [
        (("origin", "https://app.example"), 200, true),
        (("origin", "http://old.example"), 200, true),
        (("origin", "https://app.example:8443"), 403, false),
        (("host", "127.0.0.1:1"), 200, false),
        (("host", "other.example"), 421, false),
    ] {
        let response = send(
            server.client_address(),
            "POST /v3/kv/put",
            &[header],
            &key("k").to_string(),
        )
        .await;
        let allowed = response
            .headers
            .get("access-control-allow-origin")
            .map(|it| it.to_str().unwrap());
        assert_eq!(
            (response.status, allowed),
            (status, is_readable.then_some(header.1)),
            "{header:?}"
        );
    }
    let (server, _) = start(&["--enable-grpc-gateway=false"]);
    assert_eq!(
        post(server.client_address(), "kv/put", None, "").await,
        (404, "404 page not found\n".into())
    );
}

#[tokio::test]
async fn probes_answer_while_clients_have_used_up_the_calls() {
    let (server, _) = start(&["--max-inflight-calls=2"]);
    let (address, mut held) = (server.client_address(), Vec::new());
    let without_body =
        "POST /v3/kv/put HTTP/1.1\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n";
    while held
        .last()
        .is_none_or(|(_, head): &(_, String)| !head.contains("429"))
    {
        assert!(held.len() < 4, "{held:?}");
        held.push(exchange(address, without_body, "\r\n"));
    }
    for path in ["/health", "/livez", "/readyz", "/metrics", "/version"] {
        assert_eq!(get(address, path).await.0, 200, "{path}");
    }
}

/// Returns the body of a response that must be a single chunk.
fn only_chunk(socket: &mut BufReader<TcpStream>, path: &str, request: &Value) -> Value {
    let request = request.to_string();
    let head = format!(
        "POST /v3/{path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n",
        request.len()
    );
    socket
        .get_mut()
        .write_all((head + &request).as_bytes())
        .unwrap();
    let mut lines = socket.lines().map(|it| it.unwrap());
    let head = Vec::from_iter(lines.by_ref().take_while(|it| !it.is_empty()));
    assert!(
        head.contains(&"Transfer-Encoding: chunked".into()),
        "{head:?}"
    );
    let [length, body, last, end] = [(); 4].map(|()| lines.next().unwrap());
    assert_eq!(
        (length.to_lowercase(), &*last, &*end),
        (format!("{:x}", body.len()), "0", "")
    );
    serde_json::from_str(&body).unwrap()
}

/// Perl's Net::Etcd takes the first chunk for the whole response. With a `Content-Length`, AnyEvent::HTTP 2.25 gives it only
/// the first 2 KiB.
#[tokio::test]
async fn a_long_response_is_one_chunk_wherever_its_values_are() {
    for flags in [&[][..], &["--value-memory-bytes=0"]] {
        let (server, client) = start(flags);
        client.ok("LeaseGrant", json!({"ID": 7, "TTL": 600})).await;
        for number in 0..300 {
            let (name, value) = (format!("k{number:0200}"), "v".repeat(5_000 + number));
            let put = json!({"key": bytes(&name), "value": bytes(&value), "lease": 7});
            client.ok("Put", put).await;
        }
        client.ok("Defragment", json!({})).await;
        let socket = &mut BufReader::new(TcpStream::connect(server.client_address()).unwrap());
        let count = |list: &Value| list.as_array().unwrap().len();
        for limit in [1, 10, 300] {
            let range = json!({"key": bytes("k"), "range_end": bytes("l"), "limit": limit});
            let found = only_chunk(socket, "kv/range", &range);
            assert_eq!(found["kvs"], client.ok("Range", range.clone()).await["kvs"]);
            let txn = only_chunk(
                socket,
                "kv/txn",
                &json!({"success": [{"request_range": range}]}),
            );
            assert_eq!(count(&txn["responses"][0]["response_range"]["kvs"]), limit);
        }
        let lease = only_chunk(socket, "lease/timetolive", &json!({"ID": 7, "keys": true}));
        assert_eq!(count(&lease["keys"]), 300);
        let delete = json!({"key": bytes("k"), "range_end": bytes("l"), "prev_kv": true});
        assert_eq!(
            count(&only_chunk(socket, "kv/deleterange", &delete)["prev_kvs"]),
            300
        );
    }
}

/// Go's `bufio.Scanner` and Python's `asyncio` take no longer lines by default.
#[tokio::test]
async fn the_lines_of_a_snapshot_are_shorter_than_64_kib_as_in_etcd() {
    let (server, client) = start(&[]);
    let put = json!({"key": bytes("k"), "value": bytes(&"v".repeat(700_000))});
    client.ok("Put", put).await;
    let mut response = send(
        server.client_address(),
        "POST /v3/maintenance/snapshot",
        &[],
        "{}",
    )
    .await;
    let text = response.read(false).await;
    let longest = text.lines().map(str::len).max();
    assert!(
        text.len() > 700_000 && longest < Some(64 << 10),
        "{longest:?}"
    );
}

/// As observed on etcd 3.5.37. etcd 3.6 has renamed the fields of errors, and rejects such a compare.
#[tokio::test]
async fn clients_of_etcd_3_5_find_their_error_fields_and_may_send_every_target_of_a_compare() {
    let (server, client) = start(&[]);
    let call = async |path, body| {
        let text = post(server.client_address(), path, None, body).await.1;
        serde_json::from_str::<Value>(&text).unwrap()
    };
    client.ok("Put", key("a")).await;
    let all_targets = r#"{"compare":[{"key":"YQ==","target":"MOD","version":0,"mod_revision":2,"value":"","lease":"0"}]}"#;
    assert_eq!(call("kv/txn", all_targets).await["succeeded"], true);
    let message = "etcdserver: key is not provided";
    let expected = json!({"code": 3, "message": message, "error": message});
    assert_eq!(call("kv/put", "{}").await, expected);
    client.enable_auth().await;
    let error = &call("maintenance/snapshot", "{}").await["error"];
    assert_eq!(error["grpc_code"], error["code"]);
    assert!(
        error["http_code"].is_u64() && error["http_status"].is_string(),
        "{error}"
    );
}
