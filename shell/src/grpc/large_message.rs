//! A message of a stream that passes the gRPC library in pieces, because the library would encode it at once.
//!
//! The stream puts it here and is pending. The library then hands over all earlier messages, and is pending too.
//! [`super::ResponseBody`], or the JSON gateway, takes the pieces, uncompressed, before it polls the library again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(crate) type Pieces = Box<dyn Iterator<Item = Vec<u8>> + Send>;

/// The message that waits, with its length in bytes. The first piece is its gRPC prefix.
#[derive(Clone, Default)]
pub(crate) struct LargeMessage(Arc<Mutex<Option<(usize, Pieces)>>>);

impl LargeMessage {
    pub(crate) fn slot(&self) -> MutexGuard<'_, Option<(usize, Pieces)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
