//! Serves one client connection, from its TLS handshake to its close.

use std::convert::Infallible;
use std::error::Error;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use http::Response;
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::either::Either;

use super::connections::{AcceptedConnection, ConnectionOptions, stopped};
use super::early_resets::EarlyResets;
use super::router::Router;
use super::{http2, one_chunk};
use crate::auth::ConnectionAuth;
use crate::clients::{Clients, Refusal};
use crate::config::Side;
use crate::dispatch::Dispatcher;
use crate::http::Client;
use crate::http::gateway::OneChunk;
use crate::overload::ConnectionLoad;
use crate::rpc::response_body::{Chunk, ResponseBody};
use crate::transport::frames::Violation;
use crate::transport::incoming::{HEADER_FIELDS_MAX, Incoming};
use crate::transport::listeners::{Encryption, Protocols};
use crate::transport::preface::PREFACE_TIMEOUT;
use crate::transport::rejection::log_rejection;
use crate::transport::socket::{self, Stream};
use crate::transport::write_buffer::BufferedSocket;

/// How long a client of the health check may take for a request, or between two.
const HEALTH_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member that refuses clients waits for the first request on a new connection of HTTP/2.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a connection is held. The libraries of gRPC give up an attempt after that time anyway.
const HOLD_TIMEOUT: Duration = Duration::from_secs(20);

/// How long streams may take to end when the server stops. Unary calls get a request timeout more, as in etcd.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn serve(
    accepted: AcceptedConnection,
    dispatcher: Arc<Dispatcher>,
    options: ConnectionOptions,
    stopping: watch::Receiver<bool>,
) {
    let eviction = accepted.eviction.clone();
    // This tells the listener that the connection has ended.
    let _ended = eviction.drop_guard_ref();
    tokio::select! {
        () = serve_to_end(accepted, dispatcher, options, stopping) => {}
        () = eviction.cancelled() => {}
    }
}

async fn serve_to_end(
    accepted: AcceptedConnection,
    dispatcher: Arc<Dispatcher>,
    options: ConnectionOptions,
    mut stopping: watch::Receiver<bool>,
) {
    let protocols = accepted.protocols;
    let Ok(socket) = socket::attach(accepted.socket) else {
        return;
    };
    let address = socket::remote_address(&socket);
    let established = establish(socket, accepted.encryption, protocols, dispatcher, &options);
    let established = tokio::select! {
        established = Box::pin(established) => established,
        () = stopped(&mut stopping) => None,
    };
    let Some((socket, client)) = established else {
        return;
    };
    let budgets = match protocols {
        Protocols::HealthOnly => &options.health_budgets,
        _ => &options.budgets,
    };
    let load = ConnectionLoad::new(budgets, address);
    let router = Arc::new(Router {
        protocols,
        client,
        load: Arc::clone(&load),
        resets: EarlyResets::default(),
    });
    let mut cutting = stopping.clone();
    let cut = async {
        stopped(&mut cutting).await;
        tokio::time::sleep(STREAMS_TIMEOUT).await;
        load.calls_ended().await;
    };
    let requests = serve_requests(socket.clone(), &router, &options, &mut stopping);
    let serving = async {
        tokio::select! {
            ended = requests => if let Err(error) = ended {
                log_end(&error, address);
            },
            () = cut => {}
            never = load.time_slice.renew() => match never {},
            () = load.stalled() => tracing::warn!("closing a connection whose client does not read its responses"),
            () = preface_timed_out(&socket) => tracing::debug!("closing a connection whose client sent nothing"),
            () = socket.head_timed_out() => log_rejection(Side::Client, address, "the client has not finished its headers in time"),
        }
    };
    socket
        .clone()
        .drive(Box::pin(serving), || load.take_written())
        .await;
    if load.shutdown.has_begun() {
        Box::pin(socket.linger()).await;
    }
    drop(accepted.permit);
}

/// Logs why a connection has ended with an error. Only a violation of the protocol needs the operator's attention.
fn log_end(error: &anyhow::Error, remote: Option<SocketAddr>) {
    let http2 = error.downcast_ref::<h2::Error>();
    // h2 keeps only the kind and the text of an error of the socket.
    let is_violation = http2.is_some_and(|it| {
        it.is_library() || it.get_io().is_some_and(|it| it.kind() == Violation::KIND)
    });
    if is_violation || error.downcast_ref().is_some_and(hyper::Error::is_parse) {
        log_rejection(Side::Client, remote, error);
    } else {
        tracing::debug!(%error, "a connection broke");
    }
}

