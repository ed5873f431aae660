//! Counts the requests of one connection, and gives each to gRPC or to plain HTTP.

use std::sync::Arc;

use http::{Request, Response, StatusCode, Version, header};
use tonic::Status;
use tonic::body::Body;

use crate::grpc::methods::{self, Method};
use crate::grpc::{DirectCall, Messages, ResponseBody, admit_call};
use crate::http::{self as plain_http, Client, gateway};
use crate::overload::{Budgets, Call, ConnectionLoad, Overloaded};
use crate::transport::incoming::{Http2Body, Incoming};
use crate::transport::listeners::Protocols;

pub(super) struct Router {
    pub(super) protocols: Protocols,
    pub(super) client: Arc<Client>,
    pub(super) load: Arc<ConnectionLoad>,
    pub(super) probe_budgets: Budgets,
}

/// What the headers of a request have decided.
pub(super) struct Route {
    is_grpc: bool,
    method: Option<&'static Method>,
    call: Result<Arc<Call>, Overloaded>,
}

impl Router {
    /// Counts a request whose headers have just arrived.
    pub(super) fn admit<B>(&self, request: &Request<B>) -> Route {
        let kind = request.headers().get(header::CONTENT_TYPE);
        let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let method = match is_grpc {
            true => methods::find(request.uri().path()),
            false => gateway::method_of(request),
        };
        let call = admit_call(&self.load, request, method).or_else(|error| {
            // An overloaded member is alive, and must say so. HTTP/1 has one request at a time on a connection.
            match method.is_none() && request.version() < Version::HTTP_2 {
                true => admit_call(
                    &ConnectionLoad::new(&self.probe_budgets, None),
                    request,
                    None,
                ),
                false => Err(error),
            }
        });
        Route {
            is_grpc,
            method,
            call,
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
    ) -> Result<Option<DirectCall>, Overloaded> {
        match (&route.call, route.is_grpc, self.protocols) {
            (Err(Overloaded), true, _) => Err(Overloaded),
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
        let Route { is_grpc, call, .. } = route;
        let (client, services) = (&self.client, &self.client.services);
        // Plain HTTP is boxed, so that it adds nothing to the size of a gRPC call.
        let response = match (&call, is_grpc, self.protocols) {
            (Err(Overloaded), true, _) => Status::from(Overloaded).into_http(),
            // HTTP/2 could pile up bodies that no call counts.
            (Err(Overloaded), false, _) if request.version() < Version::HTTP_2 => {
                gateway::error_response(&Overloaded.into(), false)
            }
            (Err(Overloaded), false, _) => without_body(StatusCode::TOO_MANY_REQUESTS),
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
        ResponseBody::wrap(response, call.ok(), is_grpc)
    }
}

fn without_body(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
