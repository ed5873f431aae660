//! HTTP/2 on a client port: protocol conformance, keepalive, and equal responses from the direct path and from tonic.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, Request, request};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use metastore_test_support::certificates::Authority;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client;
use metastore_test_support::raw_client::{RawCall, RawClient};
use metastore_test_support::server_process::{ServerProcess, free_ports, spawn};
use prost::Message;

fn started(flags: &[&str]) -> ServerProcess {
    let mut server = ServerProcess::metastore(flags);
    server.start();
    server
}

async fn connect(server: &ServerProcess) -> SendRequest<Bytes> {
    let socket = tokio::net::TcpStream::connect(server.client_address())
        .await
        .unwrap();
    socket.set_nodelay(true).unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Sends a request with these DATA frames at once. Returns the headers, the body and the trailers of the response.
async fn exchange(
    client: &mut SendRequest<Bytes>,
    request: request::Builder,
    frames: &[&[u8]],
) -> (HeaderMap, Vec<u8>, Option<HeaderMap>) {
    let (response, mut stream) = client
        .send_request(request.body(()).unwrap(), frames.is_empty())
        .unwrap();
    for (number, frame) in (1..).zip(frames) {
        stream
            .send_data(frame.to_vec().into(), number == frames.len())
            .unwrap();
    }
    let ((head, mut body), mut bytes) = (response.await.unwrap().into_parts(), Vec::new());
    if body.is_end_stream() {
        return (head.headers, bytes, None);
    }
    while let Some(data) = body.data().await.transpose().unwrap() {
        body.flow_control().release_capacity(data.len()).unwrap();
        bytes.extend(data);
    }
    (head.headers, bytes, body.trailers().await.unwrap())
}

fn framed(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap();
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat()
}

/// Methods, bodies and codes of calls that change nothing.
fn repeatable_calls() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let range = |key: &str, revision| RangeRequest {
        key: key.into(),
        revision,
        ..RangeRequest::default()
    };
    let txn = |key| TxnRequest {
        success: vec![RequestOp {
            request: Some(Op::RequestRange(range(key, 0))),
        }],
        ..TxnRequest::default()
    };
    let get = framed(&range("small", 0));
    vec![
        ("Range", get.clone(), "0"),
        ("Range", framed(&range("large", 0)), "0"),
        ("Range", framed(&range("missing", 0)), "0"),
        ("Range", framed(&range("", 0)), "3"),
        ("Range", framed(&range("small", 99)), "11"),
        ("Range", get.repeat(2), "0"),
        ("Range", get[..8].to_vec(), "13"),
        ("Range", [&[1], &get[1..]].concat(), "13"),
        ("Txn", framed(&txn("small")), "0"),
        ("Txn", framed(&txn("large")), "0"),
        ("Put", vec![0, 0, 0, 0, 2, 0x0a, 9], "13"),
        (
            "Put",
            framed(&PutRequest {
                key: "k".into(),
                lease: 7,
                ..PutRequest::default()
            }),
            "5",
        ),
        (
            "DeleteRange",
            framed(&DeleteRangeRequest {
                key: "missing".into(),
                ..DeleteRangeRequest::default()
            }),
            "0",
        ),
    ]
}

/// The counters of the KV service, and those of bytes.
async fn counters(client: &mut SendRequest<Bytes>) -> Vec<u64> {
    let (_, page, _) = exchange(client, Request::get("http://localhost/metrics"), &[]).await;
    let page = String::from_utf8(page).unwrap();
    let lines = page
        .lines()
        .filter(|it| it.contains("etcdserverpb.KV") || it.starts_with("etcd_network_client_grpc"));
    lines
        .map(|it| it.rsplit(' ').next().unwrap().parse().unwrap())
        .collect()
}

/// A message in two frames goes through tonic.
#[tokio::test]
async fn a_call_is_answered_and_counted_alike_however_its_request_is_framed() {
    let server = started(&[]);
    for (key, bytes) in [("small", 10), ("large", 300_000)] {
        let put = PutRequest {
            key: key.into(),
            value: vec![7; bytes],
            ..PutRequest::default()
        };
        server.connect().await.kv.put(put).await.unwrap();
    }
    let client = &mut connect(&server).await;
    for (method, body, code) in repeatable_calls() {
        let mut results = Vec::new();
        for frames in [&[&body[..]][..], &[&body, &[]], &[&body[..3], &body[3..]]] {
            let request = Request::post(format!("http://localhost/etcdserverpb.KV/{method}"))
                .header("content-type", "application/grpc");
            let before = counters(client).await;
            let response = exchange(client, request, frames).await;
            assert_eq!(
                response.2.as_ref().unwrap_or(&response.0)["grpc-status"],
                code,
                "{body:?}"
            );
            let counted: Vec<_> = counters(client)
                .await
                .iter()
                .zip(before)
                .map(|(now, then)| now - then)
                .collect();
            assert!(counted.contains(&1));
            results.push((response, counted));
        }
        assert_eq!(results[0], results[1], "{body:?}");
        assert_eq!(results[0], results[2], "{body:?}");
    }
}

