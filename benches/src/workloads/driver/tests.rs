//! Whole runs against a fake server: the measurement must agree with what the server did.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Plan, run, run_until};
use crate::client::http2::frame::{self, Kind};
use crate::client::session::Target;
use crate::client::status::Failure;
use crate::measurement::Measurement;
use crate::workloads::kv::{KeySpace, RequestKind, Workload};
use crate::workloads::schedule::Until;

/// The server's response to each request. Requests are counted from 0 on every connection.
type Behaviour = fn(request: u32, stream: u32) -> Vec<u8>;

/// Serves any number of connections until the test ends.
fn serve(behaviour: Behaviour) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            std::thread::spawn(move || serve_connection(socket, behaviour));
        }
    });
    endpoint
}

/// Answers requests until the client closes the connection, or until the behaviour returns nothing.
fn serve_connection(mut socket: TcpStream, behaviour: Behaviour) {
    let mut bytes = vec![0; PREFACE_BYTES];
    socket
        .read_exact(&mut bytes)
        .expect("the client sends the preface");
    let mut settings = Vec::new();
    frame::push_header(&mut settings, 0, Kind::Settings, 0, 0);
    socket.write_all(&settings).expect("the client reads");
    bytes.clear();
    let mut requests = 0;
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = socket.read(&mut buffer) {
        bytes.extend_from_slice(&buffer[..length]);
        let mut responses = Vec::new();
        let mut used = 0;
        while let Some((frame, length)) =
            frame::split(&bytes[used..]).expect("the client writes good frames")
        {
            used += length;
            if frame.kind == Some(Kind::Data) {
                let response = behaviour(requests, frame.stream);
                if response.is_empty() {
                    return;
                }
                let length = u32::try_from(frame.payload.len()).expect("a frame is small");
                frame::push_window_update(&mut responses, 0, length);
                responses.extend(response);
                requests += 1;
            }
        }
        bytes.drain(..used);
        if socket.write_all(&responses).is_err() {
            return;
        }
    }
}

fn success(stream: u32) -> Vec<u8> {
    let mut response = Vec::new();
    push(
        &mut response,
        Kind::Headers,
        frame::END_HEADERS,
        stream,
        &[0x88],
    );
    push(&mut response, Kind::Data, 0, stream, &[0; 5]);
    push(
        &mut response,
        Kind::Headers,
        frame::END_HEADERS | frame::END_STREAM,
        stream,
        b"\x00\x0bgrpc-status\x010",
    );
    response
}

fn error(stream: u32) -> Vec<u8> {
    let mut response = Vec::new();
    let block = b"\x88\x00\x0bgrpc-status\x019\x00\x0cgrpc-message\x02no";
    push(
        &mut response,
        Kind::Headers,
        frame::END_HEADERS | frame::END_STREAM,
        stream,
        block,
    );
    response
}

fn push(response: &mut Vec<u8>, kind: Kind, flags: u8, stream: u32, payload: &[u8]) {
    frame::push_header(response, payload.len(), kind, flags, stream);
    response.extend_from_slice(payload);
}

fn plan(endpoint: SocketAddr) -> Plan {
    let target = Target {
        endpoint,
        server_pid: None,
        timeout: Duration::from_secs(10),
    };
    Plan {
        connections: 3,
        clients: 10,
        until: Until::Total(1000),
        ..Plan::at(target)
    }
}

fn puts() -> Workload {
    let space = KeySpace {
        key_bytes: 8,
        value_bytes: 10,
        keys: 100,
        sequential: false,
        seed: 1,
    };
    Workload::new("localhost", RequestKind::Put, space).expect("a good workload")
}

fn measured(plan: &Plan) -> Measurement {
    run(plan, &mut puts()).expect("the server is there")
}

fn failures(measurement: Measurement) -> Vec<(Failure, u64)> {
    measurement.failures.into_iter().collect()
}

#[test]
fn every_request_of_a_total_completes_once() {
    let measurement = measured(&plan(serve(|_, stream| success(stream))));
    assert_eq!(
        (
            measurement.succeeded,
            measurement.failed(),
            measurement.missed
        ),
        (1000, 0, 0)
    );
    assert_eq!(measurement.response_bytes, 5000);
}

#[test]
fn failed_requests_are_counted_by_code_and_message() {
    let odd_fail: Behaviour = |request, stream| {
        if request % 2 == 1 {
            error(stream)
        } else {
            success(stream)
        }
    };
    let measurement = measured(&Plan {
        connections: 1,
        ..plan(serve(odd_fail))
    });
    assert_eq!(measurement.succeeded, 500);
    assert_eq!(
        failures(measurement),
        [(
            Failure::Status {
                code: 9,
                message: "no".into()
            },
            500
        )]
    );
}

