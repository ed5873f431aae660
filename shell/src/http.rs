//! The plain HTTP endpoints beside gRPC on the client port: health and version.

use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use metastore_core::member::admission::Operation;
use metastore_proto::etcdserverpb::RangeRequest;
use tonic::Status;
use tonic::body::Body;

use crate::config;
use crate::grpc::{Context, status};

/// Headers by which browsers let pages of any origin read the responses.
const CROSS_ORIGIN: [(HeaderName, &str); 3] = [
    (
        header::ACCESS_CONTROL_ALLOW_METHODS,
        "POST, GET, OPTIONS, PUT, DELETE",
    ),
    (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "accept, content-type, authorization",
    ),
];

/// Responds to a request of a client that is not gRPC.
pub(crate) async fn serve<B>(context: &Context, request: &Request<B>) -> Response<Body> {
    let mut response = match (request.method(), request.uri().path()) {
        // Browsers send this before a call, and proxies to check that the server is there, on any path.
        (&Method::OPTIONS, _) => Response::new(Body::empty()),
        (_, "/version") => method_error(request).unwrap_or_else(version),
        _ => serve_health(context, request).await,
    };
    for (name, value) in CROSS_ORIGIN {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

/// Responds on a listener that serves only the health check.
pub(crate) async fn serve_health<B>(context: &Context, request: &Request<B>) -> Response<Body> {
    match request.uri().path() {
        "/health" => match method_error(request) {
            Some(error) => error,
            None => health(context, request.uri().query().unwrap_or_default()).await,
        },
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

/// The error of a request with another method than GET.
fn method_error<B>(request: &Request<B>) -> Option<Response<Body>> {
    if request.method() == Method::GET {
        return None;
    }
    let mut error = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    error
        .headers_mut()
        .insert(header::ALLOW, HeaderValue::from_static("GET"));
    Some(error)
}

/// A member is healthy if the store is not full (unless `exclude=NOSPACE`), there is a leader (unless
/// `serializable=true`), and a key can be read.
async fn health(context: &Context, query: &str) -> Response<Body> {
    let has = |wanted: &str| query.split('&').any(|pair| pair == wanted);
    let serializable = has("serializable=true");
    let reason = if !has("exclude=NOSPACE") && context.alarm().is_some() {
        Some("ALARM NOSPACE".to_owned())
    } else if !serializable && context.published().leader.is_none() {
        Some("RAFT NO LEADER".to_owned())
    } else {
        read_a_key(context, serializable).await.err()
    };
    match reason {
        None => text(StatusCode::OK, r#"{"health":"true","reason":""}"#),
        Some(reason) => {
            let body = format!(
                "{{\"health\":\"false\",\"reason\":{}}}\n",
                serde_json::Value::from(reason)
            );
            text(StatusCode::SERVICE_UNAVAILABLE, body)
        }
    }
}

async fn read_a_key(context: &Context, serializable: bool) -> Result<(), String> {
    let range_error = |status: Status| format!("RANGE ERROR:{}", status.message());
    if let Some(error) = &context.published().rejection {
        return Err(range_error(status::from_request_error(error)));
    }
    let read = Operation::Read { serializable };
    context.admit_read(read).await.map_err(range_error)?;
    let request = RangeRequest {
        key: b"health".to_vec(),
        ..RangeRequest::default()
    };
    let found = context.published().view.range(&request);
    found.map_err(|error| range_error(status::from_kv(&error)))?;
    Ok(())
}

fn version() -> Response<Body> {
    let body = format!(
        r#"{{"etcdserver":"{v}","etcdcluster":"{v}","storage":"{v}"}}"#,
        v = config::ETCD_VERSION
    );
    respond(StatusCode::OK, "application/json", body)
}

fn text(code: StatusCode, body: impl Into<String>) -> Response<Body> {
    let mut response = respond(code, "text/plain; charset=utf-8", body.into());
    if code != StatusCode::OK {
        let nosniff = HeaderValue::from_static("nosniff");
        let headers = response.headers_mut();
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    }
    response
}

fn respond(code: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = code;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use std::future::{Future, poll_fn, ready};
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Poll, ready};

    use arc_swap::ArcSwap;
    use futures_util::FutureExt;
    use hyper::body::Body as _;
    use metastore_core::mvcc::Store;
    use metastore_core::state::published::Published;
    use metastore_core::state::quota::MemoryQuota;
    use metastore_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::member::queue::CallReceiver;

    /// A member that has published this, and the receiver of its calls, which does not respond.
    fn member_with(published: Published) -> (Context, CallReceiver) {
        Context::with_published(&Arc::new(ArcSwap::from_pointee(published)))
    }

    /// A member without a leader.
    fn leaderless_member() -> (Context, CallReceiver) {
        member_with(Published::at_start(Store::new().view(), 0))
    }

    /// A member that has a leader.
    fn member() -> (Context, CallReceiver) {
        member_with(Published {
            leader: Some(1),
            ..Published::at_start(Store::new().view(), 0)
        })
    }

    fn request(method: Method, uri: &str) -> Request<()> {
        let builder = Request::builder().method(method).uri(uri);
        builder.body(()).expect("a fair request")
    }

    /// Code, content type and body of a response that is there at once.
    fn read(response: impl Future<Output = Response<Body>>) -> (u16, String, String) {
        let (head, mut body) = response
            .now_or_never()
            .expect("a response at once")
            .into_parts();
        let mut text = Vec::new();
        let frames = poll_fn(|cx| {
            while let Some(frame) = ready!(Pin::new(&mut body).poll_frame(cx)) {
                let data = frame.expect("a body from memory").into_data();
                text.extend_from_slice(&data.expect("a body without trailers"));
            }
            Poll::Ready(())
        });
        frames.now_or_never().expect("all of it is there");
        let kind = head.headers[header::CONTENT_TYPE].to_str().expect("text");
        let text = String::from_utf8(text).expect("text");
        (head.status.as_u16(), kind.to_owned(), text)
    }

    fn plain(code: u16, text: &str) -> (u16, String, String) {
        (
            code,
            "text/plain; charset=utf-8".to_owned(),
            text.to_owned(),
        )
    }

    #[test]
    fn another_method_than_get_is_an_error_whatever_the_health() {
        let (context, _receiver) = member();
        for method in [Method::POST, Method::HEAD] {
            let request = request(method, "/health");
            let response = serve(&context, &request).now_or_never();
            let response = response.expect("a response at once");
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
            assert_eq!(response.headers()[header::ALLOW], "GET");
        }
        let request = request(Method::GET, "/health");
        assert!(serve(&context, &request).now_or_never().is_none());
    }

    #[test]
    fn a_full_store_is_unhealthy_unless_that_is_excluded() {
        let (context, _receiver) = member_with(Published {
            leader: Some(1),
            memory_quota: Some(MemoryQuota {
                member: 1,
                bytes: 10,
            }),
            ..Published::at_start(Store::new().view(), 10)
        });
        let put = metastore_core::api::command::Request::Put(PutRequest {
            key: b"k".to_vec(),
            ..PutRequest::default()
        });
        let proposed = context.propose(put.into()).now_or_never();
        assert!(matches!(proposed, Some(Err(_))), "there is no room");
        let response = read(serve(&context, &request(Method::GET, "/health")));
        let reason = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
        assert_eq!(response, plain(503, reason));
        let request = request(Method::GET, "/health?exclude=NOSPACE");
        assert!(serve(&context, &request).now_or_never().is_none());
    }

    #[test]
    fn the_reason_of_a_failed_read_is_the_error_that_clients_get() {
        let (context, receiver) = member();
        drop(receiver);
        let result = read_a_key(&context, false).now_or_never();
        let result = result.expect("a result at once");
        assert_eq!(
            result,
            Err("RANGE ERROR:etcdserver: server stopped".to_owned())
        );
    }

    #[test]
    fn the_version_is_json() {
        let (context, _receiver) = leaderless_member();
        let (code, kind, text) = read(serve(&context, &request(Method::GET, "/version")));
        assert_eq!((code, kind.as_str()), (200, "application/json"));
        let versions: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        let version = config::ETCD_VERSION;
        assert_eq!(
            versions,
            serde_json::json!({"etcdserver": version, "etcdcluster": version, "storage": version})
        );
        let request = request(Method::POST, "/version");
        let response = serve(&context, &request).now_or_never();
        let response = response.expect("a response at once");
        assert_eq!(response.headers()[header::ALLOW], "GET");
        assert_eq!(read(ready(response)), plain(405, "Method Not Allowed\n"));
    }

    #[test]
    fn every_path_has_options_and_browsers_may_read_all_responses() {
        let (context, _receiver) = member();
        for path in ["/", "/health", "/version", "/v3/kv/put", "*"] {
            let request = request(Method::OPTIONS, path);
            let response = serve(&context, &request).now_or_never();
            let response = response.expect("a response at once");
            assert_eq!(response.status(), StatusCode::OK, "{path}");
            assert!(response.body().is_end_stream(), "{path}");
            // Browsers do not use the listeners for the health check.
            let response = serve_health(&context, &request).now_or_never();
            let response = response.expect("a response at once");
            assert!(response.status().is_client_error(), "{path}");
            assert!(
                !response
                    .headers()
                    .contains_key("access-control-allow-origin")
            );
        }
        for (method, path) in [
            (Method::OPTIONS, "/"),
            (Method::GET, "/version"),
            (Method::GET, "/other"),
            (Method::POST, "/health"),
        ] {
            let response = serve(&context, &request(method, path)).now_or_never();
            let response = response.expect("a response at once");
            for (name, value) in &CROSS_ORIGIN {
                assert_eq!(response.headers()[name], value, "{path}");
            }
            let is_error = response.status().is_client_error();
            let sniffs = !response.headers().contains_key("x-content-type-options");
            assert_eq!(sniffs, !is_error, "{path}");
        }
    }

    #[test]
    fn other_paths_are_not_found() {
        let (context, _receiver) = member();
        for path in ["/", "/healthy", "/health/", "/versions", "/v3/kv"] {
            for method in [Method::GET, Method::POST] {
                let request = request(method, path);
                let not_found = plain(404, "404 page not found\n");
                assert_eq!(read(serve(&context, &request)), not_found, "{path}");
                assert_eq!(read(serve_health(&context, &request)), not_found, "{path}");
            }
        }
        let version = request(Method::GET, "/version");
        let not_found = plain(404, "404 page not found\n");
        assert_eq!(read(serve_health(&context, &version)), not_found);
    }

    #[test]
    fn a_member_without_a_leader_is_healthy_only_for_serializable_reads() {
        let (context, _receiver) = leaderless_member();
        let unhealthy = plain(
            503,
            "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n",
        );
        let healthy = plain(200, r#"{"health":"true","reason":""}"#);
        for (path, expected) in [
            ("/health", &unhealthy),
            ("/health?serializable=false", &unhealthy),
            ("/health?exclude=NOSPACE", &unhealthy),
            ("/health?serializable=true", &healthy),
            ("/health?exclude=NOSPACE&serializable=true", &healthy),
        ] {
            let request = request(Method::GET, path);
            assert_eq!(read(serve(&context, &request)), *expected, "{path}");
            assert_eq!(read(serve_health(&context, &request)), *expected, "{path}");
        }
    }

    #[test]
    fn a_member_that_leads_and_can_read_is_healthy() {
        let (context, _receiver) = member_with(Published {
            leader: Some(2),
            reads_need_no_quorum: true,
            ..Published::at_start(Store::new().view(), 0)
        });
        assert_eq!(
            read(serve(&context, &request(Method::GET, "/health"))),
            plain(200, r#"{"health":"true","reason":""}"#)
        );
    }
}
