//! The frames that a connection sends, and how it handles responses that are split anywhere.

use super::{Completion, Connection, Receiver, WINDOW_BYTES_DEFAULT, WINDOW_BYTES_MAX};
use crate::client::http2::frame::{self, Kind};
use crate::client::status::Failure;

const OK_HEADERS: &[u8] = &[0x88];
const OK_TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";
const HEADERS_AND_END: u8 = frame::END_HEADERS | frame::END_STREAM;

/// A connection that has received `settings` and has nothing left to send.
fn connected(settings: &[(u16, u32)]) -> Connection {
    let mut connection = Connection::new(WINDOW_BYTES_MAX);
    assert!(!connection.ready());
    let payload: Vec<u8> = settings
        .iter()
        .flat_map(|(id, value)| [&id.to_be_bytes()[..], &value.to_be_bytes()[..]].concat())
        .collect();
    let mut bytes = Vec::new();
    push(&mut bytes, Kind::Settings, 0, 0, &payload);
    assert!(receive(&mut connection, &bytes).is_empty());
    assert!(connection.ready());
    connection.wrote(connection.outbound().len());
    connection
}

fn push(bytes: &mut Vec<u8>, kind: Kind, flags: u8, stream: u32, payload: &[u8]) {
    frame::push_header(bytes, payload.len(), kind, flags, stream);
    bytes.extend_from_slice(payload);
}

fn push_response(bytes: &mut Vec<u8>, stream: u32, trailers: &[u8]) {
    push(bytes, Kind::Headers, frame::END_HEADERS, stream, OK_HEADERS);
    push(bytes, Kind::Data, 0, stream, b"\0\0\0\0\x02ok");
    push(bytes, Kind::Headers, HEADERS_AND_END, stream, trailers);
}

fn receive(connection: &mut Connection, bytes: &[u8]) -> Vec<Completion> {
    let mut completions = Vec::new();
    connection
        .receive(bytes, &mut completions)
        .expect("the test server keeps the protocol");
    completions
}

/// The outbound frames: type, flags, stream and payload length.
fn sent(connection: &mut Connection) -> Vec<(Kind, u8, u32, usize)> {
    let mut bytes = connection.outbound();
    let mut frames = Vec::new();
    while let Some((frame, length)) = frame::split(bytes).expect("the client writes good frames") {
        frames.push((
            frame.kind.expect("a known kind"),
            frame.flags,
            frame.stream,
            frame.payload.len(),
        ));
        bytes = &bytes[length..];
    }
    assert!(bytes.is_empty(), "the client writes whole frames");
    connection.wrote(connection.outbound().len());
    frames
}

