//! Plain HTTP beside gRPC: the JSON gateway, the console, probes, metrics and the version.

mod access;
pub(crate) mod console;
pub(crate) mod gateway;
pub(crate) mod json_error;
mod json_input;
pub(crate) mod json_method;
mod json_output;
pub(crate) mod probes;
mod scrape;
mod websocket;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use tonic::body::Body;

pub(crate) use self::access::{FOREIGN_ORIGIN, HttpAccess};
use crate::auth::ConnectionAuth;
use crate::config;
use crate::dispatch::Dispatcher;
use crate::overload::Call;
use crate::transport::incoming::Incoming;

/// What the requests of one connection share.
pub(crate) struct Client {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) access: Arc<HttpAccess>,
    pub(crate) is_tls: bool,
    pub(crate) grpc_auth: ConnectionAuth,
    /// As in etcd, a client certificate does not identify a user here, because a browser would present it for any web
    /// page.
    pub(crate) gateway_auth: ConnectionAuth,
    /// The WebSocket session that takes over the socket after an HTTP upgrade.
    pub(crate) upgraded: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl Client {
    pub(crate) fn take_upgraded(&self) -> Option<BoxFuture<'static, ()>> {
        self.upgraded.lock().take()
    }
}

/// Responds to a request on a client URL that is not gRPC.
pub(crate) async fn serve(
    client: &Arc<Client>,
    call: &Arc<Call>,
    request: Request<Incoming>,
) -> Response<Body> {
    if !client.is_tls
        && let Some(error) = client.access.host_error(&request)
    {
        return error;
    }
    let (path, method) = (request.uri().path(), gateway::method_of(&request));
    let is_console = matches!(path, "/console" | "/console/");
    let is_for_operators = is_console || method.is_some_and(|it| it.is_admin());
    let origin = client
        .access
        .allowed_origin(request.headers(), is_for_operators);
    let is_gateway = client.access.has_gateway && gateway::inner_path(path).is_some();
    let mut response = match (request.method(), path) {
        // Browsers send this before a call, and proxies to check that the server is there, on any path.
        (&Method::OPTIONS, _) => Response::new(Body::empty()),
        // Other clients get etcd's 404.
        (&Method::GET, "/") if console::is_wanted(client, &request) => console::redirect("console"),
        (_, "/version") => method_error(&request).unwrap_or_else(version),
        (_, "/debug/vars") => method_error(&request).unwrap_or_else(variables),
        // A browser sends a simple POST, and opens a WebSocket, without asking first.
        _ if (is_console || is_gateway)
            && (client.access).is_foreign(&request, is_for_operators, client.is_tls) =>
        {
            text(StatusCode::FORBIDDEN, format!("{FOREIGN_ORIGIN}\n"))
        }
        _ if is_console => console::serve(client, &request),
        _ if is_gateway => gateway::serve(client, call, request).await,
        _ => serve_monitoring(&client.dispatcher, call, request).await,
    };
    if let Some(origin) = origin {
        access::allow_origin(response.headers_mut(), origin);
    }
    response
}

/// Responds on a URL of `--listen-metrics-urls`.
pub(crate) async fn serve_monitoring(
    dispatcher: &Arc<Dispatcher>,
    call: &Call,
    request: Request<Incoming>,
) -> Response<Body> {
    match request.uri().path() {
        "/metrics" => scrape::serve(dispatcher, call).await,
        _ => {
            let is_draining = dispatcher.admin.clients.drain().is_some();
            probes::serve(&dispatcher.context, is_draining, &request.map(drop)).await
        }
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

fn version() -> Response<Body> {
    let body = format!(
        r#"{{"etcdserver":"{v}","etcdcluster":"{v}","storage":"{v}"}}"#,
        v = config::ETCD_VERSION
    );
    respond(StatusCode::OK, "application/json", body)
}

/// The one of etcd's variables that does not describe the Go runtime. The command line is left out, because it may have a
/// password.
fn variables() -> Response<Body> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let body = serde_json::json!({"file_descriptor_limit": limit});
    respond(
        StatusCode::OK,
        "application/json; charset=utf-8",
        body.to_string(),
    )
}

fn not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

fn text(code: StatusCode, body: impl Into<String>) -> Response<Body> {
    let response = respond(code, "text/plain; charset=utf-8", body.into());
    if code == StatusCode::OK {
        response
    } else {
        no_sniff(response)
    }
}

fn no_sniff(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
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
