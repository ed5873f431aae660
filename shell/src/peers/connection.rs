//! Maintains the two outgoing connections to one member.
//!
//! A broken connection is noticed immediately. A connection whose packets are silently dropped is noticed by its
//! missing acknowledgements. New attempts then run alongside it, and the first one that the receiver accepts replaces
//! it. This way a repaired network is used immediately, instead of after TCP's backoff.
//!
//! A message that has no connection for half an election timeout is returned to the member thread as undelivered.

mod attempts;
mod exit_probe;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use hyper::body::{Body, Incoming};
use metastore_core::api::response::MemberInfo;
use metastore_core::member::Input;
use metastore_core::peers::frame::FrameDecoder;
use metastore_core::peers::send_queue::Health;
use metastore_core::raft::PeerMessage;
use metastore_proto::peer::Receipt;
use prost::Message;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, Semaphore};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use self::exit_probe::Route;
use super::connectivity::PeerConnectivity;
use super::dial::{self, AcceptedStream, SharedSendQueue};
use super::local_task::LocalTask;
use super::tunnel::{OpenedTunnel, WantedTunnels};
use super::{LocalMember, SharedDirectories};
use crate::config::Url;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::handle::MemberCall;
use crate::member::queue::CallQueue;
use crate::metrics;

/// The connections to one member. Dropping it closes them.
pub(super) struct PeerConnections {
    urgent: SharedSendQueue,
    bulk: SharedSendQueue,
    shared: Rc<SharedPeer>,
    _tasks: [LocalTask; 2],
}

/// What both connections to a member share.
struct SharedPeer {
    local: LocalMember,
    id: u64,
    calls: CallQueue,
    connectivity: PeerConnectivity,
    directories: SharedDirectories,
    urls: RefCell<Vec<Url>>,
    /// Each connection has a permit, from the first attempt to its end.
    permits: RefCell<Arc<Semaphore>>,
    /// Counts how often the urgent connection was lost or replaced, or the URLs changed. After that the bulk connection
    /// is suspect, too.
    losses: Cell<u64>,
    /// Tells the bulk connection of a loss, so that it does not wait for its next check.
    lost: Notify,
    /// Notified when a connection from the member is accepted, which suggests that it can be dialled again.
    heard: Notify,
    /// Notified when the member cannot be dialled although it has just been heard.
    undialable: Notify,
    /// Whether the urgent connection is making attempts. The bulk one then waits for their result.
    is_probing: Cell<bool>,
    /// The process that last responded at the member's URLs.
    found_process: Cell<Option<u64>>,
    /// Whether the urgent connection leads to that process without a tunnel, and is in good health.
    is_answering: Cell<bool>,
    wanted_tunnels: WantedTunnels,
    opened_tunnels: UnboundedSender<OpenedTunnel>,
    log_limit: RefCell<LogRateLimit>,
}

/// One of the two connections.
struct PeerConnection {
    peer: Rc<SharedPeer>,
    queue: SharedSendQueue,
    bulk: bool,
}

/// How a connection ended.
enum ConnectionEnd {
    /// A new connection was accepted in the meantime.
    Replaced(AcceptedStream),
    /// The connection is a tunnel, and the member could be dialled.
    Dialled(AcceptedStream),
    /// The connection broke, or the receiver stopped acknowledging.
    Lost(String),
}

/// A connection that ends sooner counts as failed, and the next one is not opened at once.
const FAILED_MAX: Duration = Duration::from_millis(200);

/// The pause after a failed connection. It doubles with each further one.
const FAILED_PAUSE: Duration = Duration::from_millis(20);
const FAILED_PAUSE_MAX: Duration = Duration::from_millis(100);

