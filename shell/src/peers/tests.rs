//! Two members over real sockets, with a faulty network between them.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use super::*;
use crate::member::queue::{self, CallReceiver, ProposalMode};

mod exits;
mod real_networks;

const ELECTION_TIMEOUT: Duration = Duration::from_millis(1000);
const CLUSTER: u64 = 77;

const LIMITS: PeerConnectionLimits = PeerConnectionLimits {
    inbound: 64,
    outbound: 80,
    outbound_to_non_members: 16,
};

/// The connections of one member, and the calls that its member thread would get.
struct TestMember {
    peers: PeerThread,
    outbound: OutboundQueue,
    calls: CallReceiver,
    received: Vec<PeerMessage>,
    undelivered: Vec<PeerMessage>,
    /// The peers that seem to have exited.
    gone: Vec<u64>,
}

fn member(id: u64, address: SocketAddr) -> MemberInfo {
    MemberInfo {
        id,
        name: String::new(),
        peer_urls: vec![format!("http://{address}")],
        client_urls: Vec::new(),
        is_learner: false,
    }
}

fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("a socket");
    let address = listener.local_addr().expect("bound");
    (listener, address)
}

impl TestMember {
    fn start(cluster_id: u64, id: u64, listener: TcpListener, others: &[MemberInfo]) -> Self {
        let own = member(id, listener.local_addr().expect("bound"));
        Self::advertising(cluster_id, own, listener, others)
    }

    fn advertising(
        cluster_id: u64,
        own: MemberInfo,
        listener: TcpListener,
        others: &[MemberInfo],
    ) -> Self {
        let id = own.id;
        let local = LocalMember {
            requires_certificate: false,
            admin: Default::default(),
            dialer: Dialer::default(),
            cluster_id,
            member_id: id,
            directory_id: 10 * id,
            process_id: listener.local_addr().expect("bound").port().into(),
            recovered_members: Vec::new(),
            peer_urls: own.peer_urls,
            election_timeout: ELECTION_TIMEOUT,
        };
        let (queue, calls) = queue::new();
        let peers = PeerThread::start(
            local,
            vec![(listener.into(), Encryption::None)],
            LIMITS,
            queue,
            others.into(),
        )
        .expect("a thread");
        let outbound = peers.outbound();
        Self {
            peers,
            outbound,
            calls,
            received: Vec::new(),
            undelivered: Vec::new(),
            gone: Vec::new(),
        }
    }

    fn send(&self, to: u64, message: PeerMessage) {
        self.outbound
            .push(&mut vec![OutboundMessage { to, message }]);
    }

    /// Receives messages until `enough`, and returns how long that took.
    fn wait(&mut self, limit: Duration, enough: impl Fn(&Self) -> bool) -> Duration {
        let began = Instant::now();
        while !enough(self) {
            assert!(
                began.elapsed() < limit,
                "not within {limit:?}: received {:?}, undelivered {:?}",
                self.received,
                self.undelivered
            );
            for call in self
                .calls
                .receive(Some(Duration::from_millis(5)), ProposalMode::Wake)
            {
                match call {
                    MemberCall::Messages { messages, .. } => self.received.extend(messages),
                    MemberCall::Undelivered(messages) => {
                        self.undelivered.extend(messages.into_iter().map(|it| it.0))
                    }
                    MemberCall::Handshake { .. } => {}
                    MemberCall::Disk(input) => {
                        if let metastore_core::member::Input::PeerGone(id) = *input {
                            self.gone.push(id);
                        }
                    }
                    _ => panic!("there are no other calls"),
                }
            }
        }
        began.elapsed()
    }

    fn has(&self, message: &PeerMessage) -> bool {
        let wanted = format!("{message:?}");
        self.received.iter().any(|it| format!("{it:?}") == wanted)
    }
}

