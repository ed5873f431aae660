//! Opens TCP and TLS connections to other members.

use std::fmt::Display;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio_util::either::Either;

use super::dns;
use crate::config::{Config, Endpoint, Side, Url};
use crate::tls::{self, Tls};
use crate::transport::panic_hook;
use crate::transport::socket::{self, MaybeTlsStream, Stream};

/// The head start of one address of a name over the next.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Explains the failure of a connection whose first bytes are a response in HTTP/1.
pub(super) const SPEAKS_HTTP1: &str = "it answers in HTTP/1, so it is etcd or a proxy. etcd and MetaStore cannot share a cluster: \
    stop all members and start MetaStore on each data directory, or use `metastore migrate`. A proxy must pass HTTP/2 through";

/// How this member connects to others.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dialer {
    /// The TLS state for peers, which incoming connections use too.
    pub(crate) tls: Option<Tls>,
    /// The source address of connections. By default the system chooses it.
    pub(crate) local_address: Option<IpAddr>,
    /// Whether `--peer-cert-allowed-cn` and `--peer-cert-allowed-hostname` apply to the other side.
    pub(crate) checks_names: bool,
}

/// An outgoing connection that remembers a TLS alert.
///
/// In TLS 1.3 a client finishes its handshake before the server has verified its certificate. So a refusal arrives while
/// hyper owns the connection, and hyper reports only a "connection error".
pub(super) struct PeerStream {
    stream: MaybeTlsStream,
    pub(super) alert: Alert,
    has_read: bool,
}

/// The explanation of the alert that a [`PeerStream`] has received, if any.
#[derive(Clone, Default)]
pub(super) struct Alert(Arc<OnceLock<String>>);

impl Dialer {
    /// Loads the TLS files for peers, and fails if a listener needs one that cannot be used.
    pub(crate) fn new(config: &Config) -> Result<Self> {
        Ok(Self {
            tls: Tls::start(config, Side::Peer)?,
            local_address: config.peer_local_address,
            checks_names: false,
        })
    }

    pub(super) async fn connect(&self, url: &Url) -> io::Result<Stream> {
        self.connect_at(url, url.socket_address()).await
    }

    /// Connects to `address` in place of the URL's host and port, if there is one.
    pub(super) async fn connect_at(
        &self,
        url: &Url,
        address: Option<SocketAddr>,
    ) -> io::Result<Stream> {
        let stream = match &url.endpoint {
            Endpoint::Unix(path) => Either::Right(UnixStream::connect(path).await?),
            Endpoint::Tcp { host, port } => Either::Left(match address {
                Some(address) => self.connect_to_any(&[address]).await?,
                None => {
                    self.connect_to_any(&dns::resolve(host, *port).await?)
                        .await?
                }
            }),
        };
        socket::set_options(&stream)?;
        panic_hook::check_running()?;
        Ok(stream)
    }

    /// Happy Eyeballs (RFC 8305): tries the address families in turn, and does not wait long for an address that is silent.
    async fn connect_to_any(&self, addresses: &[SocketAddr]) -> io::Result<TcpStream> {
        // Each address is ranked within its own family, which interleaves the families.
        let mut ordered = Vec::from_iter(addresses.iter().enumerate());
        ordered.sort_by_key(|(at, address)| {
            addresses[..*at]
                .iter()
                .filter(|it| it.is_ipv4() == address.is_ipv4())
                .count()
        });
        let (mut rest, mut attempts) = (ordered.into_iter(), FuturesUnordered::new());
        let mut error = io::Error::other("the name has no address");
        loop {
            attempts.extend(rest.next().map(|(_, it)| self.connect_to(*it)));
            match tokio::time::timeout(ATTEMPT_DELAY, attempts.next()).await {
                Ok(Some(Ok(stream))) => return Ok(stream),
                Ok(Some(Err(failed))) => error = failed,
                Ok(None) => return Err(error),
                Err(_) => {}
            }
        }
    }

    async fn connect_to(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        let can_reach = |local: &IpAddr| {
            local.is_ipv4() == address.is_ipv4()
                && (!local.is_loopback() || address.ip().is_loopback())
        };
        if let Some(local) = self.local_address.filter(can_reach) {
            socket.bind(SocketAddr::new(local, 0)).map_err(|error| {
                let advice = "advertise an address of this machine, or turn off SetMemberLocalAddr";
                io::Error::other(format!("cannot connect from {local}: {error}; {advice}"))
            })?;
        }
        socket.connect(address).await
    }

    /// Performs the TLS handshake if the URL requires one.
    pub(super) async fn secure(&self, stream: Stream, url: &Url) -> Result<PeerStream> {
        let stream = if url.scheme.is_tls() {
            let tls = self.tls.as_ref();
            let tls =
                tls.context("cannot verify the peer, because --peer-trusted-ca-file is not set")?;
            tls.connect(stream, url, self.checks_names).await?
        } else {
            Either::Left(stream)
        };
        let alert = Alert::default();
        Ok(PeerStream {
            stream,
            alert,
            has_read: false,
        })
    }
}

impl Alert {
    /// The explanation of the alert, or else the text of `error`.
    pub(super) fn or(&self, error: impl Display) -> String {
        self.0.get().cloned().unwrap_or_else(|| error.to_string())
    }
}

impl PeerStream {
    /// The other side closes the connection after its alert, so a write may fail before the alert has been read.
    fn after_write<T>(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(Err(error)) = &result
            && [io::ErrorKind::BrokenPipe, io::ErrorKind::ConnectionReset].contains(&error.kind())
        {
            // tokio does not try a read before its reactor has seen the closed socket. The write then fails again.
            let _ = std::task::ready!(self.poll_read(cx, &mut ReadBuf::new(&mut [0; 8])));
        }
        result
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        if result.is_ready()
            && !std::mem::replace(&mut self.has_read, true)
            && buf.filled().starts_with(b"HTTP/1.")
        {
            self.alert.0.get_or_init(|| SPEAKS_HTTP1.into());
        }
        if let Poll::Ready(Err(error)) = &result
            && error.get_ref().is_some_and(|it| it.is::<rustls::Error>())
        {
            self.alert.0.get_or_init(|| tls::explain(error));
        }
        result
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.after_write(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.after_write(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_write(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_that_drops_packets_does_not_hide_the_next_one() -> Result<()> {
        let listen = || {
            let socket = TcpSocket::new_v4()?;
            socket.bind(([127, 0, 0, 1], 0).into())?;
            socket.listen(0)
        };
        let (silent, working) = (listen()?, listen()?);
        let addresses = [silent.local_addr()?, working.local_addr()?];
        // Linux drops the packets for a listener whose backlog is full.
        let _queued = TcpStream::connect(addresses[0]).await?;
        let stream = tokio::time::timeout(
            8 * ATTEMPT_DELAY,
            Dialer::default().connect_to_any(&addresses),
        )
        .await??;
        assert_eq!(stream.peer_addr()?, addresses[1]);
        Ok(())
    }
}