#[test]
fn the_preface_is_followed_by_settings_and_a_large_window() {
    let connection = Connection::new(WINDOW_BYTES_MAX);
    let rest = connection
        .outbound()
        .strip_prefix(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .expect("the preface is first");
    let (settings, length) = frame::split(rest).expect("a frame").expect("a whole frame");
    assert_eq!(settings.kind, Some(Kind::Settings));
    assert_eq!(
        settings.payload,
        [0, 2, 0, 0, 0, 0, 0, 4, 0x7f, 0xff, 0xff, 0xff]
    );
    let (window, _) = frame::split(&rest[length..])
        .expect("a frame")
        .expect("a whole frame");
    assert_eq!((window.kind, window.stream), (Some(Kind::WindowUpdate), 0));
    assert_eq!(window.number(0), Ok((1 << 31) - 1 - 65_535));
}

#[test]
fn a_request_is_one_headers_and_one_data_frame() {
    let mut connection = connected(&[]);
    connection.request(b"hh", b"body", 5);
    connection.request(b"hh", b"body", 6);
    assert_eq!(
        sent(&mut connection),
        [
            (Kind::Headers, frame::END_HEADERS, 1, 2),
            (Kind::Data, frame::END_STREAM, 1, 4),
            (Kind::Headers, frame::END_HEADERS, 3, 2),
            (Kind::Data, frame::END_STREAM, 3, 4),
        ]
    );
}

#[test]
fn responses_are_parsed_wherever_the_bytes_are_split() {
    let mut bytes = Vec::new();
    push_response(&mut bytes, 1, OK_TRAILERS);
    push(&mut bytes, Kind::Ping, 0, 0, b"12345678");
    push_response(
        &mut bytes,
        3,
        b"\x00\x0bgrpc-status\x0214\x00\x0cgrpc-message\x04lost",
    );
    let lost = Failure::Status {
        code: 14,
        message: "lost".into(),
    };
    let expect = [
        Completion {
            tag: 7,
            data_bytes: 7,
            outcome: Ok(()),
        },
        Completion {
            tag: 8,
            data_bytes: 7,
            outcome: Err(lost),
        },
    ];
    for cut in 0..bytes.len() {
        let mut connection = connected(&[]);
        connection.request(b"h", b"b", 7);
        connection.request(b"h", b"b", 8);
        sent(&mut connection);
        let mut completions = receive(&mut connection, &bytes[..cut]);
        completions.extend(receive(&mut connection, &bytes[cut..]));
        assert_eq!(completions, expect, "cut after {cut} bytes");
        assert_eq!(sent(&mut connection), [(Kind::Ping, frame::ACK, 0, 8)]);
    }
}

#[test]
fn responses_are_parsed_byte_by_byte() {
    let mut bytes = Vec::new();
    push_response(&mut bytes, 1, OK_TRAILERS);
    let mut connection = connected(&[]);
    connection.request(b"h", b"b", 1);
    let completions: Vec<Completion> = bytes
        .iter()
        .flat_map(|byte| receive(&mut connection, &[*byte]))
        .collect();
    assert_eq!(
        completions,
        [Completion {
            tag: 1,
            data_bytes: 7,
            outcome: Ok(())
        }]
    );
}

#[test]
fn trailers_in_two_frames_are_one_header_block() {
    let mut bytes = Vec::new();
    push(&mut bytes, Kind::Headers, frame::END_HEADERS, 1, OK_HEADERS);
    push(&mut bytes, Kind::Data, 0, 1, b"\0\0\0\0\0");
    push(
        &mut bytes,
        Kind::Headers,
        frame::END_STREAM,
        1,
        &OK_TRAILERS[..6],
    );
    push(
        &mut bytes,
        Kind::Continuation,
        frame::END_HEADERS,
        1,
        &OK_TRAILERS[6..],
    );
    let mut connection = connected(&[]);
    connection.request(b"h", b"b", 1);
    assert_eq!(
        receive(&mut connection, &bytes),
        [Completion {
            tag: 1,
            data_bytes: 5,
            outcome: Ok(())
        }]
    );
}

#[test]
fn a_body_larger_than_the_windows_waits_for_window_updates() {
    let mut connection = connected(&[(frame::INITIAL_WINDOW_SIZE, 20_000)]);
    connection.request(b"h", &[0; 30_000], 1);
    connection.request(b"h", b"small", 2);
    let expect = [
        (Kind::Headers, frame::END_HEADERS, 1, 1),
        (Kind::Data, 0, 1, 16_384),
        (Kind::Data, 0, 1, 3_616),
        (Kind::Headers, frame::END_HEADERS, 3, 1),
        (Kind::Data, frame::END_STREAM, 3, 5),
    ];
    assert_eq!(sent(&mut connection), expect);
    let mut update = Vec::new();
    frame::push_window_update(&mut update, 1, 10_000);
    receive(&mut connection, &update);
    assert_eq!(
        sent(&mut connection),
        [(Kind::Data, frame::END_STREAM, 1, 10_000)]
    );
}

#[test]
fn requests_above_the_stream_limit_wait_for_completions() {
    let mut connection = connected(&[(frame::MAX_CONCURRENT_STREAMS, 1)]);
    connection.request(b"h", b"b", 1);
    connection.request(b"h", b"b", 2);
    assert_eq!(sent(&mut connection).len(), 2);
    let mut bytes = Vec::new();
    push_response(&mut bytes, 1, OK_TRAILERS);
    assert_eq!(receive(&mut connection, &bytes).len(), 1);
    assert_eq!(
        sent(&mut connection)[0],
        (Kind::Headers, frame::END_HEADERS, 3, 1)
    );
}

#[test]
fn a_reset_fails_an_open_stream_and_does_nothing_to_a_completed_one() {
    let mut connection = connected(&[]);
    connection.request(b"h", b"b", 1);
    let mut reset = Vec::new();
    push(&mut reset, Kind::ResetStream, 0, 1, &8_u32.to_be_bytes());
    let failure = Err(Failure::Reset { code: 8 });
    assert_eq!(
        receive(&mut connection, &reset),
        [Completion {
            tag: 1,
            data_bytes: 0,
            outcome: failure
        }]
    );
    assert!(receive(&mut connection, &reset).is_empty());
}

#[test]
fn a_goaway_fails_only_requests_after_its_last_stream() {
    let mut connection = connected(&[]);
    connection.request(b"h", b"b", 1);
    connection.request(b"h", b"b", 2);
    let mut bytes = Vec::new();
    push(
        &mut bytes,
        Kind::GoAway,
        0,
        0,
        b"\0\0\0\x01\0\0\0\x0bcalm down",
    );
    let completions = receive(&mut connection, &bytes);
    let failure = Failure::GoAway {
        code: 11,
        reason: "calm down".into(),
    };
    assert_eq!(
        completions,
        [Completion {
            tag: 2,
            data_bytes: 0,
            outcome: Err(failure)
        }]
    );
    assert!(!connection.accepts());
    let mut bytes = Vec::new();
    push_response(&mut bytes, 1, OK_TRAILERS);
    assert_eq!(
        receive(&mut connection, &bytes),
        [Completion {
            tag: 1,
            data_bytes: 7,
            outcome: Ok(())
        }]
    );
}

#[test]
fn a_lost_connection_fails_every_open_request_once() {
    let mut connection = connected(&[(frame::MAX_CONCURRENT_STREAMS, 1)]);
    connection.request(b"h", b"b", 1);
    connection.request(b"h", b"b", 2);
    let mut completions = Vec::new();
    connection.close("reset by peer", &mut completions);
    connection.close("reset by peer", &mut completions);
    let failure = || Err(Failure::ConnectionLost("reset by peer".into()));
    assert_eq!(
        completions,
        [
            Completion {
                tag: 1,
                data_bytes: 0,
                outcome: failure()
            },
            Completion {
                tag: 2,
                data_bytes: 0,
                outcome: failure()
            }
        ]
    );
}

/// The messages and completions that a receiver got, in order.
#[derive(Debug, Default, PartialEq)]
struct Received(Vec<Item>);

#[derive(Debug, PartialEq)]
enum Item {
    Message(u64, Vec<u8>),
    End(u64, Result<(), Failure>),
}

impl Receiver for Received {
    fn completed(&mut self, completion: Completion) {
        self.0.push(Item::End(completion.tag, completion.outcome));
    }

    fn message(&mut self, tag: u64, message: &[u8]) {
        self.0.push(Item::Message(tag, message.to_vec()));
    }
}

#[test]
fn a_stream_sends_messages_until_it_ends() {
    let mut connection = connected(&[]);
    let stream = connection.open_stream(b"hh", 5).expect("a stream is free");
    connection.send(stream, b"one");
    connection.send(stream, b"more");
    let expect = [
        (Kind::Headers, frame::END_HEADERS, 1, 2),
        (Kind::Data, 0, 1, 3),
        (Kind::Data, 0, 1, 4),
    ];
    assert_eq!(sent(&mut connection), expect);
    let mut bytes = Vec::new();
    push_response(&mut bytes, 1, OK_TRAILERS);
    let mut received = Received::default();
    connection
        .receive(&bytes, &mut received)
        .expect("the test server keeps the protocol");
    let expect = [Item::Message(5, b"ok".to_vec()), Item::End(5, Ok(()))];
    assert_eq!(received.0, expect);
    connection.send(stream, b"late");
    assert!(sent(&mut connection).is_empty());
}

#[test]
fn messages_are_complete_wherever_frames_and_bytes_are_split() {
    let messages = b"\0\0\0\0\x03abc\0\0\0\0\x00\0\0\0\0\x02de";
    for frame_cut in 0..=messages.len() {
        let mut bytes = Vec::new();
        push(&mut bytes, Kind::Headers, frame::END_HEADERS, 1, OK_HEADERS);
        push(&mut bytes, Kind::Data, 0, 1, &messages[..frame_cut]);
        push(&mut bytes, Kind::Data, 0, 1, &messages[frame_cut..]);
        for cut in 0..bytes.len() {
            let mut connection = connected(&[]);
            connection.open_stream(b"h", 1).expect("a stream is free");
            let mut received = Received::default();
            for part in [&bytes[..cut], &bytes[cut..]] {
                connection
                    .receive(part, &mut received)
                    .expect("the test server keeps the protocol");
            }
            let expect = [&b"abc"[..], b"", b"de"].map(|text| Item::Message(1, text.to_vec()));
            assert_eq!(
                received.0, expect,
                "frames cut at {frame_cut}, bytes at {cut}"
            );
        }
    }
}

#[test]
fn a_fetch_gets_the_message_and_then_the_completion() {
    let mut connection = connected(&[]);
    connection.fetch(b"h", b"b", 9);
    assert_eq!(
        sent(&mut connection)[1],
        (Kind::Data, frame::END_STREAM, 1, 1)
    );
    let mut bytes = Vec::new();
    push_response(&mut bytes, 1, OK_TRAILERS);
    let mut received = Received::default();
    connection
        .receive(&bytes, &mut received)
        .expect("the test server keeps the protocol");
    let expect = [Item::Message(9, b"ok".to_vec()), Item::End(9, Ok(()))];
    assert_eq!(received.0, expect);
}

#[test]
fn a_compressed_message_is_a_protocol_error() {
    let mut connection = connected(&[]);
    connection.open_stream(b"h", 1).expect("a stream is free");
    let mut bytes = Vec::new();
    push(&mut bytes, Kind::Data, 0, 1, b"\x01\0\0\0\x01a");
    let outcome = connection.receive(&bytes, &mut Received::default());
    assert!(outcome.is_err_and(|error| error.0.contains("compressed")));
}

#[test]
fn a_small_window_is_announced_and_released_in_halves() {
    let mut connection = Connection::new(WINDOW_BYTES_DEFAULT);
    let mut bytes = Vec::new();
    push(&mut bytes, Kind::Settings, 0, 0, &[]);
    assert!(receive(&mut connection, &bytes).is_empty());
    let rest = connection.outbound()[24..].to_vec();
    let (settings, _) = frame::split(&rest)
        .expect("a frame")
        .expect("a whole frame");
    assert_eq!(settings.payload, [0, 2, 0, 0, 0, 0, 0, 4, 0, 0, 0xff, 0xff]);
    connection.wrote(connection.outbound().len());
    connection.request(b"h", b"b", 1);
    sent(&mut connection);
    for expect in [0, 0, 2] {
        let mut bytes = Vec::new();
        push(&mut bytes, Kind::Data, 0, 1, &[0; 12_000]);
        assert!(receive(&mut connection, &bytes).is_empty());
        let updates = sent(&mut connection);
        assert_eq!(updates.len(), expect, "{updates:?}");
    }
}

#[test]
fn no_stream_is_opened_above_the_stream_limit() {
    let mut connection = connected(&[(frame::MAX_CONCURRENT_STREAMS, 1)]);
    assert_eq!(connection.open_stream(b"h", 1), Some(1));
    assert_eq!(connection.open_stream(b"h", 2), None);
}
