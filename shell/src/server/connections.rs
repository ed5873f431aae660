//! The connection threads, which serve clients. Each thread has a single-threaded runtime, and a connection stays on
//! its thread.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::either::Either;
use tonic::Status;
use tonic::body::Body;

use crate::auth::ConnectionAuth;
use crate::cluster::auto_promote;
use crate::grpc::{Context, ResponseBody, Services, admit_call, watch_streams};
use crate::http as http_endpoints;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::pending_calls::{self, ResponseQueue};
use crate::member::view_feed::ViewFeed;
use crate::overload::{Budgets, Call, ConnectionLoad, Overloaded};
use crate::tls::Tls;
use crate::transport::connection_limits::ConnectionLimits;
use crate::transport::listeners::{ClientListener, Encryption, Protocols};
use crate::transport::preface::PREFACE_TIMEOUT;
use crate::transport::socket::{self, DetachedStream};
use crate::transport::write_buffer::BufferedSocket;

/// The options of each connection.
#[derive(Clone)]
pub(super) struct ConnectionOptions {
    pub(super) tls: Option<Tls>,
    pub(super) budgets: Budgets,
    /// Listeners for the health check have their own, so that they answer while clients overload the server.
    pub(super) health_budgets: Budgets,
    /// HTTP/2 streams that one connection may have open.
    pub(super) streams_max: u32,
    /// A connection that is silent for so long is pinged.
    pub(super) keepalive_interval: Option<Duration>,
    /// A connection is closed after so long without an answer to the ping.
    pub(super) keepalive_timeout: Duration,
    /// The member thread has stalled if it takes no calls for so long. It is longer than the request timeout.
    pub(super) stall_timeout: Duration,
}

/// The queues from the member thread to one connection thread.
#[derive(Clone, Default)]
pub(super) struct ThreadQueues {
    pub(super) responses: ResponseQueue,
    pub(super) views: ViewFeed,
}

impl ThreadQueues {
    /// The queues of so many threads.
    pub(super) fn for_threads(count: usize) -> Vec<Self> {
        (0..count).map(|_| Self::default()).collect()
    }
}

/// The running threads.
pub(super) struct Connections {
    threads: Vec<JoinHandle<()>>,
    stop: watch::Sender<bool>,
}

/// Accepted connections that may wait for their thread.
const ACCEPTED_MAX: usize = 1024;

/// How long open requests may take to end when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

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

impl Connections {
    /// Starts one thread for each of the queues. The first thread also accepts connections, for all threads.
    pub(super) fn start(
        listeners: Vec<ClientListener>,
        limits: ConnectionLimits,
        queues: Vec<ThreadQueues>,
        context: &Context,
        options: &ConnectionOptions,
        watch: metastore_core::watch::HubConfig,
    ) -> io::Result<Self> {
        let (stop, stopping) = watch::channel(false);
        let (senders, receivers): (Vec<_>, Vec<_>) =
            queues.iter().map(|_| mpsc::channel(ACCEPTED_MAX)).unzip();
        let mut accepting = Some(Accepting {
            listeners,
            limits,
            threads: senders,
        });
        let mut threads = Vec::new();
        // The first thread starts last: it accepts for the others.
        for (index, (queues, accepted)) in queues.into_iter().zip(receivers).enumerate().rev() {
            let thread = ConnectionThread {
                index,
                queues,
                accepted,
                context: context.clone(),
                options: options.clone(),
                watch,
                stopping: stopping.clone(),
            };
            let accepting = accepting.take_if(|_| index == 0);
            threads.push(thread.spawn(accepting)?);
        }
        Ok(Self { threads, stop })
    }

    /// Stops accepting, gives open requests a moment to end, and waits for the threads.
    pub(super) fn stop(self) {
        // An error means that the threads have ended already.
        let _ = self.stop.send(true);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a connection thread panicked");
            }
        }
    }
}

struct ConnectionThread {
    index: usize,
    queues: ThreadQueues,
    accepted: mpsc::Receiver<AcceptedConnection>,
    context: Context,
    options: ConnectionOptions,
    watch: metastore_core::watch::HubConfig,
    stopping: watch::Receiver<bool>,
}

/// A connection on its way to its thread.
struct AcceptedConnection {
    socket: DetachedStream,
    encryption: Encryption,
    protocols: Protocols,
    /// Counts the connection until it ends.
    permit: OwnedSemaphorePermit,
}

