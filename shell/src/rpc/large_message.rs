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

/// The message that replaces the only one of a response.
#[derive(Clone, Default)]
pub(crate) struct StreamedReply(pub(crate) LargeMessage);

/// The message that waits, with its length in bytes. The first piece begins with its gRPC prefix.
#[derive(Clone, Default)]
pub(crate) struct LargeMessage(Arc<Mutex<Option<(usize, Pieces)>>>);

impl LargeMessage {
    pub(crate) fn slot(&self) -> MutexGuard<'_, Option<(usize, Pieces)>> {
        self.0.lock()
    }
}
