//! Finds out whether a member has exited, after the connection to it was lost.
//!
//! The kernel closes the sockets of a process that exits, and then refuses connections to its port. A lost machine, a
//! partition and a proxy that resets connections do not do both, so they are left to the election timeout.

use std::io::ErrorKind::{ConnectionRefused, ConnectionReset};
use std::net::SocketAddr;

use metastore_core::member::Input;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::PeerConnection;
use crate::config::Url;

/// The listener may be the last socket to close. It then accepts a connection, and resets it a moment later.
const ATTEMPTS_MAX: usize = 3;

/// Where a member was reached without a tunnel: its URL, and the address to which that led, unless it is a unix socket.
pub(super) type Route = (Url, Option<SocketAddr>);

impl PeerConnection {
    /// Sends [`Input::PeerGone`] after the member's last message, if it has exited.
    pub(super) async fn probe_exit(&self, route: Route) {
        let (peer, inbound) = (&self.peer, &self.peer.connectivity.inbound);
        inbound.wait_until(peer.id, false).await;
        tokio::select! {
            biased;
            () = inbound.wait_until(peer.id, true) => {}
            is_refused = timeout(peer.local.election_timeout, self.is_refused(&route)) => {
                if is_refused == Ok(true) {
                    peer.calls.report(Input::PeerGone(peer.id));
                }
            }
        }
    }

    /// The name in the URL is not resolved again, because it may be gone, or lead to another machine.
    async fn is_refused(&self, (url, address): &Route) -> bool {
        let _permit = self.permit().await;
        for _ in 0..ATTEMPTS_MAX {
            match self.peer.local.dialer.connect_at(url, *address).await {
                Ok(mut stream) => {
                    if stream.read_u8().await.is_ok() {
                        return false;
                    }
                }
                Err(error) if error.kind() == ConnectionReset => {}
                Err(error) => return error.kind() == ConnectionRefused,
            }
        }
        false
    }
}
