//! An HTTP/2 client that can misbehave in ways that libraries do not allow. It can omit a request body, withhold
//! flow-control windows, or stop reading.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use prost::Message;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const WIDE_WINDOW: u32 = 1 << 30;

/// A prepared call.
#[derive(Clone)]
pub struct RawCall {
    headers: Vec<u8>,
    /// `None` for one that never comes.
    body: Option<Vec<u8>>,
}

impl RawCall {
    pub fn grpc(method: &str, message: &impl Message) -> Self {
        let length = u32::try_from(message.encoded_len()).expect("a short message");
        let body = [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat();
        Self {
            body: Some(body),
            ..Self::without_body(method)
        }
    }

    /// Prepares a gRPC call whose body is never sent. `method` is either a full path or the part after
    /// `/etcdserverpb.`.
    pub fn without_body(method: &str) -> Self {
        let path = match method.starts_with('/') {
            true => method.to_owned(),
            false => format!("/etcdserverpb.{method}"),
        };
        Self {
            headers: headers("POST", &path, "application/grpc"),
            body: None,
        }
    }

    /// Replaces the header block.
    pub fn with_headers(self, headers: Vec<u8>) -> Self {
        Self { headers, ..self }
    }

    pub fn with_body(self, body: Vec<u8>) -> Self {
        let body = Some(body);
        Self { body, ..self }
    }

    pub fn health() -> Self {
        Self {
            headers: headers("GET", "/health", "text/plain"),
            body: Some(Vec::new()),
        }
    }
}

/// Literal fields without indexing (RFC 7541, 6.2.2).
fn headers(method: &str, path: &str, content_type: &str) -> Vec<u8> {
    let mut block = Vec::new();
    for field in [
        [":method", method],
        [":scheme", "http"],
        [":path", path],
        [":authority", "localhost"],
        ["content-type", content_type],
    ] {
        block.push(0);
        for text in field {
            block.push(u8::try_from(text.len()).expect("a short text"));
            block.extend(text.bytes());
        }
    }
    block
}

pub struct RawClient {
    socket: TcpStream,
    unsent: Vec<u8>,
    unparsed: Vec<u8>,
    next_stream: u32,
    send_window: usize,
    /// The server's limit on concurrent streams, or 0 until its settings have arrived.
    pub streams_max: usize,
    /// When each open call began, and whether it has got data.
    open: BTreeMap<u32, (Instant, bool)>,
    /// The duration of each call that completed with data.
    pub served: Vec<Duration>,
    /// The number of calls that completed without data.
    pub rejected: usize,
    pub pongs: usize,
    /// The error code of the last GOAWAY.
    pub goaway: Option<u32>,
}

impl RawClient {
    /// Connects with a stream window of zero, so the server cannot send response data until [`RawClient::open_windows`]
    /// is called.
    pub fn connect(address: SocketAddr) -> Self {
        let socket = TcpStream::connect(address).expect("a ready server");
        let moment = Some(Duration::from_millis(5));
        socket.set_read_timeout(moment).expect("an option");
        socket.set_write_timeout(moment).expect("an option");
        socket.set_nodelay(true).expect("an option");
        let mut client = Self {
            socket,
            unsent: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            unparsed: Vec::new(),
            next_stream: 1,
            send_window: 65_535,
            streams_max: 0,
            open: BTreeMap::new(),
            served: Vec::new(),
            rejected: 0,
            pongs: 0,
            goaway: None,
        };
        client.frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
        client.frame(WINDOW_UPDATE, 0, 0, &WIDE_WINDOW.to_be_bytes());
        client.run_until(|it| it.streams_max > 0);
        client
    }

    pub fn open_windows(&mut self) {
        self.set_windows(WIDE_WINDOW);
    }

    /// Lets the server send so many bytes on each stream.
    pub fn set_windows(&mut self, bytes: u32) {
        self.frame(
            SETTINGS,
            0,
            0,
            &[&[0, 4][..], &bytes.to_be_bytes()].concat(),
        );
    }

    pub fn open_calls(&self) -> usize {
        self.open.len()
    }

    pub fn can_start(&self, call: &RawCall) -> bool {
        self.open.len() < self.streams_max
            && call.body.as_ref().map_or(0, Vec::len) <= self.send_window
    }

