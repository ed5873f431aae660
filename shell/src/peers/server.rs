//! The server on the peer URLs. It receives messages from members, and lists the members for a process that wants to
//! join.

use std::cell::{LazyCell, RefCell};
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http2;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use metastore_core::api::response::MemberInfo;
use metastore_core::peers::frame::{self, FrameDecoder, NextFrame};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep};
use tokio_util::either::Either;
use tonic::Status;

use super::dial::{DELIVER, WINDOW_BYTES};
use super::handshake::{Handshake, write_process};
use super::inbound_limit::{InboundConnections, InboundPermit};
use super::local_task::LocalExecutor;
use super::receipts::{AckStream, SharedProgress};
use super::tunnel::OpenedTunnel;
use super::unary::frame_status;
use super::{LocalMember, PeerTransport};
use super::{address_check, admin, join};
use crate::config::Url;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::queue::CallQueue;
use crate::metrics;
use crate::tls::{Names, Tls};
use crate::transport::listeners::{Encryption, Listener};
use crate::transport::socket::{self, MaybeTlsStream, Stream};

/// The largest HTTP/2 frame, in bytes. Only a whole one shows that a slow link is still carrying bytes.
const HTTP2_FRAME_BYTES_MAX: u32 = 32 << 10;

/// Concurrent requests of one connection. Members need one.
const STREAMS_MAX: u32 = 4;

/// A connection that is silent for so long is pinged, and closed after as long without an answer.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// The pause in reading while the member thread has too many messages.
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(5);

/// Accepts connections for as long as the thread runs, with at most `inbound_max` open at a time.
pub(super) async fn accept(
    (listener, encryption): (Listener, Encryption),
    inbound_max: usize,
    transport: Rc<RefCell<PeerTransport>>,
) {
    let log_limit = Rc::<RefCell<LogRateLimit>>::default();
    let serve_one = |socket, permit: InboundPermit| {
        serve(
            socket,
            encryption,
            move || permit.identify(),
            Rc::clone(&transport),
            Rc::clone(&log_limit),
        )
    };
    accept_each(listener, inbound_max, serve_one).await;
}

