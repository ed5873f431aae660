//! Simulates connections between members as the server has them, with the core's send queue and framing over a byte
//! stream.
//!
//! Worlds without connections deliver each message separately and in any order. Here a stream preserves order, is split
//! into pieces at arbitrary points, and can break or go silent. The queue then resends on the next stream.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hasher};
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::connections::MessageOrder;
use metastore_core::member::Input;
use metastore_core::peers::TUNNEL_AFTER;
use metastore_core::peers::frame::{self, FrameDecoder};
use metastore_core::peers::send_queue::{Health, QueueLimits, SendQueue};
use metastore_core::raft::PeerMessage;

use super::channel::Channel;
use super::driver::Call;
use super::network::Route;
use super::{Cluster, Process};
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// The pause between two attempts to connect, as on a server.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(80);
/// The bytes that pass a bottleneck at a time.
const PACKET_BYTES: usize = 2000;
/// A task that was woken has run after this time.
const SETTLED: Duration = Duration::from_millis(5);

/// The connections that a process has opened, keyed by the receiver and by whether they carry bulk traffic.
#[derive(Default)]
pub(crate) struct Connections(RefCell<BTreeMap<(u64, bool), Rc<Connection>>>);

struct Connection {
    route: Route,
    is_bulk: bool,
    limits: QueueLimits,
    queue: RefCell<SendQueue<Duration>>,
    /// `None` while there is none.
    stream: RefCell<Option<Rc<Stream>>>,
    order: RefCell<MessageOrder>,
    rng: RefCell<Rng>,
    /// When the queue last had a reason to send.
    woken_at: Cell<Duration>,
    /// Wakes the task that has no stream and no message.
    wanted: Channel<()>,
}

/// One TCP connection.
struct Stream {
    /// The process at its other end.
    receiver: Rc<Process>,
    /// Frames with their times of arrival. `None` ends them.
    frames: Channel<Option<(Duration, Vec<u8>)>>,
    sent: Cell<u64>,
    acknowledged: Cell<u64>,
    suspect_since: Cell<Option<Duration>>,
}

impl Connections {
    /// Whether a connection may have fewer bytes in flight than one of a server.
    pub(crate) fn has_small_window(&self) -> bool {
        self.0
            .borrow()
            .values()
            .any(|it| it.limits.in_flight_bytes < QueueLimits::default().in_flight_bytes)
    }

    /// Closes the connections when the process exits. Data that was already sent may still arrive.
    pub(super) fn close(&self) {
        for connection in self.0.take().into_values() {
            connection.disconnect();
            connection.wanted.push(());
        }
    }
}

impl Cluster {
    /// Replaces the streams of a process when a server would. Call it sixteen times in an election timeout.
    pub(crate) fn supervise_connections(&self, process: &Process) {
        let election_timeout = Duration::from_millis(self.world.election_ms);
        for connection in process.connections.0.borrow().values() {
            let Some(stream) = connection.stream.borrow().clone() else {
                continue;
            };
            let health = connection.queue.borrow_mut().check_health(
                now(),
                election_timeout,
                connection.is_bulk,
                false,
            );
            let since = stream
                .suspect_since
                .get()
                .or(Some(now()))
                .filter(|_| health != Health::Good);
            stream.suspect_since.set(since);
            // A replacement takes two round trips.
            if health == Health::Dead
                || since.is_some_and(|at| at + 4 * self.network.borrow().distance <= now())
            {
                connection.disconnect();
            }
        }
    }

