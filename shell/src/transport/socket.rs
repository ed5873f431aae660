//! Connections over TCP or unix sockets, and their socket options.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

/// The system probes a connection that was silent for so long, and then again at this interval.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// A connection that is registered with this thread's runtime.
pub(crate) type Stream = Either<TcpStream, UnixStream>;

/// A connection after its TLS handshake, if it has one.
pub(crate) type MaybeTlsStream = Either<Stream, Box<TlsStream<Stream>>>;
/// A connection that is being handed to the runtime that will serve it.
pub(crate) type DetachedStream = Either<std::net::TcpStream, std::os::unix::net::UnixStream>;

/// The remote address, or `None` for a unix socket or a closed connection.
pub(crate) fn remote_address(stream: &Stream) -> Option<SocketAddr> {
    let Either::Left(stream) = stream else {
        return None;
    };
    stream
        .peer_addr()
        .ok()
        .map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()))
}

/// Waits for the first byte, and returns whether a TLS handshake begins with it.
pub(crate) async fn begins_with_tls(stream: &Stream) -> bool {
    const HANDSHAKE_RECORD: u8 = 22;
    let mut first = [0];
    matches!(stream, Either::Left(tcp) if tcp.peek(&mut first).await.is_ok())
        && first == [HANDSHAKE_RECORD]
}

/// Removes a connection from the runtime that accepted it.
pub(crate) fn detach(stream: Stream) -> io::Result<DetachedStream> {
    Ok(match stream {
        Either::Left(stream) => Either::Left(stream.into_std()?),
        Either::Right(stream) => Either::Right(stream.into_std()?),
    })
}

/// Adds a connection to the runtime of this thread, and sets its options.
pub(crate) fn attach(stream: DetachedStream) -> io::Result<Stream> {
    let stream = match stream {
        Either::Left(stream) => Either::Left(TcpStream::from_std(stream)?),
        Either::Right(stream) => Either::Right(UnixStream::from_std(stream)?),
    };
    set_options(&stream)?;
    Ok(stream)
}

/// Disables Nagle's algorithm and enables TCP keepalive, without which an idle connection to a dead host would hold its
/// socket forever. Unix sockets need neither.
pub(crate) fn set_options(stream: &Stream) -> io::Result<()> {
    let Either::Left(stream) = stream else {
        return Ok(());
    };
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE);
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_system_probes_a_silent_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let socket = TcpStream::connect(address).await.expect("a listener");
        let socket = Either::Left(socket);
        set_options(&socket).expect("a socket has these options");
        let Either::Left(socket) = &socket else {
            panic!("it is a TCP socket");
        };
        let socket = SockRef::from(socket);
        assert!(socket.keepalive().expect("an option"));
        assert_eq!(socket.tcp_keepalive_time().expect("an option"), KEEPALIVE);
    }
}
