//! Lets a large unary response bypass tonic, which would encode all of it at once on the connection thread.
//!
//! The handler returns an empty message with the large one as an extension. The response body then sends the large one
//! in its place, uncompressed.

use std::sync::atomic::Ordering;

use bytes::Buf;
use metastore_core::mvcc::LazyMessage;
use prost::Message;
use tonic::{Response, Status};

use super::large_message::{Outline, Pieces, StreamedReply};
use super::request_body::PREFIX_BYTES;
use super::status;
use crate::overload::Call;

/// Up to so many bytes, copying the records costs less than pointing to them.
const COPIED_BYTES_MAX: usize = 2 << 10;

/// The largest response that a connection thread encodes and compresses, in bytes. That takes some milliseconds.
const ENCODED_HERE_BYTES_MAX: usize = 256 << 10;

/// A response with more entries is not even measured on a connection thread.
const MEASURED_HERE_MAX: usize = 4096;

/// The flag of a gRPC message that is not compressed.
const UNCOMPRESSED: u8 = 0;

/// The one message of a response.
pub(crate) enum Reply<T> {
    /// A message that is small enough to be encoded at once.
    Small(T),
    /// A message that is encoded while it is sent. It begins with its gRPC prefix.
    Large(Box<LazyMessage>),
    /// A message of this length whose values are read from disk while it is sent. It begins with its gRPC prefix.
    Streamed(usize, Pieces, Option<Outline>),
}

impl<T> Reply<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Reply<U> {
        match self {
            Self::Small(message) => Reply::Small(convert(message)),
            Self::Large(message) => Reply::Large(message),
            Self::Streamed(bytes, pieces, outline) => Reply::Streamed(bytes, pieces, outline),
        }
    }
}

impl<T: Default> Reply<T> {
    /// Converts the reply to what a tonic handler returns.
    pub(crate) fn into_response(self) -> Response<T> {
        match self {
            Self::Small(message) => Response::new(message),
            Self::Large(message) => {
                let mut response = Response::new(T::default());
                response.extensions_mut().insert(*message);
                response
            }
            Self::Streamed(bytes, pieces, outline) => {
                let (mut response, streamed) =
                    (Response::new(T::default()), StreamedReply::default());
                *streamed.0.slot() = Some((bytes, pieces));
                *streamed.1.lock() = outline;
                response.extensions_mut().insert(streamed);
                response
            }
        }
    }
}

/// The outline for [`Reply::Streamed`], if the call needs one.
pub(crate) fn outline<I: Iterator<Item = Vec<u8>> + Send + 'static>(
    call: &Call,
    pieces: impl FnOnce() -> I,
) -> Option<Outline> {
    let is_needed = call.needs_outline.load(Ordering::Relaxed);
    is_needed.then(|| Box::new(pieces()) as Outline)
}

/// Whether a read's response of `bytes` bytes may be encoded at once. For a compressed one this reserves the memory.
pub(crate) fn is_small(call: &Call, bytes: usize, compressed: bool) -> bool {
    bytes <= COPIED_BYTES_MAX
        || compressed && bytes <= ENCODED_HERE_BYTES_MAX && call.reserve_encoding(bytes)
}

/// Wraps the large response to a read, and reserves its memory.
///
/// # Errors
/// If there is no memory for it now, or if it is longer than a gRPC message may be.
pub(crate) fn of_read<T>(call: &Call, message: LazyMessage) -> Result<Reply<T>, Status> {
    let memory_bytes = message.memory_bytes();
    let response = large(message)?;
    call.reserve_response(memory_bytes)?;
    Ok(response)
}

/// Wraps the response to a write, which contains `entries` records. The write has happened, so the response is sent
/// whatever the load.
///
/// # Errors
/// If it is longer than a gRPC message may be.
pub(crate) async fn of_write<T: Message + 'static>(
    message: T,
    entries: usize,
) -> Result<Reply<T>, Status> {
    if entries <= MEASURED_HERE_MAX && message.encoded_len() <= ENCODED_HERE_BYTES_MAX {
        return Ok(Reply::Small(message));
    }
    let encoded = tokio::task::spawn_blocking(move || message.encode_to_vec()).await;
    large(encoded.map_err(|_| status::server_stopped())?.into())
}

/// The gRPC prefix of an uncompressed message of `bytes` bytes.
pub(crate) fn prefix(bytes: usize) -> Result<[u8; PREFIX_BYTES], Status> {
    let length = i32::try_from(bytes).map_err(|_| status::message_too_large(bytes))?;
    let mut prefix = [UNCOMPRESSED; PREFIX_BYTES];
    prefix[1..].copy_from_slice(&length.to_be_bytes());
    Ok(prefix)
}

fn large<T>(mut message: LazyMessage) -> Result<Reply<T>, Status> {
    message.prepend(prefix(message.remaining())?.into());
    Ok(Reply::Large(Box::new(message)))
}
