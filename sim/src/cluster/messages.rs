//! Sends, delivers and loses messages between members.

use std::cell::Cell;
use std::rc::Rc;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_core::raft::PeerMessage;

use super::driver::Call;
use super::network::{Arrival, Route};
use super::{Cluster, Process, bump};
use crate::runner::coverage;

impl Cluster {
    /// Sends a message.
    pub(crate) fn send(self: &Rc<Self>, sender: &Rc<Process>, to: u64, message: PeerMessage) {
        bump(&self.counts.messages);
        let from = sender.id;
        let message = self.divergence.alter((from, to), message);
        self.network.borrow_mut().count((from, to));
        if self.world.connections > 0 {
            return self.send_on_connection(sender, to, message);
        }
        let message = match self.world.encodes_messages() {
            true => encode_and_decode(&message),
            false => message,
        };
        let copies = self.network.borrow_mut().send((from, to), &message);
        // The incarnation that the first of two copies reached.
        let reached = (copies.len() > 1).then(|| Rc::new(Cell::new(None)));
        let messages = std::iter::repeat_n(message, copies.len());
        for ((takes, lost), message) in copies.into_iter().zip(messages) {
            let (cluster, reached) = (Rc::clone(self), reached.clone());
            spawn_local(async move {
                sleep(takes).await;
                let kind = message.kind();
                let arrived = match lost && cluster.faults_enabled.get() {
                    true => {
                        coverage::loses(&cluster, kind);
                        cluster.lose((from, to));
                        None
                    }
                    false => cluster.deliver((from, to), message),
                };
                if let (Some(reached), Some(arrived)) = (reached, arrived) {
                    let before = reached.replace(Some(arrived));
                    if before.is_some_and(|before| before != arrived) {
                        coverage::duplicate_arrived(&cluster, kind);
                    }
                }
            });
        }
    }

    /// Delivers a message. Returns the incarnation of the receiver that it reached, if any.
    pub(crate) fn deliver(self: &Rc<Self>, route: Route, message: PeerMessage) -> Option<u32> {
        let Some(process) = self.process(route.1) else {
            self.lose(route);
            return None;
        };
        let arrival = self
            .network
            .borrow_mut()
            .arrive(route, &message, process.incarnation);
        match arrival {
            Arrival::Open => process.inbox.push(Call::Peer {
                from: route.0,
                message,
            }),
            Arrival::Cut => self.lose(route),
            Arrival::HeldBack => {}
        }
        (arrival == Arrival::Open).then_some(process.incarnation)
    }

    /// A message is lost. The connection breaks, and both ends learn which messages may not have arrived. With silent
    /// loss nobody learns it, unless the receiver is down.
    fn lose(&self, route: Route) {
        if !self.world.silent_loss || self.process(route.1).is_none() {
            self.break_connection(route.0, route.1);
        }
    }

    /// Breaks a connection. Both ends are told that their recent messages, or the responses to them, may not have
    /// arrived.
    pub(crate) fn break_connection(&self, one: u64, other: u64) {
        for (from, to) in [(one, other), (other, one)] {
            let recent = self.network.borrow_mut().forget((from, to));
            let Some(process) = self.process(from) else {
                continue;
            };
            for message in recent {
                process.inbox.push(Call::Undelivered(message));
            }
        }
    }
}

/// The message as its receiver decodes it.
fn encode_and_decode(message: &PeerMessage) -> PeerMessage {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    PeerMessage::decode(&bytes).expect("an encoded message can be decoded")
}
