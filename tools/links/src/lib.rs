//! A proxy for every link between two members. It can cut, delay or throttle each direction.
//!
//! Members advertise the addresses of these proxies. The kernel's socket table tells which member opened a
//! connection.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

mod sockets;

/// The fault of a link in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Condition {
    /// No bytes pass.
    pub cut: bool,
    /// The sender cannot open connections, but can use those that the receiver opens.
    pub refuses_dials: bool,
    /// The time that each byte takes.
    pub delay: Duration,
    /// All links with such a limit share one bottleneck.
    pub bytes_per_second: Option<u64>,
}

/// All links. Cloning shares them.
#[derive(Clone)]
pub struct Links(Arc<Shared>);

struct Shared {
    /// The address of the proxy of each member.
    addresses: Vec<SocketAddr>,
    /// The process id of each member; 0 for none.
    pids: Vec<AtomicU32>,
    /// The member that owns each socket, when last read.
    owners: Mutex<BTreeMap<u32, usize>>,
    /// By sender and receiver; no entry means no fault.
    conditions: Mutex<BTreeMap<(usize, usize), Condition>>,
    changed: Notify,
    /// When the bytes that are queued at the bottleneck have passed.
    busy_until: Mutex<Instant>,
    dials: AtomicU32,
    /// The number of resets of each link. Connections from before a reset are closed.
    resets: Mutex<BTreeMap<(usize, usize), u64>>,
}

/// A connection that is open or being opened.
#[derive(Clone, Copy)]
struct Between {
    from: usize,
    to: usize,
    /// The number of resets when it was opened.
    born: u64,
}

impl Links {
    /// Opens a proxy for each member. The proxies share a thread of their own, so that a caller that blocks does not
    /// stop the network.
    pub fn open(members: &[SocketAddr]) -> Self {
        let listeners: Vec<std::net::TcpListener> = members
            .iter()
            .map(|_| {
                let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
                let listener = listener.expect("a free port");
                listener.set_nonblocking(true).expect("a socket");
                listener
            })
            .collect();
        let address = |listener: &std::net::TcpListener| {
            let address = listener.local_addr();
            address.expect("a bound socket")
        };
        let links = Self(Arc::new(Shared {
            addresses: listeners.iter().map(address).collect(),
            pids: members.iter().map(|_| AtomicU32::new(0)).collect(),
            owners: Mutex::default(),
            conditions: Mutex::default(),
            changed: Notify::new(),
            busy_until: Instant::now().into(),
            dials: 0.into(),
            resets: Mutex::default(),
        }));
        let (shared, members) = (links.clone(), members.to_vec());
        thread::spawn(move || {
            LocalSet::new().block_on(&single_threaded_runtime(), async {
                for (index, (listener, member)) in listeners.into_iter().zip(members).enumerate() {
                    let listener = TcpListener::from_std(listener).expect("within a runtime");
                    spawn_local(shared.clone().serve(listener, index, member));
                }
                pending::<()>().await;
            });
        });
        links
    }

    /// The address of a member's proxy.
    pub fn address(&self, index: usize) -> SocketAddr {
        self.0.addresses[index]
    }

    /// Sets the process id of a member.
    pub fn set_pid(&self, index: usize, pid: u32) {
        self.0.pids[index].store(pid, Ordering::Relaxed);
    }

    /// Sets the fault of a link in one direction.
    pub fn set(&self, from: usize, to: usize, condition: Condition) {
        locked(&self.0.conditions).insert((from, to), condition);
        self.0.changed.notify_waiters();
    }

    /// Closes all connections between two members.
    pub fn reset(&self, one: usize, other: usize) {
        let link = (one.min(other), one.max(other));
        *locked(&self.0.resets).entry(link).or_default() += 1;
        self.0.changed.notify_waiters();
    }

    /// The connections that members have tried to open so far.
    pub fn dials(&self) -> u32 {
        self.0.dials.load(Ordering::Relaxed)
    }

    /// Ends all faults.
    pub fn heal(&self) {
        locked(&self.0.conditions).clear();
        self.0.changed.notify_waiters();
    }