#[tokio::test]
async fn a_call_that_is_given_up_before_its_request_counts_as_cancelled() {
    let server = started(&[]);
    let mut client = RawClient::connect(server.client_address());
    client.start_all(&RawCall::without_body("KV/Put"), 2);
    client.cancel_oldest(1);
    drop(client);
    let line =
        r#""Canceled",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 2"#;
    eventually("both are counted", async || {
        let (_, page) = http_client::get(server.client_address(), "/metrics").await;
        page.contains(line).then_some(()).ok_or("no line".into())
    })
    .await;
}

#[tokio::test]
async fn plain_http_has_a_date_and_a_length_and_head_has_no_body() {
    let server = started(&[]);
    let client = &mut connect(&server).await;
    let (headers, body, _) = exchange(client, Request::get("http://localhost/version"), &[]).await;
    assert_eq!(headers["content-length"], body.len().to_string());
    assert!(headers["date"].as_bytes().ends_with(b" GMT"));
    let (_, body, _) = exchange(client, Request::head("http://localhost/metrics"), &[]).await;
    assert_eq!(body, b"");
    let put = Request::post("http://localhost/v3/kv/put");
    let (_, body, _) = exchange(client, put, &[br#"{"key":"#, br#""aw=="}"#]).await;
    assert!(
        String::from_utf8(body)
            .unwrap()
            .contains(r#""revision":"2""#)
    );
}

fn fields(prefix: &str, count: usize) -> impl Iterator<Item = (String, &'static str)> {
    (0..count).map(move |number| (format!("{prefix}{number}"), "v"))
}

#[tokio::test]
async fn a_hundred_header_fields_are_served_and_a_thousand_are_refused() {
    let metrics = SocketAddr::from(([127, 0, 0, 1], free_ports()[0]));
    let server = started(&[&format!("--listen-metrics-urls=http://{metrics}")]);
    let (client, address) = (&mut connect(&server).await, server.client_address());
    let get = framed(&RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    });
    for (count, code, status) in [(100, "0", 200), (1000, "8", 431)] {
        let request = |path| {
            let request = Request::post(format!("http://localhost{path}"));
            fields("grpc-metadata-", count)
                .fold(request, |it, (name, value)| it.header(name, value))
        };
        for frames in [&[&get[..]][..], &[&get[..3], &get[3..]]] {
            let call = request("/etcdserverpb.KV/Range").header("content-type", "application/grpc");
            let (headers, _, trailers) = exchange(client, call, frames).await;
            assert_eq!(trailers.unwrap_or(headers)["grpc-status"], code);
        }
        let gateway = request("/v3/maintenance/status").body(()).unwrap();
        let (response, _) = client.send_request(gateway, true).unwrap();
        assert_eq!(response.await.unwrap().status(), status);
        let fields = Vec::from_iter(fields("grpc-metadata-", count));
        let mut fields = Vec::from_iter(fields.iter().map(|(name, value)| (&**name, *value)));
        for (address, line) in [
            (address, "POST /v3/maintenance/status"),
            (metrics, "GET /health"),
        ] {
            let response = http_client::send(address, line, &fields, "").await;
            assert_eq!(response.status, status, "{line}");
        }
        fields.extend([
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "a2V5"),
        ]);
        let upgrade = http_client::send(address, "GET /v3/watch", &fields, "").await;
        assert_eq!(upgrade.status, if status == 200 { 101 } else { status });
    }
}

#[tokio::test]
async fn a_hundred_trailer_fields_are_served_and_a_thousand_close_the_connection() {
    let server = started(&[]);
    for (count, is_served) in [(100, true), (1000, false)] {
        let request = Request::post("http://localhost/etcdserverpb.Maintenance/Status")
            .header("content-type", "application/grpc");
        let mut client = connect(&server).await;
        let (response, mut stream) = client
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        let trailers =
            fields("t", count).map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        stream.send_data(vec![0; 5].into(), false).unwrap();
        stream.send_trailers(trailers.collect()).unwrap();
        assert_eq!(response.await.is_ok(), is_served, "{count}");
    }
}

#[tokio::test]
async fn grpc_needs_http2_and_obeys_cors() {
    let server = started(&["--cors=https://listed.example:443"]);
    let put = framed(&PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    });
    let (headers, body) = (
        [("content-type", "application/grpc")],
        str::from_utf8(&put).unwrap(),
    );
    let line = "POST /etcdserverpb.KV/Put";
    let response = http_client::send(server.client_address(), line, &headers, body).await;
    assert_eq!(response.status, 404);
    for (origin, code) in [
        ("https://listed.example", "0"),
        ("https://other.example", "7"),
    ] {
        let request = Request::post("http://localhost/etcdserverpb.KV/Put")
            .header("content-type", "application/grpc")
            .header("origin", origin);
        let (headers, _, trailers) = exchange(&mut connect(&server).await, request, &[&put]).await;
        assert_eq!(trailers.unwrap_or(headers)["grpc-status"], code);
    }
}

