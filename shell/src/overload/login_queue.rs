//! Decides whose password is hashed next, by hierarchical round robin over addresses, connections and users.
//!
//! A login passes through a chain of FIFO queues, and stays at the head of each until it is hashed. So all logins that
//! share one queue occupy only one place in the next, however many they are.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// The connection that logins come from.
pub(crate) struct LoginSource {
    connection: u64,
    /// `None` for a unix socket.
    network: Option<IpAddr>,
    /// Whether its last login that had to wait was wrong, was cancelled or timed out.
    has_failed: AtomicBool,
}

impl LoginSource {
    pub(crate) fn new(address: Option<SocketAddr>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let network = address.map(|address| match address.ip() {
            // One host can use any address of its /64.
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            ip => ip,
        });
        Self {
            connection: NEXT.fetch_add(1, Relaxed),
            network,
            has_failed: AtomicBool::new(false),
        }
    }

    pub(crate) fn succeeded(&self) {
        self.has_failed.store(false, Relaxed);
    }
}

/// The queues, in the order in which a login enters them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum QueueId {
    /// Behind a proxy, several users share a connection.
    UserOfConnection(u64, Arc<str>),
    Connection(u64),
    /// Only connections whose last login failed enter these two, so all of them together have one place in the next.
    FailedUserOfNetwork(Option<IpAddr>, Arc<str>),
    Failed,
    UserOfNetwork(Option<IpAddr>, Arc<str>),
    Network(Option<IpAddr>),
}

type Queue = Arc<tokio::sync::Mutex<()>>;

/// The non-empty queues, each with the number of logins in it. Clones share the queues.
#[derive(Clone, Default)]
pub(crate) struct LoginQueues(Arc<Mutex<BTreeMap<QueueId, (Queue, usize)>>>);

/// The positions that one login holds in the queues. Dropping it lets the next logins advance.
pub(crate) struct Places {
    queues: LoginQueues,
    entered: Vec<QueueId>,
    heads: Vec<OwnedMutexGuard<()>>,
}

impl LoginQueues {
    /// Waits until a login is the next one of its address.
    pub(crate) async fn wait(&self, source: &LoginSource, user: &str) -> Places {
        let (connection, network, user) = (source.connection, source.network, Arc::from(user));
        let mut places = Places {
            queues: self.clone(),
            entered: Vec::new(),
            heads: Vec::new(),
        };
        let user = || Arc::clone(&user);
        places
            .enter(QueueId::UserOfConnection(connection, user()))
            .await;
        places.enter(QueueId::Connection(connection)).await;
        if source.has_failed.swap(true, Relaxed) {
            places
                .enter(QueueId::FailedUserOfNetwork(network, user()))
                .await;
            places.enter(QueueId::Failed).await;
        }
        places.enter(QueueId::UserOfNetwork(network, user())).await;
        places.enter(QueueId::Network(network)).await;
        places
    }
}

impl Places {
    async fn enter(&mut self, id: QueueId) {
        let queue = {
            let mut all = self.queues.0.lock();
            let (queue, logins) = all.entry(id.clone()).or_default();
            *logins += 1;
            Arc::clone(queue)
        };
        self.entered.push(id);
        self.heads.push(queue.lock_owned().await);
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        let mut all = self.queues.0.lock();
        for id in &self.entered {
            match all.get_mut(id) {
                Some((_, logins @ 2..)) => *logins -= 1,
                _ => drop(all.remove(id)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    type Login = (Arc<LoginSource>, String);

    fn source(address: &str) -> Arc<LoginSource> {
        Arc::new(LoginSource::new(address.parse().ok()))
    }

    /// How many of these logins get their turn before one of root from `[::1]` that comes after all of them.
    fn turns_before_root(others: &[Login]) -> usize {
        let (queues, root) = (LoginQueues::default(), (source("[::1]:1"), "root".into()));
        let all = others.iter().chain([&root]).enumerate();
        let wait = |(index, (source, user)): (usize, &Login)| {
            let (queues, source, user) = (queues.clone(), Arc::clone(source), user.clone());
            Box::pin(async move { (index, queues.wait(&source, &user).await) })
        };
        let (mut waiting, mut heads) = (Vec::from_iter(all.map(wait)), Vec::new());
        for turns in 0.. {
            waiting.retain_mut(|it| it.now_or_never().map(|head| heads.push(head)).is_none());
            if heads.remove(0).0 == others.len() {
                drop((waiting, heads));
                assert!(queues.0.lock().is_empty());
                return turns;
            }
        }
        unreachable!("every login gets its turn")
    }

    #[test]
    fn a_login_waits_for_one_guess_of_each_source() {
        let (one, root) = (source("[::1]:2"), || String::from("root"));
        let failed = |number| {
            let source = source(&format!("[1:{number}::1]:2"));
            source.has_failed.store(true, Relaxed);
            source
        };
        let guessers: [&dyn Fn(usize) -> Login; 5] = [
            &|_| (Arc::clone(&one), root()),
            &|number| (Arc::clone(&one), format!("user-{number}")),
            &|_| (source("[::1]:2"), "alice".into()),
            &|number| (failed(number), root()),
            &|number| {
                (
                    source(&format!("[1::{number}]:2")),
                    format!("user-{number}"),
                )
            },
        ];
        for (case, guesser) in guessers.iter().enumerate() {
            let guesses = Vec::from_iter((0..50).map(guesser));
            assert_eq!(turns_before_root(&guesses), 1, "case {case}");
        }
    }
}