/// A small message with a number.
fn urgent(number: u8) -> PeerMessage {
    let message = PeerMessage::decode(&[number, 1, 4]).expect("a reply");
    assert_eq!(format!("{message:?}"), format!("#{number} taken"));
    message
}

/// A chunk of a snapshot.
fn bulk(number: u8, bytes: u16) -> PeerMessage {
    let mut encoded = vec![number, 0, 4, 1, 1, 1, 1, 0, 0, 0, 251];
    encoded.extend_from_slice(&bytes.to_le_bytes());
    encoded.resize(encoded.len() + usize::from(bytes), 0);
    let message = PeerMessage::decode(&encoded).expect("a chunk");
    assert!(message.is_bulk());
    message
}

/// A proxy that forwards bytes, with faults.
struct Proxy {
    address: SocketAddr,
    state: Arc<ProxyState>,
}

#[derive(Default)]
struct ProxyState {
    /// Bytes are dropped. Connections that lost any stay broken.
    drops_all: AtomicBool,
    /// Counts the changes of `drops_all`. A connection forwards only in the period in which it began.
    period: AtomicU64,
    /// Bytes per second, 0 for no limit.
    rate: AtomicU64,
    open: Mutex<Vec<TcpStream>>,
}

impl Proxy {
    fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let state = Arc::<ProxyState>::default();
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for incoming in listener.incoming().map_while(Result::ok) {
                let Ok(outgoing) = TcpStream::connect(target) else {
                    continue;
                };
                let period = shared.period.load(Ordering::SeqCst);
                for (from, to) in [(&incoming, &outgoing), (&outgoing, &incoming)] {
                    let from = from.try_clone().expect("a socket");
                    let to = to.try_clone().expect("a socket");
                    // Nagle's algorithm would add 40 ms to the measured round trip.
                    to.set_nodelay(true).expect("a socket");
                    let state = Arc::clone(&shared);
                    thread::spawn(move || pass(from, to, &state, period));
                }
                let mut open = shared.open.lock().expect("no panic");
                open.extend([incoming, outgoing]);
            }
        });
        Self { address, state }
    }

    /// Drops all bytes from now on.
    fn cut(&self) {
        self.state.period.fetch_add(1, Ordering::SeqCst);
        self.state.drops_all.store(true, Ordering::SeqCst);
    }

    fn heal(&self) {
        // Connections that began meanwhile stay broken.
        self.state.period.fetch_add(1, Ordering::SeqCst);
        self.state.drops_all.store(false, Ordering::SeqCst);
    }

    /// Breaks every connection.
    fn reset(&self) {
        for socket in self.state.open.lock().expect("no panic").drain(..) {
            // One end may be closed already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, state: &ProxyState, period: u64) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        let is_dropped =
            state.drops_all.load(Ordering::SeqCst) || state.period.load(Ordering::SeqCst) != period;
        if !is_dropped && to.write_all(&buffer[..bytes]).is_err() {
            break;
        }
        let rate = state.rate.load(Ordering::SeqCst);
        if let Some(nanos) = (bytes as u64 * 1_000_000_000).checked_div(rate) {
            thread::sleep(Duration::from_nanos(nanos));
        }
    }
    // The other direction ends by itself if it has not.
    let _ = to.shutdown(Shutdown::Both);
}

/// Member 1, which sends to member 2 through the proxy.
fn pair() -> (TestMember, Proxy, TestMember) {
    let ((first, _), (second, second_address)) = (listener(), listener());
    let proxy = Proxy::to(second_address);
    // Member 2 has no usable URL of member 1, because it would otherwise open tunnels past the proxy.
    let undialled = MemberInfo {
        peer_urls: vec!["nowhere".into()],
        ..member(1, second_address)
    };
    let two = TestMember::start(CLUSTER, 2, second, std::slice::from_ref(&undialled));
    let one = TestMember::advertising(CLUSTER, undialled, first, &[member(2, proxy.address)]);
    (one, proxy, two)
}