    /// Queues a message for its connection.
    pub(super) fn send_on_connection(
        self: &Rc<Self>,
        sender: &Rc<Process>,
        to: u64,
        message: PeerMessage,
    ) {
        let is_bulk = message.is_bulk();
        let mut all = sender.connections.0.borrow_mut();
        let connection = all.entry((to, is_bulk)).or_insert_with(|| {
            let name = format!(
                "connection {} {} {to} {is_bulk}",
                sender.id, sender.incarnation
            );
            let rng = Rng::new(self.world.seed, &name);
            let connection = Rc::new(Connection::new((sender.id, to), is_bulk, rng));
            spawn_local(keep(
                Rc::clone(self),
                Rc::clone(sender),
                Rc::clone(&connection),
            ));
            connection
        });
        connection.report(self, connection.check_idle());
        // For its pings. Whether a slow stream is replaced does not matter here: streams are replaced at random.
        let election_timeout = Duration::from_millis(self.world.election_ms);
        connection
            .queue
            .borrow_mut()
            .check_health(now(), election_timeout, is_bulk, false);
        let hash = hash_of(&message);
        match connection.queue.borrow_mut().push(now(), message) {
            None => connection.order.borrow_mut().queued(hash, now()),
            Some(message) => {
                self.sometimes.saw(Situation::SendQueueFull);
                sender.inbox.push(Call::Undelivered(message));
            }
        }
        connection.woken_at.set(now());
        if connection.stream.borrow().is_none() {
            connection.wanted.push(());
        }
    }
}

impl Connection {
    fn new(route: Route, is_bulk: bool, mut rng: Rng) -> Self {
        let usual = QueueLimits::default();
        let limits = QueueLimits {
            waiting_messages: [40, usual.waiting_messages][rng.index(2)],
            waiting_bytes: [8000, usual.waiting_bytes][rng.index(2)],
            in_flight_bytes: [2000, usual.in_flight_bytes][rng.index(2)],
            frame_bytes: [1, 300, usual.frame_bytes][rng.index(3)],
        };
        Self {
            route,
            is_bulk,
            limits,
            queue: RefCell::new(SendQueue::new(limits, now())),
            stream: RefCell::default(),
            order: RefCell::default(),
            rng: RefCell::new(rng),
            woken_at: Cell::default(),
            wanted: Channel::new(),
        }
    }

    fn is_current(&self, stream: &Rc<Stream>) -> bool {
        self.stream
            .borrow()
            .as_ref()
            .is_some_and(|it| Rc::ptr_eq(it, stream))
    }

    fn disconnect(&self) {
        self.stream.take();
        self.queue.borrow_mut().disconnect(now());
    }

    /// If all frames are acknowledged, nothing may be left to send or to wait for.
    fn check_idle(&self) -> Result<(), Failure> {
        let is_acknowledged = |it: &Rc<Stream>| it.acknowledged == it.sent;
        if !self.stream.borrow().as_ref().is_some_and(is_acknowledged)
            || now() < self.woken_at.get() + SETTLED
        {
            return Ok(());
        }
        let queue = self.queue.borrow();
        queue.validate();
        ensure(
            queue.in_flight() == (None, 0),
            "acknowledged frames are kept",
        )?;
        self.order.borrow().check_idle()
    }

    fn report(&self, cluster: &Cluster, checked: Result<(), Failure>) {
        if let Err(mut failure) = checked {
            let (from, to) = self.route;
            failure.details = format!("from m{from} to m{to}: {}", failure.details);
            cluster.fail(failure);
        }
    }
}

/// Connects, and sends frames until the stream is lost, again and again.
async fn keep(cluster: Rc<Cluster>, sender: Rc<Process>, connection: Rc<Connection>) {
    while let Some(receiver) = dial(&cluster, &sender, &connection).await {
        let stream = Rc::new(Stream {
            receiver,
            frames: Channel::new(),
            sent: Cell::new(0),
            acknowledged: Cell::new(0),
            suspect_since: Cell::new(None),
        });
        connection.stream.replace(Some(Rc::clone(&stream)));
        connection.woken_at.set(now());
        let number = connection.queue.borrow_mut().connect(now());
        spawn_local(receive(
            Rc::clone(&cluster),
            Rc::clone(&connection),
            Rc::clone(&stream),
        ));
        let mut in_flight = 0;
        while let Some(frame) = poll_fn(|cx| {
            let mut queue = connection.queue.borrow_mut();
            in_flight = queue.in_flight().1;
            queue.poll_frame(now(), number, cx)
        })
        .await
        {
            let has_room = in_flight < connection.limits.in_flight_bytes;
            connection.report(
                &cluster,
                ensure(
                    has_room,
                    "a frame is sent while too many bytes are in flight",
                ),
            );
            let is_ping = frame.iter().all(|byte| *byte == 0);
            if is_ping && stream.acknowledged != stream.sent {
                return connection.report(
                    &cluster,
                    ensure(false, "an empty frame is sent while another is in flight"),
                );
            }
            stream.sent.update(|it| it + 1);
            let arrival = now() + cluster.network.borrow_mut().latency(connection.route);
            stream.frames.push(Some((arrival, frame.into())));
        }
        stream.frames.push(None);
    }
}

