//! Scans the HTTP/2 frames of a client before h2 reads them, for what h2 neither exposes nor allows to configure.
//!
//! - It detects floods of PING and SETTINGS frames, which h2 answers silently.
//! - It limits trailers. The server ignores them, but h2 keeps them for the lifetime of their stream, where neither flow
//!   control nor any budget counts them. One byte of HPACK can encode a field, so the limit is on the number of fields.
//! - It replaces an `:authority` that h2 would reject (see [`super::hpack`]).
//!
//! Malformed frames are passed on, so that h2 answers them with the proper error.

use std::borrow::Cow;
use std::io::Read;
use std::time::{Duration, Instant};

use super::hpack::Compression;
use super::incoming::HEADER_FIELDS_MAX;
use super::preface::{FRAME_HEADER_BYTES, HTTP2_PREFACE};

/// The largest payload of a frame, in bytes. It is the default of HTTP/2, and below any limit on the size of a message.
pub(crate) const FRAME_BYTES_MAX: u32 = 16 << 10;

/// Frame types and flags of RFC 9113, section 6.
pub(super) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The frames of one header block. h2 closes the connection after about as many.
const BLOCK_FRAMES_MAX: usize = 80;

/// The token bucket for PING and SETTINGS: its size, and the time for one more token. etcd closes a connection that
/// pings more often than every five seconds. Here a ping every millisecond is fine.
const BURST: u32 = 2000;
const INTERVAL: Duration = Duration::from_micros(500);

/// Why a connection is closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("the client sends PING or SETTINGS frames without end")]
    Pings,
    #[error("the trailers of a request have too many fields, or do not fit into one frame")]
    Trailers,
    #[error("the headers of a request are malformed or too large")]
    Headers,
    #[error("too many connections have not finished their large headers")]
    HeaderBudget,
}

impl Violation {
    /// The kind of the error with which the socket reports it.
    pub(crate) const KIND: std::io::ErrorKind = std::io::ErrorKind::InvalidData;
}

pub(super) struct FrameScanner {
    /// The rest of the preface. `None` if the connection does not speak HTTP/2.
    preface: Option<&'static [u8]>,
    /// Whether h2 has been given a malformed header block. It gets nothing after that.
    has_failed: bool,
    payload_left: usize,
    /// The highest id of a stream so far. A HEADERS frame that opens no new stream has trailers.
    last_stream: u32,
    compression: Compression,
    tokens: u32,
    refilled: Instant,
}

/// The result of [`FrameScanner::scan`]. Bytes that it does not cover must be scanned again, with those that follow.
#[derive(Debug, Default)]
pub(super) struct Scanned {
    /// The number of bytes at the beginning that h2 gets unchanged.
    pub(super) unchanged: usize,
    /// The number of bytes after those that h2 does not get, and the frames that it gets instead.
    pub(super) replaced: Option<(usize, Vec<u8>)>,
    /// The number of header blocks.
    pub(super) calls: usize,
}

#[derive(Clone, Copy)]
pub(super) struct FrameHeader {
    pub(super) length: usize,
    pub(super) kind: u8,
    flags: u8,
    stream: u32,
}

/// A HEADERS frame with its CONTINUATION frames.
enum HeaderBlock<'a> {
    Incomplete,
    Malformed,
    Complete {
        /// The size of all its frames.
        bytes: usize,
        priority: &'a [u8],
        fields: Cow<'a, [u8]>,
    },
}

impl FrameScanner {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            preface: Some(HTTP2_PREFACE),
            has_failed: false,
            payload_left: 0,
            last_stream: 0,
            compression: Compression::default(),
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

    /// Scans the next bytes of the connection. It stops before an incomplete frame header or header block, and after a
    /// replaced one.
    pub(super) fn scan(&mut self, bytes: &[u8], now: Instant) -> Result<Scanned, Violation> {
        if self.has_failed {
            return Err(Violation::Headers);
        }
        let start = self.preface.map_or(0, <[u8]>::len).min(bytes.len());
        self.preface = self.preface.and_then(|it| it.strip_prefix(&bytes[..start]));
        let mut scanned = Scanned {
            unchanged: start,
            ..Scanned::default()
        };
        while self.preface.is_some() && !self.has_failed {
            let skipped = self.payload_left.min(bytes.len() - scanned.unchanged);
            self.payload_left -= skipped;
            scanned.unchanged += skipped;
            let rest = &bytes[scanned.unchanged..];
            let Some(header) = FrameHeader::read(rest) else {
                return Ok(scanned);
            };
            match header.kind {
                HEADERS if self.scan_headers(header, rest, &mut scanned)? => continue,
                HEADERS => return Ok(scanned),
                SETTINGS | PING => self.take_token(now)?,
                _ => {}
            }
            self.payload_left = FRAME_HEADER_BYTES + header.length;
        }
        scanned.unchanged = bytes.len();
        Ok(scanned)
    }