const TIMEOUT: Duration = Duration::from_secs(5);

#[test]
fn messages_arrive_once_and_in_order_on_either_connection() {
    let (one, _proxy, mut two) = pair();
    for number in 0..100 {
        one.send(2, urgent(number));
        one.send(2, bulk(number, 1000));
    }
    two.wait(TIMEOUT, |two| two.received.len() == 200);
    let (bulky, small): (Vec<_>, Vec<_>) = two.received.iter().partition(|it| it.is_bulk());
    for (number, (bulky, small)) in bulky.iter().zip(&small).enumerate() {
        assert!(
            format!("{small:?}").starts_with(&format!("#{number} ")),
            "{small:?}"
        );
        assert!(
            format!("{bulky:?}").starts_with(&format!("#{number} ")),
            "{bulky:?}"
        );
    }
    assert!(one.undelivered.is_empty());
}

#[test]
fn long_messages_of_a_removed_member_still_arrive() {
    let (one, _proxy, mut two) = pair();
    one.send(2, urgent(0));
    two.wait(TIMEOUT, |two| two.received.len() == 1);
    let other = "127.0.0.1:1".parse().expect("an address");
    two.outbound.set_members([member(3, other)].into());
    thread::sleep(Duration::from_millis(100));
    let messages = (1..=4).map(|number| OutboundMessage {
        to: 2,
        message: bulk(number, 60_000),
    });
    one.outbound.push(&mut messages.collect());
    two.wait(TIMEOUT, |two| two.received.len() == 5);
}

#[test]
fn messages_arrive_although_every_connection_is_reset() {
    let (one, proxy, mut two) = pair();
    one.send(2, urgent(1));
    two.wait(TIMEOUT, |two| two.has(&urgent(1)));
    for number in 2..20 {
        one.send(2, urgent(number));
        proxy.reset();
        let took = two.wait(TIMEOUT, |two| two.has(&urgent(number)));
        assert!(took < Duration::from_millis(400), "{number}: {took:?}");
    }
}

#[test]
fn a_network_that_dropped_all_packets_is_used_again_within_300_ms() {
    for (broken, number) in [(300, 10), (1500, 20), (4000, 30)] {
        let (one, proxy, mut two) = pair();
        one.send(2, urgent(1));
        one.send(2, bulk(1, 1000));
        two.wait(TIMEOUT, |two| two.received.len() == 2);
        proxy.cut();
        let until = Instant::now() + Duration::from_millis(broken);
        while Instant::now() < until {
            one.send(2, urgent(2));
            one.send(2, bulk(2, 1000));
            thread::sleep(Duration::from_millis(50));
        }
        proxy.heal();
        let (small, large) = (urgent(number), bulk(number, 1000));
        one.send(2, small.clone());
        one.send(2, large.clone());
        let took = two.wait(TIMEOUT, |two| two.has(&small) && two.has(&large));
        assert!(
            took < Duration::from_millis(300),
            "broken for {broken} ms: {took:?}"
        );
    }
}

#[test]
fn undeliverable_messages_are_returned() {
    let (first, _) = listener();
    // The listener is closed at once.
    let (_, nowhere) = listener();
    let mut one = TestMember::start(CLUSTER, 1, first, &[member(2, nowhere)]);
    one.send(2, urgent(1));
    let took = one.wait(TIMEOUT, |one| one.undelivered.len() == 1);
    assert!(took < ELECTION_TIMEOUT, "{took:?}");
    one.send(9, urgent(2));
    let took = one.wait(TIMEOUT, |one| one.undelivered.len() == 2);
    assert!(
        took < Duration::from_millis(100),
        "member 9 is unknown: {took:?}"
    );
    for _ in 0..2000 {
        one.send(2, bulk(3, 60_000));
    }
    one.wait(TIMEOUT, |one| one.undelivered.len() == 2002);
}

