//! The JSON gateway under `/v3/`. It transcodes each request and calls the gRPC service in this process, so the same
//! permissions, limits and metrics apply.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, Version, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame};
use metastore_core::mvcc::LazyMessage;
use tonic::body::Body;
use tonic::{Code, Status};

use super::json_error::{error_line, error_response};
use super::json_input::{ByteStream, JsonRequests};
use super::json_output::JsonWriter;
use super::{Client, websocket};
use crate::admission;
use crate::overload::{Call, Pool, Unsent};
use crate::peers::unary::check_status;
use crate::rpc::large_message::StreamedReply;
use crate::rpc::large_message::{LargeMessage, Pieces, RESERVED_BYTES_MAX};
use crate::rpc::methods::{self, Method};
use crate::rpc::request_body::{Messages, PREFIX_BYTES};
use crate::rpc::response_body::messages;
use crate::rpc::{deadline, status};
use crate::transport::incoming::Incoming;

/// A longer unary response is sent in pieces of about this size, as the client reads them.
const PIECE_BYTES: usize = 32 << 10;
/// A longer response of HTTP/1.1 is sent as one chunk. A client that takes its first read for the response gets 2 KiB.
const UNCHUNKED_BYTES_MAX: usize = 1 << 10;
/// The most JSON that a byte of a message usually makes.
const JSON_MEMORY_FACTOR: usize = 8;
/// The beginning of a stream's line.
const RESULT: &str = "{\"result\":";
pub(super) const JSON: &str = "application/json";
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Marks a response of HTTP/1.1 whose body has to be sent as one chunk.
#[derive(Clone)]
pub(crate) struct OneChunk {
    pub(crate) bytes: usize,
}

/// The part of a gateway path after `/v3/` or `/v3beta/`, or `None` for any other path.
pub(crate) fn inner_path(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"))
}

pub(crate) fn method_of<B>(request: &Request<B>) -> Option<&'static Method> {
    inner_path(request.uri().path()).and_then(methods::find_json)
}

pub(super) async fn serve(
    client: &Arc<Client>,
    call: &Arc<Call>,
    request: Request<Incoming>,
) -> Response<Body> {
    let Some(method) = method_of(&request) else {
        return error_response(&Status::not_found("Not Found"), false);
    };
    if websocket::is_upgrade(&request) {
        return websocket::accept(client, call, method, request);
    }
    if request.method() != http::Method::POST {
        return error_response(&Status::unimplemented("Method Not Allowed"), false);
    }
    let (metadata, timeout) = (
        metadata(request.headers()),
        deadline::client_timeout(request.headers()),
    );
    if let (Some(text), None) = (metadata.get(TIMEOUT), timeout) {
        return error_response(
            &Status::invalid_argument(format!(
                "invalid grpc-timeout: {}",
                text.as_bytes().escape_ascii()
            )),
            false,
        );
    }
    let is_stream = method.details().descriptor.is_server_streaming();
    let is_one_chunk = !is_stream && request.version() == Version::HTTP_11;
    call.needs_outline.store(is_one_chunk, Ordering::Relaxed);
    let body = request_body(call, request.into_body());
    // As in etcd, the status line waits for the first message.
    let begun = std::pin::pin!(async {
        let mut responses = Responses::begin(client, call, method, metadata, body).await?;
        Ok(match responses.next().await? {
            Some(first) if is_stream => Response::new(stream_body(first, responses)),
            Some(only) => unary_response(only, responses.outline).await?,
            None => Response::default(),
        })
    });
    let begun = deadline::with_deadline(call.client_deadline(), begun).await;
    let mut response = match begun.flatten() {
        Ok(response) => response,
        Err(status) => {
            finish(call, status.code());
            return error_response(&status, is_stream);
        }
    };
    // A stream is finished with its body.
    if !is_stream || response.body().is_end_stream() {
        finish(call, Code::Ok);
    }
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
    headers.insert(
        const { HeaderName::from_static("grpc-metadata-content-type") },
        HeaderValue::from_static("application/grpc"),
    );
    response
}

