//! Tells the service manager that the server is ready, and that its process still runs, using systemd's `sd_notify` protocol.

use std::env;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Sends `READY=1` to the socket in `NOTIFY_SOCKET`. Returns `None` if the variable names no socket.
pub fn ready() -> Option<io::Result<()>> {
    let name = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())?;
    Some(send(&name, b"READY=1"))
}

/// Starts a thread that feeds systemd's watchdog, if `WatchdogSec=` is set.
///
/// The thread depends on nothing but its process, so only a frozen process trips the watchdog. A long start or a stall of the
/// disks can hit all members at once, and restarts would make that worse.
///
/// # Errors
/// If the system refuses the thread.
pub fn feed_watchdog() -> io::Result<()> {
    let number = |name| env::var(name).ok()?.parse::<u64>().ok();
    let is_own = number("WATCHDOG_PID").is_none_or(|it| it == u64::from(std::process::id()));
    let timeout = number("WATCHDOG_USEC").filter(|it| *it > 0 && is_own);
    let Some((name, micros)) = env::var_os("NOTIFY_SOCKET").zip(timeout) else {
        return Ok(());
    };
    let feed = move || loop {
        // The next attempt may succeed, and `ready` reports a wrong socket.
        let _ = send(&name, b"WATCHDOG=1");
        std::thread::sleep(Duration::from_micros(micros) / 4);
    };
    std::thread::Builder::new()
        .name("watchdog".into())
        .spawn(feed)
        .map(drop)
}

fn send(name: &OsStr, message: &[u8]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.send_to_addr(message, &address(name)?)?;
    Ok(())
}

/// The address of a path, or of an abstract name, which begins with `@`.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes().strip_prefix(b"@") {
        Some(name) => abstract_address(name),
        None => SocketAddr::from_pathname(name),
    }
}

#[cfg(target_os = "linux")]
fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    SocketAddr::from_abstract_name(name)
}

#[cfg(not(target_os = "linux"))]
fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}