/// Runs `serve_one` for each connection, in a task of its own.
pub(super) async fn accept_each<F: Future<Output = ()> + 'static>(
    listener: Listener,
    inbound_max: usize,
    serve_one: impl Fn(Stream, InboundPermit) -> F,
) {
    let listener = match listener.start() {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::error!(error = %error, "cannot accept peer connections");
        }
    };
    let connections = InboundConnections::new(inbound_max);
    let mut log_limit = LogRateLimit::default();
    loop {
        match listener.accept().await {
            Ok(socket) => {
                let Some((permit, must_close)) = connections.admit().await else {
                    if log_limit.allows("full", Instant::now()) {
                        tracing::warn!(
                            "refused a connection on a peer URL: the limit on peer connections is reached"
                        );
                    }
                    continue;
                };
                let serving = serve_one(socket, permit);
                tokio::task::spawn_local(async move {
                    tokio::select! {
                        () = serving => {}
                        () = must_close => {
                            tracing::debug!("closed a connection on a peer URL that no member used");
                        }
                    }
                });
            }
            Err(error) => {
                tracing::warn!(error = %error, "cannot accept a peer connection");
                // The usual reason is a lack of file descriptors, so other connections get time to close.
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Serves the tunnels that this member opens.
pub(super) async fn serve_tunnels(
    mut tunnels: UnboundedReceiver<OpenedTunnel>,
    transport: Rc<RefCell<PeerTransport>>,
) {
    while let Some((socket, permit)) = tunnels.recv().await {
        // The peer uses a tunnel in place of the first peer URL.
        let first = transport
            .borrow()
            .local
            .peer_urls
            .first()
            .and_then(|it| it.parse::<Url>().ok());
        let encryption = if first.is_some_and(|it| it.scheme.is_tls()) {
            Encryption::Tls
        } else {
            Encryption::None
        };
        let serving = serve(
            socket,
            encryption,
            || (),
            Rc::clone(&transport),
            Rc::default(),
        );
        tokio::task::spawn_local(serving.map(|()| drop(permit)));
    }
}

/// Serves one connection. `identify` is called when it turns out to come from a member.
async fn serve(
    socket: Stream,
    encryption: Encryption,
    identify: impl Fn(),
    transport: Rc<RefCell<PeerTransport>>,
    log_limit: Rc<RefCell<LogRateLimit>>,
) {
    let members = std::sync::Arc::clone(&transport.borrow().members);
    let tls = transport.borrow().local.dialer.tls.clone();
    let Some((socket, names)) = secure(socket, encryption, tls.as_ref(), &members).await else {
        return;
    };
    let service = service_fn(move |request: Request<Incoming>| {
        if [admin::PATH, join::PATH].contains(&request.uri().path()) {
            let transport = transport.borrow();
            return respond_later(
                request,
                names.clone(),
                transport.local.clone(),
                transport.calls.clone(),
            )
            .left_future();
        }
        let response = match *request.method() {
            Method::CONNECT => accept_tunnel(request, &transport.borrow(), &identify),
            _ => respond(request, &transport, &log_limit),
        };
        if let PeerResponse::Acks(acks) = response.body()
            && transport.borrow().may_be_member(acks.from)
        {
            identify();
        }
        async { Ok(response) }.right_future()
    });
    serve_http2(socket, service).await;
}

/// Sets up an incoming connection. Also returns the names in the client's certificate, which is asked for only if it is verified.
pub(super) async fn secure(
    socket: Stream,
    encryption: Encryption,
    tls: Option<&Tls>,
    members: &[MemberInfo],
) -> Option<(MaybeTlsStream, Option<Rc<Names>>)> {
    if let Err(error) = socket::set_options(&socket) {
        tracing::debug!(error = %error, "a peer connection closed while it was being set up");
        return None;
    }
    let socket = match encryption {
        Encryption::None => Either::Left(socket),
        _ => address_check::accept(tls?, socket, members).await?,
    };
    let leaf = match &socket {
        Either::Left(_) => None,
        Either::Right(tls) => tls.get_ref().1.peer_certificates().and_then(<[_]>::first),
    };
    let names = leaf.map(|it| Rc::new(Names::of(it)));
    Some((socket, names))
}

pub(super) async fn serve_http2(
    socket: MaybeTlsStream,
    service: impl Service<
        Request<Incoming>,
        Response = Response<PeerResponse>,
        Error = Infallible,
        Future: 'static,
    >,
) {
    let served = http2::Builder::new(LocalExecutor)
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .max_frame_size(HTTP2_FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .serve_connection(TokioIo::new(socket), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(error = %error, "a peer connection failed");
    }
}

fn accept_tunnel(
    request: Request<Incoming>,
    transport: &PeerTransport,
    identify: &impl Fn(),
) -> Response<PeerResponse> {
    let from = transport
        .check_handshake(request.headers())
        .ok()
        .map(|it| it.from)
        .filter(|it| transport.may_be_member(*it));
    let mut response = Response::new(PeerResponse::Error(None));
    match from.and_then(|it| transport.peers.get(&it)) {
        Some(peer) if peer.wanted_tunnels().accept(hyper::upgrade::on(request)) => identify(),
        _ => *response.status_mut() = StatusCode::FORBIDDEN,
    }
    response
}

fn respond(
    request: Request<Incoming>,
    transport: &Rc<RefCell<PeerTransport>>,
    log_limit: &RefCell<LogRateLimit>,
) -> Response<PeerResponse> {
    let result = match request.uri().path() {
        DELIVER => deliver(request, transport),
        path => Err(Status::unimplemented(format!("unknown method {path}"))),
    };
    let body = result.unwrap_or_else(|status| {
        let mut log_limit = log_limit.borrow_mut();
        if log_limit.allows(status.message(), Instant::now()) {
            tracing::warn!(
                error = status.message(),
                "refused a connection on a peer URL"
            );
        }
        PeerResponse::Error(Some(status))
    });
    let mut response = with_headers(body);
    write_process(response.headers_mut(), transport.borrow().local.process_id);
    response
}

/// Serves the calls that another thread answers.
async fn respond_later(
    request: Request<Incoming>,
    names: Option<Rc<Names>>,
    local: LocalMember,
    calls: CallQueue,
) -> Result<Response<PeerResponse>, Infallible> {
    let certificate = (names.as_deref(), local.requires_certificate);
    let ask = async |question| join::ask_member(&calls, question).await;
    Ok(unary_response(match request.uri().path() {
        join::PATH => join::serve(request.into_body(), certificate, ask).await,
        _ => admin::serve(request.into_body(), names.is_some(), &local).await,
    }))
}

pub(super) fn unary_response(result: Result<Bytes, Status>) -> Response<PeerResponse> {
    with_headers(match result {
        Ok(frame) => PeerResponse::Single(Some(frame)),
        Err(status) => PeerResponse::Error(Some(status)),
    })
}

fn with_headers(body: PeerResponse) -> Response<PeerResponse> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if let PeerResponse::Error(status) = response.body_mut()
        && let Some(status) = status.take()
    {
        // A text that does not fit into a header is left out.
        let _ = status.add_header(response.headers_mut());
    }
    response
}

/// Begins to receive the messages of a sender, after its handshake.
fn deliver(
    request: Request<Incoming>,
    shared: &Rc<RefCell<PeerTransport>>,
) -> Result<PeerResponse, Status> {
    let mut transport = shared.borrow_mut();
    let mut handshake = transport.check_handshake(request.headers())?;
    let (from, directory) = (handshake.from, handshake.directory);
    let known = std::mem::take(&mut handshake.known);
    let ack_delay = Duration::from_millis(handshake.ack_delay_ms);
    transport.note_sender(from, &handshake.peer_urls);
    let calls = &transport.calls;
    if calls.has_too_many_messages()
        || calls
            .send_handshake((from, directory), known, handshake.version)
            .is_err()
    {
        return Err(Status::unavailable("this member is busy or stopping"));
    }
    let received = SharedProgress::default();
    let counted = transport.connectivity.inbound.open(from);
    let receiving = receive(
        request.into_body(),
        handshake,
        Rc::clone(shared),
        Rc::clone(&received),
    );
    let receiving = receiving.map(|()| drop(counted));
    drop(transport);
    Ok(PeerResponse::Acks(AckStream::new(
        from, ack_delay, received, shared, receiving,
    )))
}

/// Receives messages until the sender ends the stream.
async fn receive(
    body: Incoming,
    handshake: Handshake,
    transport: Rc<RefCell<PeerTransport>>,
    received: SharedProgress,
) {
    let from = handshake.from;
    let error = receive_messages(body, &handshake, &transport, &received)
        .await
        .err();
    if let Some(status) = &error {
        if transport.borrow().is_member(from) {
            metrics::PEER_RECEIVE_FAILURES
                .with_label_values(&metrics::id(from))
                .inc();
        }
        tracing::warn!(
            remote_peer_id = format!("{from:x}"),
            error = status.message(),
            "cannot read the message stream of a member"
        );
    }
    received
        .borrow_mut()
        .end(error.unwrap_or_else(|| Status::ok("")));
}

async fn receive_messages(
    mut body: Incoming,
    handshake: &Handshake,
    transport: &RefCell<PeerTransport>,
    received: &SharedProgress,
) -> Result<(), Status> {
    let (from, directory) = (handshake.from, handshake.directory);
    let calls = transport.borrow().calls.clone();
    let received_bytes =
        LazyCell::new(|| metrics::PEER_RECEIVED.with_label_values(&metrics::id(from)));
    let mut decoder = FrameDecoder::default();
    // `serve` logs an error of the connection.
    while let Some(Ok(piece)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let Ok(data) = piece.into_data() else { break };
        transport.borrow().check_sender(handshake)?;
        decoder.push(&data);
        let mut messages = Vec::new();
        let (mut frames, mut bytes) = (0, 0);
        // A sender that is no member has only short messages.
        let is_member = transport.borrow().may_be_member(from);
        while let Some(next) = decoder.next_from(is_member).map_err(frame_status)? {
            frames += 1;
            let NextFrame::Contents(contents) = next else {
                continue;
            };
            bytes += contents.len();
            let (decoded, undecodable) = frame::decode_messages(contents).map_err(frame_status)?;
            if undecodable > 0 {
                tracing::error!(
                    remote_peer_id = format!("{from:x}"),
                    messages = undecodable,
                    "dropped messages from a member because they cannot be decoded"
                );
            }
            messages.extend(decoded);
        }
        if !messages.is_empty()
            && calls
                .send_messages((from, directory), messages, bytes)
                .is_err()
        {
            break;
        }
        while calls.has_too_many_messages() {
            sleep(FULL_QUEUE_PAUSE).await;
        }
        // Anybody can make up ids, and each would be a new series.
        if bytes > 0 && transport.borrow().is_member(from) {
            received_bytes.inc_by(bytes as u64);
        }
        received.borrow_mut().add(frames, data.len());
    }
    Ok(())
}

/// The body of a response.
pub(super) enum PeerResponse {
    /// An error, whose status goes into the headers.
    Error(Option<Status>),
    /// One message.
    Single(Option<Bytes>),
    /// Acknowledgements for as long as messages come.
    Acks(AckStream),
}

impl Body for PeerResponse {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = self.get_mut();
        let frame = match this {
            Self::Error(_) => Poll::Ready(None),
            Self::Acks(acks) => acks.poll_ack(cx),
            Self::Single(message) => match message.take() {
                Some(message) => Poll::Ready(Some(Frame::data(message))),
                None => {
                    *this = Self::Error(None);
                    let mut trailers = HeaderMap::new();
                    // An empty text fits into a header.
                    let _ = Status::ok("").add_header(&mut trailers);
                    Poll::Ready(Some(Frame::trailers(trailers)))
                }
            },
        };
        frame.map(|frame| frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Error(_))
    }
}