fn request_body(call: &Arc<Call>, body: Incoming) -> ByteStream {
    let call = Arc::clone(call);
    let client_left = move |_| {
        finish(&call, Code::Cancelled);
        // tonic 0.14 takes Cancelled for the normal end of the requests, and a watch would go on forever.
        Status::aborted("context canceled")
    };
    body.into_data_stream().map_err(client_left).boxed()
}

/// The gRPC metadata of a request.
pub(super) fn metadata(headers: &HeaderMap) -> HeaderMap {
    let passed = headers.iter().filter_map(|(name, value)| {
        let name = match name.as_str().strip_prefix("grpc-metadata-") {
            Some(inner) if !inner.starts_with("grpc-") => inner.parse().ok()?,
            None if name == header::AUTHORIZATION || name == TIMEOUT => name.clone(),
            _ => return None,
        };
        Some((name, value.clone()))
    });
    passed.collect()
}

/// The responses of one call.
pub(super) struct Responses {
    call: Arc<Call>,
    method: &'static Method,
    body: Body,
    lazy: Option<LazyMessage>,
    streamed: Option<StreamedReply>,
    large: Option<LargeMessage>,
    /// Whole messages that were taken from the body.
    taken: Bytes,
    /// The rest of a message whose line has been begun.
    rest: Option<JsonWriter>,
    /// The memory for that line.
    memory: Option<Unsent>,
    /// A second writer of the last message, if the call needs its outline.
    outline: Option<JsonWriter>,
}

