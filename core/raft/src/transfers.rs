//! Reports the beginning and the end of snapshot transfers, for logs and metrics.

use std::cell::RefCell;
use std::rc::Rc;

/// Bounds the memory of a caller that never takes the events.
const EVENTS_MAX: usize = 256;

/// A snapshot transfer has begun or ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferEvent {
    /// The id of the other member.
    pub peer: u64,
    /// Whether this member is the sender.
    pub is_outgoing: bool,
    /// `None` at the beginning. At the end, whether the receiver has answered the complete snapshot.
    pub succeeded: Option<bool>,
}

/// Collects the beginnings and ends of snapshot transfers, until the member reports them.
#[derive(Clone, Default)]
pub struct Transfers(Rc<RefCell<Vec<TransferEvent>>>);

/// A transfer in progress. It has failed if it is dropped before [`Transfer::end`].
pub struct Transfer(Transfers, TransferEvent);

impl Transfers {
    /// Records that a transfer to or from `peer` begins.
    pub fn begin(&self, peer: u64, is_outgoing: bool) -> Transfer {
        let event = TransferEvent {
            peer,
            is_outgoing,
            succeeded: None,
        };
        self.push(event);
        Transfer(
            self.clone(),
            TransferEvent {
                succeeded: Some(false),
                ..event
            },
        )
    }

    /// Takes the events since the last call, oldest first.
    pub fn take(&self) -> Vec<TransferEvent> {
        self.0.take()
    }

    fn push(&self, event: TransferEvent) {
        let mut events = self.0.borrow_mut();
        if events.len() < EVENTS_MAX {
            events.push(event);
        }
    }
}

impl Transfer {
    /// Records the end of the transfer.
    pub fn end(mut self, succeeded: bool) {
        self.1.succeeded = Some(succeeded);
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.push(self.1);
    }
}
