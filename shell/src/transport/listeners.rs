//! The listeners for clients and for other members.

use std::fs;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio_util::either::Either;

use super::socket::Stream;
use crate::config::{Config, Endpoint, Url};

/// Connections that may wait to be accepted; the system may allow fewer. Many come at once when a member is back.
const BACKLOG: i32 = 4096;

/// The address of a listener cannot be used: another process has the port, or the address is not this machine's.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {url}: {source}; stop the process that uses the address, or change {flag}"
)]
pub struct ListenError {
    url: String,
    /// The flag that has the URL.
    flag: &'static str,
    source: io::Error,
}

/// What a listener for clients serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocols {
    /// gRPC and plain HTTP, told apart by the content type.
    All,
    /// gRPC only.
    GrpcOnly,
    /// Plain HTTP only.
    HttpOnly,
    /// Plain HTTP, limited to health checks.
    HealthOnly,
}

/// Whether the connections of a listener begin with a TLS handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encryption {
    None,
    Tls,
    /// The port is listed with `http://` and with `https://`. The client chooses.
    Optional,
}

impl Encryption {
    fn of(url: &Url) -> Self {
        match url.scheme.is_tls() {
            true => Self::Tls,
            false => Self::None,
        }
    }
}

/// A listener for clients.
pub(crate) struct ClientListener {
    pub(crate) socket: Listener,
    pub(crate) protocols: Protocols,
    pub(crate) encryption: Encryption,
}

/// A listening socket that is not yet registered with a runtime.
#[derive(Debug)]
pub(crate) enum Listener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A unix socket and its file. The file is removed first, so that it never exists without a listener.
    Unix(SocketFile, UnixListener),
}

/// A [`Listener`] on the runtime of this thread.
pub(crate) enum Acceptor {
    Tcp(tokio::net::TcpListener),
    Unix(SocketFile, tokio::net::UnixListener),
}

/// The file of a unix socket; it is removed when dropped.
#[derive(Debug)]
pub(crate) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // An error means that the file is gone already.
        let _ = fs::remove_file(&self.0);
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl Listener {
    /// Puts this listener's port into the first URL with port 0 of each scheme that it serves, unless a URL has it already.
    fn report_port(&self, urls: &mut [Url], encryption: Encryption) {
        let Self::Tcp(listener) = self else { return };
        let Ok(bound) = listener.local_addr() else {
            return;
        };
        for served in [Encryption::None, Encryption::Tls] {
            let is_served = |url: &&mut Url| {
                Encryption::of(url) == served
                    && [served, Encryption::Optional].contains(&encryption)
            };
            let ports =
                urls.iter_mut()
                    .filter(is_served)
                    .filter_map(|url| match &mut url.endpoint {
                        Endpoint::Tcp { port, .. } => Some(port),
                        Endpoint::Unix(_) => None,
                    });
            if let Some(port) = ports
                .filter(|it| [0, bound.port()].contains(it))
                .min_by_key(|it| **it == 0)
            {
                *port = bound.port();
            }
        }
    }

    /// Registers the listener with the current runtime.
    pub(crate) fn start(self) -> io::Result<Acceptor> {
        Ok(match self {
            Self::Tcp(listener) => Acceptor::Tcp(tokio::net::TcpListener::from_std(listener)?),
            Self::Unix(file, listener) => {
                Acceptor::Unix(file, tokio::net::UnixListener::from_std(listener)?)
            }
        })
    }
}

impl Acceptor {
    pub(crate) async fn accept(&self) -> io::Result<Stream> {
        Ok(match self {
            Self::Tcp(listener) => Either::Left(listener.accept().await?.0),
            Self::Unix(_file, listener) => Either::Right(listener.accept().await?.0),
        })
    }
}

/// The listeners of a starting member.
#[derive(Default)]
pub(crate) struct Listeners {
    clients: Option<Vec<ClientListener>>,
    peers: Option<Vec<(Listener, Encryption)>>,
}

