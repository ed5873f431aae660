//! A request, and its bytes in HTTP/1.1, in HTTP/2 or on a WebSocket. The framing is valid unless the input damages it.

use arbitrary::Arbitrary;
use metastore_server::methods::{METHODS, Method};

/// Headers that the server or its libraries read.
#[rustfmt::skip]
const NAMES: &[&str] = &[
    "authorization", "token", "grpc-timeout", "grpc-encoding", "grpc-accept-encoding", "grpc-status", "hasleader",
    "client-api-version", "metastore-max-bytes", "content-type", "content-length", "te", "host", "origin", "cookie",
    "expect", "connection", "upgrade", "sec-websocket-protocol",
];

/// Values that mean something in one of them.
#[rustfmt::skip]
const VALUES: &[&str] = &[
    "true", "gzip", "identity", "1n", "99999999H", "0", "1", "Bearer ", "Bearer,x", "token=x", "aaaaaaaaaaaaaaaa.1",
    "aaaaaaaaaaaaaaaa.18446744073709551615", "localhost", "[::1]:1", "http://localhost", "https://listed.example",
    "application/grpc", "trailers", "100-continue", "close",
];

/// Fields of JSON requests.
#[rustfmt::skip]
const FIELDS: &[&str] = &[
    "key", "range_end", "value", "lease", "limit", "revision", "sort_order", "sort_target", "prev_kv", "ignore_value",
    "compare", "success", "failure", "target", "request_put", "request_range", "request_txn", "create_request",
    "cancel_request", "progress_request", "start_revision", "watch_id", "filters", "ID", "TTL", "keys", "puts", "name",
    "password", "leader", "rev", "prefix", "after",
];

const PAGES: &[&str] = &[
    "/health?", "/readyz", "/livez/", "/metrics", "/version", "/console", "/v3/", "",
];
const VERBS: &[&str] = &["POST", "GET", "HEAD", "OPTIONS", "CONNECT"];

/// These would lock the fuzzer out of the member without auth, or make it connect to arbitrary addresses.
const DISRUPTIVE: &[&str] = &[
    "/AuthEnable",
    "/MemberAdd",
    "/MemberUpdate",
    "/Alarm",
    "/Drain",
];

#[derive(Debug, Arbitrary)]
pub(crate) struct Request {
    protocol: Protocol,
    method: u8,
    /// The verb, and the beginning and the end of the path, instead of those of the method.
    page: Option<(u8, u8, Vec<u8>)>,
    headers: Vec<Field>,
    body: Vec<Piece>,
    trailers: Vec<Field>,
    is_reset: bool,
    /// Offsets in the encoded request, each with the byte that is written there.
    damage: Option<Vec<(u16, u8)>>,
}

#[derive(Debug, Arbitrary, PartialEq)]
enum Protocol {
    Grpc,
    GatewayHttp1,
    GatewayHttp2,
    WebSocket,
}

#[derive(Debug, Arbitrary)]
struct Field {
    is_metadata: bool,
    name: Text,
    value: Text,
    /// Further fields with the same value, each with its number after the name.
    copies: Option<u8>,
}

#[derive(Debug, Arbitrary)]
enum Text {
    Listed(u8),
    Any(Vec<u8>),
}

#[derive(Debug, Arbitrary)]
enum Piece {
    /// A gRPC message with a correct length, and whether it claims to be compressed.
    Message(bool, Vec<u8>),
    Object(Vec<(u8, Json)>),
    Any(Vec<u8>),
}

#[derive(Debug, Arbitrary)]
enum Json {
    Number(i64),
    Bool(bool),
    /// One of a few keys.
    Key(u8),
    Text(String),
    List(Vec<Json>),
    Object(Vec<(u8, Json)>),
}

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

impl Request {
    /// Whether it surely calls none of the [`DISRUPTIVE`] methods.
    pub(crate) fn is_safe_without_auth(&self) -> bool {
        let is_disruptive = DISRUPTIVE.iter().any(|it| self.method().path.ends_with(it));
        self.page.is_none() && self.damage.is_none() && !is_disruptive
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = match self.protocol {
            Protocol::Grpc | Protocol::GatewayHttp2 => self.http2(),
            Protocol::GatewayHttp1 | Protocol::WebSocket => self.http1(),
        };
        for (offset, byte) in self.damage.iter().flatten() {
            let offset = usize::from(*offset) % bytes.len();
            bytes[offset] = *byte;
        }
        bytes
    }

