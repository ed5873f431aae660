//! The Watch service: each call is one stream with any number of watchers.

mod handover;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, ready};

use bytes::BufMut;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::Request as HttpRequest;
use metastore_core::api::error::AuthError;
use metastore_core::auth::Access;
use metastore_core::watch::{Content, Response as HubResponse, StreamEnd, requested_range};
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest};
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codec::{BufferSettings, Codec, EnabledCompressionEncodings, EncodeBuf, Encoder};
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use self::handover::Handover;
use super::watch_streams::WatchStream;
use crate::admission::{AdmittedRequest, Context};
use crate::overload::Overloaded;
use crate::rpc::large_message::{LargeMessage, Pieces};
use crate::rpc::yielding_stream::YieldingStream;
use crate::rpc::{reply, status};
use crate::services::{slow_readers, values};

/// The Watch service. It does not implement tonic's generated trait, because its events are already encoded.
pub(crate) struct WatchService {
    pub(crate) request: AdmittedRequest,
}

impl WatchService {
    /// Serves the call. `message_max` is the size of the longest request that is read, in bytes.
    pub(crate) fn serve(
        self,
        request: HttpRequest<Body>,
        message_max: usize,
    ) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
        let mut gzip = EnabledCompressionEncodings::default();
        gzip.enable(Gzip);
        let mut grpc = Grpc::new(WatchCodec)
            .apply_compression_config(gzip, gzip)
            .apply_max_message_size_config(Some(message_max), Some(usize::MAX));
        Box::pin(async move { Ok(grpc.streaming(self, request).await) })
    }
}

impl StreamingService<WatchRequest> for WatchService {
    type Response = EncodedResponse;
    type ResponseStream = YieldingStream<WatchCall>;
    type Future = std::future::Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<WatchRequest>>) -> Self::Future {
        let call = WatchCall::new(&self.request, request.into_inner());
        let large = call.large.clone();
        let mut response = Response::new(YieldingStream::new(call, response_bytes));
        response.extensions_mut().insert(large);
        std::future::ready(Ok(response))
    }
}

/// One Watch call. A single task handles its requests and its responses, so the server stops reading the requests of a
/// client that does not read its responses.
pub(crate) struct WatchCall {
    request: AdmittedRequest,
    /// `None` after the client has ended its requests. It may still take responses.
    requests: Option<Streaming<WatchRequest>>,
    stream: WatchStream,
    handover: Handover,
    large: LargeMessage,
    /// A small response whose values are being read.
    loading: Option<BoxFuture<'static, Result<EncodedResponse, Status>>>,
    /// A request that this member would deny, while it catches up. Later ones wait: clients rely on the order.
    denied: Option<BoxFuture<'static, Result<WatchRequest, Status>>>,
    /// Responses since a request was last looked for.
    responses_in_a_row: u32,
}

/// After so many responses a request is read, whatever other responses wait. A stream that reads history takes turns
/// between that and its queue, so two responses make room for the answer to a request. So answers never pile up.
const RESPONSES_PER_REQUEST: u32 = 2;

/// A larger response is neither loaded nor encoded before the budget has room for it.
const UNRESERVED_BYTES_MAX: usize = 32 << 10;

/// Requests that are read before the call yields to the other tasks of the thread. Not every request has a response,
/// and a client can send many of those.
const REQUESTS_PER_POLL: u32 = 32;

impl WatchCall {
    fn new(request: &AdmittedRequest, requests: Streaming<WatchRequest>) -> Self {
        Self {
            request: request.long_lived(),
            requests: Some(requests),
            stream: WatchStream::open(request.call.connection.address, request.caller.clone()),
            handover: Handover::new(&request.call),
            large: LargeMessage::default(),
            loading: None,
            denied: None,
            responses_in_a_row: 0,
        }
    }

    fn handle_request(&self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let _span = self
                    .request
                    .span(|| crate::traces::operations::watch(&create));
                let range = requested_range(&create);
                self.request.context.access_log.watch(
                    &self.request.call,
                    &self.request.caller,
                    range,
                    || self.is_denied(&create),
                );
                match self
                    .request
                    .call
                    .reserve_request(self.stream.watcher_bytes())
                {
                    Ok(()) => self.stream.create(&create),
                    Err(Overloaded) => self.stream.reject(status::TOO_MANY_REQUESTS),
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.stream.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.stream.request_progress(),
            // A request that this version does not know has no response.
            None => {}
        }
    }

