//! Encodes a status on the wire as grpc-go does.
//!
//! grpc-go escapes only what a header cannot carry, while tonic also escapes spaces. grpc-go sends an empty message
//! with a success, while tonic leaves it out. The protocol allows both, but some clients compare the message without
//! decoding it, or wait for both headers.

use http::header::{HeaderMap, HeaderName, HeaderValue};
use tonic::Status;

use super::status;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The headers of a response that is only this error.
pub(crate) fn error_headers(status: Status) -> HeaderMap {
    let mut headers = status.into_http::<()>().into_parts().0.headers;
    encode_status(&mut headers);
    headers
}

/// Replaces an error of tonic in these headers with the one that etcd's clients know.
pub(crate) fn replace_transport_error(headers: &mut HeaderMap) {
    // Only an error has its status in the headers; a response has it in the trailers.
    if !headers.contains_key("grpc-status") {
        return;
    }
    if let Some(status) =
        Status::from_header_map(headers).and_then(|it| status::from_transport(&it))
    {
        headers.remove("grpc-message");
        // The text is plain ASCII, which fits into a header.
        let _ = status.add_header(headers);
    }
}

/// Encodes the status in these headers, if there is one.
pub(super) fn encode_status(headers: &mut HeaderMap) {
    if !headers.contains_key(STATUS) {
        return;
    }
    let text = match headers.get(MESSAGE) {
        None => HeaderValue::from_static(""),
        Some(text) => match unescape(text.as_bytes()) {
            Some(text) => text,
            None => return,
        },
    };
    headers.insert(MESSAGE, text);
}

/// The text without its unnecessary escapes; `None` if it has no escape at all.
fn unescape(text: &[u8]) -> Option<HeaderValue> {
    if !text.contains(&b'%') {
        return None;
    }
    let mut unescaped = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, after)) = rest.split_first() {
        match escaped_byte(rest) {
            Some(byte) if is_plain(byte) => {
                unescaped.push(byte);
                rest = &rest[3..];
            }
            _ => {
                unescaped.push(first);
                rest = after;
            }
        }
    }
    HeaderValue::from_bytes(&unescaped).ok()
}

/// The byte of an escape at the beginning of the text.
fn escaped_byte(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = text else {
        return None;
    };
    let digits = [*high, *low];
    u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()
}

/// Whether a byte needs no escape: it is printable, and does not begin an escape.
fn is_plain(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && byte != b'%'
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn encoded(status: &Status) -> HeaderMap {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).expect("a text");
        encode_status(&mut headers);
        headers
    }

    #[test]
    fn a_text_is_escaped_only_where_a_header_cannot_carry_it() {
        for (text, on_the_wire) in [
            (
                "etcdserver: requested lease not found",
                "etcdserver: requested lease not found",
            ),
            (
                "\"leader\" field {must} <be> provided? #`",
                "\"leader\" field {must} <be> provided? #`",
            ),
            ("100% of 20%20", "100%25 of 20%2520"),
            ("caf\u{e9}\n", "caf%C3%A9%0A"),
            ("", ""),
        ] {
            let status = Status::unknown(text);
            let headers = encoded(&status);
            assert_eq!(headers[MESSAGE], on_the_wire);
            let read = Status::from_header_map(&headers).expect("a status");
            assert_eq!((read.code(), read.message()), (status.code(), text));
        }
    }

    #[test]
    fn a_success_has_an_empty_text_and_headers_without_a_status_stay_as_they_are() {
        let headers = encoded(&Status::ok(""));
        assert_eq!(
            (&headers[STATUS], &headers[MESSAGE]),
            (
                &"0".parse().expect("a value"),
                &HeaderValue::from_static("")
            )
        );
        let mut headers = HeaderMap::new();
        encode_status(&mut headers);
        assert!(headers.is_empty());
    }

    #[test]
    fn errors_of_tonic_have_the_code_and_text_of_etcd() {
        for (theirs, code, ours) in [
            (
                Status::out_of_range(
                    "Error, decoded message length too large: found 2097200 bytes, the limit is: 2097152 bytes",
                ),
                Code::ResourceExhausted,
                "grpc: received message larger than max (2097200 vs. 2097152)",
            ),
            (
                Status::resource_exhausted(
                    "Error decompressing: size limit, of 2097152 bytes, exceeded while decompressing message",
                ),
                Code::ResourceExhausted,
                "grpc: received message after decompression larger than max 2097152",
            ),
            (
                Status::unimplemented("Content is compressed with `zstd` which isn't supported"),
                Code::Unimplemented,
                "grpc: Decompressor is not installed for grpc-encoding \"zstd\"",
            ),
        ] {
            let mut headers = HeaderMap::new();
            theirs.add_header(&mut headers).expect("plain text");
            replace_transport_error(&mut headers);
            let status = Status::from_header_map(&headers).expect("a status");
            assert_eq!((status.code(), status.message()), (code, ours));
        }
    }

    #[test]
    fn other_errors_stay_as_they_are() {
        let mut headers = HeaderMap::new();
        Status::out_of_range("etcdserver: mvcc: required revision has been compacted")
            .add_header(&mut headers)
            .expect("plain");
        let before = headers.clone();
        replace_transport_error(&mut headers);
        assert_eq!(headers, before);
    }
}