/// Waits until the receiver can be reached, and returns it. Messages that wait too long are returned meanwhile. Returns
/// nothing when the sender has ended.
async fn dial(cluster: &Cluster, sender: &Process, connection: &Connection) -> Option<Rc<Process>> {
    let timeout = Duration::from_millis(cluster.world.election_ms / 2);
    let (began, (from, to)) = (now(), connection.route);
    // The receiver learns that a tunnel is wanted from the receipts on a stream of its own.
    let has_tunnel = |receiver: &Process| {
        now() >= began + TUNNEL_AFTER
            && receiver
                .connections
                .0
                .borrow()
                .get(&(from, false))
                .is_some_and(|it| it.stream.borrow().is_some())
    };
    while sender.alive.get() {
        let receiver = cluster
            .process(to)
            .filter(|it| cluster.network.borrow().undialled != Some(to) || has_tunnel(it));
        if receiver.is_some() && cluster.network.borrow().is_open(connection.route) {
            return receiver;
        }
        let before = now().saturating_sub(timeout);
        let expired = connection.queue.borrow_mut().take_expired(before);
        connection.queue.borrow().validate();
        let hashes: Vec<u64> = expired.iter().map(hash_of).collect();
        let checked = connection.order.borrow_mut().returned(&hashes, before);
        connection.report(cluster, checked);
        for message in expired {
            sender.inbox.push(Call::Undelivered(message));
        }
        // Nobody tries for ever to reach a member that is gone.
        connection.wanted.take_all();
        if now() > connection.woken_at.get() + 2 * timeout {
            connection.wanted.recv().await;
        }
        sleep(ATTEMPT_PAUSE).await;
    }
    None
}

/// The other end of a stream.
async fn receive(cluster: Rc<Cluster>, connection: Rc<Connection>, stream: Rc<Stream>) {
    let (route, mut decoder, mut frames) = (connection.route, FrameDecoder::default(), 0);
    while let Some((arrival, bytes)) = stream.frames.recv().await {
        if arrival > now() {
            sleep(arrival - now()).await;
        }
        while cluster.network.borrow().is_held(route) {
            sleep(ATTEMPT_PAUSE).await;
        }
        let (is_lost, is_replaced) = cluster.network.borrow_mut().draw_stream_faults();
        let is_lost =
            is_lost && cluster.faults_enabled.get() || !cluster.network.borrow().is_open(route);
        if is_lost && cluster.world.silent_loss && stream.receiver.alive.get() {
            return notice_silence(&cluster, &connection, &stream).await;
        }
        let is_broken = is_lost || !stream.receiver.alive.get();
        // The frames of a stream that is replaced still arrive.
        if (is_broken || is_replaced) && connection.is_current(&stream) {
            connection.disconnect();
        }
        if is_broken {
            return;
        }
        if cluster.network.borrow().bandwidth(route).is_some() {
            for packet in bytes.chunks(PACKET_BYTES) {
                let takes = cluster.network.borrow_mut().transmit(route, packet.len());
                sleep(takes).await;
                if !connection.is_current(&stream) {
                    return;
                }
                spawn_local(acknowledge(
                    Rc::clone(&cluster),
                    Rc::clone(&connection),
                    Rc::clone(&stream),
                    frames,
                ));
            }
        }
        let cut = connection.rng.borrow_mut().index(2 * bytes.len());
        let (first, second) = bytes.split_at(cut.min(bytes.len()));
        for piece in [first, second] {
            decoder.push(piece);
            let delivered = deliver(&cluster, &connection, &stream, &mut decoder);
            connection.report(&cluster, delivered.map(|count| frames += count));
        }
        spawn_local(acknowledge(
            Rc::clone(&cluster),
            Rc::clone(&connection),
            Rc::clone(&stream),
            frames,
        ));
    }
}

