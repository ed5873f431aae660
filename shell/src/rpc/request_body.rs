//! The body of a gRPC request. Each message is charged to its call before tonic allocates memory for it, and the
//! request of a call without a request stream has to arrive by the call's deadline.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use hyper::body::{Body, Bytes, Frame};
use prost_reflect::MessageDescriptor;
use tokio::time::{Sleep, sleep_until};
use tonic::Status;

use super::methods::Method;
use super::{decoded_size, status};
use crate::overload::{Call, Overloaded};
use crate::transport::incoming::Incoming;

/// A message begins with a flag for compression, and its length in four bytes.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Deflate expands by at most this factor. The size that gzip itself states cannot be trusted.
const EXPANSION_MAX: usize = 1032;

/// A longer request of a caller who is not a user is denied without being decoded. Shorter ones are decoded, because
/// etcd reports an invalid request before a missing user.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Where the bytes of gRPC messages come from.
pub(crate) enum Messages {
    Grpc(Incoming),
    /// Messages that the JSON gateway has transcoded.
    Transcoded(BoxStream<'static, Result<Bytes, Status>>),
}

impl Messages {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self {
            Self::Grpc(body) => Pin::new(body).poll_frame(cx).map_err(Status::from_error),
            Self::Transcoded(messages) => messages.poll_next_unpin(cx).map_ok(Frame::data),
        }
    }
}

pub(crate) struct RequestBody {
    body: Messages,
    call: Arc<Call>,
    parser: MessageParser,
    /// tonic rejects longer messages.
    message_max: usize,
    /// The end of a single request waits here for the end of the body. tonic would decode the message, and keep
    /// it uncounted while it decodes whatever follows.
    last_piece: Option<Bytes>,
    /// The type of that request and its bytes so far, if it has lists. tonic gets none of it before they are counted.
    lists: Option<(MessageDescriptor, BytesMut)>,
    is_ended: bool,
    /// Set once the body has to be waited for. Most bodies arrive with their headers.
    timer: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    pub(crate) fn new(
        body: Messages,
        call: Arc<Call>,
        method: &'static Method,
        message_max: usize,
    ) -> Self {
        let input = Some(method.details().descriptor.input());
        let lists =
            input.filter(|it| !call.kind.has_request_stream() && decoded_size::has_lists(it));
        Self {
            body,
            call,
            parser: MessageParser::default(),
            message_max,
            last_piece: None,
            lists: lists.map(|it| (it, BytesMut::new())),
            is_ended: false,
            timer: None,
        }
    }

    /// Counts the messages in these bytes. Returns what tonic may have now.
    fn count(&mut self, mut data: Bytes) -> Result<Option<Bytes>, Status> {
        let mut parsed = 0;
        while parsed < data.len() {
            let end = self.parser.parse(&data[parsed..]);
            let MessageParser {
                is_compressed,
                length,
                ..
            } = self.parser;
            let factor = if is_compressed && end.is_some() {
                EXPANSION_MAX
            } else {
                1
            };
            let bytes = length.saturating_mul(factor).min(self.message_max);
            reserve_request(&self.call, bytes)?;
            let Some(end) = end else { break };
            parsed += end;
            if let Some(rpc) = self.call.rpc.get() {
                rpc.received(length);
            }
            if !self.call.kind.has_request_stream() {
                data.truncate(parsed);
                self.last_piece = Some(self.count_lists(data)?);
                return Ok(None);
            }
        }
        Ok(match &mut self.lists {
            Some((_, begun)) if self.parser.length <= self.message_max => {
                begun.extend_from_slice(&data);
                None
            }
            // tonic rejects the message as soon as it sees the prefix.
            Some((_, begun)) => Some([&begun.split(), &data[..]].concat().into()),
            None => Some(data),
        })
    }