impl Responses {
    /// Calls a method with the JSON in `body`.
    pub(super) async fn begin(
        client: &Client,
        call: &Arc<Call>,
        method: &'static Method,
        metadata: HeaderMap,
        body: ByteStream,
    ) -> Result<Self, Status> {
        let (dispatcher, connection) = (&client.dispatcher, &client.gateway_auth);
        let admitted =
            admission::admit(&dispatcher.context, call, method, &metadata, connection).await;
        let mut requests = JsonRequests::new(
            body,
            method.details().descriptor.input(),
            Arc::clone(call),
            dispatcher.message_max(),
        );
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(rejection) => {
                return Err(malformed_request(call, requests).await.unwrap_or(rejection));
            }
        };
        let requests = if call.kind.has_request_stream() {
            stream::try_unfold(requests, async |mut it| {
                Ok(it.next().await?.map(|next| (next, it)))
            })
            .boxed()
        } else {
            // Read first: HTTP/1 could not keep a connection with an unread body.
            let only = tokio::time::timeout_at(call.deadline(), requests.next())
                .await
                .map_err(|_| status::deadline_exceeded())??;
            drop(requests);
            stream::iter([Ok(only.unwrap_or(Bytes::from_static(&[0; PREFIX_BYTES])))]).boxed()
        };
        let mut request = Request::new(Messages::Transcoded(requests));
        (*request.uri_mut(), *request.headers_mut()) = (Uri::from_static(method.path), metadata);
        let (mut head, body) = dispatcher.serve(admitted, request).await.into_parts();
        check_status(&head.headers)?;
        Ok(Self {
            call: Arc::clone(call),
            method,
            body,
            lazy: head.extensions.remove(),
            streamed: head.extensions.remove(),
            large: head.extensions.remove(),
            taken: Bytes::new(),
            rest: None,
            memory: None,
            outline: None,
        })
    }

    pub(super) async fn next(&mut self) -> Result<Option<JsonWriter>, Status> {
        while self.taken.is_empty() {
            match self.body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => self.taken = data,
                Some(Err(end)) => end.trailers_ref().map_or(Ok(()), check_status)?,
                None => return Ok(None),
            }
        }
        let length = messages(&self.taken).next().expect("whole messages").len();
        let (encoded, lazy) = (self.taken.split_to(length), self.lazy.take());
        if self.call.needs_outline.load(Ordering::Relaxed) {
            self.outline = Some(self.outline_of(&encoded, lazy.as_ref()));
        }
        let mut message: Box<dyn Buf + Send> = match lazy {
            Some(lazy) => Box::new(lazy),
            None => Box::new(encoded),
        };
        let mut streamed = self.streamed.take().and_then(|it| it.0.slot().take());
        if let Some((_, pieces)) = &mut streamed {
            message = Box::new(Bytes::from(
                pieces.next().await.expect("there is a prefix")?,
            ));
        }
        message.advance(PREFIX_BYTES);
        let first_bytes = message.remaining();
        if let Some(rpc) = self.call.rpc.get() {
            rpc.sent(streamed.as_ref().map_or(first_bytes, |it| it.0));
        }
        let writer = JsonWriter::new(message, self.method.details().descriptor.output());
        Ok(Some(match streamed {
            Some((bytes, pieces)) => writer.followed_by(pieces, bytes - first_bytes),
            None => writer,
        }))
    }

    /// Returns a writer whose JSON is as long as that of the next message, and which reads no value from disk.
    fn outline_of(&self, encoded: &Bytes, lazy: Option<&LazyMessage>) -> JsonWriter {
        let streamed = self.streamed.as_ref();
        let mut streamed =
            streamed.and_then(|it| it.0.slot().as_ref().map(|it| it.0).zip(it.1.lock().take()));
        let mut first: Box<dyn Buf + Send> = match (&mut streamed, lazy) {
            (Some((_, pieces)), _) => {
                Box::new(Bytes::from(pieces.next().expect("there is a prefix")))
            }
            (None, Some(lazy)) => Box::new(lazy.clone()),
            (None, None) => Box::new(encoded.clone()),
        };
        first.advance(PREFIX_BYTES);
        let first_bytes = first.remaining();
        let writer = JsonWriter::new(first, self.method.details().descriptor.output());
        match streamed {
            Some((bytes, rest)) => {
                writer.followed_by(stream::iter(rest.map(Ok)).boxed(), bytes - first_bytes)
            }
            None => writer,
        }
    }

    /// The next line, or the next part of one.
    async fn next_line(&mut self) -> Result<Option<Line>, Status> {
        if let Some(rest) = self.rest.take() {
            return self
                .continue_line(rest, String::new(), PIECE_BYTES)
                .await
                .map(Some);
        }
        let large = self.large.clone();
        // Only a poll of the body fills the slot, so this needs no waker.
        let large = poll_fn(|_| {
            large
                .as_ref()
                .and_then(|it| it.slot().take())
                .map_or(Poll::Pending, Poll::Ready)
        });
        tokio::select! {
            biased;
            message = self.next() => match message? {
                Some(message) => self.continue_line(message, RESULT.into(), usize::MAX).await.map(Some),
                None => Ok(None),
            },
            (bytes, pieces) = large => self.large_line(bytes, pieces).await.map(Some),
        }
    }

    /// Some clients take each chunk of HTTP for one message. So a line is made at once if the budget can ever hold it.
    async fn large_line(&mut self, bytes: usize, mut pieces: Pieces) -> Result<Line, Status> {
        // Base64 alone adds a third.
        let most = self.call.response_bytes_max();
        let room = match bytes + bytes / 3 <= most {
            true => most.min(bytes * JSON_MEMORY_FACTOR),
            false => PIECE_BYTES,
        };
        let reserved = room.max(bytes.min(RESERVED_BYTES_MAX));
        self.memory = Some(Unsent::wait_for_capacity(&self.call, reserved).await?);
        let mut first = Bytes::from(pieces.next().await.expect("there is a prefix")?);
        first.advance(PREFIX_BYTES);
        let (later_bytes, descriptor) = (
            bytes - first.len(),
            self.method.details().descriptor.output(),
        );
        let mut message =
            JsonWriter::new(Box::new(first), descriptor).followed_by(pieces, later_bytes);
        self.call.rpc.get().inspect(|it| it.sent(bytes));
        let mut text = String::with_capacity(room.min(bytes + bytes / 2));
        text.extend([RESULT, &message.next_piece(PIECE_BYTES).await?]);
        self.continue_line(message, text, room).await
    }

    /// Adds the JSON of `message` to `text`, until the line ends or has about `bytes_max` bytes.
    async fn continue_line(
        &mut self,
        mut message: JsonWriter,
        mut text: String,
        bytes_max: usize,
    ) -> Result<Line, Status> {
        loop {
            text += &message.next_piece(PIECE_BYTES).await?;
            if message.is_done() {
                self.memory = None;
                return Ok(Line {
                    text: text + "}",
                    is_complete: true,
                });
            }
            if text.len() + 2 * PIECE_BYTES >= bytes_max {
                self.rest = Some(message);
                return Ok(Line {
                    text,
                    is_complete: false,
                });
            }
            tokio::task::yield_now().await;
        }
    }

    /// Yields one line of JSON for each response, and a last line if the call ends with an error.
    pub(super) fn lines(self) -> impl Stream<Item = Line> + Send {
        let lines = stream::unfold(Some(self), async |responses| {
            let mut responses = responses?;
            let is_begun = responses.rest.is_some();
            let (deadline, next) = (responses.call.client_deadline(), responses.next_line());
            match deadline::with_deadline(deadline, next).await.flatten() {
                Ok(Some(line)) => Some(([Some(line), None], Some(responses))),
                end => {
                    let error = end.err();
                    finish(
                        &responses.call,
                        error.as_ref().map_or(Code::Ok, Status::code),
                    );
                    let cut = is_begun.then(|| String::new().into());
                    Some(([cut, Some(error_line(&error?).into())], None))
                }
            }
        });
        lines.flat_map(|it| stream::iter(it.into_iter().flatten()))
    }
}

