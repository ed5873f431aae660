//! Lets a large message of a stream bypass tonic, which would encode all of it at once.
//!
//! The stream puts the message here and returns `Pending`. tonic then hands over all earlier messages and returns
//! `Pending` too. The response body, or the JSON gateway, reserves memory for the pieces, and sends them
//! uncompressed before it polls tonic again.

use std::sync::Arc;

use futures_util::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

/// A longer message is made in pieces, each of which takes about so much memory at most, with the values that it needs.
pub(crate) const RESERVED_BYTES_MAX: usize = 2 << 20;

/// The bytes of a message. An error ends its call.
pub(crate) type Pieces = BoxStream<'static, Result<Vec<u8>, Status>>;

/// The bytes of a message with its gRPC prefix, in which the values that are not in memory are zero.
pub(crate) type Outline = Box<dyn Iterator<Item = Vec<u8>> + Send>;

/// The message that replaces the only one of a response, and its outline if the call needs that.
#[derive(Clone, Default)]
pub(crate) struct StreamedReply(
    pub(crate) LargeMessage,
    pub(crate) Arc<Mutex<Option<Outline>>>,
);

/// The message that waits, with its length in bytes. The first piece begins with its gRPC prefix.
#[derive(Clone, Default)]
pub(crate) struct LargeMessage(Arc<Mutex<Option<(usize, Pieces)>>>);

impl LargeMessage {
    pub(crate) fn slot(&self) -> MutexGuard<'_, Option<(usize, Pieces)>> {
        self.0.lock()
    }
}