/// The listeners, and the threads that get their connections.
struct Accepting {
    listeners: Vec<ClientListener>,
    limits: ConnectionLimits,
    threads: Vec<mpsc::Sender<AcceptedConnection>>,
}

impl ConnectionThread {
    fn spawn(self, accepting: Option<Accepting>) -> io::Result<JoinHandle<()>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new()
            .name(format!("conn-{}", self.index))
            .spawn(move || self.run(&runtime, accepting))
    }

    fn run(mut self, runtime: &Runtime, accepting: Option<Accepting>) {
        runtime.block_on(async move {
            self.spawn_tasks();
            if let Some(accepting) = accepting {
                accepting.start(&self.stopping);
            }
            let services = Services::new(&self.context);
            let context = Arc::new(self.context.clone());
            let mut open = tokio::task::JoinSet::new();
            let mut stopping = self.stopping.clone();
            loop {
                tokio::select! {
                    accepted = self.accepted.recv() => match accepted {
                        Some(accepted) => {
                            let (services, context) = (services.clone(), Arc::clone(&context));
                            let (options, stopping) = (self.options.clone(), self.stopping.clone());
                            open.spawn(serve(accepted, services, context, options, stopping));
                        }
                        None => break,
                    },
                    () = stopped(&mut stopping) => break,
                    Some(_) = open.join_next() => {}
                }
            }
            watch_streams::stop();
            // Connections that are still open after the timeout are cut.
            let drained = async { while open.join_next().await.is_some() {} };
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
        });
    }

    /// Starts the tasks that run beside the connections.
    fn spawn_tasks(&self) {
        let (member, ThreadQueues { responses, views }) = (&self.context.member, &self.queues);
        let dispatching = pending_calls::dispatch_responses(self.index, responses.clone());
        tokio::spawn(dispatching);
        let stall_timeout = self.options.stall_timeout;
        tokio::spawn(pending_calls::fail_stalled_calls(
            member.clone(),
            stall_timeout,
        ));
        watch_streams::start(member.clone(), views.clone(), self.watch);
        tokio::spawn(watch_streams::run(views.clone()));
        if self.index == 0 && self.context.limits.auto_promote_learners {
            let own_id = self.context.ids.member_id;
            tokio::spawn(auto_promote::run(member.clone(), own_id));
        }
    }
}

/// Returns when the server stops.
async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // An error means that the server is gone.
    let _ = stopping.wait_for(|stop| *stop).await;
}

impl Accepting {
    fn start(self, stopping: &watch::Receiver<bool>) {
        let for_health = |it: &&ClientListener| it.protocols == Protocols::HealthOnly;
        let health_listeners = self.listeners.iter().filter(for_health).count();
        let client_listeners = self.listeners.len() - health_listeners;
        for listener in self.listeners {
            // Each listener has its own share, so that many connections to one do not block the others.
            let permits = match listener.protocols {
                Protocols::HealthOnly => self.limits.health / health_listeners,
                _ => self.limits.clients / client_listeners,
            };
            let permits = Arc::new(Semaphore::new(permits.clamp(1, Semaphore::MAX_PERMITS)));
            let threads = self.threads.clone();
            tokio::spawn(accept(listener, permits, threads, stopping.clone()));
        }
    }
}

