//! Counts the HTTP/2 frames that a client sends, to detect floods. h2 answers PING and SETTINGS frames without exposing
//! them, so they are counted in the raw bytes. Trailers are also checked here, before h2 decodes them.

use std::io::Read;
use std::time::{Duration, Instant};

use super::preface::{FRAME_HEADER_BYTES, HTTP2_PREFACE};
use super::trailers;

/// Frame types of RFC 9113, section 6.
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;

/// The token bucket for PING and SETTINGS: its size, and the time for one more token. etcd closes a connection that
/// pings more often than every five seconds. Here a ping every millisecond is fine.
const BURST: u32 = 2000;
const INTERVAL: Duration = Duration::from_micros(500);

/// Why a connection is closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Flood {
    #[error("the client sends PING or SETTINGS frames without end")]
    Pings,
    #[error("the trailers of a request have too many fields, or do not fit into one frame")]
    Trailers,
}

pub(super) struct FrameCounter {
    /// The rest of the preface. `None` if the connection does not speak HTTP/2.
    preface: Option<&'static [u8]>,
    header: [u8; FRAME_HEADER_BYTES],
    header_read: usize,
    payload_left: usize,
    /// The highest id of a stream so far. A HEADERS frame that opens no new stream has trailers.
    last_stream: u32,
    /// The payload of such a frame while it arrives. h2 closes the connection if the frame is too long.
    trailers: Option<Vec<u8>>,
    tokens: u32,
    refilled: Instant,
}

impl FrameCounter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            preface: Some(HTTP2_PREFACE),
            header: [0; FRAME_HEADER_BYTES],
            header_read: 0,
            payload_left: 0,
            last_stream: 0,
            trailers: None,
            tokens: BURST,
            refilled: now,
        }
    }

    /// The number of bytes until the next frame starts.
    pub(super) fn payload_left(&self) -> usize {
        self.payload_left
    }

    /// Allows `count` more pings. gRPC clients respond to data with a ping in order to estimate the bandwidth.
    pub(super) fn allow_pings(&mut self, count: u32) {
        self.tokens = BURST.min(self.tokens.saturating_add(count));
    }

    /// Reads the next bytes of the connection. Returns the number of HEADERS frames that begin in them.
    pub(super) fn push(&mut self, bytes: &[u8], now: Instant) -> Result<usize, Flood> {
        let expected = self.preface.map_or(0, <[u8]>::len);
        let (start, mut bytes) = bytes.split_at(expected.min(bytes.len()));
        self.preface = self.preface.and_then(|rest| rest.strip_prefix(start));
        let mut calls = 0;
        while self.preface.is_some() {
            let skipped = self.payload_left.min(bytes.len());
            self.payload_left -= skipped;
            if self.trailers.is_some() {
                self.read_trailers(&bytes[..skipped])?;
            }
            bytes = &bytes[skipped..];
            if bytes.is_empty() {
                break;
            }
            self.header_read += bytes
                .read(&mut self.header[self.header_read..])
                .expect("a slice can be read");
            if self.header_read == FRAME_HEADER_BYTES {
                let [high, middle, low, kind, _, stream @ ..] = self.header;
                self.header_read = 0;
                self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                match kind {
                    HEADERS => {
                        calls += 1;
                        // The first bit is reserved.
                        match u32::from_be_bytes(stream) & (u32::MAX >> 1) {
                            stream if stream > self.last_stream => self.last_stream = stream,
                            _ => self.trailers = Some(Vec::new()),
                        }
                    }
                    SETTINGS | PING => self.take_token(now)?,
                    _ => {}
                }
            }
        }
        Ok(calls)
    }

    #[cold]
    fn read_trailers(&mut self, bytes: &[u8]) -> Result<(), Flood> {
        let [_, _, _, _, flags, ..] = self.header;
        self.trailers.get_or_insert_default().extend(bytes);
        match self.trailers.take_if(|_| self.payload_left == 0) {
            Some(payload) if !trailers::are_within_limit(flags, &payload) => Err(Flood::Trailers),
            _ => Ok(()),
        }
    }

    fn take_token(&mut self, now: Instant) -> Result<(), Flood> {
        let earned = (now - self.refilled).as_micros() / INTERVAL.as_micros();
        if earned > 0 {
            let earned = u32::try_from(earned).unwrap_or(BURST);
            self.tokens = BURST.min(self.tokens.saturating_add(earned));
            self.refilled = now;
        }
        self.tokens = self.tokens.checked_sub(1).ok_or(Flood::Pings)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame whose payload looks like frame headers.
    fn frame(kind: u8, length: u8) -> Vec<u8> {
        [
            vec![0, 0, length, kind, 4, 0, 0, 0, 1],
            vec![kind; length.into()],
        ]
        .concat()
    }

    #[test]
    fn frames_are_counted_wherever_the_bytes_are_cut_and_only_in_http2() {
        let now = Instant::now();
        let frames = [
            frame(SETTINGS, 0),
            frame(HEADERS, 30),
            frame(PING, 8),
            frame(HEADERS, 0),
        ]
        .concat();
        for (start, expected) in [(HTTP2_PREFACE, 2), (b"PUT /abcdef HTTP/1.1\r\n\r\n", 0)] {
            let bytes = [&start[..], &frames].concat();
            for piece in 1..=bytes.len() {
                let mut counter = FrameCounter::new(now);
                let calls = bytes.chunks(piece).map(|it| counter.push(it, now));
                assert_eq!(calls.sum::<Result<usize, _>>(), Ok(expected));
                assert_eq!((BURST - counter.tokens) as usize, expected);
            }
        }
    }

    #[test]
    fn eager_pings_and_pings_that_answer_data_are_no_flood() {
        let start = Instant::now();
        let is_flood = |micros: u64, answers_data: bool| {
            let mut counter = FrameCounter::new(start);
            assert_eq!(counter.push(HTTP2_PREFACE, start), Ok(0));
            (0..20_000).any(|number| {
                if answers_data {
                    counter.allow_pings(1);
                }
                let now = start + Duration::from_micros(number * micros);
                counter.push(&frame(PING, 8), now).is_err()
            })
        };
        assert!(!is_flood(1000, false) && !is_flood(10, true));
        assert!(is_flood(10, false) && is_flood(0, false));
    }
}
