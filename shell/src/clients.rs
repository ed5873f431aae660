//! Tracks open client connections and closes them gracefully: all of them for a drain, a shutdown or a sick member,
//! and some of them for a rebalance.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use metastore_core::api::condition::{Condition, Reason};
use metastore_proto::peer::Surplus;
use parking_lot::Mutex;
use slab::Slab;

use crate::overload::ConnectionLoad;
use crate::transport::shutdown::PassedStreams;

/// How long a connection lasts that begins during a drain. Its first calls are served.
const LATE_LIFETIME: Duration = Duration::from_millis(100);

/// Connections that are shed close at random times within this.
const SHED_JITTER: Duration = Duration::from_millis(300);

/// The registry of open client connections. Clones share the same registry.
#[derive(Clone, Default)]
pub(crate) struct Clients(Arc<Mutex<Registry>>);

#[derive(Default)]
struct Registry {
    open: Slab<Arc<ConnectionLoad>>,
    drain: Option<Drain>,
    /// Set while the member's condition closes it.
    closed: Option<Refusal>,
    is_stopping: bool,
}

/// What becomes of a new connection of gRPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// It is closed, as if the member had stopped.
    Close,
    /// It waits until the member has caught up after its start, as with etcd. Its client then has no backoff to sit out.
    Hold,
}

/// A drain in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Drain {
    /// Whether to drain even if the other members cannot form a quorum without this one.
    pub(crate) is_forced: bool,
    /// Tells it from earlier ones.
    began: tokio::time::Instant,
}

/// Keeps a connection in the registry until it is dropped.
pub(crate) struct Registration<'a>(&'a Clients, usize);

impl Clients {
    pub(crate) fn register(&self, connection: &Arc<ConnectionLoad>) -> Registration<'_> {
        let mut registry = self.0.lock();
        if registry.is_stopping {
            connection.shutdown.close();
        } else if registry.drain.is_some() {
            self.close_after(connection, LATE_LIFETIME, registry.drain);
        }
        Registration(self, registry.open.insert(Arc::clone(connection)))
    }

    /// Lists all connections except those of operators.
    pub(crate) fn list(&self) -> Vec<Arc<ConnectionLoad>> {
        let registry = self.0.lock();
        let open = registry.open.iter().map(|(_, it)| it);
        let of_clients = open.filter(|it| !it.is_operator.load(Relaxed));
        of_clients.cloned().collect()
    }

    pub(crate) fn drain(&self) -> Option<Drain> {
        self.0.lock().drain
    }

    /// `None` if new connections are welcome.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        let registry = self.0.lock();
        registry.drain.map(|_| Refusal::Close).or(registry.closed)
    }

    /// Closes all connections if the member has just closed, and refuses new ones until it opens.
    pub(crate) fn set_closed(&self, condition: Condition) {
        let mut registry = self.0.lock();
        if condition.is_closed() && registry.closed.is_none() {
            for (_, connection) in &registry.open {
                self.close_after(connection, Duration::ZERO, registry.drain);
            }
        }
        registry.closed = condition.is_closed().then(|| match condition.reason() {
            Some(Reason::CatchingUp) | None => Refusal::Hold,
            Some(_) => Refusal::Close,
        });
    }

    /// Ends the streams that etcd's Go client resumes at another endpoint.
    pub(crate) fn pass_streams_on(&self, streams: PassedStreams) {
        let registry = self.0.lock();
        registry
            .open
            .iter()
            .for_each(|(_, it)| it.shutdown.pass_streams_on(streams));
    }

    /// Starts a drain. Each open connection is closed at a random time within `jitter`, and new connections are closed
    /// soon after they open. Returns the drain unless the same drain was already in progress.
    pub(crate) fn begin_drain(&self, jitter: Duration, is_forced: bool) -> Option<Drain> {
        let mut registry = self.0.lock();
        if registry.drain.is_some_and(|it| it.is_forced == is_forced) {
            return None;
        }
        let began = tokio::time::Instant::now();
        registry.drain = Some(Drain { is_forced, began });
        for (_, connection) in &registry.open {
            self.close_after(connection, random_part(jitter), registry.drain);
        }
        registry.drain
    }

    /// Ends the drain and keeps the connections that have not started closing. Returns whether a drain was in progress.
    pub(crate) fn end_drain(&self) -> bool {
        self.0.lock().drain.take().is_some()
    }

    /// Moves at most so many streams, and connections without streams that make at most so many calls. Idle connections
    /// stay. Returns the number of connections that are affected.
    pub(crate) fn shed(&self, mut surplus: Surplus) -> usize {
        let (mut open, order) = (self.list(), RandomState::new());
        // Otherwise every round would begin with the same clients, which may have nowhere else to go.
        open.sort_by_cached_key(|it| order.hash_one(Arc::as_ptr(it)));
        open.retain(|it| {
            let (left, cost) = match it.shutdown.movable_streams() {
                0 => (&mut surplus.calls_per_second, it.call_rate.per_second()),
                count => (&mut surplus.streams, count as u64),
            };
            let is_shed = (1..=*left).contains(&cost) && !it.shutdown.has_begun();
            *left -= if is_shed { cost } else { 0 };
            is_shed
        });
        for connection in &open {
            match surplus.keep_connections {
                true => connection.shutdown.move_streams(),
                false => self.close_after(connection, random_part(SHED_JITTER), None),
            }
        }
        open.len()
    }

    /// Makes all connections refuse new calls.
    pub(crate) fn stop(&self) {
        let mut registry = self.0.lock();
        registry.is_stopping = true;
        registry.open.iter().for_each(|(_, it)| it.shutdown.close());
    }

    /// Nothing happens if another drain than this one is in progress by then.
    fn close_after(&self, connection: &Arc<ConnectionLoad>, delay: Duration, drain: Option<Drain>) {
        let (clients, connection) = (self.clone(), Arc::downgrade(connection));
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(connection) = connection.upgrade()
                && clients.drain() == drain
                && !connection.is_operator.load(Relaxed)
            {
                connection.shutdown.run().await;
            }
        });
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.lock().open.remove(self.1);
    }
}

fn random_part(whole: Duration) -> Duration {
    let [low, high, ..] = RandomState::new().hash_one(()).to_le_bytes();
    whole / u32::from(u16::MAX) * u32::from(u16::from_le_bytes([low, high]))
}
