//! A minimal HTTP/2 client connection for gRPC calls. It works on byte buffers, without sockets or clocks.
//!
//! The `h2` crate is too slow for a load generator that shares its CPUs with the server. With it, a put costs 13 to 18
//! µs of CPU time instead of 2, and a single-key range 6 to 8 µs instead of 2. That is up to half of what the server
//! itself needs. These figures were measured with 100 clients on 10 connections, in three alternating rounds.
//!
//! This module does only what a load generator needs. Header blocks are prepared once per method, and only the status
//! and the length of a response are read, unless the caller needs its messages.

pub(crate) mod frame;
pub(crate) mod hpack;
mod huffman;
mod receive;

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::time::Instant;

use crate::client::http2::frame::Kind;
use crate::client::status::{Failure, HeaderSummary, StatusReader};

/// One connection.
///
/// Pass all bytes from the socket to [`receive`](Self::receive), write all bytes of [`outbound`](Self::outbound) to it,
/// and report its end with [`close`](Self::close). Each accepted request gets exactly one [`Completion`].
pub(crate) struct Connection {
    inbound: Vec<u8>,
    outbound: Vec<u8>,
    streams: HashMap<u32, Stream, BuildHasherDefault<StreamIdHasher>>,
    next_stream: u32,
    /// An incomplete header block: its stream, whether the stream ends with it, and the bytes so far.
    partial_headers: Option<(u32, bool, Vec<u8>)>,
    status: StatusReader,
    encoder: hpack::Encoder,
    /// Requests that wait for a free stream, since the server limits their number.
    queued: VecDeque<QueuedRequest>,
    /// Bodies that wait for flow control, ordered by stream.
    unsent: VecDeque<UnsentBody>,
    peer: PeerSettings,
    send_window: i64,
    /// Bytes received since the last WINDOW_UPDATE for the connection.
    unreleased: u32,
    /// The receive window of each stream and of the connection, bytes.
    window: u32,
    refuses_requests: bool,
}

/// Handles what a connection receives.
pub(crate) trait Receiver {
    /// A call has ended.
    fn completed(&mut self, completion: Completion);

    /// A message, without its prefix, of a call that was started with [`Connection::fetch`] or
    /// [`Connection::open_stream`].
    fn message(&mut self, tag: u64, message: &[u8]);

    /// The following completions and messages were read from the socket at `now`.
    fn received_at(&mut self, _now: Instant) {}
}

impl Receiver for Vec<Completion> {
    fn completed(&mut self, completion: Completion) {
        self.push(completion);
    }

    fn message(&mut self, _: u64, _: &[u8]) {
        unreachable!("no message is delivered without a fetch or a stream");
    }
}

/// The end of one call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Completion {
    /// The tag of the request.
    pub(crate) tag: u64,
    /// Length of the response messages with their prefixes.
    pub(crate) data_bytes: u64,
    /// `Ok` only for a complete response with `grpc-status: 0`.
    pub(crate) outcome: Result<(), Failure>,
}

/// The server violated the protocol. The connection must be closed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ProtocolError(pub(crate) &'static str);

struct Stream {
    tag: u64,
    data_bytes: u64,
    unreleased: u32,
    headers: HeaderSummary,
    send_window: i64,
    interest: Interest,
    /// The start of an incomplete message.
    partial: Vec<u8>,
}

/// What the caller needs of the response messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interest {
    Lengths,
    Messages,
}

struct QueuedRequest {
    tag: u64,
    interest: Interest,
    headers: Vec<u8>,
    body: Vec<u8>,
}

struct UnsentBody {
    stream: u32,
    body: Vec<u8>,
    sent: usize,
    /// Whether this is the last message of the stream.
    last: bool,
}

struct PeerSettings {
    received: bool,
    streams_max: usize,
    stream_window: i64,
    frame_bytes_max: usize,
}