#[test]
fn failures_of_the_warm_up_are_reported() {
    let first_fails: Behaviour = |request, stream| {
        if request == 0 {
            error(stream)
        } else {
            success(stream)
        }
    };
    let warm = Plan {
        connections: 1,
        warmup: Duration::from_millis(20),
        ..plan(serve(first_fails))
    };
    let measurement = measured(&warm);
    assert_eq!(measurement.succeeded, 1000);
    assert_eq!(
        failures(measurement),
        [(
            Failure::Status {
                code: 9,
                message: "no".into()
            },
            1
        )]
    );
}

#[test]
fn requests_on_a_lost_connection_fail_and_the_run_ends() {
    let measurement = measured(&plan(serve(|request, stream| {
        if request < 20 {
            success(stream)
        } else {
            Vec::new()
        }
    })));
    // Responses may be lost with the connection when it is reset.
    let (succeeded, failed) = (measurement.succeeded, measurement.failed());
    assert!(
        succeeded <= 60 && (3..=10).contains(&failed),
        "{succeeded} succeeded, {:?}",
        measurement.failures
    );
    let failures = failures(measurement);
    assert!(
        failures
            .iter()
            .all(|(failure, _)| matches!(failure, Failure::ConnectionLost(_))),
        "{failures:?}"
    );
}

#[test]
fn a_run_fails_when_the_server_accepts_no_more_requests() {
    let shutting_down: Behaviour = |request, stream| {
        let mut response = success(stream);
        if request == 9 {
            push(
                &mut response,
                Kind::GoAway,
                0,
                0,
                b"\x7f\xff\xff\xff\0\0\0\0",
            );
        }
        response
    };
    let measurement = measured(&Plan {
        connections: 1,
        clients: 1,
        ..plan(serve(shutting_down))
    });
    assert_eq!(measurement.succeeded, 10);
    assert_eq!(measurement.failed(), 1);
}

#[test]
fn a_run_fails_when_the_server_does_not_respond() {
    let silent: Behaviour = |_, _| {
        let mut settings = Vec::new();
        frame::push_header(&mut settings, 0, Kind::Settings, frame::ACK, 0);
        settings
    };
    let measurement = measured(&Plan {
        timeout: Duration::from_secs(1),
        ..plan(serve(silent))
    });
    assert_eq!(failures(measurement), [(Failure::NoResponse, 10)]);
}

#[test]
fn a_stall_adds_to_the_latency_of_every_request_that_was_due_in_it() {
    let stalling: Behaviour = |request, stream| {
        if request == 50 {
            std::thread::sleep(Duration::from_millis(200));
        }
        success(stream)
    };
    let open_loop = Plan {
        connections: 1,
        clients: 1,
        rate: Some(1000.0),
        ..plan(serve(stalling))
    };
    let measurement = measured(&Plan {
        until: Until::Total(500),
        ..open_loop
    });
    assert_eq!(measurement.succeeded, 500);
    // 200 of 500 requests were due during the stall, so a quarter of all requests waited more than 50 ms. If latency
    // counted from the time of sending, only one request would look slow.
    assert!(measurement.latency.quantile(0.75) > Duration::from_millis(50));
    assert!(measurement.latency.max() >= Duration::from_millis(200));
}

#[test]
fn connections_are_distributed_over_all_endpoints() {
    let good = serve(|_, stream| success(stream));
    let bad = serve(|_, stream| error(stream));
    let measurement = measured(&Plan {
        endpoints: vec![bad, good],
        connections: 4,
        clients: 4,
        until: Until::Total(4),
        ..plan(good)
    });
    // Each connection gets one request, and every second connection goes to the server that returns errors.
    assert_eq!((measurement.succeeded, measurement.failed()), (2, 2));
}

#[test]
fn an_endless_run_stops_on_request() {
    static STOP: AtomicBool = AtomicBool::new(false);
    let stopping: Behaviour = |request, stream| {
        STOP.fetch_or(request == 20, Ordering::Relaxed);
        success(stream)
    };
    let endless = Plan {
        rate: Some(1000.0),
        until: Until::Total(u64::MAX),
        ..plan(serve(stopping))
    };
    let tally = run_until(&endless, &mut puts(), &STOP).expect("the server is there");
    let timeline = tally.timeline.expect("such a run keeps its timeline");
    assert!(tally.failures.is_empty() && tally.succeeded >= 20);
    assert_eq!(timeline.len() as u64, tally.succeeded);
    assert!(timeline.is_sorted_by_key(|(time, _)| *time));
}

const PREFACE_BYTES: usize = 24;