impl PeerConnections {
    /// Starts connecting.
    pub(super) fn open(
        local: &LocalMember,
        id: u64,
        calls: &CallQueue,
        connectivity: &PeerConnectivity,
        directories: &SharedDirectories,
        opened_tunnels: UnboundedSender<OpenedTunnel>,
        permits: Arc<Semaphore>,
    ) -> Self {
        let shared = Rc::new(SharedPeer {
            local: local.clone(),
            id,
            calls: calls.clone(),
            connectivity: connectivity.clone(),
            directories: Rc::clone(directories),
            urls: RefCell::default(),
            permits: RefCell::new(permits),
            losses: Cell::new(0),
            lost: Notify::new(),
            heard: Notify::new(),
            undialable: Notify::new(),
            is_probing: Cell::new(false),
            found_process: Cell::new(None),
            is_answering: Cell::new(false),
            wanted_tunnels: WantedTunnels::default(),
            opened_tunnels,
            log_limit: RefCell::default(),
        });
        let [urgent, bulk] = [(); 2].map(|()| dial::send_queue());
        let keep = |queue: &SharedSendQueue, bulk| {
            let connection = PeerConnection {
                peer: Rc::clone(&shared),
                queue: Rc::clone(queue),
                bulk,
            };
            LocalTask::spawn(connection.keep())
        };
        let tasks = [keep(&urgent, false), keep(&bulk, true)];
        Self {
            urgent,
            bulk,
            shared,
            _tasks: tasks,
        }
    }

    pub(super) fn wanted_tunnels(&self) -> &WantedTunnels {
        &self.shared.wanted_tunnels
    }

    /// The process that last responded at the member's URLs, and whether it is still answering.
    pub(super) fn found_process(&self) -> (Option<u64>, bool) {
        (
            self.shared.found_process.get(),
            self.shared.is_answering.get(),
        )
    }

    /// Asks the member for an acknowledgement, which tests the urgent connection.
    pub(super) fn ping(&self) {
        self.urgent.borrow_mut().ping();
    }

    /// Brings the next attempts to connect forward.
    pub(super) fn end_backoff(&self) {
        self.shared.heard.notify_waiters();
    }

    /// Sets the semaphore from which new connections take their permits.
    pub(super) fn set_permits(&self, permits: Arc<Semaphore>) {
        *self.shared.permits.borrow_mut() = permits;
    }

    /// Sets the URLs for new connections. A working connection to another URL is kept.
    pub(super) fn set_urls(&self, urls: &[String]) {
        let parsed: Vec<Url> = urls.iter().filter_map(|url| url.parse().ok()).collect();
        if *self.shared.urls.borrow() == parsed {
            return;
        }
        if !self.shared.urls.borrow().is_empty() {
            tracing::info!(remote_peer_id = format!("{:x}", self.shared.id), urls = ?urls, "peer URLs of a member changed");
        }
        *self.shared.urls.borrow_mut() = parsed;
        self.shared.count_loss();
    }

    /// Whether these connections go to a URL of that member.
    pub(super) fn has_url_of(&self, member: &MemberInfo) -> bool {
        let urls = self.shared.urls.borrow();
        member
            .peer_urls
            .iter()
            .flat_map(|it| it.parse())
            .any(|it| urls.contains(&it))
    }

    /// Queues a message on the appropriate connection, or returns it if that queue is full.
    pub(super) fn send(&self, message: PeerMessage) -> Option<PeerMessage> {
        let queue = match message.is_bulk() {
            true => &self.bulk,
            false => &self.urgent,
        };
        queue
            .borrow_mut()
            .push(Instant::now(), message)
            .inspect(|_| self.shared.count_failures(1))
    }
}

impl Drop for PeerConnections {
    fn drop(&mut self) {
        self.shared.connectivity.disconnected(self.shared.id);
        // An error means that there is no such series.
        let id = metrics::id(self.shared.id);
        let _ = metrics::PEER_SENT.remove_label_values(&id);
        let _ = metrics::PEER_FAILURES.remove_label_values(&id);
        let _ = metrics::PEER_ROUND_TRIP.remove_label_values(&id);
    }
}

impl SharedPeer {
    fn count_failures(&self, messages: usize) {
        metrics::PEER_FAILURES
            .with_label_values(&metrics::id(self.id))
            .inc_by(messages as u64);
    }

    fn count_loss(&self) {
        self.losses.set(self.losses.get() + 1);
        self.lost.notify_one();
    }
}