impl Connection {
    /// Creates a connection with a receive window of `window` bytes, at least the protocol's default of 65,535. Its
    /// outbound bytes start with the preface and the settings.
    pub(crate) fn new(window: u32) -> Self {
        assert!(
            (WINDOW_BYTES_DEFAULT..=WINDOW_BYTES_MAX).contains(&window),
            "a window is at least the default and below 2^31"
        );
        let mut outbound = Vec::with_capacity(64 << 10);
        outbound.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        frame::push_header(&mut outbound, 12, Kind::Settings, 0, 0);
        for (setting, value) in [
            (frame::ENABLE_PUSH, 0),
            (frame::INITIAL_WINDOW_SIZE, window),
        ] {
            outbound.extend_from_slice(&setting.to_be_bytes());
            outbound.extend_from_slice(&value.to_be_bytes());
        }
        if window > WINDOW_BYTES_DEFAULT {
            frame::push_window_update(&mut outbound, 0, window - WINDOW_BYTES_DEFAULT);
        }
        Self {
            inbound: Vec::with_capacity(64 << 10),
            outbound,
            streams: HashMap::default(),
            next_stream: 1,
            partial_headers: None,
            status: StatusReader::new(),
            encoder: hpack::Encoder::default(),
            queued: VecDeque::new(),
            unsent: VecDeque::new(),
            peer: PeerSettings {
                received: false,
                streams_max: usize::MAX,
                stream_window: i64::from(WINDOW_BYTES_DEFAULT),
                frame_bytes_max: 16 << 10,
            },
            send_window: i64::from(WINDOW_BYTES_DEFAULT),
            unreleased: 0,
            window,
            refuses_requests: false,
        }
    }

    /// Whether the server has sent its settings, which include its limits.
    pub(crate) fn ready(&self) -> bool {
        self.peer.received
    }

    /// Whether requests are accepted: not after a GOAWAY, and not when all stream ids are used.
    pub(crate) fn accepts(&self) -> bool {
        !self.refuses_requests && self.next_stream < STREAM_MAX
    }

    /// Starts a unary call. `headers` is a block for [`hpack::Encoder::encode`], `body` the encoded message with its prefix.
    ///
    /// May only be called if [`accepts`](Self::accepts) returns true.
    pub(crate) fn request(&mut self, headers: &[u8], body: &[u8], tag: u64) {
        self.call(headers, body, tag, Interest::Lengths);
    }

    /// Like [`request`](Self::request), but the receiver also gets the response message, before the completion.
    pub(crate) fn fetch(&mut self, headers: &[u8], body: &[u8], tag: u64) {
        self.call(headers, body, tag, Interest::Messages);
    }

    /// Opens a bidirectional stream and returns its id. `None` if the server allows no more streams.
    pub(crate) fn open_stream(&mut self, headers: &[u8], tag: u64) -> Option<u32> {
        if !self.accepts() || self.streams.len() >= self.peer.streams_max {
            return None;
        }
        Some(self.open(headers, tag, Interest::Messages))
    }

    /// Sends one encoded message on a stream. Does nothing if the stream has ended.
    pub(crate) fn send(&mut self, stream: u32, body: &[u8]) {
        self.push_body(stream, body, false);
    }

    fn call(&mut self, headers: &[u8], body: &[u8], tag: u64, interest: Interest) {
        assert!(self.accepts(), "the connection accepts requests");
        if self.streams.len() >= self.peer.streams_max || !self.queued.is_empty() {
            self.queued.push_back(QueuedRequest {
                tag,
                interest,
                headers: headers.to_vec(),
                body: body.to_vec(),
            });
            return;
        }
        let stream = self.open(headers, tag, interest);
        self.push_body(stream, body, true);
    }

    /// The bytes to write to the socket.
    pub(crate) fn outbound(&self) -> &[u8] {
        &self.outbound
    }

    /// Removes the first `bytes` of [`outbound`](Self::outbound), which have been written.
    pub(crate) fn wrote(&mut self, bytes: usize) {
        if bytes == self.outbound.len() {
            self.outbound.clear();
        } else {
            self.outbound.drain(..bytes);
        }
    }

