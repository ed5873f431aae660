//! The connections between members, which run on the member thread. A hand-off to another thread would cost more
//! than a small message does.
//!
//! A member opens two connections to each other member and only sends on them. It receives on the connections that the
//! other member opened. One connection carries urgent messages (heartbeats, votes, replies) and the other carries bulk
//! data (entries, snapshot chunks), so a heartbeat never waits behind bulk data in a queue or a socket buffer.
//! `peers/connection.rs` maintains outgoing connections, and `peers/server.rs` serves incoming ones.
//! If only one of two members can dial the other, `peers/tunnel.rs` carries the connections of both.
//!
//! A sender that claims to be a member must be the process at that member's address (`core/src/peers/sender.rs`).
//!
//! A member connects to the members in the newest membership of its raft log or, until it has one, to those it was
//! given at startup. From other senders it accepts only short messages. It replies at the URLs that they provide, for
//! example to tell a former member that it was removed.

mod address_check;
pub(crate) mod admin;
mod connection;
mod connectivity;
pub(crate) mod convert;
pub(crate) mod dial;
mod dialer;
mod dns;
pub(crate) mod etcd_peer;
mod handshake;
mod inbound_limit;
mod inbound_streams;
pub(crate) mod join;
pub(crate) mod local_task;
mod receipts;
mod server;
mod survey;
mod tunnel;
pub(crate) mod unary;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use metastore_core::api::history::Address;
use metastore_core::api::response::MemberInfo;
use metastore_core::member::DirectoryCheck;
use metastore_core::peers::sender::KnownAddress;
use metastore_core::raft::PeerMessage;
use tokio::runtime::Builder;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::LocalSet;
use tokio::time::Instant;

use self::connection::PeerConnections;
use self::handshake::{Handshake, HandshakeError};
use crate::member::handle::MemberCall;
use crate::member::outbound_queue::{OutboundMessage, OutboundQueue};
use crate::member::queue::CallQueue;
use crate::transport::connection_limits::PeerConnectionLimits;
use crate::transport::listeners::{Encryption, Listener};

pub(crate) use connectivity::PeerConnectivity;
pub(crate) use dialer::Dialer;

/// What this member tells its peers about itself, and the election timeout, from which all peer timeouts are derived.
#[derive(Debug, Clone)]
pub(crate) struct LocalMember {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    /// The id of its data directory.
    pub(crate) directory_id: u64,
    /// See [`process_id`].
    pub(crate) process_id: u64,
    /// The URLs at which peers reach this member.
    pub(crate) peer_urls: Vec<String>,
    /// The members in its raft log at the start. Senders are checked against these until the member runs.
    pub(crate) recovered_members: Vec<Address>,
    /// How long a leader may be silent before an election starts.
    pub(crate) election_timeout: Duration,
    pub(crate) dialer: Dialer,
    /// See [`join::requires_certificate`].
    pub(crate) requires_certificate: bool,
    /// Receives the peers' queries for the Admin service.
    pub(crate) admin: admin::AdminQueue,
}

/// A random number that tells this process apart from one that runs on a copy of its data. It is never 0.
pub(crate) fn process_id() -> u64 {
    static ID: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(()).max(1));
    *ID
}

/// Creates the future that runs the member, which cannot leave its thread.
pub(crate) type MemberTask = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// The member thread. It serves peers before the member runs, and after it has ended.
pub(crate) struct PeerThread {
    member: mpsc::UnboundedSender<MemberTask>,
    thread: JoinHandle<()>,
    outbound: OutboundQueue,
    connectivity: PeerConnectivity,
}

/// The newest [`DirectoryCheck`] of the member thread. Until there is one, every handshake passes here. The member
/// thread checks each message again, so the check here only gives both sides an early and clear error.
type SharedDirectories = Rc<RefCell<Arc<DirectoryCheck>>>;