impl PeerConnection {
    async fn keep(self) {
        let (mut next, mut route) = (None, None);
        let mut pause = Duration::ZERO;
        loop {
            let losses = self.peer.losses.get();
            let stream = match next.take() {
                Some(stream) => stream,
                None => self.connect(pause, route.take()).await,
            };
            let began = Instant::now();
            let number = self.queue.borrow_mut().connect(began);
            self.add_round_trip(stream.round_trip);
            stream.gate.open(number);
            // Only a receipt can tell this member that the receiver needs a tunnel.
            self.queue.borrow_mut().ping();
            if !self.bulk {
                self.peer.connectivity.connected(self.peer.id);
                self.report_route(&stream);
                route = (!stream.is_tunnel).then(|| (stream.url.clone(), stream.address));
            }
            match self.supervise(stream, losses).await {
                ConnectionEnd::Replaced(stream) => {
                    tracing::info!(
                        remote_peer_id = self.id(),
                        bulk = self.bulk,
                        "replaced an unresponsive connection to a member"
                    );
                    next = Some(stream);
                }
                ConnectionEnd::Dialled(stream) => {
                    tracing::info!(
                        remote_peer_id = self.id(),
                        bulk = self.bulk,
                        "a member answers at its peer URL again, so its tunnel is closed"
                    );
                    next = Some(stream);
                }
                ConnectionEnd::Lost(reason) => self.handle_loss(&reason, began, &mut pause),
            }
            if !self.bulk {
                self.peer.is_answering.set(false);
                self.peer.count_loss();
            }
        }
    }

    /// Records the loss of a connection that was opened at `began`, and sets the pause before the next one.
    fn handle_loss(&self, reason: &str, began: Instant, pause: &mut Duration) {
        let failed = began.elapsed() < FAILED_MAX;
        self.queue.borrow_mut().disconnect(Instant::now());
        if !self.bulk {
            self.peer.connectivity.disconnected(self.peer.id);
            let [own] = metrics::id(self.peer.local.member_id);
            metrics::PEER_DISCONNECTS
                .with_label_values(&[own, self.id()])
                .inc();
        }
        *pause = match failed {
            true => (*pause * 2).clamp(FAILED_PAUSE, FAILED_PAUSE_MAX),
            false => Duration::ZERO,
        };
        if !failed || self.may_log(reason) {
            tracing::warn!(
                remote_peer_id = self.id(),
                bulk = self.bulk,
                error = reason,
                "lost the connection to a member"
            );
        }
    }

    fn id(&self) -> String {
        format!("{:x}", self.peer.id)
    }

