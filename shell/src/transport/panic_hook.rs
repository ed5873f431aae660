//! Shuts down all TCP sockets when a panic ends the process, so that peers and clients move on at once.
//!
//! The kernel would close them only after it has written a core dump and freed the process's memory.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, panic};

use nix::sys::socket::AddressFamily::{Inet, Inet6};
use nix::sys::socket::{Shutdown, SockaddrLike, SockaddrStorage, getsockname, shutdown};

static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

/// Installs the hook. It runs after the earlier ones, which log and record the panic.
pub(crate) fn install() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        previous(info);
        HAS_PANICKED.store(true, Ordering::SeqCst);
        let entries = fs::read_dir("/proc/self/fd")
            .into_iter()
            .flatten()
            .flatten();
        for file in entries.filter_map(|it| it.file_name().to_str()?.parse::<RawFd>().ok()) {
            // The standard streams and unix sockets may lead to a journal that other processes share.
            let family = getsockname::<SockaddrStorage>(file).map(|it| it.family());
            if file > 2 && matches!(family, Ok(Some(Inet | Inet6))) {
                // An error means that it is not connected.
                let _ = shutdown(file, Shutdown::Both);
            }
        }
    }));
}

/// Fails after a panic. Other threads run for another moment, and a new connection would make this process look alive.
pub(crate) fn check_running() -> io::Result<()> {
    match HAS_PANICKED.load(Ordering::SeqCst) {
        true => Err(io::Error::other("this process has panicked")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::process::Command;
    use std::{env, thread};

    use super::*;

    #[test]
    fn after_a_panic_connections_have_ended_and_new_ones_are_refused() -> io::Result<()> {
        // The hook would close the sockets of all other tests, so this one runs again in a process of its own.
        const IS_ALONE: &str = "METASTORE_TEST_IS_ALONE";
        if env::var_os(IS_ALONE).is_none() {
            let mut test = Command::new(env::current_exe()?);
            test.args(["--exact", thread::current().name().expect("a test")]);
            let printed = test.env(IS_ALONE, "1").output()?.stdout;
            let printed = String::from_utf8_lossy(&printed);
            assert!(printed.contains(" 1 passed"), "{printed}");
            return Ok(());
        }
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let (mut client, _accepted) = (TcpStream::connect(address)?, listener.accept()?);
        client.set_nonblocking(true)?;
        install();
        check_running()?;
        assert!(panic::catch_unwind(|| panic!("on purpose")).is_err());
        assert_eq!(client.read(&mut [0])?, 0);
        let error = TcpStream::connect(address).expect_err("nobody listens");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(check_running().is_err());
        Ok(())
    }
}