#[test]
fn a_small_message_does_not_wait_behind_large_ones_on_a_slow_network() {
    let (one, proxy, mut two) = pair();
    one.send(2, urgent(1));
    one.send(2, bulk(1, 10));
    two.wait(TIMEOUT, |two| two.received.len() == 2);
    proxy.state.rate.store(2 << 20, Ordering::SeqCst);
    for _ in 0..100 {
        one.send(2, bulk(2, 60_000));
    }
    thread::sleep(Duration::from_millis(500));
    for number in 10..15 {
        one.send(2, urgent(number));
        let took = two.wait(TIMEOUT, |two| two.has(&urgent(number)));
        assert!(took < Duration::from_millis(100), "{took:?}");
    }
    assert!(
        two.received.len() < 80,
        "the network was not slow: {}",
        two.received.len()
    );
    two.wait(Duration::from_secs(20), |two| two.received.len() >= 107);
    assert_eq!(two.received.len(), 107, "a slow connection is not replaced");
}

#[test]
fn a_suspect_connection_that_is_slow_recovers() {
    let (one, proxy, mut two) = pair();
    one.send(2, urgent(1));
    one.send(2, bulk(1, 10));
    two.wait(TIMEOUT, |two| two.received.len() == 2);
    let mut moved = member(2, proxy.address);
    let port = proxy.address.port();
    moved.peer_urls.push(format!("http://localhost:{port}"));
    one.outbound.set_members([moved].into());
    thread::sleep(ELECTION_TIMEOUT);
    // A frame takes half a second, which is longer than the timeout of a suspect connection.
    proxy.state.rate.store(500 << 10, Ordering::SeqCst);
    for number in 100..130 {
        one.send(2, bulk(number, 60_000));
    }
    two.wait(Duration::from_secs(20), |two| two.has(&bulk(129, 60_000)));
    let large = two
        .received
        .iter()
        .filter(|it| it.encoded_size() > 50_000)
        .count();
    assert_eq!(large, 30, "some were sent again on another connection");
}

/// Accepts connections, closes them at once, and counts them.
fn closing_server(count: &Arc<AtomicU64>) -> SocketAddr {
    let (listener, address) = listener();
    let count = Arc::clone(count);
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        tokio::task::LocalSet::new().block_on(&runtime, async {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a socket");
            while let Ok((stream, _)) = listener.accept().await {
                let count = Arc::clone(&count);
                let respond = hyper::service::service_fn(move |_| {
                    count.fetch_add(1, Ordering::SeqCst);
                    std::future::ready(io::Result::Ok(http::Response::new(String::new())))
                });
                let server = hyper::server::conn::http2::Builder::new(local_task::LocalExecutor);
                let stream = hyper_util::rt::TokioIo::new(stream);
                tokio::task::spawn_local(server.serve_connection(stream, respond));
            }
        });
    });
    address
}

#[test]
fn attempts_slow_down_if_the_receiver_closes_every_connection() {
    let count = Arc::<AtomicU64>::default();
    let (first, _) = listener();
    let _one = TestMember::start(CLUSTER, 1, first, &[member(2, closing_server(&count))]);
    thread::sleep(Duration::from_secs(1));
    let count = count.load(Ordering::SeqCst);
    // Each of the two connections is opened at once, and then ten times a second.
    assert!((4..=28).contains(&count), "{count} in a second");
}

#[test]
fn members_of_different_clusters_reject_each_other() {
    let (first, first_address) = listener();
    let (second, second_address) = listener();
    let mut one = TestMember::start(CLUSTER, 1, first, &[member(2, second_address)]);
    let mut two = TestMember::start(CLUSTER + 1, 2, second, &[member(1, first_address)]);
    one.send(2, urgent(1));
    two.send(1, urgent(2));
    one.wait(TIMEOUT, |one| one.undelivered.len() == 1);
    two.wait(TIMEOUT, |two| two.undelivered.len() == 1);
    assert!(one.received.is_empty() && two.received.is_empty());
}

