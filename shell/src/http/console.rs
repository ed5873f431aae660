//! Serves `/console`, a static page. Its script fetches all data from the JSON gateway, with the permissions of the
//! user who logs in.

use std::sync::LazyLock;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Request, Response, StatusCode, header};
use tonic::body::Body;

use super::{Client, method_error, no_sniff, respond, text};
use crate::config::Console;

const STYLE: &str = concat!(
    include_str!("console/vendor/uplot.css"),
    include_str!("console/style.css")
);
const SCRIPT: &str = concat!(
    "'use strict';\n",
    include_str!("console/vendor/uplot.js"),
    include_str!("console/vendor/diff.js"),
    include_str!("console/vendor/kubernetes.js"),
    include_str!("console/elements.js"),
    include_str!("console/charts.js"),
    include_str!("console/decode.js"),
    include_str!("console/keys.js"),
    include_str!("console/views.js"),
    include_str!("console/main.js")
);

static PAGE: LazyLock<String> = LazyLock::new(|| {
    include_str!("console/page.html")
        .replace("<style></style>", &format!("<style>{STYLE}</style>"))
        .replace("<script></script>", &format!("<script>{SCRIPT}</script>"))
});

/// Keys and values are shown to root and come from anybody. So nothing but this script may run, and it may only call
/// its own server.
static POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let [style, script] = [STYLE, SCRIPT].map(|it| STANDARD.encode(digest(&SHA256, it.as_bytes())));
    let policy = format!(
        "default-src 'none'; style-src 'sha256-{style}'; script-src 'sha256-{script}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    policy.try_into().expect("it is ASCII")
});

pub(super) fn serve<B>(client: &Client, request: &Request<B>) -> Response<Body> {
    if client.dispatcher.admin.console == Console::Off {
        return text(
            StatusCode::NOT_FOUND,
            "this member runs with --console=disabled\n",
        );
    }
    if !client.access.has_gateway {
        return text(
            StatusCode::NOT_FOUND,
            "the console needs --enable-grpc-gateway\n",
        );
    }
    if let Some(error) = method_error(request) {
        return error;
    }
    // The page finds the gateway beside itself, also behind a proxy that adds to the path.
    if request.uri().path().ends_with('/') {
        return redirect("../console");
    }
    page()
}

/// Whether a browser asks, and there is a console to send it to.
pub(super) fn is_wanted<B>(client: &Client, request: &Request<B>) -> bool {
    let accepted = request
        .headers()
        .get(header::ACCEPT)
        .and_then(|it| it.to_str().ok());
    client.dispatcher.admin.console != Console::Off
        && accepted.is_some_and(|it| it.contains("text/html"))
}

pub(super) fn redirect(location: &'static str) -> Response<Body> {
    let mut response = text(StatusCode::TEMPORARY_REDIRECT, "");
    response
        .headers_mut()
        .insert(header::LOCATION, HeaderValue::from_static(location));
    response
}

/// The page of the console, with its security headers.
pub fn page() -> Response<Body> {
    let mut response = no_sniff(respond(
        StatusCode::OK,
        "text/html; charset=utf-8",
        PAGE.clone(),
    ));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, POLICY.clone());
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}
