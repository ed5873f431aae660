//! The body of a gRPC request. Each message is counted before the gRPC library allocates memory for it, and a single
//! request has to arrive by the deadline of its call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use hyper::body::{Body, Bytes, Frame, Incoming};
use tokio::time::{Sleep, sleep_until};
use tonic::Status;

use super::status;
use crate::overload::{Call, CallKind};

/// A message begins with a flag for compression, and its length in four bytes.
const PREFIX_BYTES: usize = 5;

pub(crate) struct RequestBody {
    body: Incoming,
    call: Arc<Call>,
    sizes: MessageSizes,
    /// The gRPC library rejects longer messages.
    message_max: usize,
    /// Set once the body has to be waited for. Most bodies arrive with their headers.
    timer: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    pub(super) fn new(body: Incoming, call: Arc<Call>, message_max: usize) -> Self {
        Self {
            body,
            call,
            sizes: MessageSizes::default(),
            message_max,
            timer: None,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        match Pin::new(&mut this.body).poll_frame(cx) {
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Ready(Some(frame)) => {
                let frame = frame.map_err(|error| Status::from_error(error.into()))?;
                let largest = frame.data_ref().map_or(0, |data| this.sizes.largest(data));
                this.call.reserve_request(largest.min(this.message_max))?;
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Pending if this.call.kind == CallKind::Bidirectional => Poll::Pending,
            Poll::Pending => {
                let start = || Box::pin(sleep_until(this.call.deadline()));
                ready!(this.timer.get_or_insert_with(start).as_mut().poll(cx));
                Poll::Ready(Some(Err(status::deadline_exceeded())))
            }
        }
    }
}

/// Finds the sizes of the messages in a body.
#[derive(Default)]
struct MessageSizes {
    prefix_read: usize,
    is_compressed: bool,
    /// Bytes of the present message that have yet to come.
    left: usize,
    /// The last four bytes: the length at the end of a prefix, the uncompressed size at the end of gzip (RFC 1952).
    last: u32,
}

impl MessageSizes {
    /// The largest size that these next bytes announce; 0 if there is none.
    fn largest(&mut self, mut bytes: &[u8]) -> usize {
        let mut largest = 0;
        while let Some(first) = bytes.first() {
            let (taken, rest) = bytes.split_at(self.left.clamp(1, bytes.len()));
            bytes = rest;
            for byte in &taken[taken.len().saturating_sub(4)..] {
                self.last = self.last << 8 | u32::from(*byte);
            }
            if self.left > 0 {
                self.left -= taken.len();
                if self.left == 0 && self.is_compressed {
                    largest = largest.max(self.last.swap_bytes() as usize);
                }
                continue;
            }
            if self.prefix_read == 0 {
                self.is_compressed = *first != 0;
            }
            self.prefix_read = (self.prefix_read + 1) % PREFIX_BYTES;
            if self.prefix_read == 0 {
                self.left = self.last as usize;
                largest = largest.max(self.left);
            }
        }
        largest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_found_wherever_the_body_is_cut() {
        let (empty, plain) = ([0; 5], [0, 0, 0, 0, 4, 9, 9, 9, 9]);
        let compressed = [1, 0, 0, 0, 6, 9, 9, 0x10, 0x27, 0, 0];
        for (body, expected) in [
            ([&empty[..], &plain].concat(), 4),
            ([&plain[..], &compressed, &plain].concat(), 10_000),
            ([&plain[..], &[0, 0, 1, 0, 0]].concat(), 65_536),
        ] {
            for piece in 1..=body.len() {
                let mut sizes = MessageSizes::default();
                let largest = body.chunks(piece).map(|it| sizes.largest(it)).max();
                assert_eq!(largest, Some(expected), "pieces of {piece}");
            }
        }
    }
}