/// Passes on the messages of all complete frames. Returns the number of frames.
fn deliver(
    cluster: &Cluster,
    connection: &Connection,
    stream: &Stream,
    decoder: &mut FrameDecoder,
) -> Result<u64, Failure> {
    let unreadable = |error: frame::FrameError| Failure::new("connections", error.to_string());
    let mut frames = 0;
    while let Some(contents) = decoder.next_frame().map_err(unreadable)? {
        frames += 1;
        let (messages, undecodable) = frame::decode_messages(contents).map_err(unreadable)?;
        ensure(undecodable == 0, "a message cannot be decoded")?;
        let before_last: usize = messages
            .iter()
            .rev()
            .skip(1)
            .map(PeerMessage::encoded_size)
            .sum();
        ensure(
            before_last < connection.limits.frame_bytes,
            "a full frame gets another message",
        )?;
        cluster
            .sometimes
            .saw_if(messages.len() > 1, Situation::FrameShared);
        for message in messages {
            let is_repeated = connection.order.borrow_mut().received(hash_of(&message))?;
            cluster.sometimes.saw_if(is_repeated, Situation::SentAgain);
            let from = connection.route.0;
            stream.receiver.inbox.push(Call::Peer { from, message });
        }
    }
    Ok(frames)
}

async fn acknowledge(
    cluster: Rc<Cluster>,
    connection: Rc<Connection>,
    stream: Rc<Stream>,
    frames: u64,
) {
    let takes = cluster.network.borrow_mut().latency(connection.route);
    sleep(takes).await;
    // A later acknowledgement includes this one.
    if connection.is_current(&stream) && frames >= stream.acknowledged.get() {
        stream.acknowledged.set(frames);
        connection.woken_at.set(now());
        let (mut queue, (from, to)) = (connection.queue.borrow_mut(), connection.route);
        if connection.is_bulk
            && queue.is_progress_due(now(), Duration::from_millis(cluster.world.election_ms))
            && let Some(sender) = cluster.process(from)
        {
            sender.inbox.push(Call::Disk(Input::PeerProgress(to)));
        }
        if let (Some(sent_at), _) = queue.in_flight() {
            queue.round_trip().add(now() - sent_at);
        }
        queue.acknowledge(now(), frames);
    }
}

/// Handles a stream that has gone silent without any error. The queue must abandon it in time.
async fn notice_silence(cluster: &Cluster, connection: &Connection, stream: &Rc<Stream>) {
    let election_timeout = Duration::from_millis(cluster.world.election_ms);
    let (began, mut acknowledged) = (now(), (now(), stream.acknowledged.get()));
    let details = format!("a stream that has been silent since {began:?} is kept");
    while connection.is_current(stream) {
        let health = connection.queue.borrow_mut().check_health(
            now(),
            election_timeout,
            connection.is_bulk,
            false,
        );
        let is_open = cluster.network.borrow().is_open(connection.route);
        if health == Health::Dead || health == Health::Suspect && is_open {
            cluster.sometimes.saw(Situation::SilentStreamReplaced);
            return connection.disconnect();
        }
        if acknowledged.1 != stream.acknowledged.get() {
            acknowledged = (now(), stream.acknowledged.get());
        }
        let timeout =
            election_timeout * if connection.is_bulk { 2 } else { 1 } / if is_open { 2 } else { 1 };
        let round_trips = 4 * connection
            .queue
            .borrow_mut()
            .round_trip()
            .high()
            .min(election_timeout);
        connection.report(
            cluster,
            ensure(now() <= acknowledged.0 + timeout + round_trips, &details),
        );
        sleep(election_timeout / 16).await;
    }
}

fn ensure(holds: bool, details: &str) -> Result<(), Failure> {
    holds
        .then_some(())
        .ok_or_else(|| Failure::new("connections", details.to_owned()))
}

fn hash_of(message: &PeerMessage) -> u64 {
    let (mut bytes, mut hasher) = (Vec::new(), DefaultHasher::new());
    message.encode(&mut bytes);
    hasher.write(&bytes);
    hasher.finish()
}