#[test]
fn a_flood_of_reset_streams_closes_its_connection_and_ordinary_cancellations_do_not() {
    let server = started(&[]);
    let calls = [
        RawCall::without_body("Watch/Watch"),
        RawCall::grpc("KV/Range", &RangeRequest::default()),
    ];
    for call in calls {
        let mut flood = RawClient::connect(server.client_address());
        (0..3000).for_each(|_| flood.start_and_cancel(&call));
        let start = Instant::now();
        while flood.exchange().is_ok() {
            assert!(start.elapsed().as_secs() < 20, "the flood is tolerated");
        }
    }
    let mut client = RawClient::connect(server.client_address());
    for method in ["Watch/Watch", "/v3lockpb.Lock/Lock"] {
        client.start_all(&RawCall::without_body(method), 3000);
        thread::sleep(Duration::from_millis(30));
        client.cancel_oldest(client.open_calls());
    }
    client.ping();
    assert_eq!(client.goaway, None);
}

#[test]
fn the_protocol_is_told_also_if_it_comes_byte_by_byte() {
    let server = started(&[]);
    // The fourth byte of the answer is that of "HTTP/1.1", or the type of a SETTINGS frame.
    for (first, expected) in [
        ("POST / HTTP/1.1\r\n\r\n", b'P'),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 4),
    ] {
        let (mut socket, mut answer) =
            (TcpStream::connect(server.client_address()).unwrap(), [0; 4]);
        socket.set_nodelay(true).unwrap();
        for byte in first.bytes() {
            socket.write_all(&[byte]).unwrap();
            thread::sleep(Duration::from_millis(2));
        }
        socket.read_exact(&mut answer).unwrap();
        assert_eq!(answer[3], expected);
    }
}

#[test]
fn a_connection_is_closed_only_if_its_client_answers_no_ping() {
    let server = started(&[
        "--grpc-keepalive-interval=1s",
        "--grpc-keepalive-timeout=2s",
    ]);
    let [mut awake, mut asleep] = [(); 2].map(|()| RawClient::connect(server.client_address()));
    let start = Instant::now();
    awake.run_until(|_| start.elapsed() > Duration::from_secs(6));
    awake.ping();
    assert!((0..10).any(|_| asleep.exchange().is_err()));
}

#[test]
#[ignore = "needs `cargo x h2spec`"]
fn h2spec_passes_with_and_without_tls() {
    // With the default, the budget of calls ends streams before one too many is open.
    let limit = ["--max-concurrent-streams=100"];
    let (ca, mut secure) = (Authority::new("ca"), ServerProcess::metastore(&limit));
    let flags = ca.flags().into_iter().filter(|it| it.contains("server."));
    secure.use_tls(&flags.collect::<Vec<_>>());
    secure.start();
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/h2spec/h2spec");
    for (server, tls) in [(started(&limit), "--tls=false"), (secure, "--tls")] {
        let port = format!("--port={}", gathering_proxy(server.client_address()));
        let passes = |_| {
            let output = spawn(
                Command::new(&program)
                    .args([&port, tls, "--insecure", "--strict", "--path=/version"])
                    .stdout(Stdio::piped()),
            );
            let report =
                String::from_utf8(output.unwrap().wait_with_output().unwrap().stdout).unwrap();
            let failures = report.split_once("Failures:").map_or(&*report, |it| it.1);
            println!("{tls}: {failures}");
            // The port has HTTP/1, too, which answers anything else than the preface.
            failures.contains("Sends invalid connection preface")
                && failures.contains("146 tests, 145 passed")
        };
        // A busy machine may pause h2spec for longer than the proxy waits.
        assert!((0..3).any(passes));
    }
}

/// The port of a proxy that passes on together what a client writes within a moment. Several cases of h2spec 2.2.1
/// send a request and then a wrong frame, and fail if the server has rightly answered in between.
fn gathering_proxy(server: SocketAddr) -> u16 {
    fn forward(mut from: &TcpStream, mut to: &TcpStream, pause: Duration) {
        let mut bytes = vec![0; 1 << 16];
        let _ = to.set_nodelay(true);
        while from.peek(&mut bytes).is_ok_and(|it| it > 0) {
            thread::sleep(pause);
            let _ = from
                .read(&mut bytes)
                .and_then(|count| to.write_all(&bytes[..count]));
        }
        let _ = to.shutdown(Shutdown::Write);
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(server).unwrap();
            thread::spawn(move || {
                thread::scope(|scope| {
                    scope.spawn(|| forward(&server, &client, Duration::ZERO));
                    forward(&client, &server, Duration::from_millis(15));
                })
            });
        }
    });
    port
}