    fn method(&self) -> &'static Method {
        &METHODS[usize::from(self.method) % METHODS.len()]
    }

    fn verb_and_path(&self) -> (&'static str, Vec<u8>) {
        let json_path = self.method().json_paths.first().unwrap_or(&"");
        let gateway = format!("/v3/{json_path}").into_bytes();
        match (&self.page, &self.protocol) {
            (Some((verb, page, rest)), _) => (
                pick(VERBS, *verb),
                [pick(PAGES, *page).as_bytes(), rest].concat(),
            ),
            (None, Protocol::Grpc) => ("POST", self.method().path.into()),
            (None, Protocol::WebSocket) => ("GET", gateway),
            (None, _) => ("POST", gateway),
        }
    }

    fn http1(&self) -> Vec<u8> {
        let lines = |list: &[Field]| {
            let lines = fields(list).into_iter();
            Vec::from_iter(
                lines.flat_map(|(name, value)| [&name, &b": "[..], &value, b"\r\n"].concat()),
            )
        };
        let is_websocket = self.protocol == Protocol::WebSocket;
        let framing: &[u8] = match is_websocket {
            true => b"upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: a2V5\r\n\r\n",
            false => b"connection: close\r\ntransfer-encoding: chunked\r\n\r\n",
        };
        let (verb, path) = self.verb_and_path();
        let mut bytes = [
            verb.as_bytes(),
            b" ",
            &path,
            b" HTTP/1.1\r\n",
            &lines(&self.headers),
            framing,
        ]
        .concat();
        for piece in self.body.iter().map(Piece::encode) {
            match is_websocket {
                // A binary message with a mask of zeros.
                true => bytes.extend(
                    [
                        &[0x82, 0xfe],
                        &piece.len().to_be_bytes()[6..],
                        &[0; 4],
                        &piece,
                    ]
                    .concat(),
                ),
                false => bytes.extend(
                    [format!("{:x}\r\n", piece.len()).as_bytes(), &piece, b"\r\n"].concat(),
                ),
            }
        }
        if !is_websocket && !self.is_reset {
            bytes.extend([&b"0\r\n"[..], &lines(&self.trailers), b"\r\n"].concat());
        }
        bytes
    }

    fn http2(&self) -> Vec<u8> {
        let [data, headers, reset, settings] = [0, 1, 3, 4];
        let [end_stream, end_headers] = [1, 4];
        let frame = |kind: u8, flags: u8, payload: &[u8]| {
            let stream = u8::from(kind != settings);
            [
                &payload.len().to_be_bytes()[5..],
                &[kind, flags, 0, 0, 0, stream],
                payload,
            ]
            .concat()
        };
        let (verb, path) = self.verb_and_path();
        let mut head: Fields = vec![
            (":method".into(), verb.into()),
            (":scheme".into(), "http".into()),
            (":path".into(), path),
        ];
        if self.protocol == Protocol::Grpc {
            head.push(("content-type".into(), "application/grpc".into()));
        }
        head.extend(fields(&self.headers));
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(settings, 0, &[]));
        bytes.extend(frame(headers, end_headers, &hpack(head)));
        for piece in &self.body {
            bytes.extend(frame(data, 0, &piece.encode()));
        }
        bytes.extend(match (self.is_reset, self.trailers.is_empty()) {
            (true, _) => frame(reset, 0, &[0, 0, 0, 8]),
            (false, true) => frame(data, end_stream, &[]),
            (false, false) => frame(
                headers,
                end_headers | end_stream,
                &hpack(fields(&self.trailers)),
            ),
        });
        bytes
    }
}

fn pick(list: &[&'static str], index: u8) -> &'static str {
    list[usize::from(index) % list.len()]
}

fn fields(list: &[Field]) -> Fields {
    let text = |text: &Text, listed| match text {
        Text::Listed(index) => pick(listed, *index).into(),
        Text::Any(bytes) => bytes.clone(),
    };
    let mut all = Fields::new();
    for field in list {
        let prefix = if field.is_metadata {
            "grpc-metadata-"
        } else {
            ""
        };
        let (name, value): (Vec<u8>, Vec<u8>) =
            (text(&field.name, NAMES), text(&field.value, VALUES));
        let copies = (0..field.copies.unwrap_or(0)).map(|number| number.to_string());
        for suffix in [String::new()].into_iter().chain(copies) {
            all.push((
                [prefix.as_bytes(), &name, suffix.as_bytes()].concat(),
                value.clone(),
            ));
        }
    }
    all
}

/// Literal fields without indexing (RFC 7541, section 6.2.2).
fn hpack(fields: Fields) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            block.push(text.len().min(127) as u8);
            if let Some(rest) = text.len().checked_sub(127) {
                prost::encoding::encode_varint(rest as u64, &mut block);
            }
            block.extend(text);
        }
    }
    block
}

impl Piece {
    fn encode(&self) -> Vec<u8> {
        match self {
            Self::Message(is_compressed, bytes) => [
                &[u8::from(*is_compressed)],
                &bytes.len().to_be_bytes()[4..],
                bytes,
            ]
            .concat(),
            Self::Object(fields) => object(fields).into(),
            Self::Any(bytes) => bytes.clone(),
        }
    }
}

fn object(fields: &[(u8, Json)]) -> String {
    let field =
        |(name, value): &(u8, Json)| format!("{:?}:{}", pick(FIELDS, *name), value.encode());
    format!("{{{}}}", Vec::from_iter(fields.iter().map(field)).join(","))
}

impl Json {
    fn encode(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Bool(value) => value.to_string(),
            Self::Key(index) => format!("{:?}", pick(&["AA==", "YQ==", "YS8x", "Yg=="], *index)),
            Self::Text(text) => format!("{text:?}"),
            Self::List(list) => format!(
                "[{}]",
                Vec::from_iter(list.iter().map(Self::encode)).join(",")
            ),
            Self::Object(fields) => object(fields),
        }
    }
}