    /// The next request that can be decided.
    fn poll_request(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<WatchRequest, Status>> {
        loop {
            if let Some(denied) = &mut self.denied {
                let request = ready!(denied.as_mut().poll(cx));
                self.denied = None;
                return Poll::Ready(request);
            }
            let request = ready!(self.poll_client(cx))?;
            if !matches!(&request.request_union, Some(RequestUnion::CreateRequest(it)) if self.is_denied(it))
            {
                return Poll::Ready(Ok(request));
            }
            let admitted = self.request.clone();
            self.denied = Some(Box::pin(async move {
                admitted.catch_up().await.map(|()| request)
            }));
        }
    }

    fn is_denied(&self, create: &WatchCreateRequest) -> bool {
        self.request
            .authorize_locally(Access::Read(requested_range(create)))
            .is_err()
    }

    fn with_header(&self, response: HubResponse, term: u64) -> Result<EncodedResponse, Status> {
        match response.content {
            // Auth was enabled, or the login has ended. After this code, clients log in and resume their watches.
            Content::Denied(error) if error != AuthError::PermissionDenied => {
                Err(Status::unavailable(error.to_string()))
            }
            _ => Ok(EncodedResponse {
                response,
                header: self.request.context.ids.header(0, term),
                loaded: None,
            }),
        }
    }

    /// Pending for a large response, which takes another way.
    fn send(
        &mut self,
        mut encoded: EncodedResponse,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Result<EncodedResponse, Status>> {
        let bytes = encoded.response.encoded_len(&encoded.header);
        if bytes > UNRESERVED_BYTES_MAX {
            *self.large.slot() = Some((bytes, encoded.into_pieces(&self.request.context, bytes)?));
            return Poll::Pending;
        }
        let Some((mut message, pieces)) = encoded.response.pieces(&encoded.header) else {
            return Poll::Ready(Ok(encoded));
        };
        let mut pieces = values::load_pieces(&self.request.context, pieces);
        self.loading = Some(Box::pin(async move {
            while let Some(piece) = pieces.next().await {
                message.extend(piece?);
            }
            encoded.loaded = Some(message);
            Ok(encoded)
        }));
        self.poll_loading(cx)
    }

    fn poll_loading(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<EncodedResponse, Status>> {
        let loaded = ready!(
            self.loading
                .as_mut()
                .expect("a response is being loaded")
                .as_mut()
                .poll(cx)
        );
        self.loading = None;
        Poll::Ready(loaded)
    }

    /// The next request. It is pending also when there will be none.
    fn poll_client(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<WatchRequest, Status>> {
        let Some(requests) = &mut self.requests else {
            return Poll::Pending;
        };
        match ready!(Pin::new(requests).poll_next(cx)) {
            Some(request) => Poll::Ready(request.map_err(status::from_request_stream)),
            None => {
                self.requests = None;
                Poll::Pending
            }
        }
    }
}

impl Stream for WatchCall {
    type Item = Result<EncodedResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        if self.large.slot().is_some() {
            return Poll::Pending;
        }
        if self.loading.is_some() {
            return self.poll_loading(cx).map(Some);
        }
        for _ in 0..REQUESTS_PER_POLL {
            if self.handover.is_done() {
                return Poll::Ready(Some(Err(status::server_stopped())));
            }
            let request_first = self.responses_in_a_row >= RESPONSES_PER_REQUEST;
            if !request_first {
                match self.stream.poll_next(cx) {
                    Poll::Ready(Ok((response, term))) => {
                        self.responses_in_a_row += 1;
                        if let metastore_core::watch::Content::Events(events) = &response.content {
                            crate::metrics::EVENTS.inc_by(events.count() as u64);
                        }
                        let encoded = self.with_header(response, term)?;
                        return self.send(encoded, cx).map(Some);
                    }
                    Poll::Ready(Err(end)) => return Poll::Ready(Some(Err(status_of(end)))),
                    Poll::Pending => {}
                }
            }
            self.responses_in_a_row = 0;
            match self.poll_request(cx) {
                Poll::Ready(Ok(request)) => self.handle_request(request),
                Poll::Ready(Err(status)) => return Poll::Ready(Some(Err(status))),
                Poll::Pending if request_first => {}
                Poll::Pending => {
                    let WatchCall {
                        handover, stream, ..
                    } = &mut *self;
                    ready!(handover.poll_idle(stream, cx));
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

fn status_of(end: StreamEnd) -> Status {
    match end {
        StreamEnd::Stopped => status::server_stopped(),
        StreamEnd::TooSlow => slow_readers::too_slow(),
    }
}

fn response_bytes(item: &Result<EncodedResponse, Status>) -> usize {
    item.as_ref()
        .map_or(0, |it| it.response.encoded_len(&it.header))
}

/// A response whose events are encoded already, and its header.
pub(crate) struct EncodedResponse {
    response: HubResponse,
    header: ResponseHeader,
    /// The whole message, if its values came from disk.
    loaded: Option<Vec<u8>>,
}

impl EncodedResponse {
    /// The message of `bytes` bytes after its gRPC prefix. It takes memory only when it is polled.
    fn into_pieces(self, context: &Arc<Context>, bytes: usize) -> Result<Pieces, Status> {
        let (response, header) = (self.response, self.header);
        let mut first = Vec::from(reply::prefix(bytes)?);
        let Some(compact_revision) = response.compact_revision() else {
            return Ok(Box::pin(stream::once(async move {
                first.reserve_exact(bytes);
                response.encode(&header, &mut first);
                Ok(first)
            })));
        };
        let loader = Arc::clone(context);
        let pieces = stream::once(async move {
            let pieces = || response.pieces(&header).expect("it refers to records");
            if loader.published().view.files().has_known_damage() {
                values::verify_pieces(&loader, pieces().1).await?;
            }
            let (envelope, events) = pieces();
            let mut events = values::load_pieces(&loader, events);
            first.extend(envelope);
            first.extend(events.next().await.expect("there is an event")?);
            Ok::<_, Status>(stream::iter([Ok(first)]).chain(events))
        });
        let pieces = pieces.try_flatten().boxed();
        Ok(slow_readers::watch(
            context,
            compact_revision,
            pieces,
            Vec::len,
        ))
    }
}

/// Decodes requests, and writes responses that are encoded already.
struct WatchCodec;

struct ResponseEncoder;

impl Codec for WatchCodec {
    type Encode = EncodedResponse;
    type Decode = WatchRequest;
    type Encoder = ResponseEncoder;
    type Decoder = <ProstCodec<WatchRequest, WatchRequest> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ResponseEncoder
    }

    fn decoder(&mut self) -> Self::Decoder {
        // Requests are short, and every open stream keeps this buffer.
        ProstCodec::<WatchRequest, WatchRequest>::raw_decoder(BufferSettings::new(512, 0))
    }
}

impl Encoder for ResponseEncoder {
    type Item = EncodedResponse;
    type Error = Status;

    fn encode(&mut self, item: EncodedResponse, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(item.response.encoded_len(&item.header));
        match item.loaded {
            Some(message) => buffer.put_slice(&message),
            None => item.response.encode(&item.header, buffer),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::Waker;
    use std::time::Duration;

    use arc_swap::ArcSwap;
    use metastore_core::mvcc::Store;
    use metastore_core::state::published::Published;
    use metastore_core::watch::HubConfig;

    use super::*;
    use crate::member::view_feed::ViewFeed;
    use crate::services::watch_streams;

    /// So many requests without contents, and the end. Each is an empty gRPC message.
    fn empty_requests(count: usize) -> Streaming<WatchRequest> {
        let messages = String::from_utf8(vec![0; 5 * count]).expect("zeros are text");
        Streaming::new_request(WatchCodec.decoder(), Body::new(messages), None, None)
    }

    #[test]
    fn many_requests_without_a_response_do_not_block_other_tasks() {
        let published = Published::at_start(Store::new().view(), 0);
        let (context, _calls) =
            Context::with_published(&Arc::new(ArcSwap::from_pointee(published)));
        let settings = HubConfig::new(Duration::from_secs(600), 1 << 20);
        watch_streams::start(context.member.clone(), ViewFeed::default(), settings);
        let mut call = WatchCall::new(&AdmittedRequest::alone(&context), empty_requests(100));
        let mut polls = 0;
        while call.requests.is_some() {
            let cx = &mut TaskContext::from_waker(Waker::noop());
            assert!(Pin::new(&mut call).poll_next(cx).is_pending());
            polls += 1;
        }
        assert_eq!(polls, 4, "thirty-two per poll");
    }
}
