//! Finds the few fields that the server looks for in the headers of a call.

use http::{HeaderMap, HeaderValue};
use metastore_core::auth::token;

/// All values of a lower-case name. A call has so few headers that comparing them all is cheaper than hashing the name.
#[inline]
pub(crate) fn get_all<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> impl Iterator<Item = &'a HeaderValue> {
    headers
        .iter()
        .filter(move |(it, _)| it.as_str() == name)
        .map(|(_, value)| value)
}

/// The first value of a lower-case name.
#[inline]
pub(crate) fn get<'a>(headers: &'a HeaderMap, name: &'static str) -> Option<&'a HeaderValue> {
    get_all(headers, name).next()
}

/// The auth token of a call.
pub(crate) fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let value = |name| get(headers, name).map(HeaderValue::as_bytes);
    token::from_metadata(value("token"), value("authorization"))
}

/// Whether the client wants the call to fail without a leader (`WithRequireLeader` in etcd's Go client).
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    get(headers, "hasleader").is_some_and(|value| value.as_bytes() == b"true")
}

/// Has the response compressed if and only if the request was, as etcd does. A client that accepts gzip does not
/// necessarily want it.
pub(crate) fn compress_like_request(headers: &mut HeaderMap) {
    match get(headers, "grpc-encoding").is_some_and(|it| it == "gzip") {
        true => headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip")),
        false => headers.remove(ACCEPT_ENCODING),
    };
}

/// Whether the response to a request will be compressed, after [`compress_like_request`].
pub(crate) fn is_response_compressed<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().contains_key(ACCEPT_ENCODING)
}

const ACCEPT_ENCODING: &str = "grpc-accept-encoding";
