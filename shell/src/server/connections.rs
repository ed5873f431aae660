//! The connection threads, which serve clients. Each thread has a single-threaded runtime, and a connection stays on
//! its thread.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::{FutureExt, future};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::client_connection::serve;
use super::{take_over, tasks};
use crate::clients::Clients;
use crate::config::Url;
use crate::dispatch::Dispatcher;
use crate::http::HttpAccess;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::pending_calls::ResponseQueue;
use crate::member::view_feed::ViewFeed;
use crate::overload::Budgets;
use crate::services::watch_streams;
use crate::tls::Tls;
use crate::transport::connection_limits::ConnectionLimits;
use crate::transport::listeners::{ClientListener, Encryption, Protocols};
use crate::transport::socket::{self, DetachedStream};

/// The options of each connection.
#[derive(Clone)]
pub(super) struct ConnectionOptions {
    pub(super) watch: metastore_core::watch::HubConfig,
    pub(super) tls: Option<Tls>,
    pub(super) take_over_urls: Vec<Url>,
    pub(super) access: Arc<HttpAccess>,
    pub(super) budgets: Budgets,
    /// Listeners of `--listen-metrics-urls` have separate budgets, so that they answer while clients overload the
    /// server.
    pub(super) health_budgets: Budgets,
    /// HTTP/2 streams that one connection may have open.
    pub(super) streams_max: u32,
    /// A connection is pinged after this long without data.
    pub(super) keepalive_interval: Option<Duration>,
    /// A connection is closed after this long without an answer to the ping.
    pub(super) keepalive_timeout: Duration,
    /// The member thread counts as stalled after this long without taking a call. It is longer than the request
    /// timeout.
    pub(super) stall_timeout: Duration,
}

/// The queues from the member thread to one connection thread.
#[derive(Clone, Default)]
pub(super) struct ThreadQueues {
    pub(super) responses: ResponseQueue,
    pub(super) views: ViewFeed,
}

impl ThreadQueues {
    /// Creates the queues for `count` threads.
    pub(super) fn for_threads(count: usize) -> Vec<Self> {
        (0..count).map(|_| Self::default()).collect()
    }
}

/// The running threads.
pub(super) struct Connections {
    threads: Vec<(JoinHandle<()>, Handle)>,
    stop: watch::Sender<bool>,
    clients: Clients,
}

/// Accepted connections that may wait for their thread.
const ACCEPTED_MAX: usize = 1024;

/// A connection for health checks has its permit for at least this long.
const HEALTH_TURN: Duration = Duration::from_millis(500);

/// A task that the member thread has woken runs after at most this many others. With tokio's default of 31, the response to
/// a write waits for that many slices of busy watch streams.
const TASKS_PER_WAKEUP: u32 = 4;

impl Connections {
    /// Starts one thread for each of the queues. The first thread also accepts connections, for all threads.
    pub(super) fn start(
        listeners: Vec<ClientListener>,
        limits: ConnectionLimits,
        queues: Vec<ThreadQueues>,
        dispatcher: &Dispatcher,
        options: &ConnectionOptions,
    ) -> io::Result<Self> {
        let (stop, stopping) = watch::channel(false);
        let (senders, receivers): (Vec<_>, Vec<_>) =
            queues.iter().map(|_| mpsc::channel(ACCEPTED_MAX)).unzip();
        let take_over =
            |url: &Url| take_over::spawn(url.clone(), dispatcher.context.member.clone());
        let mut accepting = Some(Accepting {
            later: options
                .take_over_urls
                .iter()
                .map(take_over)
                .collect::<Result<_, _>>()?,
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
                dispatcher: Arc::new(dispatcher.for_thread()),
                options: options.clone(),
                stopping: stopping.clone(),
            };
            let accepting = accepting.take_if(|_| index == 0);
            threads.push(thread.spawn(accepting)?);
        }
        Ok(Self {
            threads,
            stop,
            clients: dispatcher.admin.clients.clone(),
        })
    }

    /// The runtime of the first thread, on which other threads can make requests to the member.
    pub(super) fn runtime(&self) -> Handle {
        self.threads.last().expect("there is a thread").1.clone()
    }

