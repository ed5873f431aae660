//! Serves the gateway's streams over a WebSocket. Each message from the client is one request, and each message from
//! the server is one line of JSON.

use std::pin::pin;
use std::sync::{Arc, Weak};

use base64::Engine;
use futures_util::{SinkExt, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use sha1::{Digest, Sha1};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};
use tonic::body::Body;

use super::gateway::{self, Responses};
use super::{Client, text};
use crate::overload::{Call, Unsent};
use crate::rpc::methods::Method;
use crate::transport::incoming::Incoming;

/// The longest message of a client. Requests of streams are short, and no budget counts an incomplete one.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// From RFC 6455.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

pub(super) fn is_upgrade<B>(request: &Request<B>) -> bool {
    let upgrade = request.headers().get(header::UPGRADE);
    request.version() == Version::HTTP_11
        && upgrade.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

pub(super) fn accept(
    client: &Arc<Client>,
    call: &Arc<Call>,
    method: &'static Method,
    mut request: Request<Incoming>,
) -> Response<Body> {
    let (upgrade, headers) = (hyper::upgrade::on(&mut request), request.headers());
    let is_stream = method.details().descriptor.is_server_streaming();
    let is_known = headers
        .get(header::SEC_WEBSOCKET_VERSION)
        .is_some_and(|it| it == "13");
    let Some(key) = headers
        .get(header::SEC_WEBSOCKET_KEY)
        .filter(|_| is_stream && is_known)
    else {
        return text(
            StatusCode::BAD_REQUEST,
            "a WebSocket needs version 13, a key, and the path of a stream\n",
        );
    };
    let digest = Sha1::new()
        .chain_update(key)
        .chain_update(KEY_SUFFIX)
        .finalize();
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            base64::engine::general_purpose::STANDARD.encode(digest),
        );
    // A page cannot set headers, so it has two other places for its token.
    let value = |name| {
        headers
            .get(name)
            .and_then(|it| it.to_str().ok())
            .unwrap_or_default()
    };
    let protocol = value(header::SEC_WEBSOCKET_PROTOCOL).strip_prefix("Bearer,");
    let cookie = value(header::COOKIE)
        .split(';')
        .find_map(|it| it.trim().strip_prefix("token="));
    let mut metadata = gateway::metadata(headers);
    if let Some(token) = protocol
        .or(cookie)
        .and_then(|it| HeaderValue::from_str(it.trim()).ok())
    {
        metadata.entry(header::AUTHORIZATION).or_insert(token);
    }
    if protocol.is_some() {
        response = response.header(header::SEC_WEBSOCKET_PROTOCOL, "Bearer");
    }
    let session = run(
        upgrade,
        Arc::downgrade(client),
        Arc::clone(call),
        method,
        metadata,
    );
    *client.upgraded.lock() = Some(Box::pin(session));
    response.body(Body::empty()).expect("valid headers")
}

/// Runs until the call ends or the client leaves.
async fn run(
    upgrade: OnUpgrade,
    client: Weak<Client>,
    call: Arc<Call>,
    method: &'static Method,
    metadata: HeaderMap,
) {
    let (Ok(socket), Some(client)) = (upgrade.await, client.upgrade()) else {
        return;
    };
    let config = WebSocketConfig::default()
        .read_buffer_size(4 << 10)
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .max_message_size(Some(MESSAGE_BYTES_MAX));
    let mut socket =
        WebSocketStream::from_raw_socket(TokioIo::new(socket), Role::Server, Some(config)).await;
    let (requests, mut received) = mpsc::channel(1);
    let body = stream::poll_fn(move |cx| received.poll_recv(cx)).boxed();
    let lines =
        stream::once(Responses::begin(&client, &call, method, metadata, body)).flat_map(|begun| {
            match begun {
                Ok(responses) => responses.lines().left_stream(),
                Err(status) => {
                    gateway::finish(&call, status.code());
                    stream::iter([super::json_error::error_line(&status).into()]).right_stream()
                }
            }
        });
    let (mut lines, mut is_complete) = (pin!(lines), true);
    // Nothing is read or made while a write waits, so a client that does not read holds one message.
    loop {
        let receive = async { (requests.reserve().await, socket.next().await) };
        let written = tokio::select! {
            line = lines.next() => match line {
                Some(line) => {
                    let _unsent = Unsent::new(Arc::clone(&call), line.text.len());
                    let is_first = std::mem::replace(&mut is_complete, line.is_complete);
                    let kind = OpCode::Data(if is_first { Data::Text } else { Data::Continue });
                    socket.send(Message::Frame(Frame::message(line.text, kind, line.is_complete))).await
                }
                None => return drop(socket.close(None).await),
            },
            received = receive => match received {
                (Ok(room), Some(Ok(message @ (Message::Text(_) | Message::Binary(_))))) => {
                    room.send(Ok(message.into_data()));
                    continue;
                }
                // A ping has left its answer in the buffer.
                (_, Some(Ok(_))) => socket.flush().await,
                _ => return,
            },
        };
        if written.is_err() {
            return;
        }
    }
}