    /// Reserves the memory that the single request takes once it is decoded. Returns all of it that tonic has yet to get.
    fn count_lists(&mut self, mut last: Bytes) -> Result<Bytes, Status> {
        let Some((descriptor, mut begun)) = self.lists.take() else {
            return Ok(last);
        };
        if !begun.is_empty() {
            begun.extend_from_slice(&last);
            last = begun.freeze();
        }
        let message = last.get(PREFIX_BYTES..).unwrap_or_default();
        let bytes = decoded_size::of(
            message,
            self.parser.is_compressed,
            &descriptor,
            self.message_max,
        );
        self.call
            .reserve_request(bytes)
            .map_err(|Overloaded| status::over_budget(&self.call))?;
        Ok(last)
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        while !self.is_ended {
            let Some(frame) = ready!(self.body.poll_frame(cx)) else {
                self.is_ended = true;
                break;
            };
            if let (Ok(data), None) = (frame?.into_data(), &self.last_piece)
                && let Some(data) = self.count(data)?
            {
                return Poll::Ready(Ok(Some(data)));
            }
        }
        // tonic has the error for a message that is cut short.
        let begun = self.lists.take().map(|it| it.1.freeze());
        Poll::Ready(Ok(self
            .last_piece
            .take()
            .or(begun.filter(|it| !it.is_empty()))))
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
        let polled = this.poll_data(cx);
        if polled.is_pending() && !this.call.kind.has_request_stream() {
            let start = || Box::pin(sleep_until(this.call.deadline()));
            ready!(this.timer.get_or_insert_with(start).as_mut().poll(cx));
            return Poll::Ready(Some(Err(status::deadline_exceeded())));
        }
        polled.map(Result::transpose).map_ok(Frame::data)
    }
}

/// Reserves memory for a request message of `bytes` bytes.
///
/// # Errors
/// If the budget has no capacity for it, or if it is too long for a caller who is not a user.
pub(crate) fn reserve_request(call: &Call, bytes: usize) -> Result<(), Status> {
    if bytes > ANONYMOUS_REQUEST_BYTES_MAX && call.denial().is_some() {
        return Err(status::over_budget(call));
    }
    call.reserve_request(bytes)
        .map_err(|Overloaded| status::over_budget(call))
}

/// Finds where the messages of a body end.
#[derive(Default)]
struct MessageParser {
    prefix: [u8; PREFIX_BYTES],
    prefix_read: usize,
    /// What the last complete prefix says.
    is_compressed: bool,
    length: usize,
    /// Bytes of that message that have yet to come.
    left: usize,
}

impl MessageParser {
    /// Reads up to the end of a message, and returns its offset. `None` if the bytes end first.
    fn parse(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut offset = 0;
        while self.prefix_read < PREFIX_BYTES {
            self.prefix[self.prefix_read] = *bytes.get(offset)?;
            self.prefix_read += 1;
            offset += 1;
            if self.prefix_read == PREFIX_BYTES {
                let [flag, length @ ..] = self.prefix;
                self.is_compressed = flag != 0;
                self.length = u32::from_be_bytes(length) as usize;
                self.left = self.length;
            }
        }
        let taken = self.left.min(bytes.len() - offset);
        self.left -= taken;
        if self.left > 0 {
            return None;
        }
        self.prefix_read = 0;
        Some(offset + taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_found_wherever_the_body_is_cut() {
        let body = [
            &[0; 5][..],
            &[1, 0, 0, 0, 2, 9, 9],
            &[0, 0, 0, 0, 1, 9],
            &[0, 0, 1, 0, 0, 9],
        ]
        .concat();
        for size in 1..=body.len() {
            let (mut parser, mut found) = (MessageParser::default(), Vec::new());
            for mut piece in body.chunks(size) {
                while let Some(end) = parser.parse(piece) {
                    found.push((parser.is_compressed, parser.length));
                    piece = &piece[end..];
                }
            }
            assert_eq!(found, [(false, 0), (true, 2), (false, 1)]);
            assert_eq!(parser.length, 65_536);
        }
    }
}
