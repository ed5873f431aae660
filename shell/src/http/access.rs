//! Decides which host names and which web pages may use plain HTTP, by `--host-whitelist` and `--cors`.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use tonic::body::Body;

use super::text;
use crate::config::Config;

/// The error for a request of a page that may not call this server.
pub(crate) const FOREIGN_ORIGIN: &str = "this origin is not in --cors; add it there, or if it is this server itself, \
                                         add its host to --host-whitelist or use TLS";

pub(crate) struct HttpAccess {
    /// `None` allows all. For the Admin service and the console it allows none but the server's own.
    origins: Option<Vec<String>>,
    hosts: Option<Vec<String>>,
    pub(crate) has_gateway: bool,
}

impl HttpAccess {
    pub(crate) fn new(config: &Config) -> Self {
        let limited = |list: &Vec<String>| {
            (!list.is_empty() && list.iter().all(|it| it != "*")).then(|| list.clone())
        };
        Self {
            origins: limited(&config.security.cors),
            hosts: limited(&config.security.host_whitelist),
            has_gateway: config.enable_grpc_gateway,
        }
    }

    /// Returns the error response if the `Host` header is not listed. This stops DNS rebinding, in which a web page
    /// points its own name at this machine.
    pub(super) fn host_error<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        let allowed = self.hosts.as_ref()?;
        let authority = authority(request);
        let host = authority.as_ref().map_or("", host);
        let error = || {
            text(
                StatusCode::MISDIRECTED_REQUEST,
                format!(
                    "the host {host:?} is unknown here; add it to --host-whitelist, or use TLS\n"
                ),
            )
        };
        allowed.iter().all(|it| it != host).then(error)
    }

    /// Whether a request comes from a page that may not make it. `is_for_operators` is true for the Admin service and
    /// the console.
    #[inline]
    pub(crate) fn is_foreign<B>(
        &self,
        request: &Request<B>,
        is_for_operators: bool,
        is_tls: bool,
    ) -> bool {
        (is_for_operators || self.origins.is_some())
            && request.headers().contains_key(header::ORIGIN)
            && (self.allowed_origin(request.headers(), is_for_operators)).is_none()
            && !self.is_own_page(request, is_tls)
    }

    /// Whether a request comes from a page of this server. Without TLS a name proves nothing, unless it is listed.
    fn is_own_page<B>(&self, request: &Request<B>, is_tls: bool) -> bool {
        let (Some(authority), Some(origin)) =
            (authority(request), request.headers().get(header::ORIGIN))
        else {
            return false;
        };
        let (host, scheme) = (host(&authority), if is_tls { "https" } else { "http" });
        let is_ours =
            is_tls || self.hosts.is_some() || host == "localhost" || host.parse::<IpAddr>().is_ok();
        is_ours && *origin == format!("{scheme}://{authority}")
    }

    /// The value of `Access-Control-Allow-Origin` for a request.
    pub(super) fn allowed_origin(
        &self,
        headers: &HeaderMap,
        is_for_operators: bool,
    ) -> Option<HeaderValue> {
        let Some(allowed) = &self.origins else {
            return (!is_for_operators).then(|| HeaderValue::from_static("*"));
        };
        let origin = headers.get(header::ORIGIN)?;
        let wanted = without_default_port(origin.to_str().ok()?);
        allowed
            .iter()
            .any(|it| without_default_port(it) == wanted)
            .then(|| origin.clone())
    }
}

fn authority<B>(request: &Request<B>) -> Option<Authority> {
    let named = || Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok();
    request.uri().authority().cloned().or_else(named)
}

fn host(authority: &Authority) -> &str {
    authority.host().trim_matches(['[', ']'])
}

/// etcd demands a port in `--cors`, and browsers leave out these two.
fn without_default_port(origin: &str) -> &str {
    let port = if origin.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    origin.strip_suffix(port).unwrap_or(origin)
}

pub(super) fn allow_origin(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        const { HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE") },
    );
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        const { HeaderValue::from_static("accept, content-type, authorization") },
    );
}
