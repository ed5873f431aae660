//! Counts the requests of one connection, and gives each to gRPC or to plain HTTP.

use std::sync::Arc;

use http::{Request, Response, StatusCode, Version, header};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::early_resets::EarlyResets;
use crate::grpc::methods::{self, Method};
use crate::grpc::{DirectCall, Messages, ResponseBody, admit_call, status};
use crate::http::{self as plain_http, Client, gateway};
use crate::overload::{Call, ConnectionLoad, Overloaded, Pool};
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

impl Router {
    /// Counts a request whose headers have just arrived.
    pub(super) fn admit<B>(&self, request: &Request<B>) -> Route {
        let (client, headers) = (&*self.client, request.headers());
        let is_grpc = request.version() == Version::HTTP_2
            && (headers.get(header::CONTENT_TYPE))
                .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let method = match is_grpc {
            true => methods::find(request.uri().path()),
            false => gateway::method_of(request),
        };
        let is_admin = method.is_some_and(|it| it.is_admin);
        let call = if headers.len() > HEADER_FIELDS_MAX {
            Err(Rejection::TooManyFields)
        } else if is_grpc && client.access.is_foreign(request, is_admin, client.is_tls) {
            Err(Rejection::ForeignOrigin)
        } else {
            self.count(request, method, is_grpc)
                .map_err(|Overloaded| Rejection::Overloaded)
        };
        Route {
            is_grpc,
            method,
            call,
        }
    }

    fn count<B>(
        &self,
        request: &Request<B>,
        method: Option<&'static Method>,
        is_grpc: bool,
    ) -> Result<Arc<Call>, Overloaded> {
        let connection = match is_grpc {
            true => &self.client.grpc_auth,
            false => &self.client.gateway_auth,
        };
        let context = self.client.services.context();
        let pool = context.first_pool(method, request.headers(), connection);
        match admit_call(&self.load, pool, request, method) {
            // An overloaded member is alive, and must say so. Each connection is guaranteed a call in these budgets.
            Err(Overloaded) if method.is_none() && request.version() < Version::HTTP_2 => {
                admit_call(&self.load, Pool::Anonymous, request, None)
            }
            admitted => admitted,
        }
    }

    /// Takes a request that can go the direct way. Any other is left for [`Router::respond`].
    ///
    /// # Errors
    /// For any rejected call of gRPC. Its answer needs no task either.
    pub(super) fn take_direct(
        &self,
        route: &Route,
        request: &mut Request<Http2Body>,
    ) -> Result<Option<DirectCall>, Status> {
        match (&route.call, route.is_grpc, self.protocols) {
            (Err(rejection), true, _) => Err(route.status(*rejection)),
            (Ok(call), true, Protocols::All | Protocols::GrpcOnly) => Ok(route
                .method
                .and_then(|method| DirectCall::take(call, method, request))),
            _ => Ok(None),
        }
    }

    pub(super) async fn respond(
        &self,
        route: Route,
        request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let (client, services) = (&self.client, &self.client.services);
        // Plain HTTP is boxed, so that it adds nothing to the size of a gRPC call.
        let response = match (&route.call, route.is_grpc, self.protocols) {
            (Err(Rejection::TooManyFields), ..) => {
                without_body(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)
            }
            // HTTP/2 could pile up bodies that no call counts.
            (Err(rejection), ..) if request.version() < Version::HTTP_2 => {
                gateway::error_response(&route.status(*rejection), false)
            }
            (Err(_), ..) => without_body(StatusCode::TOO_MANY_REQUESTS),
            (Ok(call), true, Protocols::All | Protocols::GrpcOnly) => {
                services
                    .call(call, &client.grpc_auth, request.map(Messages::Grpc))
                    .await
            }
            (Ok(call), false, Protocols::All | Protocols::HttpOnly) => {
                Box::pin(plain_http::serve(client, call, request)).await
            }
            (Ok(call), false, Protocols::HealthOnly) => {
                Box::pin(plain_http::serve_monitoring(
                    services.context(),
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

fn without_body(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
