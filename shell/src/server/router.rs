//! Counts the requests of one connection, and sends each down one of three paths: the direct path, tonic, or plain HTTP
//! with the JSON gateway.

use std::sync::Arc;

use bytes::Buf;
use http::{HeaderMap, Request, Response, StatusCode, Version, header};
use metastore_core::mvcc::RangeSelection;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

use super::early_resets::EarlyResets;
use crate::admission::{self, timeouts};
use crate::http::{self as plain_http, Client, gateway};
use crate::overload::{Call, ConnectionLoad, Overloaded};
use crate::rpc::deadline::with_deadline;
use crate::rpc::direct::Encoded;
use crate::rpc::direct::{self, DirectMessage};
use crate::rpc::large_message::Pieces;
use crate::rpc::methods::{self, Direct, Method, Service};
use crate::rpc::request_body::{Messages, PREFIX_BYTES};
use crate::rpc::response_body::{Chunk, ResponseBody};
use crate::rpc::status;
use crate::transport::incoming::{HEADER_FIELDS_MAX, Http2Body, Incoming};
use crate::transport::listeners::Protocols;

pub(super) struct Router {
    pub(super) protocols: Protocols,
    pub(super) client: Arc<Client>,
    pub(super) load: Arc<ConnectionLoad>,
    pub(super) resets: EarlyResets,
}

/// What the headers of a request have decided.
pub(super) struct Route {
    is_grpc: bool,
    method: Option<&'static Method>,
    call: Result<Arc<Call>, Rejection>,
}

/// A call on the direct path, whose request has arrived completely.
pub(super) struct DirectCall {
    pub(super) call: Arc<Call>,
    method: &'static Method,
    handler: Direct,
    headers: HeaderMap,
    message: DirectMessage,
}

impl DirectCall {
    pub(super) fn may_write(&self) -> bool {
        self.handler != Direct::Range
    }
}

/// Why a request is refused by its headers alone.
#[derive(Clone, Copy)]
enum Rejection {
    Overloaded,
    TooManyFields,
    /// A page of another origin calls gRPC, which a browser can do over TLS.
    ForeignOrigin,
}

impl Route {
    /// When the headers arrived. `None` if the request is refused.
    pub(super) fn arrived(&self) -> Option<Instant> {
        self.call.as_ref().ok().map(|call| call.arrived())
    }

    fn status(&self, rejection: Rejection) -> Status {
        match rejection {
            Rejection::Overloaded => status::overloaded(self.method),
            Rejection::TooManyFields => Status::resource_exhausted(format!(
                "grpc: received more than {HEADER_FIELDS_MAX} header fields"
            )),
            Rejection::ForeignOrigin => Status::permission_denied(plain_http::FOREIGN_ORIGIN),
        }
    }
}

/// The response to a call on the direct path.
pub(super) enum Served {
    Whole(Result<Chunk, Status>),
    Streamed(Pieces, Arc<Call>),
}

impl Router {
    /// Classifies and counts a request whose headers have just arrived.
    pub(super) fn route<B>(&self, request: &Request<B>) -> Route {
        let (client, headers) = (&*self.client, request.headers());
        let is_grpc = request.version() == Version::HTTP_2
            && (headers.get(header::CONTENT_TYPE))
                .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let method = match is_grpc {
            true => methods::find(request.uri().path()),
            false => gateway::method_of(request),
        };
        let is_admin = method.is_some_and(|it| it.is_admin());
        let call = if headers.len() > HEADER_FIELDS_MAX {
            Err(Rejection::TooManyFields)
        } else if is_grpc && client.access.is_foreign(request, is_admin, client.is_tls) {
            Err(Rejection::ForeignOrigin)
        } else {
            let connection = match is_grpc {
                true => &client.grpc_auth,
                false => &client.gateway_auth,
            };
            admission::count(
                &client.dispatcher.context,
                &self.load,
                method,
                request,
                connection,
            )
            .map_err(|Overloaded| Rejection::Overloaded)
        };
        Route {
            is_grpc,
            method,
            call,
        }
    }

    /// Takes a request that the direct path can serve, and leaves any other for [`Router::respond`].
    ///
    /// # Errors
    /// If a gRPC call was rejected by its headers. That answer needs no task either.
    pub(super) fn take_direct(
        &self,
        route: &Route,
        request: &mut Request<Http2Body>,
    ) -> Result<Option<DirectCall>, Status> {
        let call = match (&route.call, route.is_grpc, self.protocols) {
            (Err(rejection), true, _) => return Err(route.status(*rejection)),
            (Ok(call), true, Protocols::All | Protocols::GrpcOnly) => call,
            _ => return Ok(None),
        };
        let Some(
            method @ &Method {
                service: Service::Kv(Some(handler)),
                ..
            },
        ) = route.method
        else {
            return Ok(None);
        };
        Ok(DirectMessage::take(request).map(|message| DirectCall {
            call: Arc::clone(call),
            method,
            handler,
            headers: std::mem::take(request.headers_mut()),
            message,
        }))
    }