#[test]
fn a_sender_with_another_data_directory_is_rejected_and_told_why() {
    let (second, address) = listener();
    let mut two = TestMember::start(CLUSTER, 2, second, &[]);
    two.outbound.set_directories(Arc::new(DirectoryCheck {
        known: [(1, 10)].into(),
    }));
    // The thread has taken the directories when it returns a later message.
    two.send(9, urgent(1));
    two.wait(TIMEOUT, |two| two.undelivered.len() == 1);
    let error = async |directory| match connect_as(1, directory, &url(address)).await {
        Ok(_) => String::new(),
        Err(error) => format!("{error:?}"),
    };
    local_task::on_one_thread(async {
        assert_eq!(error(10).await, "");
        let replaced = error(11).await;
        assert!(
            replaced.contains("had the data directory a and now has b"),
            "{replaced}"
        );
    });
}

#[test]
fn silent_connections_do_not_keep_members_out() {
    let (first, _) = listener();
    let (second, second_address) = listener();
    let mut two = TestMember::start(CLUSTER, 2, second, &[]);
    let _connections: Vec<TcpStream> = (0..4 * LIMITS.inbound)
        .map(|_| TcpStream::connect(second_address).expect("room in the backlog"))
        .collect();
    let one = TestMember::start(CLUSTER, 1, first, &[member(2, second_address)]);
    one.send(2, urgent(1));
    let took = two.wait(TIMEOUT, |two| two.has(&urgent(1)));
    assert!(took < ELECTION_TIMEOUT, "{took:?}");
}

#[test]
fn connections_of_non_members_do_not_keep_members_out() {
    let (first, first_address) = listener();
    let (second, second_address) = listener();
    let mut two = TestMember::start(CLUSTER, 2, second, &[member(1, first_address)]);
    local_task::on_one_thread(async {
        let mut connections = Vec::new();
        for from in 100..100 + LIMITS.inbound as u64 {
            connections.push(connect_as_non_member(from, &url(second_address)).await);
        }
        let one = TestMember::start(CLUSTER, 1, first, &[member(2, second_address)]);
        one.send(2, urgent(1));
        let took = two.wait(TIMEOUT, |two| two.has(&urgent(1)));
        assert!(took < ELECTION_TIMEOUT, "{took:?}");
    });
}

async fn connect_as_non_member(from: u64, url: &crate::config::Url) -> dial::AcceptedStream {
    let accepted = connect_as(from, from, url).await;
    accepted.expect("a sender that joins is accepted")
}

async fn connect_as(
    from: u64,
    directory: u64,
    url: &crate::config::Url,
) -> Result<dial::AcceptedStream, dial::DialError> {
    let handshake = handshake::Handshake {
        directory,
        cluster_id: CLUSTER,
        from,
        to: 2,
        ..Default::default()
    };
    let dialer = Dialer::default();
    let stream = dialer.connect(url).await.expect("a listener");
    let stream = dialer.secure(stream, url).await.expect("no TLS");
    let queue = dial::send_queue();
    dial::shake_hands((stream, ()), url, &handshake, queue, TIMEOUT).await
}

#[test]
fn an_unknown_sender_is_answered_at_the_urls_that_it_names() {
    let (first, _) = listener();
    let (second, second_address) = listener();
    let mut one = TestMember::start(CLUSTER, 1, first, &[member(2, second_address)]);
    let mut two = TestMember::start(CLUSTER, 2, second, &[]);
    one.send(2, urgent(1));
    two.wait(TIMEOUT, |two| two.has(&urgent(1)));
    two.send(1, urgent(2));
    one.wait(TIMEOUT, |one| one.has(&urgent(2)));
    one.peers.stop();
    two.peers.stop();
}

fn url(address: SocketAddr) -> crate::config::Url {
    format!("http://{address}").parse().expect("a URL")
}