    fn condition(&self, from: usize, to: usize) -> Condition {
        let conditions = locked(&self.0.conditions);
        conditions.get(&(from, to)).copied().unwrap_or_default()
    }

    fn resets_so_far(&self, one: usize, other: usize) -> u64 {
        let link = (one.min(other), one.max(other));
        locked(&self.0.resets).get(&link).copied().unwrap_or(0)
    }

    async fn serve(self, listener: TcpListener, to: usize, member: SocketAddr) {
        loop {
            let Ok((caller, _)) = listener.accept().await else {
                sleep(Duration::from_millis(10)).await;
                continue;
            };
            let Some(from) = self.index_of(&caller) else {
                // Its process has already exited.
                continue;
            };
            self.0.dials.fetch_add(1, Ordering::Relaxed);
            if !self.condition(from, to).refuses_dials {
                spawn_local(self.clone().join(caller, from, to, member));
            }
        }
    }

    /// The member that opened this connection.
    fn index_of(&self, caller: &TcpStream) -> Option<usize> {
        let (Ok(SocketAddr::V4(from)), Ok(SocketAddr::V4(to))) =
            (caller.peer_addr(), caller.local_addr())
        else {
            return None;
        };
        let inode = sockets::inode(from, to).ok()?;
        let mut owners = locked(&self.0.owners);
        if let Some(index) = owners.get(&inode) {
            return Some(*index);
        }
        // Reading a process once finds all its connections, including the next ones to be accepted here.
        owners.clear();
        for (index, pid) in self.0.pids.iter().enumerate() {
            let open = sockets::open_in(pid.load(Ordering::Relaxed));
            owners.extend(open.into_iter().map(|inode| (inode, index)));
        }
        owners.get(&inode).copied()
    }

    async fn join(self, caller: TcpStream, from: usize, to: usize, member: SocketAddr) {
        let between = Between {
            from,
            to,
            born: self.resets_so_far(from, to),
        };
        // The handshake needs both directions.
        self.until_open(from, to, between).await;
        self.until_open(to, from, between).await;
        sleep(self.condition(from, to).delay + self.condition(to, from).delay).await;
        let Ok(callee) = TcpStream::connect(member).await else {
            return;
        };
        let _ = (caller.set_nodelay(true), callee.set_nodelay(true));
        let (caller_reads, caller_writes) = caller.into_split();
        let (callee_reads, callee_writes) = callee.into_split();
        let there = self
            .clone()
            .pump(caller_reads, callee_writes, between, (from, to));
        let back = self
            .clone()
            .pump(callee_reads, caller_writes, between, (to, from));
        tokio::select! {
            () = there => {}
            () = back => {}
            () = self.until_reset(between) => {}
        }
    }

    /// Copies bytes in one direction until either end closes.
    async fn pump(
        self,
        mut reads: OwnedReadHalf,
        mut writes: OwnedWriteHalf,
        between: Between,
        (from, to): (usize, usize),
    ) {
        let (under_way, mut arriving) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES_MAX);
        let take = async {
            let mut buffer = vec![0; PIECE_BYTES];
            loop {
                let most = self
                    .condition(from, to)
                    .bytes_per_second
                    .map_or(PIECE_BYTES, |_| THROTTLED_PIECE_BYTES);
                let Ok(length @ 1..) = reads.read(&mut buffer[..most]).await else {
                    return;
                };
                if let Some(rate) = self.condition(from, to).bytes_per_second {
                    sleep_until(self.queue_at_bottleneck(length, rate)).await;
                }
                let due = Instant::now() + self.condition(from, to).delay;
                let piece = (due, buffer[..length].to_vec());
                if under_way.send(piece).await.is_err() {
                    return;
                }
            }
        };
        let give = async {
            while let Some((due, piece)) = arriving.recv().await {
                sleep_until(due).await;
                self.until_open(from, to, between).await;

                if writes.write_all(&piece).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = take => {}
            () = give => {}
        }
    }

