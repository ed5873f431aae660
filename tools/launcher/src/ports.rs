//! Finds free ports for servers that are stopped and restarted.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Returns `count` loopback addresses that are free now. Successive calls in one process return different ports.
///
/// The ports lie below the kernel's range for outgoing connections. Otherwise a client that dials a stopped server
/// could be assigned that server's port, connect to itself, and keep the server from restarting.
///
/// # Errors
/// Fails if that range cannot be read, or if too few ports below it are free.
pub fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let _nothing_is_spawned = lock();
    reserve(count)?
        .iter()
        .map(TcpListener::local_addr)
        .collect()
}

/// Held while a process is spawned and while ports are tried. A forked child holds a copy of every open socket until it
/// calls exec, so it would keep a port open that is being tried at that moment.
pub(crate) fn lock() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn reserve(count: usize) -> io::Result<Vec<TcpListener>> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let outgoing = range.split_whitespace().next().map(str::parse);
    let end = match outgoing {
        Some(Ok(port)) => port,
        _ => return Err(io::Error::other("the range of outgoing ports is not known")),
    };
    if end <= FIRST {
        let what = "the kernel gives all ports to outgoing connections";
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, what));
    }
    let mut listeners = Vec::new();
    for _ in FIRST..end {
        if listeners.len() == count {
            break;
        }
        let port = FIRST + offset() % (end - FIRST);
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(listener) => listeners.push(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
        }
    }
    if listeners.len() < count {
        let what = "too few ports are free";
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, what));
    }
    Ok(listeners)
}

/// Counts up from a number derived from the process id, so that two processes rarely try the same port.
fn offset() -> u16 {
    let [.., low, lower] = std::process::id().to_be_bytes();
    u16::from_be_bytes([low, lower])
        .wrapping_mul(SPREAD)
        .wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed))
}

static NEXT: AtomicU16 = AtomicU16::new(0);
const FIRST: u16 = 10_240;
/// The distance between the first ports of processes with consecutive ids.
const SPREAD: u16 = 64;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{FIRST, reserve};

    #[test]
    fn a_port_is_not_returned_twice_even_if_it_is_free_again() {
        let mut ports = BTreeSet::new();
        for _ in 0..4 {
            for listener in reserve(6).expect("free ports") {
                ports.insert(listener.local_addr().expect("an address").port());
            }
        }
        assert_eq!(ports.len(), 24);
        assert!(ports.iter().all(|port| *port >= FIRST));
    }
}
