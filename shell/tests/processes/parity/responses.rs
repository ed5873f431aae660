//! Details of responses that scripts and dashboards rely on.

use std::io::{Read, Write};
use std::net::TcpStream;

use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client;
use metastore_test_support::json_client::{JsonClient, bytes, key};
use serde_json::json;

use super::*;

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_status_has_a_size_in_use_and_alarms_in_the_text_format_of_protobuf() {
    for program in both() {
        let server = started(&program, &[]);
        let client = JsonClient::new(&server.client_url());
        client
            .ok("Alarm", json!({"action": "ACTIVATE", "alarm": "NOSPACE"}))
            .await;
        let status = client.ok("Status", json!({})).await;
        assert!(status["dbSizeInUse"].is_string(), "{status}");
        assert_eq!(
            status["errors"][0].as_str().unwrap().trim(),
            "alarm:NOSPACE"
        );
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_put_of_any_size_that_is_refused_for_space_raises_the_alarm() {
    for (program, puts) in both().into_iter().flat_map(|it| [(it.clone(), 3), (it, 0)]) {
        let server = started(&program, &["--quota-backend-bytes=1000000"]);
        let client = JsonClient::new(&server.client_url());
        let put = async |size| {
            client
                .call(
                    "Put",
                    json!({"key": bytes("k"), "value": bytes(&"v".repeat(size))}),
                )
                .await
        };
        for _ in 0..puts {
            put(50_000).await.unwrap();
        }
        // etcd counts a put only when it commits its batch, up to 100 ms after the response.
        eventually("the puts count against the quota", async || {
            let status = client.ok("Status", json!({})).await;
            let size = status["dbSize"]
                .as_str()
                .map_or(0, |it| it.parse().unwrap());
            (size >= 50_000 * puts)
                .then_some(())
                .ok_or(status.to_string())
        })
        .await;
        let error = put(1_000_000 - 40_000 * puts).await.unwrap_err();
        assert!(error.contains("database space exceeded"), "{error}");
        assert_eq!(
            client.ok("Alarm", json!({})).await["alarms"][0]["alarm"],
            "NOSPACE"
        );
        // Unlike etcd, MetaStore goes on while the store is not nearly full.
        assert_eq!(
            client.call("Put", key("small")).await.is_ok(),
            program != etcd()
        );
    }
}

/// Whether etcd denies a range that has a permission between its end and its key depends on its interval tree.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_range_that_ends_below_its_key_is_denied_wherever_etcd_denies_it() {
    let servers = both().map(|it| started(&it, &["--bcrypt-cost=4"]));
    let mut clients = Vec::new();
    for client in servers.iter().map(|it| JsonClient::new(&it.client_url())) {
        client.add_user("app").await;
        for (from, to) in [("b", "d"), ("d", "f"), ("h", "j"), ("k", ""), ("m", "p")] {
            client.grant("app", "READWRITE", from, to).await;
        }
        client.enable_auth().await;
        clients.push(client.log_in("app").await);
    }
    let mut denied_inside = 0;
    for (start, end) in ('a'..='q').flat_map(|start| ('a'..start).map(move |end| (start, end))) {
        for method in ["Range", "DeleteRange"] {
            let request =
                json!({"key": bytes(&start.to_string()), "range_end": bytes(&end.to_string())});
            let theirs = clients[0].call(method, request.clone()).await.is_ok();
            let ours = clients[1].call(method, request).await.is_ok();
            let has_one_between = [('b', 'd'), ('d', 'f'), ('h', 'j'), ('k', 'l')]
                .iter()
                .any(|it| end <= it.0 && it.1 <= start);
            assert_eq!(ours, theirs && !has_one_between, "{method} {start} {end}");
            denied_inside += usize::from(!theirs && "bcdehikmno".contains(start));
        }
    }
    assert!(denied_inside > 0);
}

#[test]
#[ignore = "needs etcd"]
fn the_names_of_http1_headers_are_canonical() {
    for program in both() {
        let server = started(&program, &[]);
        let (mut socket, mut response) = (
            TcpStream::connect(server.client_address()).unwrap(),
            String::new(),
        );
        socket
            .write_all(
                b"POST /v3/maintenance/status HTTP/1.1\r\nHost: m\r\nConnection: close\r\n\r\n",
            )
            .unwrap();
        socket.read_to_string(&mut response).unwrap();
        for name in [
            "Content-Type",
            "Date",
            "Access-Control-Allow-Origin",
            "Grpc-Metadata-Content-Type",
        ] {
            assert!(response.contains(&format!("\r\n{name}: ")), "{response}");
        }
    }
}

/// etcd ignores the value, so `"result": "1"` compares for equality there. No answer would be safe here.
#[tokio::test]
async fn an_enum_given_as_a_quoted_number_is_refused() {
    let server = started(&program_under_test(), &[]);
    for (result, status) in [(json!("1"), 400), (json!(1), 200), (json!("GREATER"), 200)] {
        let body = json!({"compare": [{"key": "aw==", "result": result}]}).to_string();
        let response =
            http_client::send(server.client_address(), "POST /v3/kv/txn", &[], &body).await;
        assert_eq!(response.status, status);
    }
}