    pub fn start(&mut self, call: &RawCall) {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.open.insert(stream, (Instant::now(), false));
        self.frame(HEADERS, END_HEADERS, stream, &call.headers);
        if let Some(body) = &call.body {
            self.send_window -= body.len();
            self.frame(DATA, END_STREAM, stream, body);
        }
    }

    /// Starts `count` calls, and returns once the server has read them.
    pub fn start_all(&mut self, call: &RawCall, count: usize) {
        for _ in 0..count {
            self.run_until(|it| it.can_start(call));
            self.start(call);
        }
        self.ping();
    }

    /// Queues a call and its reset, so that they are sent together.
    pub fn start_and_cancel(&mut self, call: &RawCall) {
        self.start(call);
        self.cancel_newest();
    }

    pub fn cancel_newest(&mut self) {
        let (stream, _) = self.open.pop_last().expect("an open call");
        self.frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]);
    }

    pub fn cancel_oldest(&mut self, count: usize) {
        for _ in 0..count {
            let (stream, _) = self.open.pop_first().expect("an open call");
            self.frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]);
        }
        self.ping();
    }

    pub fn ping(&mut self) {
        let before = self.pongs;
        self.frame(PING, 0, 0, &[0; 8]);
        self.run_until(|it| it.pongs > before);
    }

    pub fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = u16::try_from(payload.len()).expect("one frame");
        let [high, low] = length.to_be_bytes();
        self.unsent.extend([0, high, low, kind, flags]);
        self.unsent.extend(stream.to_be_bytes());
        self.unsent.extend_from_slice(payload);
    }

    #[track_caller]
    pub fn run_until(&mut self, done: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        while !done(self) {
            let (open, served, rejected) = (self.open.len(), self.served.len(), self.rejected);
            assert!(
                start.elapsed().as_secs() < 60,
                "{open} open, {served} served, {rejected} rejected"
            );
            self.exchange().expect("a live connection");
        }
    }

    /// Writes and reads once, waiting at most a few milliseconds for each.
    pub fn exchange(&mut self) -> io::Result<()> {
        self.write()?;
        let mut bytes = [0; 1 << 17];
        let count = unless_timed_out(self.socket.read(&mut bytes))?;
        let mut unparsed = std::mem::take(&mut self.unparsed);
        unparsed.extend_from_slice(&bytes[..count]);
        let mut rest = &unparsed[..];
        while let Some((head, after)) = rest.split_first_chunk::<9>()
            && let Some((payload, after)) = after.split_at_checked(number(&head[..3]) as usize)
        {
            self.handle(head[3], head[4], number(&head[5..]), payload);
            rest = after;
        }
        self.unparsed = rest.to_vec();
        Ok(())
    }

    pub fn write(&mut self) -> io::Result<()> {
        if !self.unsent.is_empty() {
            let count = unless_timed_out(self.socket.write(&self.unsent))?;
            self.unsent.drain(..count);
        }
        Ok(())
    }

    fn handle(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        match (kind, flags & ACK != 0) {
            (SETTINGS, false) => {
                let limit = payload.chunks(6).find(|it| it[1] == 3);
                self.streams_max = limit.map_or(usize::MAX, |it| number(&it[2..]) as usize);
                self.frame(SETTINGS, ACK, 0, &[]);
            }
            (PING, false) => self.frame(PING, ACK, 0, payload),
            (PING, true) => self.pongs += 1,
            (GOAWAY, _) => self.goaway = Some(number(&payload[4..8])),
            (WINDOW_UPDATE, _) if stream == 0 => self.send_window += number(payload) as usize,
            (DATA, _) if !payload.is_empty() => {
                self.open.entry(stream).and_modify(|it| it.1 = true);
                if let Ok(length @ 1024..) = u32::try_from(payload.len()) {
                    self.frame(WINDOW_UPDATE, 0, 0, &length.to_be_bytes());
                }
            }
            _ => {}
        }
        if kind == RST_STREAM || kind <= HEADERS && flags & END_STREAM != 0 {
            match self.open.remove(&stream) {
                Some((start, true)) => self.served.push(start.elapsed()),
                Some((_, false)) => self.rejected += 1,
                None => {}
            }
        }
    }
}

fn number(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |sum, it| sum << 8 | u32::from(*it))
}

fn unless_timed_out(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(it)
            if matches!(
                it.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
            ) =>
        {
            Ok(0)
        }
        other => other,
    }
}
