//! The HTTP endpoints, and the port that serves each.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    time::Duration,
};

use metastore_proto::etcdserverpb::StatusRequest;
use metastore_test_support::{
    cluster::{put, status_text},
    connection::{Connection, single_threaded_runtime},
    server_process::{ServerProcess, free_ports},
};

/// Status code, content type and body of a response.
#[derive(Debug, PartialEq)]
struct Response {
    code: u16,
    kind: String,
    body: String,
}

impl Response {
    fn of(code: u16, kind: &str, body: &str) -> Self {
        Self {
            code,
            kind: kind.to_owned(),
            body: body.to_owned(),
        }
    }
}

/// Sends a `GET` over a plain socket.
fn get(address: SocketAddr, path: &str) -> Response {
    let mut stream = TcpStream::connect(address).expect("a ready server");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("a request");
    let mut response = String::new();
    stream
        .read_to_string(&mut response)
        .expect("a response in time");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    let mut lines = head.lines();
    let code = lines
        .next()
        .and_then(|line| line.strip_prefix("HTTP/1.1 "))
        .and_then(|line| line.get(..3)?.parse().ok());
    let mut headers = lines.filter_map(|line| line.split_once(": "));
    let kind = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    Response::of(
        code.unwrap_or_else(|| panic!("no status: {response}")),
        kind.map_or("", |(_, kind)| kind),
        body,
    )
}

/// Calls a gRPC method; returns the client's error if gRPC is not served here.
async fn call(address: SocketAddr) -> Result<(), String> {
    let mut connection = Connection::open(address).await?;
    let status = connection.maintenance.status(StatusRequest {}).await;
    status.map(drop).map_err(status_text)
}

/// gRPC clients read a plain 404 as `Unimplemented`.
fn is_not_there(response: &Result<(), String>) -> bool {
    let reported = response.as_ref().err();
    reported.is_some_and(|reported| reported.starts_with("Unimplemented: "))
}

fn healthy() -> Response {
    Response::of(
        200,
        "text/plain; charset=utf-8",
        r#"{"health":"true","reason":""}"#,
    )
}

fn version() -> Response {
    Response::of(
        200,
        "application/json",
        r#"{"etcdserver":"3.7.0","etcdcluster":"3.7.0","storage":"3.7.0"}"#,
    )
}

fn not_found() -> Response {
    Response::of(404, "text/plain; charset=utf-8", "404 page not found\n")
}

#[test]
fn one_port_serves_grpc_and_http() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    let address = server.client_address();
    assert_eq!(get(address, "/health"), healthy());
    assert_eq!(get(address, "/health?serializable=true"), healthy());
    assert_eq!(get(address, "/version"), version());
    assert_eq!(get(address, "/other"), not_found());
    single_threaded_runtime().block_on(async {
        call(address).await.expect("gRPC is served");
    });
}

#[test]
fn separate_listeners_serve_only_their_protocol() {
    let [http, health] = free_ports().map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let mut server = ServerProcess::metastore(&[
        &format!("--listen-client-http-urls=http://{http}"),
        &format!("--listen-metrics-urls=http://{health}"),
    ]);
    server.spawn();
    server.wait_until_ready();
    let grpc = server.client_address();
    assert_eq!(get(http, "/health"), healthy());
    assert_eq!(get(http, "/version"), version());
    assert_eq!(get(health, "/health"), healthy());
    assert_eq!(get(health, "/version"), not_found());
    for path in ["/health", "/version"] {
        assert_eq!(get(grpc, path), Response::of(404, "", ""), "{path}");
    }
    single_threaded_runtime().block_on(async {
        put(&server, "k", "v").await.expect("gRPC is served");
        let response = call(http).await;
        assert!(is_not_there(&response), "{response:?}");
        // This port does not speak HTTP/2.
        assert!(call(health).await.is_err());
    });
    server.stop();
    let log = server.stderr();
    let listeners = log.matches("ready to serve client requests").count();
    assert_eq!(listeners, 2, "of clients, there are two: {log}");
}

const TIMEOUT: Duration = Duration::from_secs(10);
