//! Limits the number of incoming connections on the peer URLs, and gives priority to members.
//!
//! A connection that does not identify itself as a member in time is closed, or sooner if another connection needs its
//! permit. A process that becomes a member later simply reconnects.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::timeout;

/// How long a sender may take to identify itself as a member.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The connections that one listener accepted.
pub(super) struct InboundConnections {
    max: usize,
    open: Cell<usize>,
    /// Those whose sender is not identified as a member, oldest first.
    unidentified: RefCell<BTreeMap<u64, oneshot::Sender<Identified>>>,
    next: Cell<u64>,
}

/// Tells a connection that it may stay open.
struct Identified;

/// The permit of one connection; it is returned when dropped.
pub(super) struct InboundPermit {
    connections: Rc<InboundConnections>,
    number: u64,
}

impl InboundConnections {
    pub(super) fn new(max: usize) -> Rc<Self> {
        Rc::new(Self {
            max: max.max(1),
            open: Cell::new(0),
            unidentified: RefCell::default(),
            next: Cell::new(0),
        })
    }

    /// Admits a new connection. At the limit, the oldest unidentified connection is closed in its favour; if all
    /// connections belong to members, the result is `None`. The returned future resolves when the new connection has to
    /// be closed.
    pub(super) async fn admit(
        self: &Rc<Self>,
    ) -> Option<(InboundPermit, impl Future<Output = ()> + use<>)> {
        if self.open.get() >= self.max {
            // Dropping the sender closes that connection.
            drop(self.unidentified.borrow_mut().pop_first()?);
            while self.open.get() >= self.max {
                yield_now().await;
            }
        }
        let number = self.next.replace(self.next.get() + 1);
        let (sender, identified) = oneshot::channel();
        self.unidentified.borrow_mut().insert(number, sender);
        self.open.set(self.open.get() + 1);
        let permit = InboundPermit {
            connections: Rc::clone(self),
            number,
        };
        Some((permit, must_close(identified)))
    }
}

async fn must_close(identified: oneshot::Receiver<Identified>) {
    if let Ok(Ok(Identified)) = timeout(HANDSHAKE_TIMEOUT, identified).await {
        pending().await
    }
}

impl InboundPermit {
    /// Marks the sender as a member, so that the connection may stay open.
    pub(super) fn identify(&self) {
        let connection = self
            .connections
            .unidentified
            .borrow_mut()
            .remove(&self.number);
        if let Some(connection) = connection {
            // It may have ended meanwhile.
            let _ = connection.send(Identified);
        }
    }
}

impl Drop for InboundPermit {
    fn drop(&mut self) {
        self.connections
            .unidentified
            .borrow_mut()
            .remove(&self.number);
        self.connections.open.set(self.connections.open.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::super::local_task::on_one_thread;
    use super::*;

    #[test]
    fn a_new_connection_replaces_an_unidentified_one_but_never_that_of_a_member() {
        on_one_thread(async {
            let connections = InboundConnections::new(2);
            let (member, mut member_closes) = admitted(&connections).await;
            member.identify();
            let (unidentified, mut closes) = admitted(&connections).await;
            let served = tokio::task::spawn_local(async move {
                closes.as_mut().await;
                drop(unidentified);
            });
            let (newest, mut newest_closes) = admitted(&connections).await;
            served.await.expect("no panic");
            assert!(member_closes.as_mut().now_or_never().is_none());
            assert!(newest_closes.as_mut().now_or_never().is_none());
            newest.identify();
            assert!(connections.admit().await.is_none(), "all are members");
            drop(newest);
            assert!(connections.admit().await.is_some());
        });
    }

    async fn admitted(
        connections: &Rc<InboundConnections>,
    ) -> (
        InboundPermit,
        std::pin::Pin<Box<impl Future<Output = ()> + use<>>>,
    ) {
        let (permit, closes) = connections.admit().await.expect("a permit");
        (permit, Box::pin(closes))
    }
}
