//! The body of every response. Its bytes are charged to their call until the HTTP layer has written them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Buf;
use futures_util::StreamExt;
use http::Response;
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use metastore_core::mvcc::LazyMessage;
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::large_message::StreamedReply;
use super::large_message::{LargeMessage, Pieces, RESERVED_BYTES_MAX};
use super::request_body::PREFIX_BYTES;
use super::status_encoding::encode_status;
use crate::metrics::Rpc;
use crate::overload::{Call, CallKind, Unsent};

/// A stream whose connection has used up its share looks again after a pause, which doubles up to the second value.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// An unsent message with more memory is dropped on another thread.
const DROPPED_HERE_BYTES_MAX: usize = 256 << 10;

pub(crate) struct ResponseBody {
    body: Body,
    /// `None` for a rejected call.
    call: Option<Arc<Call>>,
    /// Replaces the one message of the body.
    lazy: Option<LazyMessage>,
    streamed: Option<StreamedReply>,
    large: Option<LargeMessage>,
    /// A large message of this length that waits for memory.
    waiting: Option<(usize, Pieces)>,
    /// That length, until the first piece counts it as sent.
    uncounted_bytes: Option<usize>,
    /// The rest of the large message that is being sent, and the memory for its next piece.
    pieces: Option<(Pieces, Unsent)>,
    /// Whether the body produces messages that nothing is reserved for.
    is_stream: bool,
    is_grpc: bool,
    has_waited: bool,
    pause: Option<(Duration, Pin<Box<Sleep>>)>,
}

/// Bytes of a response. The HTTP layer reads them when flow control and the socket let it write them.
pub(crate) struct Chunk {
    content: Content,
    unsent: Option<Unsent>,
}

pub(crate) enum Content {
    Encoded(Bytes),
    Lazy(Box<LazyMessage>),
}

impl ResponseBody {
    pub(crate) fn wrap(
        mut response: Response<Body>,
        call: Option<Arc<Call>>,
        is_grpc: bool,
    ) -> Response<Self> {
        encode_status(response.headers_mut());
        let lazy = response.extensions_mut().remove();
        let streamed = response.extensions_mut().remove();
        let large = response.extensions_mut().remove();
        let is_stream = lazy.is_none()
            && streamed.is_none()
            && call.as_ref().is_some_and(|it| it.kind != CallKind::Unary);
        let response = response.map(|body| Self {
            is_grpc,
            body,
            call,
            lazy,
            streamed,
            large,
            waiting: None,
            uncounted_bytes: None,
            pieces: None,
            is_stream,
            has_waited: false,
            pause: None,
        });
        if let Some(rpc) = response.body().rpc() {
            rpc.finish_by(response.headers());
        }
        response
    }

    pub(crate) fn is_grpc(&self) -> bool {
        self.is_grpc
    }