    /// Stops accepting, lets the calls in flight end, and waits for the threads.
    pub(super) fn stop(self) {
        self.clients.stop();
        // An error means that the threads have ended already.
        let _ = self.stop.send(true);
        for (thread, _) in self.threads {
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
    dispatcher: Arc<Dispatcher>,
    options: ConnectionOptions,
    stopping: watch::Receiver<bool>,
}

/// A connection on its way to its thread.
pub(super) struct AcceptedConnection {
    pub(super) socket: DetachedStream,
    pub(super) encryption: Encryption,
    pub(super) protocols: Protocols,
    /// Counts the connection until it ends.
    pub(super) permit: OwnedSemaphorePermit,
    /// Ends a connection for health checks whose permit another one needs.
    pub(super) eviction: CancellationToken,
}

/// The listeners, and the threads that get their connections.
struct Accepting {
    listeners: Vec<ClientListener>,
    /// The listeners that are opened after a migration.
    later: Vec<oneshot::Receiver<ClientListener>>,
    limits: ConnectionLimits,
    threads: Vec<mpsc::Sender<AcceptedConnection>>,
}

impl ConnectionThread {
    fn spawn(self, accepting: Option<Accepting>) -> io::Result<(JoinHandle<()>, Handle)> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .global_queue_interval(TASKS_PER_WAKEUP)
            .build()?;
        let handle = runtime.handle().clone();
        thread::Builder::new()
            .name(format!("conn-{}", self.index))
            .spawn(move || self.run(&runtime, accepting))
            .map(|thread| (thread, handle))
    }

    fn run(mut self, runtime: &Runtime, accepting: Option<Accepting>) {
        runtime.block_on(async move {
            let ThreadQueues { responses, views } = self.queues;
            let (dispatcher, options) = (&self.dispatcher, &self.options);
            tasks::spawn_for_calls(self.index, dispatcher, responses, options.stall_timeout);
            tasks::spawn_for_watches(self.index, dispatcher, views, options);
            if let Some(accepting) = accepting {
                tasks::spawn_once(dispatcher);
                accepting.start(&self.stopping);
            }
            let mut open = tokio::task::JoinSet::new();
            let mut stopping = self.stopping.clone();
            loop {
                tokio::select! {
                    accepted = self.accepted.recv() => match accepted {
                        Some(accepted) => {
                            let (options, stopping) = (options.clone(), self.stopping.clone());
                            open.spawn(serve(accepted, Arc::clone(dispatcher), options, stopping));
                        }
                        None => break,
                    },
                    () = stopped(&mut stopping) => break,
                    Some(_) = open.join_next() => {}
                }
            }
            watch_streams::stop();
            while open.join_next().await.is_some() {}
        });
    }
}

/// Returns when the server stops.
pub(super) async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // An error means that the server is gone.
    let _ = stopping.wait_for(|stop| *stop).await;
}

impl Accepting {
    fn start(self, stopping: &watch::Receiver<bool>) {
        let for_health = |it: &&ClientListener| it.protocols == Protocols::HealthOnly;
        let health_listeners = self.listeners.iter().filter(for_health).count();
        let client_listeners = self.listeners.len() + self.later.len() - health_listeners;
        let open = self
            .listeners
            .into_iter()
            .map(|it| future::ok(it).left_future());
        for listener in open.chain(self.later.into_iter().map(FutureExt::right_future)) {
            let (limits, threads, stopping) = (self.limits, self.threads.clone(), stopping.clone());
            tokio::spawn(async move {
                let Ok(listener) = listener.await else { return };
                // Each listener has its own share, so that many connections to one do not block the others.
                let permits = match listener.protocols {
                    Protocols::HealthOnly => limits.health / health_listeners,
                    _ => limits.clients / client_listeners,
                };
                let permits = Arc::new(Semaphore::new(permits.clamp(1, Semaphore::MAX_PERMITS)));
                accept(listener, permits, threads, stopping).await;
            });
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
    let (mut log_limit, mut evictable) = (LogRateLimit::default(), VecDeque::new());
    for thread in threads.iter().cycle() {
        let accepted = async {
            let socket = socket::detach(listener.accept().await?)?;
            if permits.available_permits() == 0 && log_limit.allows("full", Instant::now()) {
                tracing::warn!(
                    traffic = ?protocols,
                    "reached the limit on client connections; new ones wait until one is closed"
                );
            }
            let permit = acquire(&permits, &mut evictable).await;
            let eviction = CancellationToken::new();
            if protocols == Protocols::HealthOnly {
                evictable.push_back((Instant::now(), eviction.clone()));
            }
            Ok::<_, io::Error>(AcceptedConnection {
                socket,
                protocols,
                encryption,
                eviction,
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

/// Waits for a permit, and ends the oldest of the `evictable` connections if there is none. Otherwise a few scrapers that keep
/// their connections, or that hang, would lock out the liveness probe.
async fn acquire(
    permits: &Arc<Semaphore>,
    evictable: &mut VecDeque<(Instant, CancellationToken)>,
) -> Result<OwnedSemaphorePermit, AcquireError> {
    evictable.retain(|(_, eviction)| !eviction.is_cancelled());
    let mut permit = std::pin::pin!(Arc::clone(permits).acquire_owned());
    if let Some((since, oldest)) = evictable.front() {
        match timeout_at(*since + HEALTH_TURN, &mut permit).await {
            Ok(permit) => return permit,
            Err(_) => oldest.cancel(),
        }
    }
    permit.await
}
