//! Opens connections for tonic, over TCP or a unix socket, and with TLS if the URL asks for it.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, Error, InvalidMessage};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tower_service::Service;

use crate::url::{Endpoint, Url};

type Socket = Either<TcpStream, UnixStream>;

/// Connects to its own URL and ignores the URI that tonic passes, because that cannot name a unix socket.
#[derive(Clone)]
pub(crate) struct Connector(pub(crate) Url, pub(crate) Arc<ClientConfig>);

impl Service<http::Uri> for Connector {
    type Response = TokioIo<Either<Socket, TlsStream<Socket>>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let Self(url, tls) = self.clone();
        Box::pin(async move {
            let (socket, host) = match url.endpoint {
                Endpoint::Tcp { host, port } => {
                    let socket = TcpStream::connect((host.as_str(), port)).await?;
                    socket.set_nodelay(true)?;
                    (Either::Left(socket), host)
                }
                Endpoint::Unix(path) => {
                    let socket = UnixStream::connect(path).await?;
                    (Either::Right(socket), "localhost".into())
                }
            };
            if !url.scheme.is_tls() {
                return Ok(TokioIo::new(Either::Left(socket)));
            }
            let name = ServerName::try_from(host).map_err(io::Error::other)?;
            let stream = TlsConnector::from(tls).connect(name, socket).await;
            Ok(TokioIo::new(Either::Right(stream.map_err(explain)?)))
        })
    }
}

/// The scheme and authority of the requests to `url`.
pub(crate) fn origin(url: &Url) -> http::Uri {
    let uri = url.to_string().parse().ok().filter(|_| !url.is_unix());
    uri.unwrap_or_else(|| http::Uri::from_static("http://localhost"))
}

/// Replaces the handshake errors that rustls describes only in its own terms.
fn explain(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            io::Error::other("the server does not use TLS on this port")
        }
        Some(Error::InvalidCertificate(CertificateError::Other(reason))) => {
            io::Error::other(reason.to_string())
        }
        _ => error,
    }
}
