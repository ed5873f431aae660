//! Tunnels, through which a member reaches a peer that it cannot dial, for example because the peer's DNS name is stale.
//!
//! The member asks for one in its receipts, and the peer opens it with a CONNECT request. Both then use the tunnel as if the
//! member had dialled the peer. That includes the TLS handshake, so the peer must prove the same identity as at its URL.

use std::io;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Request;
use http_body_util::Empty;
use hyper::client::conn::http2::Builder;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, copy_buf, split};
use tokio::net::UnixStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};
use tokio::task::spawn_local;
use tokio_util::either::Either;

use super::Dialer;
use super::dial::WINDOW_BYTES;
use super::handshake::Handshake;
use super::local_task::{LocalExecutor, LocalTask};
use crate::config::Url;
use crate::transport::socket::Stream;

const BUFFER_BYTES: usize = 64 << 10;

/// A tunnel that this member has opened, and its place in the limit on connections.
pub(super) type OpenedTunnel = (Stream, OwnedSemaphorePermit);

/// The connections to one peer that are waiting for a tunnel. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct WantedTunnels {
    waiting: Arc<Mutex<Vec<oneshot::Sender<Stream>>>>,
    asked: Arc<Notify>,
}

impl WantedTunnels {
    /// Asks for a tunnel, until the peer has opened one or the future is dropped.
    pub(super) async fn next(&self) -> Stream {
        loop {
            let (sender, opened) = oneshot::channel();
            self.waiting.lock().retain(|it| !it.is_closed());
            self.waiting.lock().push(sender);
            self.asked.notify_waiters();
            if let Ok(stream) = opened.await {
                return stream;
            }
        }
    }

    /// Returns when the next tunnel is asked for.
    pub(super) async fn asked(&self) {
        self.asked.notified().await;
    }

    pub(super) fn is_any_wanted(&self) -> bool {
        self.waiting.lock().iter().any(|it| !it.is_closed())
    }

    /// Accepts a CONNECT request whose handshake was checked. Returns false if no tunnel is wanted.
    pub(super) fn accept(&self, upgrade: OnUpgrade) -> bool {
        let mut waiting = self.waiting.lock();
        let Some(sender) = std::iter::from_fn(|| waiting.pop()).find(|it| !it.is_closed()) else {
            return false;
        };
        spawn_local(async move { sender.send(into_socket(upgrade.await.ok()?, ()).ok()?).ok() });
        true
    }
}

/// Opens a tunnel to the member at `url`. The caller must serve the result like an accepted connection.
pub(super) async fn open(dialer: &Dialer, url: &Url, handshake: &Handshake) -> Result<Stream> {
    let stream = dialer.secure(dialer.connect(url).await?, url).await?;
    let (mut sender, connection) = Builder::new(LocalExecutor)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .handshake(TokioIo::new(stream))
        .await?;
    // An error also ends the tunnel, whose user reports it.
    let connection = LocalTask::spawn(async move { drop(connection.await) });
    let mut request = Request::connect("metastore:0").body(Empty::<Bytes>::new())?;
    handshake.write(request.headers_mut());
    let response = sender.send_request(request).await?;
    ensure!(
        response.status().is_success(),
        "HTTP status {}",
        response.status()
    );
    Ok(into_socket(
        hyper::upgrade::on(response).await?,
        (sender, connection),
    )?)
}

/// Makes a tunnel look like any other connection. `kept` is dropped when the tunnel ends.
fn into_socket(tunnel: Upgraded, kept: impl Sized + 'static) -> io::Result<Stream> {
    let (socket, mut other_end) = UnixStream::pair()?;
    spawn_local(async move {
        let ((from_peer, to_peer), (from_user, to_user)) =
            (split(TokioIo::new(tunnel)), other_end.split());
        // A peer that has vanished would never close its half.
        tokio::select! {
            _ = forward(from_peer, to_user) => {}
            _ = forward(from_user, to_peer) => {}
        }
        drop(kept);
    });
    Ok(Either::Right(socket))
}

async fn forward(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<u64> {
    copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut to).await
}