/// The state of the thread.
struct PeerTransport {
    local: LocalMember,
    /// The queue of the member thread.
    calls: CallQueue,
    connectivity: PeerConnectivity,
    directories: SharedDirectories,
    /// Passes the tunnels that this member opens to its server.
    tunnels: mpsc::UnboundedSender<tunnel::OpenedTunnel>,
    /// Connections to other processes, by member id.
    peers: BTreeMap<u64, PeerConnections>,
    members: Arc<[MemberInfo]>,
    /// Former members. A leader that was removed still sends for a moment.
    removed: BTreeSet<u64>,
    /// Peers that are no members, and when a message was last sent to them. Their connections close after a while.
    expiring: BTreeMap<u64, Instant>,
    /// Bounds the connections to members, attempts included.
    permits: Arc<Semaphore>,
    /// Bounds the connections to others, which can name URLs where nobody listens.
    non_member_permits: Arc<Semaphore>,
    /// Senders that are no members: when they last connected, and the peer URLs that they named.
    unknown_senders: BTreeMap<u64, (Instant, Vec<String>)>,
}

/// How long connections to a process that is no member stay open after the last message. A removed member has to be
/// told that it was removed.
const NON_MEMBER_LIFETIME: Duration = Duration::from_secs(60);

/// Unknown senders that are remembered, the newest ones.
const UNKNOWN_SENDERS_MAX: usize = 32;

impl PeerThread {
    /// Starts the thread. It connects to `initial` until the member thread provides the member list.
    pub(crate) fn start(
        local: LocalMember,
        listeners: Vec<(Listener, Encryption)>,
        limits: PeerConnectionLimits,
        calls: CallQueue,
        initial: Arc<[MemberInfo]>,
    ) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let outbound = OutboundQueue::default();
        outbound.set_members(initial);
        let connectivity = PeerConnectivity::default();
        let (queue, status) = (outbound.clone(), connectivity.clone());
        let (member, mut tasks) = mpsc::unbounded_channel::<MemberTask>();
        let thread = thread::Builder::new()
            .name("member".into())
            .spawn(move || {
                let (tunnels, opened) = mpsc::unbounded_channel();
                let transport = PeerTransport::new(local, limits, calls, status, tunnels);
                let transport = Rc::new(RefCell::new(transport));
                LocalSet::new().block_on(&runtime, async move {
                    let inbound_max = limits.inbound / listeners.len().max(1);
                    for listener in listeners {
                        let accepting =
                            server::accept(listener, inbound_max, Rc::clone(&transport));
                        tokio::task::spawn_local(accepting);
                    }
                    tokio::task::spawn_local(server::serve_tunnels(opened, Rc::clone(&transport)));
                    tokio::task::spawn_local(close_expired(Rc::clone(&transport)));
                    let sending =
                        tokio::task::spawn_local(
                            async move { send_outbound(&transport, &queue).await },
                        );
                    if let Some(task) = tasks.recv().await {
                        task().await;
                    }
                    let _ = sending.await;
                });
                // A DNS lookup may hang; nothing waits for its end.
                runtime.shutdown_background();
            })?;
        Ok(Self {
            member,
            thread,
            outbound,
            connectivity,
        })
    }

    /// Runs the member beside the connections. Call it once.
    pub(crate) fn run_member(&self, task: MemberTask) {
        drop(self.member.send(task));
    }

    /// Which members this one is connected to.
    pub(crate) fn connectivity(&self) -> PeerConnectivity {
        self.connectivity.clone()
    }

    /// The queue for messages to other members.
    pub(crate) fn outbound(&self) -> OutboundQueue {
        self.outbound.clone()
    }

    /// Waits for the end of the member, and closes all connections. Messages that are still queued are lost.
    pub(crate) fn stop(self) {
        drop(self.member);
        self.outbound.close();
        if self.thread.join().is_err() {
            tracing::error!("the member thread panicked");
        }
    }
}

