//! A plain HTTP/1.1 client that opens a new connection for each request.

use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{HeaderMap, Request};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::time::timeout;

use crate::json_client::Reply;

const LIMIT: Duration = Duration::from_secs(20);

pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    body: Incoming,
}

/// Sends a request, and returns once the response headers have arrived. `line` has the form `GET /path`.
pub async fn send(
    address: SocketAddr,
    line: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    let socket = tokio::net::TcpStream::connect(address)
        .await
        .expect("a listener");
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket))
        .await
        .expect("HTTP");
    tokio::spawn(connection);
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let host = headers
        .iter()
        .all(|it| it.0 != "host")
        .then_some(("host", "localhost"));
    let request = headers.iter().chain(&host).fold(
        Request::builder().method(method).uri(path),
        |it, (name, value)| it.header(*name, *value),
    );
    let response = timeout(
        LIMIT,
        sender.send_request(request.body(body.to_owned()).expect("a request")),
    )
    .await;
    let (head, body) = response.expect(line).expect(line).into_parts();
    HttpResponse {
        status: head.status.as_u16(),
        headers: head.headers,
        body,
    }
}

/// Sends a GET request, and returns the status code and the body.
pub async fn get(address: SocketAddr, path: &str) -> (u16, String) {
    let mut response = send(address, &format!("GET {path}"), &[], "").await;
    (response.status, response.read(false).await)
}

/// Calls `/v3/{path}` on the JSON gateway, and returns the status code and the first line of the body.
pub async fn post(
    address: SocketAddr,
    path: &str,
    token: Option<&str>,
    body: &str,
) -> (u16, String) {
    let mut response = send(
        address,
        &format!("POST /v3/{path}"),
        token.map(|it| ("authorization", it)).as_slice(),
        body,
    )
    .await;
    (response.status, response.read(true).await)
}

/// Converts a line from the JSON gateway into the [`Reply`] that the same gRPC call would give.
pub fn reply(line: &str) -> Reply {
    let json: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    let json = [&json["result"], &json["error"]]
        .into_iter()
        .find(|it| it.is_object())
        .unwrap_or(&json);
    match json["code"].as_i64().and_then(|it| i32::try_from(it).ok()) {
        Some(code) => Err(format!(
            "{:?}: {}",
            tonic::Code::from(code),
            json["message"].as_str().expect("a text")
        )),
        None => Ok(json.clone()),
    }
}

impl HttpResponse {
    /// Reads the rest of the body. With `one_line`, it stops after the first chunk that ends with a newline.
    pub async fn read(&mut self, one_line: bool) -> String {
        let mut bytes = Vec::new();
        while !(one_line && bytes.ends_with(b"\n"))
            && let Some(frame) = timeout(LIMIT, self.body.frame())
                .await
                .expect("a body in time")
        {
            bytes.extend_from_slice(&frame.expect("a whole body").into_data().unwrap_or_default());
        }
        String::from_utf8(bytes).expect("text")
    }
}
