//! One connection of a client: its handshake, its requests, and its end.

use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::sync::watch;
use tokio_util::either::Either;
use tonic::Status;
use tonic::body::Body;

use super::connections::{AcceptedConnection, ConnectionOptions, stopped};
use crate::auth::ConnectionAuth;
use crate::config::Side;
use crate::grpc::{Messages, ResponseBody, Services, admit_call, methods};
use crate::http::{self as plain_http, Client, gateway};
use crate::overload::{Call, ConnectionLoad, Overloaded};
use crate::tls::log_rejection;
use crate::transport::listeners::{Encryption, Protocols};
use crate::transport::preface::PREFACE_TIMEOUT;
use crate::transport::socket::{self, DetachedStream};
use crate::transport::write_buffer::BufferedSocket;

/// The flow-control window of a stream, in bytes. The largest request fits, so it never waits for an update.
const WINDOW_BYTES: u32 = 2 << 20;

/// A stream produces no more messages while so many bytes of it wait to be written.
const STREAM_BUFFER_BYTES: usize = 128 << 10;

/// How long a client of the health check may take for a request, or between two.
const HEALTH_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The calls of a connection that a client may cancel before this process has seen any of them; with more, the
/// connection is closed. After a pause, a process finds all calls that were cancelled meanwhile.
const CANCELLED_CALLS_MAX: usize = 1024;

/// The largest metadata of a request, in bytes, which leaves room for long tokens and traces.
const METADATA_BYTES_MAX: u32 = 1 << 20;

pub(super) async fn serve(
    accepted: AcceptedConnection,
    services: Services,
    options: ConnectionOptions,
    mut stopping: watch::Receiver<bool>,
) {
    let protocols = accepted.protocols;
    let established = establish(
        accepted.socket,
        accepted.encryption,
        protocols,
        services,
        &options,
    );
    let Some((socket, client)) = Box::pin(established).await else {
        return;
    };
    let load = ConnectionLoad::new(match protocols {
        Protocols::HealthOnly => &options.health_budgets,
        _ => &options.budgets,
    });
    let service = service_fn(|request| {
        respond(
            protocols,
            Arc::clone(&client),
            admit(&load, &options, &request),
            request,
        )
    });
    let builder = http_server(protocols, &options);
    let requests = async {
        if protocols == Protocols::HealthOnly {
            // With upgrades, hyper-util would ignore that this listener is for HTTP/1 only.
            return tokio::select! {
                _ = builder.serve_connection(TokioIo::new(socket.clone()), service) => {}
                () = stopped(&mut stopping) => {}
            };
        }
        let mut connection = std::pin::pin!(
            builder.serve_connection_with_upgrades(TokioIo::new(socket.clone()), service)
        );
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = stopped(&mut stopping) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        match (ended, client.take_upgraded()) {
            (Err(error), _) => tracing::debug!(error = %error, "a connection broke"),
            (Ok(()), Some(websocket)) => websocket.await,
            (Ok(()), None) => {}
        }
    };
    let serving = async {
        tokio::select! {
            () = requests => {}
            never = load.time_slice.renew() => match never {},
            () = load.stalled() => tracing::warn!("closing a connection whose client does not read its responses"),
            () = preface_timed_out(&socket) => tracing::debug!("closing a connection on which nobody spoke"),
        }
    };
    socket
        .clone()
        .drive(Box::pin(serving), || load.take_written())
        .await;
    drop(accepted.permit);
}

/// Shakes hands if the listener has TLS. `None` if the connection has ended.
async fn establish(
    socket: DetachedStream,
    encryption: Encryption,
    protocols: Protocols,
    services: Services,
    options: &ConnectionOptions,
) -> Option<(BufferedSocket, Arc<Client>)> {
    let socket = socket::attach(socket).ok()?;
    let uses_tls = encryption == Encryption::Tls
        || tokio::time::timeout(PREFACE_TIMEOUT, socket::begins_with_tls(&socket))
            .await
            .ok()?;
    if uses_tls && encryption == Encryption::None {
        log_rejection(
            Side::Client,
            socket::remote_address(&socket),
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
        services,
        access: Arc::clone(&options.access),
        is_tls: uses_tls,
        grpc_auth: ConnectionAuth::new(names.as_ref().map(|it| it.common_name.as_str())),
        gateway_auth: ConnectionAuth::default(),
        upgraded: Mutex::default(),
    };
    Some((BufferedSocket::new(stream), Arc::new(client)))
}

fn http_server(protocols: Protocols, options: &ConnectionOptions) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(options.streams_max)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES * 4)
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        .max_send_buf_size(STREAM_BUFFER_BYTES)
        .max_header_list_size(METADATA_BYTES_MAX)
        .keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout);
    // Clients keep connections between their requests for as long as they like.
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(None);
    if protocols == Protocols::HealthOnly {
        // There are few permits for the health check, so a silent client has to leave.
        builder = builder.http1_only();
        builder.http1().header_read_timeout(HEALTH_REQUEST_TIMEOUT);
    }
    builder
}

/// Returns if the client does not send its preface in time.
async fn preface_timed_out(socket: &BufferedSocket) {
    tokio::time::sleep(PREFACE_TIMEOUT).await;
    if socket.has_received_preface() {
        pending().await
    }
}

fn is_grpc(request: &Request<Incoming>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

fn admit(
    load: &Arc<ConnectionLoad>,
    options: &ConnectionOptions,
    request: &Request<Incoming>,
) -> Result<Arc<Call>, Overloaded> {
    let method = match is_grpc(request) {
        true => methods::find(request.uri().path()),
        false => gateway::method_of(request),
    };
    admit_call(load, request, method).or_else(|error| {
        // An overloaded member is alive, and must say so. HTTP/1 has one request at a time on a connection.
        match method.is_none() && request.version() < Version::HTTP_2 {
            true => admit_call(&ConnectionLoad::new(&options.probe_budgets), request, None),
            false => Err(error),
        }
    })
}

async fn respond(
    protocols: Protocols,
    client: Arc<Client>,
    call: Result<Arc<Call>, Overloaded>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Infallible> {
    let (is_grpc, services) = (is_grpc(&request), &client.services);
    // Plain HTTP is boxed, so that it adds nothing to the size of a gRPC call.
    let response = match (&call, is_grpc, protocols) {
        (Err(Overloaded), true, _) => Status::from(Overloaded).into_http(),
        // HTTP/2 could pile up bodies that no call counts.
        (Err(Overloaded), false, _) if request.version() < Version::HTTP_2 => {
            gateway::error_response(&Overloaded.into(), false)
        }
        (Err(Overloaded), false, _) => without_body(StatusCode::TOO_MANY_REQUESTS),
        (Ok(call), true, Protocols::All | Protocols::GrpcOnly) => {
            services
                .call(call, &client.grpc_auth, request.map(Messages::Grpc))
                .await
        }
        (Ok(call), false, Protocols::All | Protocols::HttpOnly) => {
            Box::pin(plain_http::serve(&client, call, request)).await
        }
        (Ok(call), false, Protocols::HealthOnly) => {
            Box::pin(plain_http::serve_monitoring(
                services.context(),
                call,
                request,
            ))
            .await
        }
        _ => without_body(StatusCode::NOT_FOUND),
    };
    Ok(ResponseBody::wrap(response, call.ok(), is_grpc))
}

fn without_body(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