    /// Returns whether the scan goes on.
    fn scan_headers(
        &mut self,
        header: FrameHeader,
        bytes: &[u8],
        scanned: &mut Scanned,
    ) -> Result<bool, Violation> {
        let is_trailers = header.stream <= self.last_stream;
        if is_trailers && header.flags & END_HEADERS == 0 {
            return Err(Violation::Trailers);
        }
        let (length, priority, block) = match HeaderBlock::read(header, bytes) {
            HeaderBlock::Incomplete => return Ok(false),
            HeaderBlock::Malformed => (0, &[][..], None),
            HeaderBlock::Complete {
                bytes,
                priority,
                fields,
            } => (bytes, priority, self.compression.read(&fields)),
        };
        let Some(block) = block else {
            // h2 reports the error and closes the connection. It cannot do that once its table is out of step.
            self.has_failed = true;
            let is_reported = !self.compression.is_expanding() && !is_trailers;
            return is_reported.then_some(true).ok_or(Violation::Headers);
        };
        if is_trailers && block.fields > HEADER_FIELDS_MAX {
            return Err(Violation::Trailers);
        }
        self.last_stream = self.last_stream.max(header.stream);
        scanned.calls += 1;
        match block.replacement {
            Some(fields) => scanned.replaced = Some((length, frames(header, priority, &fields))),
            None => scanned.unchanged += length,
        }
        Ok(scanned.replaced.is_none())
    }

    fn take_token(&mut self, now: Instant) -> Result<(), Violation> {
        let earned = (now - self.refilled).as_micros() / INTERVAL.as_micros();
        if earned > 0 {
            let earned = u32::try_from(earned).unwrap_or(BURST);
            self.tokens = BURST.min(self.tokens.saturating_add(earned));
            self.refilled = now;
        }
        self.tokens = self.tokens.checked_sub(1).ok_or(Violation::Pings)?;
        Ok(())
    }
}

impl FrameHeader {
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let [high, middle, low, kind, flags, stream @ ..] =
            *bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        Some(Self {
            length: u32::from_be_bytes([0, high, middle, low]) as usize,
            kind,
            flags,
            // The first bit is reserved.
            stream: u32::from_be_bytes(stream) & (u32::MAX >> 1),
        })
    }
}

impl<'a> HeaderBlock<'a> {
    /// Reads the block with which `bytes` begin. `first` is the header of its first frame.
    fn read(first: FrameHeader, bytes: &'a [u8]) -> Self {
        let (mut header, mut end) = (first, 0);
        let mut continuations = Vec::new();
        loop {
            if header.length > FRAME_BYTES_MAX as usize || continuations.len() > BLOCK_FRAMES_MAX {
                return Self::Malformed;
            }
            let Some(payload) = bytes[end + FRAME_HEADER_BYTES..].get(..header.length) else {
                return Self::Incomplete;
            };
            continuations.extend((end > 0).then_some(payload));
            end += FRAME_HEADER_BYTES + header.length;
            if header.flags & END_HEADERS != 0 {
                break;
            }
            header = match FrameHeader::read(&bytes[end..]) {
                Some(next) if next.kind == CONTINUATION && next.stream == first.stream => next,
                Some(_) => return Self::Malformed,
                None => return Self::Incomplete,
            };
        }
        let payload = &bytes[FRAME_HEADER_BYTES..][..first.length];
        let Some((priority, fields)) = split_payload(first.flags, payload) else {
            return Self::Malformed;
        };
        let mut fields = Cow::Borrowed(fields);
        for payload in continuations {
            fields.to_mut().extend_from_slice(payload);
        }
        Self::Complete {
            bytes: end,
            priority,
            fields,
        }
    }
}