impl Listeners {
    /// Opens all listeners, and replaces each port 0 in `config` with the port that the system has chosen.
    ///
    /// In the state `auto` they are closed again, so that nobody waits in the backlog of a member that has yet to join.
    pub(crate) fn open(config: &mut Config) -> Result<Self, ListenError> {
        let (clients, peers) = (client_listeners(config)?, peer_listeners(config)?);
        for listener in &clients {
            let urls = match listener.protocols {
                Protocols::All | Protocols::GrpcOnly => {
                    listener
                        .socket
                        .report_port(&mut config.advertise_client_urls, listener.encryption);
                    &mut config.listen_client_urls
                }
                Protocols::HttpOnly => &mut config.listen_client_http_urls,
                Protocols::HealthOnly => &mut config.listen_metrics_urls,
            };
            listener.socket.report_port(urls, listener.encryption);
        }
        for (listener, encryption) in &peers {
            let own = [
                &mut config.listen_peer_urls,
                &mut config.initial_advertise_peer_urls,
            ];
            for urls in own
                .into_iter()
                .chain(config.initial_cluster.get_mut(&config.name))
            {
                listener.report_port(urls, *encryption);
            }
        }
        Ok(match config.is_managed() {
            true => Self::default(),
            false => Self {
                clients: Some(clients),
                peers: Some(peers),
            },
        })
    }

    pub(crate) fn take_clients(
        &mut self,
        config: &Config,
    ) -> Result<Vec<ClientListener>, ListenError> {
        self.clients
            .take()
            .map_or_else(|| client_listeners(config), Ok)
    }

    pub(crate) fn take_peers(
        &mut self,
        config: &Config,
    ) -> Result<Vec<(Listener, Encryption)>, ListenError> {
        self.peers.take().map_or_else(|| peer_listeners(config), Ok)
    }
}

/// The listeners for clients, each with what it serves.
pub(crate) fn client_listeners(config: &Config) -> Result<Vec<ClientListener>, ListenError> {
    config
        .take_over_client_urls
        .iter()
        .try_for_each(check_take_over)?;
    let split = !config.listen_client_http_urls.is_empty();
    let grpc = match split {
        true => Protocols::GrpcOnly,
        false => Protocols::All,
    };
    let clients = config
        .listen_client_urls
        .iter()
        .map(|url| (url, grpc, "--listen-client-urls"));
    let http = config
        .listen_client_http_urls
        .iter()
        .map(|url| (url, Protocols::HttpOnly, "--listen-client-http-urls"));
    let metrics = config
        .listen_metrics_urls
        .iter()
        .map(|url| (url, Protocols::HealthOnly, "--listen-metrics-urls"));
    let all: Vec<_> = clients.chain(http).chain(metrics).collect();
    let mut listeners = Vec::new();
    for &(url, protocols, flag) in &all {
        let has_twin = !url.is_unix()
            && all.iter().any(|(other, _, other_flag)| {
                *other_flag == flag && other.endpoint == url.endpoint && other.scheme != url.scheme
            });
        let encryption = match (has_twin, Encryption::of(url)) {
            (true, Encryption::None) => continue,
            (true, _) => Encryption::Optional,
            (false, encryption) => encryption,
        };
        listeners.push(ClientListener {
            socket: listen(url, flag)?,
            protocols,
            encryption,
        });
    }
    Ok(listeners)
}

/// The listener for one of `--take-over-client-urls`.
pub(crate) fn take_over_listener(url: &Url) -> Result<ClientListener, ListenError> {
    Ok(ClientListener {
        socket: listen(url, "--take-over-client-urls")?,
        protocols: Protocols::All,
        encryption: Encryption::of(url),
    })
}

/// Checks that this machine has the address of one of `--take-over-client-urls`, without touching its port.
fn check_take_over(url: &Url) -> Result<(), ListenError> {
    let bound = url
        .socket_address()
        .map(|it| bind(SocketAddr::new(it.ip(), 0)))
        .transpose();
    bound.map(drop).map_err(|source| ListenError {
        url: url.to_string(),
        flag: "--take-over-client-urls",
        source,
    })
}

/// The listeners for other members.
pub(crate) fn peer_listeners(config: &Config) -> Result<Vec<(Listener, Encryption)>, ListenError> {
    let urls = config.listen_peer_urls.iter();
    urls.map(|url| Ok((listen(url, "--listen-peer-urls")?, Encryption::of(url))))
        .collect()
}

