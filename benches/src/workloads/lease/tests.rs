//! Renewals against a fake server, with correct and with wrong responses.

use std::net::SocketAddr;
use std::time::Duration;

use metastore_proto::etcdserverpb::LeaseKeepAliveResponse;
use prost::Message as _;

use super::{Plan, Renewals, keep_alive};
use crate::client::fake_server::serve;
use crate::client::fake_server::store::Store;
use crate::client::session::Target;
use crate::measurement::Measurement;
use crate::workloads::schedule::Until;

fn renewed(endpoint: SocketAddr) -> Measurement {
    let plan = Plan {
        target: Target {
            endpoint,
            server_pid: None,
            timeout: Duration::from_millis(500),
        },
        renewals: Renewals {
            clients: 5,
            connections: 2,
            leases: 3,
            ttl_seconds: 60,
        },
        rate: None,
        until: Until::Total(100),
        warmup: Duration::from_millis(10),
    };
    keep_alive(&plan).expect("the server is there")
}

type Tamper = fn(&mut LeaseKeepAliveResponse);

/// A server whose renewal responses are changed by `tamper`.
fn tampered(tamper: Tamper) -> SocketAddr {
    let mut store = Store::default();
    serve(move |call| {
        let mut responses = store.respond(call);
        if call.path.ends_with("/LeaseKeepAlive") {
            let message = &mut responses[0].message;
            let mut response =
                LeaseKeepAliveResponse::decode(message.as_slice()).expect("a renewal");
            tamper(&mut response);
            *message = response.encode_to_vec();
        }
        responses
    })
}

#[test]
fn every_renewal_gets_a_response_on_its_stream() {
    let measurement = renewed(tampered(|_| {}));
    assert!(
        measurement.failures.is_empty(),
        "{:?}",
        measurement.failures
    );
    assert_eq!(measurement.succeeded, 100);
}

#[test]
fn a_renewal_of_another_or_an_expired_lease_is_an_error() {
    let tampers: [(Tamper, &str); 2] = [
        (|response| response.id += 1, "another lease"),
        (|response| response.ttl = 0, "is gone"),
    ];
    for (tamper, expect) in tampers {
        let failures = renewed(tampered(tamper)).failures;
        let failures: Vec<String> = failures.keys().map(ToString::to_string).collect();
        assert!(
            failures.iter().any(|it| it.contains(expect)),
            "{failures:?}"
        );
    }
}