/// Splits the payload of a HEADERS frame into its priority and its fields, and drops its padding.
fn split_payload(flags: u8, mut payload: &[u8]) -> Option<(&[u8], &[u8])> {
    if flags & PADDED != 0 {
        let padding = usize::from(*payload.split_off_first()?);
        payload = &payload[..payload.len().checked_sub(padding)?];
    }
    payload.split_at_checked(if flags & PRIORITY != 0 {
        PRIORITY_BYTES
    } else {
        0
    })
}

/// Puts a header block into frames that replace those that began with `first`.
fn frames(first: FrameHeader, priority: &[u8], fields: &[u8]) -> Vec<u8> {
    let payload = [priority, fields].concat();
    let (mut rest, mut out) = (&payload[..], Vec::new());
    let (mut kind, mut flags) = (HEADERS, first.flags & !(PADDED | END_HEADERS));
    while out.is_empty() || !rest.is_empty() {
        let length =
            u32::try_from(rest.len()).map_or(FRAME_BYTES_MAX, |it| it.min(FRAME_BYTES_MAX));
        let part;
        (part, rest) = rest.split_at(length as usize);
        out.extend(&length.to_be_bytes()[1..]);
        out.extend([kind, flags | if rest.is_empty() { END_HEADERS } else { 0 }]);
        out.extend(first.stream.to_be_bytes());
        out.extend(part);
        (kind, flags) = (CONTINUATION, 0);
    }
    out
}

/// Finds the streams that h2 resets because their client has broken the protocol. h2 tells only the client, so the
/// frames that it writes are the only trace.
#[derive(Default)]
pub(super) struct ResetFinder {
    /// The header of the current frame, followed by the error code if it is a reset.
    head: [u8; FRAME_HEADER_BYTES + 4],
    head_read: usize,
    payload_left: usize,
}