    /// Serves a call on the direct path, and returns the message of its response.
    pub(super) async fn serve_direct(&self, direct: &mut DirectCall) -> Served {
        let handled = match self.handle_direct(direct).await {
            Ok(Encoded::Whole(content)) => Ok(Chunk::new(content, Some(Arc::clone(&direct.call)))),
            Ok(Encoded::Streamed(bytes, pieces)) => {
                direct.call.rpc.get().inspect(|it| it.sent(bytes));
                return Served::Streamed(pieces, Arc::clone(&direct.call));
            }
            Err(status) => Err(Box::pin(admission::pass_on(&direct.call, &status))
                .await
                .unwrap_or(status)),
        };
        if let Some(rpc) = direct.call.rpc.get() {
            if let Ok(message) = &handled {
                rpc.sent(message.remaining() - PREFIX_BYTES);
            }
            rpc.finish(handled.as_ref().map_or_else(Status::code, |_| Code::Ok));
        }
        Served::Whole(handled)
    }

    async fn handle_direct(&self, direct: &mut DirectCall) -> Result<Encoded, Status> {
        let DirectCall {
            call,
            method,
            handler,
            headers,
            message,
        } = direct;
        let (dispatcher, connection) = (&self.client.dispatcher, &self.client.grpc_auth);
        call.reserve_request(message.decoded_bytes_min(*handler))?;
        let request =
            admission::admit(&dispatcher.context, call, method, headers, connection).await?;
        let kv = dispatcher.kv(request);
        // The headers are dropped before the handler waits, because they keep the connection's read buffer alive.
        if *handler != Direct::Range {
            *headers = HeaderMap::new();
        }
        match handler {
            Direct::Range => {
                let range = message.decode(call)?;
                let page = kv.page(&range, &std::mem::take(headers))?;
                let reply = kv.serve_range(range, page, false).await?;
                direct::encode_with(reply, RangeSelection::encoded_len, RangeSelection::encode)
            }
            Direct::Put => direct::encode(kv.serve_put(message.decode(call)?).await?),
            Direct::Txn => direct::encode(kv.serve_txn(message.decode(call)?, false).await?),
            Direct::DeleteRange => {
                direct::encode(kv.serve_delete_range(message.decode(call)?).await?)
            }
        }
    }

    /// Serves a gRPC call through tonic.
    async fn serve_grpc(
        &self,
        call: &Arc<Call>,
        method: Option<&'static Method>,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Status> {
        let (dispatcher, connection) = (&self.client.dispatcher, &self.client.grpc_auth);
        let method = method.ok_or_else(|| methods::unknown(request.uri().path()))?;
        let admitting = admission::admit(
            &dispatcher.context,
            call,
            method,
            request.headers(),
            connection,
        );
        let admitted = with_deadline(timeouts::deadline(method, call), admitting).await??;
        Ok(dispatcher
            .serve(admitted, request.map(Messages::Grpc))
            .await)
    }

    /// Serves any request that is not on the direct path.
    pub(super) async fn respond(
        &self,
        route: Route,
        request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let client = &self.client;
        // Plain HTTP is boxed, so that it adds nothing to the size of a gRPC call.
        let response = match (&route.call, route.is_grpc, self.protocols) {
            (Err(Rejection::TooManyFields), ..) => {
                without_body(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)
            }
            // HTTP/2 could pile up bodies that no call counts.
            (Err(rejection), ..) if request.version() < Version::HTTP_2 => {
                plain_http::json_error::error_response(&route.status(*rejection), false)
            }
            (Err(_), ..) => without_body(StatusCode::TOO_MANY_REQUESTS),
            (Ok(call), true, Protocols::All | Protocols::GrpcOnly) => {
                let served = self.serve_grpc(call, route.method, request).await;
                let response = served.unwrap_or_else(Status::into_http);
                match response.headers().contains_key(Status::GRPC_MESSAGE) {
                    true => Box::pin(pass_on(call, response)).await,
                    false => response,
                }
            }
            (Ok(call), false, Protocols::All | Protocols::HttpOnly) => {
                Box::pin(plain_http::serve(client, call, request)).await
            }
            (Ok(call), false, Protocols::HealthOnly) => {
                Box::pin(plain_http::serve_monitoring(
                    &client.dispatcher,
                    call,
                    request,
                ))
                .await
            }
            _ => without_body(StatusCode::NOT_FOUND),
        };
        ResponseBody::wrap(response, route.call.ok(), route.is_grpc)
    }
}

/// Replaces the response to a failed call if [`admission::pass_on`] does.
async fn pass_on(call: &Call, response: Response<Body>) -> Response<Body> {
    let Some(failure) = Status::from_header_map(response.headers()) else {
        return response;
    };
    let passed_on = admission::pass_on(call, &failure).await;
    passed_on.map_or(response, Status::into_http)
}

fn without_body(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