    /// Tries after a pause until there is a connection. Messages that wait too long are returned meanwhile.
    /// `lost` is the route of the urgent connection that has just ended.
    async fn connect(&self, pause: Duration, lost: Option<Route>) -> AcceptedStream {
        let mut dialing = std::pin::pin!(async {
            let probing = async {
                if let Some(route) = lost {
                    self.probe_exit(route).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                stream = async { sleep(pause).await; self.dial().await } => stream,
                never = probing => never,
            }
        });
        let message_timeout = self.peer.local.election_timeout / 2;
        loop {
            if let Ok(stream) = timeout(message_timeout / 4, dialing.as_mut()).await {
                if pause.is_zero() || self.may_log("connected") {
                    tracing::info!(
                        remote_peer_id = self.id(),
                        bulk = self.bulk,
                        "connected to a member"
                    );
                }
                return stream;
            }
            let expired = Instant::now() - message_timeout;
            let expired = self.queue.borrow_mut().take_expired(expired);
            if !expired.is_empty() {
                self.peer.count_failures(expired.len());
                let expired = expired
                    .into_iter()
                    .map(|it| (it, "there is no connection".to_owned()));
                // An error means that the member thread has ended.
                let undelivered = MemberCall::Undelivered(expired.collect());
                let _ = self.peer.calls.send(undelivered);
            }
        }
    }

    fn may_log(&self, what: &str) -> bool {
        let mut limit = self.peer.log_limit.borrow_mut();
        limit.allows(what, Instant::now())
    }

    /// Reads acknowledgements until the connection ends or another one replaces it.
    async fn supervise(&self, mut stream: AcceptedStream, mut losses: u64) -> ConnectionEnd {
        let mut frames = FrameDecoder::default();
        let (mut replacement, mut tunnel) = (None, None);
        let mut direct = stream.is_tunnel.then(|| Box::pin(self.dial_directly()));
        loop {
            let (health, next_check) = self.check_health(losses);
            if !self.bulk {
                let is_found = self.peer.found_process.get() == Some(stream.process);
                self.peer
                    .is_answering
                    .set(health == Health::Good && is_found && !stream.is_tunnel);
            }
            match health {
                Health::Good => replacement = None,
                Health::Suspect => _ = replacement.get_or_insert_with(|| Box::pin(self.dial())),
                Health::Dead => {
                    return ConnectionEnd::Lost("the member does not acknowledge messages".into());
                }
            }
            tokio::select! {
                biased;
                ack = next_ack(&mut stream.acks, &mut frames) => match ack {
                    Ok(receipt) => {
                        if receipt.wants_tunnel {
                            tunnel.get_or_insert_with(|| Box::pin(self.open_tunnel(&stream.url)));
                        }
                        self.acknowledge(receipt);
                        losses = self.peer.losses.get();
                    }
                    Err(error) => return ConnectionEnd::Lost(error.to_string()),
                },
                () = async { tunnel.as_mut().expect("checked").await }, if tunnel.is_some() => tunnel = None,
                () = self.peer.lost.notified(), if self.bulk => {}
                // After a long step of the member, acknowledgements may be waiting in the socket.
                () = async { sleep(next_check).await; yield_now().await } => {}
                accepted = async { replacement.as_mut().expect("checked").await }, if replacement.is_some() => {
                    return ConnectionEnd::Replaced(accepted);
                }
                accepted = async { direct.as_mut().expect("checked").await }, if direct.is_some() => {
                    return ConnectionEnd::Dialled(accepted);
                }
            }
        }
    }

    fn acknowledge(&self, receipt: Receipt) {
        let (mut queue, id) = (self.queue.borrow_mut(), metrics::id(self.peer.id));
        let (sent_at, before) = queue.in_flight();
        if self.bulk && queue.is_progress_due(Instant::now(), self.peer.local.election_timeout) {
            self.peer.calls.report(Input::PeerProgress(self.peer.id));
        }
        queue.acknowledge(Instant::now(), receipt.messages);
        metrics::PEER_SENT
            .with_label_values(&id)
            .inc_by((before - queue.in_flight().1) as u64);
        drop(queue);
        if let Some(sent_at) = sent_at {
            self.add_round_trip(
                sent_at
                    .elapsed()
                    .saturating_sub(Duration::from_micros(receipt.delay_micros)),
            );
        }
    }

    fn add_round_trip(&self, sample: Duration) {
        let mut queue = self.queue.borrow_mut();
        queue.round_trip().add(sample);
        // Entries take time of their own on the wire.
        if !self.bulk {
            if self.peer.is_probing.take() {
                self.peer.heard.notify_waiters();
            }
            self.peer
                .connectivity
                .set_round_trip(self.peer.id, queue.round_trip().min());
            metrics::PEER_ROUND_TRIP
                .with_label_values(&metrics::id(self.peer.id))
                .observe(sample.as_secs_f64());
        }
    }

    /// Also returns the time until the next check.
    fn check_health(&self, losses: u64) -> (Health, Duration) {
        let is_suspect = self.peer.losses.get() != losses;
        let election_timeout = self.peer.local.election_timeout;
        let mut queue = self.queue.borrow_mut();
        let now = Instant::now();
        let health = queue.check_health(now, election_timeout, self.bulk, is_suspect);
        let next_check = queue.next_check(now, election_timeout, self.bulk, is_suspect);
        (health, next_check.max(election_timeout / 16))
    }
}

/// The next acknowledgement of the receiver.
async fn next_ack(acks: &mut Incoming, frames: &mut FrameDecoder) -> anyhow::Result<Receipt> {
    loop {
        if let Some(ack) = frames.next_frame()? {
            return Ok(Receipt::decode(ack)?);
        }
        let frame = poll_fn(|cx| Pin::new(&mut *acks).poll_frame(cx)).await;
        let frame = frame.context("the member closed the connection")??;
        match frame.into_data() {
            Ok(data) => frames.push(&data),
            Err(trailers) => {
                let trailers = trailers.into_trailers().unwrap_or_default();
                let status = super::unary::read_status(&trailers);
                bail!(
                    "{}",
                    status.context("the member closed the stream")?.message()
                );
            }
        }
    }
}