    /// Returns when these bytes have passed.
    fn queue_at_bottleneck(&self, bytes: usize, rate: u64) -> Instant {
        let mut busy_until = locked(&self.0.busy_until);
        // Timers fire late, which must not lower the rate.
        let free_at = (*busy_until).max(Instant::now() - Duration::from_millis(2));
        *busy_until = free_at + Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        *busy_until
    }

    async fn until_open(&self, from: usize, to: usize, between: Between) {
        let reset = || self.resets_so_far(between.from, between.to) != between.born;
        self.until(|| !self.condition(from, to).cut || reset())
            .await;
    }

    async fn until_reset(&self, between: Between) {
        self.until(|| self.resets_so_far(between.from, between.to) != between.born)
            .await;
    }

    async fn until(&self, holds: impl Fn() -> bool) {
        loop {
            let changed = self.0.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if holds() {
                return;
            }
            changed.await;
        }
    }
}

fn single_threaded_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics while holding it")
}

/// The size of a chunk, and the number of chunks that a direction buffers.
const PIECE_BYTES: usize = 64 << 10;
const PIECES_MAX: usize = 2048;
/// Connections take turns at the bottleneck with chunks of this size.
const THROTTLED_PIECE_BYTES: usize = 1500;

#[cfg(test)]
mod tests {
    use std::future::Future;

    use tokio::time::timeout;

    use super::*;

    /// Member 0 echoes everything; this process is member 1.
    async fn with_an_echo<F: Future<Output = ()>>(test: impl FnOnce(Links, TcpStream) -> F) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        spawn_local(async move {
            while let Ok((connection, _)) = listener.accept().await {
                let (mut reads, mut writes) = connection.into_split();
                spawn_local(async move { tokio::io::copy(&mut reads, &mut writes).await });
            }
        });
        let links = Links::open(&[address, address]);
        links.set_pid(1, std::process::id());
        let caller = TcpStream::connect(links.address(0)).await;
        test(links, caller.expect("the proxy listens")).await;
    }

    /// The round trip time of four bytes; `None` on a timeout.
    async fn echo(caller: &mut TcpStream) -> Option<Duration> {
        let start = Instant::now();
        caller.write_all(b"word").await.ok()?;
        let mut word = [0; 4];
        let response = timeout(Duration::from_millis(300), caller.read_exact(&mut word)).await;
        response.ok()?.ok()?;
        Some(start.elapsed())
    }

    fn run<F: Future<Output = ()>>(test: impl FnOnce(Links, TcpStream) -> F) {
        LocalSet::new().block_on(&single_threaded_runtime(), with_an_echo(test));
    }

    #[test]
    fn a_link_that_is_cut_in_one_direction_loses_no_bytes() {
        run(|links, mut caller| async move {
            assert!(echo(&mut caller).await.is_some());
            let cut = Condition {
                cut: true,
                ..Condition::default()
            };
            for (from, to) in [(1, 0), (0, 1)] {
                links.set(from, to, cut);
                assert_eq!(echo(&mut caller).await, None);
                links.heal();
                let mut late = [0; 4];
                caller.read_exact(&mut late).await.expect("the word comes");
                assert!(echo(&mut caller).await.is_some());
            }
        });
    }

    #[test]
    fn a_delayed_link_is_delayed_in_its_direction() {
        run(|links, mut caller| async move {
            let late = Condition {
                delay: Duration::from_millis(60),
                ..Condition::default()
            };
            links.set(1, 0, late);
            let took = echo(&mut caller).await.expect("a response");
            assert!(took >= Duration::from_millis(60), "{took:?}");
        });
    }

    #[test]
    fn a_link_that_is_reset_closes_its_connections() {
        run(|links, mut caller| async move {
            assert!(echo(&mut caller).await.is_some());
            links.reset(0, 1);
            let mut nothing = [0; 1];
            let read = timeout(Duration::from_secs(5), caller.read(&mut nothing)).await;
            assert!(matches!(read, Ok(Ok(0) | Err(_))), "{read:?}");
        });
    }
}