impl ResetFinder {
    /// Reads the next bytes that h2 writes. Returns the reason of the last such reset in them.
    pub(super) fn push(&mut self, mut bytes: &[u8]) -> Option<h2::Reason> {
        use h2::Reason;
        let mut found = None;
        loop {
            let skipped = self.payload_left.min(bytes.len());
            self.payload_left -= skipped;
            bytes = &bytes[skipped..];
            if bytes.is_empty() {
                return found;
            }
            let is_code = self.head_read >= FRAME_HEADER_BYTES;
            let end = FRAME_HEADER_BYTES + if is_code { 4 } else { 0 };
            let read = bytes.read(&mut self.head[self.head_read..end]);
            self.head_read += read.expect("a slice can be read");
            let header = FrameHeader::read(&self.head).expect("the head has a header");
            if self.head_read < end || !is_code && header.kind == RST_STREAM {
                continue;
            }
            self.head_read = 0;
            if is_code {
                let [.., a, b, c, d] = self.head;
                let reason = Reason::from(u32::from_be_bytes([a, b, c, d]));
                let violations = [
                    Reason::PROTOCOL_ERROR,
                    Reason::FLOW_CONTROL_ERROR,
                    Reason::FRAME_SIZE_ERROR,
                ];
                found = violations.contains(&reason).then_some(reason).or(found);
            } else {
                self.payload_left = header.length;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let [high, low] = u16::try_from(payload.len()).unwrap().to_be_bytes();
        [&[0, high, low, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    /// What h2 gets if the bytes arrive in pieces of this size, and the number of calls.
    fn scan(bytes: &[u8], piece: usize) -> Result<(Vec<u8>, usize), Violation> {
        let now = Instant::now();
        let (mut scanner, mut held) = (FrameScanner::new(now), Vec::new());
        let (mut out, mut calls) = (Vec::new(), 0);
        for piece in bytes.chunks(piece) {
            held.extend(piece);
            loop {
                let scanned = scanner.scan(&held, now)?;
                calls += scanned.calls;
                out.extend(held.drain(..scanned.unchanged));
                let Some((length, frames)) = scanned.replaced else {
                    break;
                };
                held.drain(..length);
                out.extend(frames);
            }
        }
        Ok((out, calls))
    }

    fn http2(frames: &[Vec<u8>]) -> Vec<u8> {
        [&HTTP2_PREFACE[..], &frames.concat()].concat()
    }

    #[test]
    fn an_authority_is_replaced_wherever_the_bytes_are_cut_and_only_in_http2() {
        let before = [
            frame(SETTINGS, 0, 0, &[]),
            frame(HEADERS, END_HEADERS, 1, b"\x83\x41\x01a"),
            frame(0, 0, 1, &[HEADERS; 30]),
        ];
        let padded = frame(
            HEADERS,
            PADDED | PRIORITY | 1,
            3,
            b"\x02PRIOR\x83\x41\x07a:1\0\0",
        );
        let rest = frame(CONTINUATION, END_HEADERS, 3, b",b:2");
        let replaced = frame(
            HEADERS,
            END_HEADERS | PRIORITY | 1,
            3,
            b"PRIOR\x83\x01\x07invalid",
        );
        let ping = frame(PING, 0, 0, &[0; 8]);
        let sent = http2(&[before.concat(), padded, rest, ping.clone()]);
        let expected = http2(&[before.concat(), replaced, ping]);
        let http1 = [
            b"PUT /abcdef HTTP/1.1\r\n\r\n",
            &sent[HTTP2_PREFACE.len()..],
        ]
        .concat();
        for piece in 1..=sent.len() {
            assert_eq!(scan(&sent, piece), Ok((expected.clone(), 2)));
            assert_eq!(scan(&http1, piece), Ok((http1.clone(), 0)));
        }
    }

    #[test]
    fn a_malformed_block_is_left_to_h2_while_its_table_is_in_step() {
        let malformed = frame(HEADERS, END_HEADERS, 3, b"\x41\x05a");
        let sent = http2(std::slice::from_ref(&malformed));
        assert_eq!(scan(&sent, 1), Ok((sent.clone(), 0)));
        assert_eq!(
            scan(&[&sent[..], &[0]].concat(), 1),
            Err(Violation::Headers)
        );
        let sent = http2(&[frame(HEADERS, END_HEADERS, 1, b"\x81"), malformed]);
        assert_eq!(scan(&sent, 5), Err(Violation::Headers));
    }

    #[test]
    fn trailer_fields_of_every_representation_are_counted() {
        let fields: [&[u8]; 4] = [
            b"\x90",
            b"\xff\x80\x01",
            b"\x40\x01a\x02bc",
            b"\x10\x01a\x00",
        ];
        let trailers = |flags, payload: &[u8]| {
            let frames = [
                frame(HEADERS, END_HEADERS, 1, &[]),
                frame(HEADERS, flags, 1, payload),
            ];
            scan(&http2(&frames), 100).map(drop)
        };
        for field in fields {
            let block = field.repeat(HEADER_FIELDS_MAX);
            let padded = [&[2, 0, 0, 0, 0, 9][..], &block, &[0x90; 2]].concat();
            assert_eq!(trailers(END_HEADERS | PADDED | PRIORITY, &padded), Ok(()));
            let more = [&block, field].concat();
            assert_eq!(trailers(END_HEADERS, &more), Err(Violation::Trailers));
        }
        assert_eq!(trailers(0, &[0x90]), Err(Violation::Trailers));
    }

    #[test]
    fn eager_pings_and_pings_that_answer_data_are_no_flood() {
        let start = Instant::now();
        let is_flood = |micros: u64, answers_data: bool| {
            let mut scanner = FrameScanner::new(start);
            scanner.scan(HTTP2_PREFACE, start).unwrap();
            (0..20_000).any(|number| {
                if answers_data {
                    scanner.allow_pings(1);
                }
                let now = start + Duration::from_micros(number * micros);
                scanner.scan(&frame(PING, 0, 0, &[0; 8]), now).is_err()
            })
        };
        assert!(!is_flood(1000, false) && !is_flood(10, true));
        assert!(is_flood(10, false) && is_flood(0, false));
    }

    #[test]
    fn only_resets_for_violations_are_found_wherever_the_bytes_are_cut() {
        let reset = |code| frame(RST_STREAM, 0, 1, &[0, 0, 0, code]);
        let written = [frame(0, 0, 1, &reset(3)), reset(8), reset(1), reset(0)].concat();
        for piece in 1..=written.len() {
            let mut finder = ResetFinder::default();
            let found: Vec<_> = written
                .chunks(piece)
                .filter_map(|it| finder.push(it))
                .collect();
            assert_eq!(found, [h2::Reason::PROTOCOL_ERROR]);
        }
    }
}
