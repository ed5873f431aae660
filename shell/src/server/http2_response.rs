//! Sends a response on an HTTP/2 stream. An error means that the stream was reset, or that its connection has ended.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::LazyLock;
use std::task::Poll;
use std::time::SystemTime;

use bytes::Buf;
use futures_util::StreamExt;
use h2::server::SendResponse;
use h2::{Error, Reason, SendStream};
use http::{HeaderMap, HeaderValue, Response, header};
use hyper::body::Body;
use tonic::Code;
use tonic::Status;
use tonic::metadata::GRPC_CONTENT_TYPE;

use super::router::Served;
use crate::overload::Call;
use crate::rpc::large_message::Pieces;
use crate::rpc::response_body::Content;
use crate::rpc::response_body::{Chunk, ResponseBody};
use crate::rpc::status_encoding::error_headers;

/// What stands before and after the message of a successful call. h2 consumes a map; a copy at least needs no hashing.
static HEADERS: LazyLock<HeaderMap> =
    LazyLock::new(|| HeaderMap::from_iter([(header::CONTENT_TYPE, GRPC_CONTENT_TYPE)]));
static TRAILERS: LazyLock<HeaderMap> = LazyLock::new(|| {
    HeaderMap::from_iter([
        (Status::GRPC_STATUS, HeaderValue::from_static("0")),
        (Status::GRPC_MESSAGE, HeaderValue::from_static("")),
    ])
});

/// Waits for a handler, unless the client resets the stream first.
///
/// A handler that `may_write` does not run after the reset. A member that wakes from a pause reads calls together with their
/// resets, and their clients may have written newer values since.
pub(super) fn unless_reset<F: Future>(
    sender: &mut SendResponse<Chunk>,
    mut handler: Pin<&mut F>,
    may_write: bool,
) -> impl Future<Output = Result<F::Output, Error>> {
    poll_fn(move |cx| {
        if !may_write && let Poll::Ready(response) = handler.as_mut().poll(cx) {
            return Poll::Ready(Ok(response));
        }
        match sender.poll_reset(cx) {
            Poll::Ready(reason) => Poll::Ready(Err(reason?.into())),
            Poll::Pending if may_write => handler.as_mut().poll(cx).map(Ok),
            Poll::Pending => Poll::Pending,
        }
    })
}

/// Sends the response to a direct call. One that has to wait for the disk gets a task of its own.
pub(super) fn send_served(mut sender: SendResponse<Chunk>, served: Served) -> Result<(), Error> {
    match served {
        Served::Whole(message) => send_direct(&mut sender, message),
        Served::Streamed(pieces, call) => {
            tokio::spawn(send_pieces(sender, pieces, call));
            Ok(())
        }
    }
}

/// Queues the whole response to a direct call. Its message counts for the call until flow control lets h2 write it.
pub(super) fn send_direct(
    sender: &mut SendResponse<Chunk>,
    served: Result<Chunk, Status>,
) -> Result<(), Error> {
    let mut head = Response::new(());
    match served {
        Ok(message) => {
            *head.headers_mut() = HEADERS.clone();
            let mut stream = sender.send_response(head, false)?;
            stream.send_data(message, false)?;
            stream.send_trailers(TRAILERS.clone())
        }
        Err(status) => {
            *head.headers_mut() = error_headers(status);
            sender.send_response(head, true).map(drop)
        }
    }
}

/// Sends the response to a direct call whose values come from disk, as fast as its client reads.
async fn send_pieces(
    mut sender: SendResponse<Chunk>,
    mut pieces: Pieces,
    call: Arc<Call>,
) -> Result<(), Error> {
    let mut head = Response::new(());
    *head.headers_mut() = HEADERS.clone();
    let mut stream = sender.send_response(head, false)?;
    let (code, trailers) = loop {
        match pieces.next().await {
            Some(Ok(piece)) => {
                let chunk = Chunk::new(Content::Encoded(piece.into()), Some(Arc::clone(&call)));
                wait_for_capacity(&mut stream).await?;
                stream.send_data(chunk, false)?;
                tokio::task::yield_now().await;
            }
            Some(Err(status)) => break (status.code(), error_headers(status)),
            None => break (Code::Ok, TRAILERS.clone()),
        }
    };
    call.rpc.get().inspect(|it| it.finish(code));
    stream.send_trailers(trailers)
}

/// Sends any other response, as fast as its client reads.
pub(super) async fn send_response(
    sender: &mut SendResponse<Chunk>,
    response: Response<ResponseBody>,
    is_head: bool,
) -> Result<(), Error> {
    let (mut head, mut body) = response.into_parts();
    if !body.is_grpc() {
        let date = httpdate::fmt_http_date(SystemTime::now());
        head.headers
            .insert(header::DATE, date.try_into().expect("a date is ASCII"));
        if let Some(length) = body.size_hint().exact() {
            head.headers.insert(header::CONTENT_LENGTH, length.into());
        }
    }
    let mut has_ended = is_head && !body.is_grpc() || body.is_end_stream();
    let mut stream = sender.send_response(Response::from_parts(head, ()), has_ended)?;
    while !has_ended {
        let next = poll_fn(|cx| match stream.poll_reset(cx)? {
            Poll::Ready(reason) => Poll::Ready(Err(Error::from(reason))),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
        });
        let chunk = match next.await?.map(|frame| frame.map(|it| it.into_data())) {
            Some(Ok(Ok(chunk))) => chunk,
            Some(Ok(Err(last))) => {
                return stream.send_trailers(last.into_trailers().unwrap_or_default());
            }
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(Chunk::empty(), true),
        };
        if chunk.has_remaining() {
            wait_for_capacity(&mut stream).await?;
        }
        has_ended = body.is_end_stream();
        stream.send_data(chunk, has_ended)?;
    }
    Ok(())
}

/// Waits until the earlier chunks have their part of the windows, and the buffer of the stream has room. Only a stream
/// with something to send may ask: idle watches would otherwise hold the window of the connection.
async fn wait_for_capacity(stream: &mut SendStream<Chunk>) -> Result<(), Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|cx| stream.poll_capacity(cx))
            .await
            .ok_or(Reason::CANCEL)??;
    }
    Ok(())
}