/// A line of a stream without its newline, or a part of one that is too large for the memory.
pub(super) struct Line {
    pub(super) text: String,
    pub(super) is_complete: bool,
}

impl From<String> for Line {
    fn from(text: String) -> Self {
        Self {
            text,
            is_complete: true,
        }
    }
}

/// Reads the request of a rejected call, and returns the error if its JSON is malformed. etcd's gateway reports that
/// first, and HTTP/1 can keep its connection only if the body was read.
async fn malformed_request(call: &Call, mut requests: JsonRequests) -> Option<Status> {
    // The wait for the body must take nothing from the budgets of users.
    if call.kind.has_request_stream() || call.move_to(Pool::Anonymous, call.denial()).is_err() {
        return None;
    }
    let read = tokio::time::timeout_at(call.deadline(), requests.next()).await;
    read.ok()?
        .err()
        .filter(|it| it.code() == Code::InvalidArgument)
}

pub(super) fn finish(call: &Call, code: Code) {
    if let Some(rpc) = call.rpc.get() {
        rpc.finish(code);
    }
}

/// `outline` is a second writer of the same message, if the response has to be one chunk.
async fn unary_response(
    mut message: JsonWriter,
    outline: Option<JsonWriter>,
) -> Result<Response<Body>, Status> {
    let first = message.piece(PIECE_BYTES);
    if message.is_done() && (outline.is_none() || first.len() <= UNCHUNKED_BYTES_MAX) {
        return Ok(Response::new(Body::new(first)));
    }
    let mut response = Response::<Body>::default();
    if let Some(outline) = outline.filter(|_| !message.is_done()) {
        let bytes = outline.measure().await?;
        response.extensions_mut().insert(OneChunk { bytes });
    }
    let pieces = stream::iter([Ok(first)]).chain(json_pieces(message));
    *response.body_mut() = Body::new(StreamBody::new(
        pieces.map_ok(|it| Frame::data(Bytes::from(it))),
    ));
    Ok(response)
}

fn stream_body(mut first: JsonWriter, rest: Responses) -> Body {
    let first = Line::from([RESULT, &first.piece(usize::MAX), "}"].concat());
    let lines = stream::iter([first]).chain(rest.lines());
    let chunks = lines.map(|it| it.text + if it.is_complete { "\n" } else { "" });
    Body::new(StreamBody::new(
        chunks.map(|it| Ok::<_, Infallible>(Frame::data(Bytes::from(it)))),
    ))
}

fn json_pieces(message: JsonWriter) -> impl Stream<Item = Result<String, Status>> + Send {
    stream::try_unfold(message, async |mut message| match message.is_done() {
        true => Ok(None),
        false => Ok(Some((message.next_piece(PIECE_BYTES).await?, message))),
    })
}