/// Sends what the member thread queues, until it closes the queue.
async fn send_outbound(transport: &RefCell<PeerTransport>, outbound: &OutboundQueue) {
    let mut survey = survey::Calls::default();
    while let Some(batch) = outbound.take().await {
        let mut transport = transport.borrow_mut();
        if let Some(directories) = batch.directories {
            transport.directories.replace(directories);
        }
        if let Some(members) = batch.members {
            transport.update_members(members);
        }
        if let Some(round) = batch.round {
            survey.start(round, &transport.local.dialer, &transport.calls);
        }
        let messages = batch.messages.into_iter();
        let undelivered = messages.filter_map(|it| transport.send(it)).collect();
        transport.return_undelivered(undelivered);
    }
}

async fn close_expired(transport: Rc<RefCell<PeerTransport>>) {
    loop {
        tokio::time::sleep(NON_MEMBER_LIFETIME / 4).await;
        transport.borrow_mut().close_expired(Instant::now());
    }
}

impl PeerTransport {
    fn new(
        local: LocalMember,
        limits: PeerConnectionLimits,
        calls: CallQueue,
        connectivity: PeerConnectivity,
        tunnels: mpsc::UnboundedSender<tunnel::OpenedTunnel>,
    ) -> Self {
        Self {
            tunnels,
            local,
            calls,
            connectivity,
            directories: Rc::default(),
            peers: BTreeMap::new(),
            members: Arc::new([]),
            removed: BTreeSet::new(),
            expiring: BTreeMap::new(),
            permits: Arc::new(Semaphore::new(limits.outbound)),
            non_member_permits: Arc::new(Semaphore::new(limits.outbound_to_non_members)),
            unknown_senders: BTreeMap::new(),
        }
    }

    /// Queues a message for its connection. Returns one that cannot be sent, with the reason.
    fn send(&mut self, outbound: OutboundMessage) -> Option<(PeerMessage, String)> {
        let OutboundMessage { to, message } = outbound;
        if !self.peers.contains_key(&to)
            && let Some((_, urls)) = self.unknown_senders.get(&to).cloned()
        {
            self.connect(to, &urls, Arc::clone(&self.non_member_permits));
            self.expiring.insert(to, Instant::now());
        }
        if let Some(last_sent) = self.expiring.get_mut(&to) {
            *last_sent = Instant::now();
        }
        let (message, reason) = match self.peers.get(&to) {
            Some(peer) => (
                peer.send(message)?,
                "the send queue for this member is full",
            ),
            None => (message, "no peer URL of this member is known"),
        };
        Some((message, reason.to_owned()))
    }

    /// Connects to new members. Connections to removed members stay open for a while, since those have to be told.
    fn update_members(&mut self, members: Arc<[MemberInfo]>) {
        let own = self.local.member_id;
        for member in members.iter().filter(|member| member.id != own) {
            self.connect(member.id, &member.peer_urls, Arc::clone(&self.permits));
            self.expiring.remove(&member.id);
            self.unknown_senders.remove(&member.id);
        }
        let now = Instant::now();
        for former in self.members.iter().filter(|it| it.id != own) {
            if members.iter().all(|member| member.id != former.id) {
                self.expiring.insert(former.id, now);
                self.removed.insert(former.id);
            }
        }
        // Another member answers at the URL of one that it has replaced, and both sides would log a mismatch.
        let is_replaced = |id: &u64, peer: &PeerConnections| {
            self.expiring.contains_key(id) && members.iter().any(|it| peer.has_url_of(it))
        };
        self.peers.retain(|id, peer| !is_replaced(id, peer));
        self.members = members;
    }

    /// Closes the connections to non-members that nothing was sent to for [`NON_MEMBER_LIFETIME`].
    fn close_expired(&mut self, now: Instant) {
        let expired = self
            .expiring
            .extract_if(.., |_, last_sent| now - *last_sent >= NON_MEMBER_LIFETIME);
        for (id, _) in expired {
            self.peers.remove(&id);
        }
    }

