//! The channel of one endpoint, which removes the details of a status before tonic decodes them.
//!
//! Nothing here uses those details, and tonic 0.14 requires them to be well formed. A discovery endpoint is not part of
//! the cluster, so what it sends must not be able to stop a member.

use std::task::{Context, Poll};

use futures_util::TryFutureExt;
use futures_util::future::MapOk;
use http::{Request, Response};
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::channel::ResponseFuture;
use tower_service::Service;

/// The HTTP/2 connection to one endpoint. Clones share it.
#[derive(Clone)]
pub struct Channel(pub(crate) tonic::transport::Channel);

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = MapOk<ResponseFuture, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(without_details)
    }
}

fn without_details(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().remove(Status::GRPC_STATUS_DETAILS);
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                trailers.remove(Status::GRPC_STATUS_DETAILS);
            }
            frame
        }))
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tonic::Code;

    use super::*;

    #[test]
    fn details_are_removed_from_headers_and_trailers() {
        let status = Status::with_details(Code::Aborted, "text", "details".into());
        let headers = status.into_http::<()>().into_parts().0.headers;
        let body = Body::empty().with_trailers(std::future::ready(Some(Ok(headers.clone()))));
        let mut response = Response::new(Body::new(body));
        *response.headers_mut() = headers;
        let (head, body) = without_details(response).into_parts();
        let body = body
            .collect()
            .now_or_never()
            .expect("ready")
            .expect("a body");
        for headers in [&head.headers, body.trailers().expect("trailers")] {
            let status = Status::from_header_map(headers).expect("a status");
            assert_eq!((status.message(), status.details()), ("text", &[][..]));
        }
    }
}