    /// The gateway counts its own responses.
    fn rpc(&self) -> Option<&Rpc> {
        self.call.as_ref().filter(|_| self.is_grpc)?.rpc.get()
    }

    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.pieces.is_none() {
            ready!(self.poll_capacity(cx));
        }
        let is_sliced = |call: &&Arc<Call>| self.is_stream && call.kind != CallKind::KeepAlive;
        let Some(call) = self.call.as_ref().filter(is_sliced).cloned() else {
            return self.poll_reply(cx);
        };
        let slice = &call.connection.time_slice;
        ready!(slice.poll_turn(cx, &mut self.has_waited));
        let start = Instant::now();
        let polled = self.poll_messages(cx);
        slice.spend(start.elapsed());
        polled
    }

    /// Polls a body whose message may be replaced by a streamed one.
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(frame) = ready!(self.poll_piece(cx)) {
                return Poll::Ready(Some(Ok(frame)));
            }
            self.pieces = None;
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
            let streamed = self.streamed.take().and_then(|it| it.0.slot().take());
            let (Some((bytes, pieces)), Some(call)) = (streamed, &self.call) else {
                return Poll::Ready(frame);
            };
            self.rpc().inspect(|it| it.sent(bytes));
            // The handler has reserved its memory.
            self.pieces = Some((pieces, Unsent::new(Arc::clone(call), 0)));
        }
    }

    /// The next piece of the message that is being sent, or the trailers with its error.
    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        let Some((pieces, _)) = &mut self.pieces else {
            return Poll::Ready(None);
        };
        Poll::Ready(ready!(pieces.poll_next_unpin(cx)).map(|piece| match piece {
            Ok(piece) => Frame::data(piece.into()),
            Err(status) => {
                let mut trailers = http::HeaderMap::new();
                status
                    .add_header(&mut trailers)
                    .expect("the message is percent-encoded");
                Frame::trailers(trailers)
            }
        }))
    }

    fn poll_messages(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(frame) = ready!(self.poll_piece(cx)) {
                let bytes = self.uncounted_bytes.take().filter(|_| frame.is_data());
                self.rpc()
                    .zip(bytes)
                    .inspect(|(rpc, bytes)| rpc.sent(*bytes));
                return Poll::Ready(Some(Ok(frame)));
            }
            if self.pieces.take().is_some() {
                ready!(self.poll_capacity(cx));
            }
            let polled = Pin::new(&mut self.body).poll_frame(cx);
            let large = self.large.as_ref().filter(|_| polled.is_pending());
            self.waiting = large.and_then(|it| it.slot().take());
            let Some((bytes, _)) = self.waiting else {
                return polled;
            };
            self.uncounted_bytes = Some(bytes);
            ready!(self.poll_capacity(cx));
        }
    }

    /// Holds a stream back while the unsent responses of its connection exceed their share.
    fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.try_capacity() {
            let mut next = PAUSE_MIN;
            if let Some((pause, timer)) = &mut self.pause {
                ready!(timer.as_mut().poll(cx));
                next = PAUSE_MAX.min(*pause * 2);
            }
            self.pause = Some((next, Box::pin(sleep(next))));
        }
        self.pause = None;
        Poll::Ready(())
    }

    /// Whether the body may go on. A message that waits begins if its memory can be reserved.
    fn try_capacity(&mut self) -> bool {
        let Some(call) = self.call.as_ref().filter(|_| self.is_stream) else {
            return true;
        };
        let Some((bytes, _)) = self.waiting else {
            return call.may_produce();
        };
        if let Some(memory) = Unsent::try_reserve(call, bytes.min(RESERVED_BYTES_MAX)) {
            self.pieces = self.waiting.take().map(|(_, pieces)| (pieces, memory));
        }
        self.waiting.is_none()
    }

    fn chunk(&mut self, data: Bytes) -> Chunk {
        let content = match self.lazy.take() {
            Some(message) => Content::Lazy(Box::new(message)),
            None => Content::Encoded(data),
        };
        match (self.rpc().filter(|_| self.pieces.is_none()), &content) {
            (Some(rpc), Content::Lazy(message)) => rpc.sent(message.remaining() - PREFIX_BYTES),
            (Some(rpc), Content::Encoded(data)) => {
                messages(data).for_each(|it| rpc.sent(it.len() - PREFIX_BYTES))
            }
            (None, _) => {}
        }
        Chunk::new(content, self.call.clone())
    }
}

impl Chunk {
    pub(crate) fn empty() -> Self {
        Self::new(Content::Encoded(Bytes::new()), None)
    }

    pub(crate) fn new(content: Content, call: Option<Arc<Call>>) -> Self {
        let bytes = match &content {
            Content::Encoded(data) => data.len(),
            Content::Lazy(message) => message.memory_bytes(),
        };
        let unsent = call.map(|call| Unsent::new(call, bytes));
        Self { content, unsent }
    }
}

/// Splits a chunk from tonic, which contains only whole messages, into messages with their prefixes.
pub(crate) fn messages(mut data: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let [_, length @ ..] = *data.first_chunk::<PREFIX_BYTES>()?;
        data.split_off(..PREFIX_BYTES + u32::from_be_bytes(length) as usize)
    })
}

impl HttpBody for ResponseBody {
    type Data = Chunk;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, Status>>> {
        let this = self.get_mut();
        this.poll_body(cx).map_ok(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                encode_status(trailers);
                if let Some(rpc) = this.rpc() {
                    rpc.finish_by(trailers);
                }
            }
            frame.map_data(|data| this.chunk(data))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        match &self.content {
            Content::Encoded(bytes) => bytes.len(),
            Content::Lazy(message) => message.remaining(),
        }
    }

    fn chunk(&self) -> &[u8] {
        match &self.content {
            Content::Encoded(bytes) => bytes,
            Content::Lazy(message) => message.chunk(),
        }
    }

    fn advance(&mut self, count: usize) {
        self.unsent.iter_mut().for_each(Unsent::advanced);
        match &mut self.content {
            Content::Encoded(bytes) => bytes.advance(count),
            Content::Lazy(message) => message.advance(count),
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if let Content::Lazy(message) = &mut self.content
            && message.memory_bytes() > DROPPED_HERE_BYTES_MAX
            && let Ok(runtime) = Handle::try_current()
        {
            let message = std::mem::take(message);
            drop(runtime.spawn_blocking(move || drop(message)));
        }
    }
}