    /// Reads and checks the handshake of a sender.
    fn check_handshake(&self, headers: &http::HeaderMap) -> Result<Handshake, HandshakeError> {
        let handshake = Handshake::read(headers)?;
        handshake.check(self.local.cluster_id, self.local.member_id)?;
        self.check_sender(&handshake)?;
        Ok(handshake)
    }

    /// Checks the data directory and the address that a sender has named. What is known about both may change later.
    fn check_sender(&self, handshake: &Handshake) -> Result<(), HandshakeError> {
        let (member, directory) = (handshake.from, handshake.directory);
        if let Some(known) = self.directories.borrow().contradiction(member, directory) {
            return Err(HandshakeError::Directory {
                member,
                directory,
                known,
            });
        }
        let Some(urls) = self.urls_of(member) else {
            return Ok(());
        };
        let peer = self.peers.get(&member);
        let (process, is_answering) = peer.map_or((None, false), PeerConnections::found_process);
        let address = KnownAddress {
            urls,
            process,
            is_answering,
        };
        let checked = address.check(handshake.process, &handshake.peer_urls);
        checked.map_err(|error| {
            // The member may have restarted elsewhere, and then its old connection must be found dead soon.
            peer.inspect(|it| it.ping());
            HandshakeError::Impostor { member, error }
        })
    }

    fn urls_of(&self, id: u64) -> Option<&[String]> {
        let members = self.members.iter().map(|it| (it.id, &*it.peer_urls));
        let recovered = self
            .local
            .recovered_members
            .iter()
            .filter(|_| self.members.is_empty());
        let mut all = members.chain(recovered.map(|it| (it.id, &*it.peer_urls)));
        all.find(|it| it.0 == id).map(|it| it.1)
    }

    fn is_member(&self, id: u64) -> bool {
        self.members.iter().any(|member| member.id == id)
    }

    /// Whether the id is or was that of a member. A member that has just started does not know the members before it
    /// has read its log; then every id may be one.
    fn may_be_member(&self, id: u64) -> bool {
        self.members.is_empty() || self.is_member(id) || self.removed.contains(&id)
    }

    /// Remembers the peer URLs of a sender that is no member, or none yet. This member connects to it only when it has
    /// a message for it.
    fn note_sender(&mut self, id: u64, peer_urls: &[String]) {
        if let Some(peer) = self.peers.get(&id) {
            peer.end_backoff();
        }
        if self.is_member(id) {
            return;
        }
        let senders = &mut self.unknown_senders;
        if senders.len() >= UNKNOWN_SENDERS_MAX && !senders.contains_key(&id) {
            let oldest = senders.iter().min_by_key(|(_, (at, _))| *at);
            let oldest = oldest.map(|(id, _)| *id);
            oldest.and_then(|id| senders.remove(&id));
        }
        senders.insert(id, (Instant::now(), peer_urls.to_vec()));
    }

    /// Keeps connections to a peer at these URLs. They take their permits from `permits`.
    fn connect(&mut self, id: u64, peer_urls: &[String], permits: Arc<Semaphore>) {
        let (local, calls, connectivity) = (&self.local, &self.calls, &self.connectivity);
        let directories = &self.directories;
        let open = || {
            PeerConnections::open(
                local,
                id,
                calls,
                connectivity,
                directories,
                self.tunnels.clone(),
                Arc::clone(&permits),
            )
        };
        let peer = self.peers.entry(id).or_insert_with(open);
        peer.set_permits(permits);
        peer.set_urls(peer_urls);
    }

    fn return_undelivered(&self, messages: Vec<(PeerMessage, String)>) {
        if !messages.is_empty() {
            // An error means that the member thread has ended.
            let _ = self.calls.send(MemberCall::Undelivered(messages));
        }
    }
}

#[cfg(test)]
mod tests;