/// Accepts connections and gives them to the threads in turn. At the limit, one accepted connection waits for a permit,
/// and all others wait to be accepted.
async fn accept(
    listener: ClientListener,
    permits: Arc<Semaphore>,
    threads: Vec<mpsc::Sender<AcceptedConnection>>,
    mut stopping: watch::Receiver<bool>,
) {
    let ClientListener {
        socket,
        protocols,
        encryption,
    } = listener;
    let listener = match socket.start() {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(error = %error, "cannot accept connections"),
    };
    let mut log_limit = LogRateLimit::default();
    for thread in threads.iter().cycle() {
        let accepted = async {
            let socket = socket::detach(listener.accept().await?)?;
            if permits.available_permits() == 0 && log_limit.allows("full", Instant::now()) {
                tracing::warn!(
                    traffic = ?protocols,
                    "as many are connected as may be; others wait until one leaves"
                );
            }
            let permit = Arc::clone(&permits).acquire_owned().await;
            Ok::<_, io::Error>(AcceptedConnection {
                socket,
                protocols,
                encryption,
                // The semaphore is never closed, so this is no error.
                permit: permit.map_err(io::Error::other)?,
            })
        };
        let accepted = tokio::select! {
            accepted = accepted => accepted,
            () = stopped(&mut stopping) => return,
        };
        match accepted {
            Ok(accepted) => {
                if thread.send(accepted).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::warn!(error = %error, "cannot accept a connection");
                // The usual reason is a lack of file descriptors, so other connections get time to close.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

async fn serve(
    accepted: AcceptedConnection,
    services: Services,
    context: Arc<Context>,
    options: ConnectionOptions,
    mut stopping: watch::Receiver<bool>,
) {
    let protocols = accepted.protocols;
    let established = establish(
        accepted.socket,
        accepted.encryption,
        protocols,
        options.tls.as_ref(),
    );
    let Some((socket, auth)) = Box::pin(established).await else {
        return;
    };
    let load = ConnectionLoad::new(match protocols {
        Protocols::HealthOnly => &options.health_budgets,
        _ => &options.budgets,
    });
    let service = service_fn(|request| {
        let call = admit_call(&load, &request);
        respond(
            protocols,
            services.clone(),
            Arc::clone(&context),
            Arc::clone(&auth),
            call,
            request,
        )
    });
    let builder = http_server(protocols, &options);
    let connection = builder.serve_connection(TokioIo::new(socket.clone()), service);
    tokio::pin!(connection);
    let serving = async {
        tokio::select! {
            ended = connection.as_mut() => ended,
            () = stopped(&mut stopping) => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = connection => ended,
                    never = load.time_slice.renew() => match never {},
                }
            }
            never = load.time_slice.renew() => match never {},
            () = load.stalled() => {
                tracing::warn!("closing a connection whose client does not read its responses");
                Ok(())
            }
            () = preface_timed_out(&socket) => {
                tracing::debug!("closing a connection on which nobody spoke");
                Ok(())
            }
        }
    };
    let ended = socket.clone().drive(serving, || load.take_written()).await;
    drop(accepted.permit);
    if let Err(error) = ended {
        tracing::debug!(error = %error, "a connection broke");
    }
}

/// Shakes hands if the listener has TLS. `None` if the connection has ended.
async fn establish(
    socket: DetachedStream,
    encryption: Encryption,
    protocols: Protocols,
    tls: Option<&Tls>,
) -> Option<(BufferedSocket, Arc<ConnectionAuth>)> {
    let socket = socket::attach(socket).ok()?;
    let uses_tls = match encryption {
        Encryption::None => false,
        Encryption::Tls => true,
        Encryption::Optional => {
            tokio::time::timeout(PREFACE_TIMEOUT, socket::begins_with_tls(&socket))
                .await
                .ok()?
        }
    };
    let (stream, names) = match uses_tls {
        true => {
            tls?.accept(socket, protocols == Protocols::HealthOnly)
                .await?
        }
        false => (Either::Left(socket), None),
    };
    let auth = ConnectionAuth::new(names.as_ref().map(|it| it.common_name.as_str()));
    Some((BufferedSocket::new(stream), Arc::new(auth)))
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

async fn respond(
    protocols: Protocols,
    services: Services,
    context: Arc<Context>,
    auth: Arc<ConnectionAuth>,
    call: Result<Arc<Call>, Overloaded>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Infallible> {
    let grpc = request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let response = match (&call, grpc, protocols) {
        (Err(Overloaded), true, _) => Status::from(Overloaded).into_http(),
        (Err(Overloaded), false, _) => without_body(StatusCode::TOO_MANY_REQUESTS),
        (Ok(call), true, Protocols::All | Protocols::GrpcOnly) => {
            services.call(call, &auth, request).await
        }
        (Ok(_), false, Protocols::All | Protocols::HttpOnly) => {
            http_endpoints::serve(&context, &request).await
        }
        (Ok(_), false, Protocols::HealthOnly) => {
            http_endpoints::serve_health(&context, &request).await
        }
        _ => without_body(StatusCode::NOT_FOUND),
    };
    Ok(ResponseBody::wrap(response, call.ok()))
}

fn without_body(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
