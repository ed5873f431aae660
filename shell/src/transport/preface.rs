//! Detects whether a client has started to speak HTTP. A connection that never sends anything would count against the
//! connection limit forever, so it is closed after a timeout. Once it has sent the preface, a client may stay idle
//! indefinitely.

use std::time::Duration;

/// How long a client may take to send the preface.
pub(crate) const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes that start an HTTP/2 connection, before its first frame.
pub(super) const HTTP2_PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) const FRAME_HEADER_BYTES: usize = 9;

/// Reads the first bytes of a connection: the preface and a frame header of HTTP/2, or the head of an HTTP/1 request.
#[derive(Debug)]
pub(crate) struct PrefaceDetector {
    received: usize,
    is_http2: bool,
    /// Whether the present line of HTTP/1 has any text.
    in_line: bool,
    is_complete: bool,
}

impl PrefaceDetector {
    pub(crate) fn new() -> Self {
        Self {
            received: 0,
            is_http2: true,
            in_line: false,
            is_complete: false,
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether all bytes so far are consistent with HTTP/2.
    pub(super) fn is_http2(&self) -> bool {
        self.is_http2
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.is_http2 &= HTTP2_PREFACE.get(self.received).is_none_or(|it| it == byte);
            self.received += 1;
            self.is_complete |= match self.is_http2 {
                true => self.received == HTTP2_PREFACE.len() + FRAME_HEADER_BYTES,
                false => *byte == b'\n' && !self.in_line,
            };
            self.in_line = match byte {
                b'\n' => false,
                b'\r' => self.in_line,
                _ => true,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preface_ends_with_a_frame_header_or_with_an_empty_line() {
        let settings = [&HTTP2_PREFACE[..], &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
        for (bytes, is_complete) in [
            (&b""[..], false),
            (&HTTP2_PREFACE[..7], false),
            (&HTTP2_PREFACE[..], false),
            (&settings[..HTTP2_PREFACE.len() + 8], false),
            (&settings[..], true),
            (b"GET / HTTP/1.1\r\n", false),
            (
                b"GET / HTTP/1.1\r\nHost: a-long-name-of-a-member\r\n",
                false,
            ),
            (b"GET / HTTP/1.1\r\nHost: m\r\n\r\n", true),
            (b"GET / HTTP/1.1\n\n", true),
            (b"PRI * HTTP/1.1\r\n\r\n", true),
            (b"PUT / HTTP/1.1\r\nHost: m\r\n\r\nbody", true),
        ] {
            let mut at_once = PrefaceDetector::new();
            at_once.push(bytes);
            let mut piecemeal = PrefaceDetector::new();
            bytes.chunks(1).for_each(|byte| piecemeal.push(byte));
            let detected = (at_once.is_complete(), piecemeal.is_complete());
            assert_eq!(
                detected,
                (is_complete, is_complete),
                "{}",
                bytes.escape_ascii()
            );
        }
    }
}
