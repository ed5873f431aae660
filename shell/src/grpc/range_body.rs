//! A large response to a range: one message, whose entries are encoded as the client takes them. So a response needs
//! the memory of one piece, however long it is, and however slowly its client takes it.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use futures_util::StreamExt;
use futures_util::stream::{self, Iter};
use http::Response as HttpResponse;
use hyper::body::{Body as HttpBody, Bytes, Frame};
use metastore_core::mvcc::Entries;
use metastore_proto::etcdserverpb::RangeResponse;
use prost::Message;
use tonic::body::Body;
use tonic::{Response, Status};

use super::yielding_stream::YieldingStream;

/// Bytes of entries that are encoded at a time.
pub(super) const PIECE_BYTES: usize = 64 << 10;

/// A message that is encoded later. It passes the gRPC library beside an empty message, which it replaces then.
#[derive(Clone)]
struct LazyMessage {
    /// The prefix of the gRPC message, and all of the response but the entries.
    head: Bytes,
    entries: Entries,
}

/// A response that has these entries, with this size in bytes.
///
/// # Errors
/// If it is longer than a gRPC message can be.
pub(super) fn respond(
    message: &RangeResponse,
    entries: Entries,
    entries_bytes: usize,
) -> Result<Response<RangeResponse>, Status> {
    let length = message.encoded_len() + entries_bytes;
    let prefix = u32::try_from(length).map_err(|_| {
        Status::resource_exhausted(format!(
            "Cannot return body with more than 4GB of data but got {length} bytes"
        ))
    })?;
    let mut head = vec![UNCOMPRESSED];
    head.extend(prefix.to_be_bytes());
    head.extend(message.encode_to_vec());
    let mut response = Response::new(RangeResponse::default());
    response.extensions_mut().insert(LazyMessage {
        head: head.into(),
        entries,
    });
    Ok(response)
}

/// Inserts the message into its response, if the response has one that is encoded later.
pub(super) fn insert(mut response: HttpResponse<Body>) -> HttpResponse<Body> {
    match response.extensions_mut().remove::<LazyMessage>() {
        Some(LazyMessage { head, entries }) => response.map(|empty| {
            let pieces = YieldingStream::new(stream::iter(Pieces(Some(head), entries)), Bytes::len);
            Body::new(LazyBody { pieces, empty })
        }),
        None => response,
    }
}

struct Pieces(Option<Bytes>, Entries);

impl Iterator for Pieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.0.take().or_else(|| self.1.next().map(Bytes::from))
    }
}

/// The pieces of the message, and then the trailers of the original body.
struct LazyBody {
    pieces: YieldingStream<Iter<Pieces>>,
    empty: Body,
}

impl HttpBody for LazyBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(piece) = ready!(self.pieces.poll_next_unpin(cx)) {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        loop {
            match ready!(pin!(&mut self.empty).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => {}
                end => return Poll::Ready(end),
            }
        }
    }
}

/// The flag of a gRPC message that is not compressed.
const UNCOMPRESSED: u8 = 0;