fn listen(url: &Url, flag: &'static str) -> Result<Listener, ListenError> {
    let failed = |source| ListenError {
        url: url.to_string(),
        flag,
        source,
    };
    if let Endpoint::Unix(path) = &url.endpoint {
        return bind_unix(path).map_err(failed);
    }
    let address = url
        .socket_address()
        .ok_or_else(|| failed(io::ErrorKind::AddrNotAvailable.into()))?;
    let listener = bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    Ok(Listener::Tcp(listener))
}

/// Binds a TCP port. As in Go, an unspecified address stands for both families: `0.0.0.0` accepts IPv6, too.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip().is_unspecified() {
        let all = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port());
        match bind_socket(all, true) {
            // A system without IPv6 has IPv4 only.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
            bound => return bound,
        }
    }
    bind_socket(address, false)
}

fn bind_socket(address: SocketAddr, dual_stack: bool) -> io::Result<TcpListener> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if dual_stack {
        socket.set_only_v6(false)?;
    }
    // Without this, a restart fails until the system has forgotten the connections of the last process.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Binds a unix socket. A killed process leaves the file of its socket behind, which is replaced. Any other file stays,
/// and so does a socket that something listens on.
fn bind_unix(path: &Path) -> io::Result<Listener> {
    let address = SockAddr::unix(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    if let Err(error) = socket.bind(&address) {
        if error.kind() != io::ErrorKind::AddrInUse || !is_stale(path) {
            return Err(error);
        }
        fs::remove_file(path)?;
        socket.bind(&address)?;
    }
    let file = SocketFile(path.to_owned());
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(Listener::Unix(file, socket.into()))
}

fn is_stale(path: &Path) -> bool {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_socket());
    let refused = std::os::unix::net::UnixStream::connect(path)
        .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    is_socket && refused
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn an_unspecified_address_accepts_both_families() {
        for all in ["0.0.0.0:0", "[::]:0"] {
            let listener = bind(all.parse().expect("an address")).expect("a port");
            let port = listener.local_addr().expect("bound").port();
            std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("IPv4 is accepted");
            let without_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err();
            let connected = std::net::TcpStream::connect((Ipv6Addr::LOCALHOST, port)).is_ok();
            assert!(connected || without_ipv6, "{all}");
        }
    }

    #[test]
    fn a_specified_address_accepts_its_own_family() {
        let listener = bind("127.0.0.1:0".parse().expect("an address")).expect("a port");
        assert!(listener.local_addr().expect("bound").is_ipv4());
    }

    #[test]
    fn a_port_in_use_is_an_error_in_both_families() {
        let taken = bind("0.0.0.0:0".parse().expect("an address")).expect("a port");
        let port = taken.local_addr().expect("bound").port();
        for all in [format!("0.0.0.0:{port}"), format!("[::]:{port}")] {
            let error = bind(all.parse().expect("an address")).expect_err("it is in use");
            assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        }
    }

    #[test]
    fn the_file_of_a_unix_socket_is_removed_with_its_listener() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("m.sock");
        let listener = bind_unix(&path).expect("a free name");
        UnixStream::connect(&path).expect("a listener");
        let error = bind_unix(&path).expect_err("it is in use");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        UnixStream::connect(&path).expect("the listener is still there");
        drop(listener);
        assert!(!path.exists());
    }

    #[test]
    fn the_socket_of_a_killed_process_is_replaced_and_other_files_are_kept() {
        let folder = tempfile::tempdir().expect("a folder");
        let stale = folder.path().join("m.sock");
        drop(UnixListener::bind(&stale).expect("a free name"));
        assert!(stale.exists(), "the standard library leaves it behind");
        let _listener = bind_unix(&stale).expect("nothing listens there");
        UnixStream::connect(&stale).expect("a listener again");

        let file = folder.path().join("file");
        fs::write(&file, "precious").expect("a file");
        let error = bind_unix(&file).expect_err("it is no socket");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        assert_eq!(fs::read(&file).expect("it is there"), b"precious");
    }
}
