//! The body of a client's request, over either HTTP/1 or HTTP/2.

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame};

/// The maximum number of fields in a request's headers, and in its trailers. An `http::HeaderMap` panics if it is
/// modified near its capacity, so larger requests are rejected before anything modifies their map.
pub(crate) const HEADER_FIELDS_MAX: usize = 256;

pub(crate) enum Incoming {
    Http1(hyper::body::Incoming),
    Http2(Http2Body),
}

/// The DATA frames of a stream. Trailers are ignored.
pub(crate) struct Http2Body {
    stream: RecvStream,
    /// Frames that were looked at. Some clients end a stream with an empty frame of its own.
    peeked: [Option<Bytes>; 2],
}

impl Http2Body {
    pub(crate) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            peeked: [None, None],
        }
    }

    /// Takes the whole body if it has arrived in a single frame and `is_wanted` accepts it. Call it once, before any
    /// read.
    pub(crate) fn take_whole(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Bytes> {
        self.peeked[0] = Some(self.arrived()?);
        if !self.stream.is_end_stream() {
            self.peeked[1] = self.arrived().filter(|it| !it.is_empty());
            if self.peeked[1].is_some() || !self.stream.is_end_stream() {
                return None;
            }
        }
        self.peeked[0].take_if(|it| is_wanted(it))
    }

    /// An error stays in the stream, for the next read.
    fn arrived(&mut self) -> Option<Bytes> {
        match self.poll_stream(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(data) => data?.ok(),
            Poll::Pending => None,
        }
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let data = ready!(self.stream.poll_data(cx)?);
        if let Some(data) = &data {
            // Budgets limit what calls hold. A closed window would stop all calls of the connection.
            let _ = self.stream.flow_control().release_capacity(data.len());
        }
        Poll::Ready(data.map(Ok))
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Http2(body) => match body.peeked.iter_mut().find_map(Option::take) {
                Some(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
                None => body.poll_stream(cx).map_ok(Frame::data).map_err(Into::into),
            },
        }
    }
}