/// Shakes hands if the listener has TLS. `None` if the connection has ended.
async fn establish(
    socket: Stream,
    encryption: Encryption,
    protocols: Protocols,
    dispatcher: Arc<Dispatcher>,
    options: &ConnectionOptions,
) -> Option<(BufferedSocket, Arc<Client>)> {
    let remote = socket::remote_address(&socket);
    let uses_tls = encryption == Encryption::Tls
        || tokio::time::timeout(PREFACE_TIMEOUT, socket::begins_with_tls(&socket))
            .await
            .ok()?;
    if uses_tls && encryption == Encryption::None {
        log_rejection(
            Side::Client,
            remote,
            "the client speaks TLS to a plain port; use http://, or listen on https://",
        );
        return None;
    }
    let (stream, names) = match uses_tls {
        true => {
            options
                .tls
                .as_ref()?
                .accept(socket, protocols == Protocols::HealthOnly)
                .await?
        }
        false => (Either::Left(socket), None),
    };
    let client = Client {
        dispatcher,
        access: Arc::clone(&options.access),
        is_tls: uses_tls,
        grpc_auth: ConnectionAuth::new(names.as_ref().map(|it| it.common_name.as_str())),
        gateway_auth: ConnectionAuth::default(),
        upgraded: Mutex::default(),
    };
    Some((BufferedSocket::new(stream, remote), Arc::new(client)))
}

async fn serve_requests(
    mut socket: BufferedSocket,
    router: &Arc<Router>,
    options: &ConnectionOptions,
    stopping: &mut watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let is_http2 = tokio::select! {
        is_http2 = socket.begins_with_http2() => is_http2?,
        () = stopped(stopping) => return Ok(()),
    };
    if router.protocols == Protocols::HealthOnly {
        return Ok(serve_http1(socket, router, stopped(stopping)).await?);
    }
    let clients = &router.client.dispatcher.admin.clients;
    if is_http2 && let Some(refusal) = clients.refusal() {
        // The libraries of gRPC wait for the settings of a server before they use a connection. Without them they take
        // this member for stopped, and fail no call. Others, such as browsers and probes, do not wait, and are served.
        let timeout = match refusal {
            Refusal::Close => FIRST_REQUEST_TIMEOUT,
            Refusal::Hold => HOLD_TIMEOUT,
        };
        tokio::time::timeout(timeout, socket.wait_for_first_request(reopened(clients))).await??;
    }
    let _registration = clients.register(&router.load);
    match is_http2 {
        true => http2::serve(socket, router, options).await,
        false => Ok(serve_http1(socket, router, router.load.shutdown.closing()).await?),
    }
}

/// How often a connection that waits for the end of a drain or of a closing looks for that.
const REOPEN_INTERVAL: Duration = Duration::from_millis(100);

async fn reopened(clients: &Clients) {
    while clients.refusal().is_some() {
        tokio::time::sleep(REOPEN_INTERVAL).await;
    }
}

async fn serve_http1(
    socket: BufferedSocket,
    router: &Router,
    closing: impl Future<Output = ()>,
) -> hyper::Result<()> {
    let service = service_fn(|request| {
        let exchange = Exchange::begin(&socket);
        let response = router.respond(router.route(&request), request.map(Incoming::Http1));
        response.map(|it| Ok::<_, Infallible>(exchange.respond(it)))
    });
    socket.expect_head(true);
    // Clients keep connections between their requests for as long as they like. But there are few permits for the
    // health check, so there a silent client has to leave.
    let is_for_health = router.protocols == Protocols::HealthOnly;
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // As Go writes them. Scripts search responses for `Content-Type`.
        .title_case_headers(true)
        .max_headers(HEADER_FIELDS_MAX)
        .header_read_timeout(is_for_health.then_some(HEALTH_REQUEST_TIMEOUT))
        .serve_connection(TokioIo::new(socket.clone()), service)
        .with_upgrades();
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => ended?,
        () = closing => if !is_for_health {
            connection.as_mut().graceful_shutdown();
            connection.await?;
        }
    }
    if let Some(websocket) = router.client.take_upgraded() {
        socket.expect_head(false);
        websocket.await;
    }
    Ok(())
}

/// A request of HTTP/1, until its response has been written. What the socket reads meanwhile is its body.
struct Exchange(BufferedSocket);

impl Exchange {
    fn begin(socket: &BufferedSocket) -> Self {
        socket.expect_head(false);
        Self(socket.clone())
    }

    fn respond(
        self,
        mut response: Response<ResponseBody>,
    ) -> Response<impl Body<Data = Chunk, Error = Box<dyn Error + Send + Sync>>> {
        let one_chunk = response.extensions_mut().remove();
        response.map(|body| {
            let body = match one_chunk {
                Some(OneChunk { bytes }) => {
                    http_body_util::Either::Left(one_chunk::send(self.0.clone(), bytes, body))
                }
                None => http_body_util::Either::Right(body),
            };
            self.lasts_for(body)
        })
    }

    fn lasts_for<B: Body>(self, body: B) -> impl Body<Data = B::Data, Error = B::Error> {
        body.map_err(move |error| {
            let _exchange = &self;
            error
        })
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.0.expect_head(true);
    }
}

/// Returns if the client does not send its preface in time.
async fn preface_timed_out(socket: &BufferedSocket) {
    tokio::time::sleep(PREFACE_TIMEOUT).await;
    if socket.has_received_preface() {
        pending().await
    }
}
