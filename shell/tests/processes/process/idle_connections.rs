//! Timeouts of connections without requests.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use metastore_test_support::server_process::ServerProcess;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// An empty settings frame.
const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

/// The start of a headers frame of a hundred bytes.
const PART_OF_HEADERS: &[u8] = &[0, 0, 100, 1, 4, 0, 0, 0, 1, 0x82];

/// More than the timeout of a connection without a request, for busy machines.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Longer than the default idle timeout of HTTP servers.
const IDLE_TIME: Duration = Duration::from_secs(33);

fn send(address: SocketAddr, bytes: &[&[u8]]) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("a ready server");
    stream.write_all(&bytes.concat()).expect("a request");
    stream
}

/// Whether the server closes the connection within this time. Reads and ignores what it sends.
fn is_closed(stream: &mut TcpStream, within: Duration) -> bool {
    let deadline = Instant::now() + within;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let time = left.max(Duration::from_millis(1));
        stream.set_read_timeout(Some(time)).expect("a socket");
        match stream.read(&mut [0; 1024]) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
            Err(_) => return true,
        }
    }
}

fn get_health(stream: &mut TcpStream) {
    let sent = stream.write_all(b"GET /health HTTP/1.1\r\nHost: m\r\n\r\n");
    sent.expect("the connection is there");
    let mut response = Vec::new();
    while !response.ends_with(b"}") {
        let mut bytes = [0; 1024];
        let length = stream.read(&mut bytes).expect("a response");
        assert_ne!(length, 0, "it was closed");
        response.extend(&bytes[..length]);
    }
    assert!(response.starts_with(b"HTTP/1.1 200"));
}

#[test]
fn connections_without_a_request_are_closed_and_idle_clients_are_not() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    let (client, peer) = (server.client_address(), server.peer_address());
    let partial_requests: [(SocketAddr, &[&[u8]]); 8] = [
        (client, &[]),
        (client, &[&PREFACE[..10]]),
        (client, &[PREFACE]),
        (client, &[b"GET /health HTTP/1.1\r\nHost:"]),
        (peer, &[]),
        (peer, &[&PREFACE[..10]]),
        (peer, &[PREFACE, SETTINGS]),
        (peer, &[PREFACE, SETTINGS, PART_OF_HEADERS]),
    ];
    let mut without_request = partial_requests.map(|(address, bytes)| send(address, bytes));
    let mut idle_client = send(client, &[]);
    get_health(&mut idle_client);
    let mut connected = send(client, &[PREFACE, SETTINGS]);
    let start = Instant::now();
    for (stream, (address, bytes)) in without_request.iter_mut().zip(partial_requests) {
        let left = TIMEOUT.saturating_sub(start.elapsed());
        assert!(is_closed(stream, left), "{address}: {bytes:?}");
    }
    thread::sleep(IDLE_TIME.saturating_sub(start.elapsed()));
    get_health(&mut idle_client);
    assert!(!is_closed(&mut connected, Duration::from_millis(100)));
}