    /// Fails every open request, since the connection is lost. Returns their number.
    pub(crate) fn close<R: Receiver>(&mut self, reason: &str, receiver: &mut R) -> usize {
        self.refuses_requests = true;
        let open = self.streams.drain().map(|(_, stream)| stream.tag);
        let mut ended = 0;
        for tag in open.chain(self.queued.drain(..).map(|queued| queued.tag)) {
            ended += 1;
            receiver.completed(Completion {
                tag,
                data_bytes: 0,
                outcome: Err(Failure::ConnectionLost(reason.to_owned())),
            });
        }
        ended
    }

    /// Opens a stream and sends its headers.
    fn open(&mut self, headers: &[u8], tag: u64, interest: Interest) -> u32 {
        let id = self.next_stream;
        self.next_stream += 2;
        let headers = self.encoder.encode(headers);
        assert!(
            headers.len() <= 16 << 10,
            "a prepared header block fits one frame"
        );
        frame::push_header(
            &mut self.outbound,
            headers.len(),
            Kind::Headers,
            frame::END_HEADERS,
            id,
        );
        self.outbound.extend_from_slice(headers);
        let stream = Stream {
            tag,
            data_bytes: 0,
            unreleased: 0,
            headers: HeaderSummary::default(),
            send_window: self.peer.stream_window,
            interest,
            partial: Vec::new(),
        };
        self.streams.insert(id, stream);
        id
    }

    /// Sends a body, as far as flow control allows.
    fn push_body(&mut self, id: u32, body: &[u8], last: bool) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let length = i64::try_from(body.len()).expect("a body fits the memory");
        let fits = length <= self.send_window.min(stream.send_window)
            && body.len() <= self.peer.frame_bytes_max;
        if fits && self.unsent.is_empty() {
            self.send_window -= length;
            stream.send_window -= length;
            let flags = if last { frame::END_STREAM } else { 0 };
            frame::push_header(&mut self.outbound, body.len(), Kind::Data, flags, id);
            self.outbound.extend_from_slice(body);
        } else {
            self.unsent.push_back(UnsentBody {
                stream: id,
                body: body.to_vec(),
                sent: 0,
                last,
            });
            self.send_unsent();
        }
    }

    fn send_queued(&mut self) {
        while self.accepts() && self.streams.len() < self.peer.streams_max {
            let Some(queued) = self.queued.pop_front() else {
                break;
            };
            let stream = self.open(&queued.headers, queued.tag, queued.interest);
            self.push_body(stream, &queued.body, true);
        }
    }

    /// Sends waiting bodies, as far as flow control allows.
    fn send_unsent(&mut self) {
        let mut blocked = VecDeque::new();
        while let Some(mut unsent) = self.unsent.pop_front() {
            let Some(stream) = self.streams.get_mut(&unsent.stream) else {
                continue;
            };
            while unsent.sent < unsent.body.len() {
                let window = usize::try_from(self.send_window.min(stream.send_window)).unwrap_or(0);
                let length = (unsent.body.len() - unsent.sent)
                    .min(window)
                    .min(self.peer.frame_bytes_max);
                if length == 0 {
                    break;
                }
                let end = unsent.sent + length;
                let flags = if unsent.last && end == unsent.body.len() {
                    frame::END_STREAM
                } else {
                    0
                };
                frame::push_header(&mut self.outbound, length, Kind::Data, flags, unsent.stream);
                self.outbound
                    .extend_from_slice(&unsent.body[unsent.sent..end]);
                unsent.sent = end;
                let length = i64::try_from(length).expect("a frame is small");
                self.send_window -= length;
                stream.send_window -= length;
            }
            if unsent.sent < unsent.body.len() {
                blocked.push_back(unsent);
            }
        }
        self.unsent = blocked;
    }
}

/// Hashes stream ids with one multiplication, which is enough for consecutive numbers.
#[derive(Default)]
struct StreamIdHasher(u64);

impl Hasher for StreamIdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("stream numbers are hashed as u32");
    }

    fn write_u32(&mut self, id: u32) {
        self.0 = u64::from(id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// The protocol's default window, bytes.
pub(crate) const WINDOW_BYTES_DEFAULT: u32 = 65_535;
/// The largest window, bytes: practically unlimited.
pub(crate) const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
const STREAM_MAX: u32 = (1 << 31) - 1;

#[cfg(test)]
mod tests;
