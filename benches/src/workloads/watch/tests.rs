//! Whole runs against a fake server, with correct and with wrong events.

use std::net::SocketAddr;
use std::time::Duration;

use super::{Config, Plan, create, deliver, slow};
use crate::client::fake_server::store::Store;
use crate::client::fake_server::{Call, Response, serve};
use crate::client::session::Target;
use crate::measurement::Measurement;
use crate::workloads::schedule::Until;

const CONFIG: Config = Config {
    watchers: 12,
    streams: 4,
    connections: 2,
    keys: 3,
    creating: 2,
    ..Config::THOUSAND
};

fn plan(endpoint: SocketAddr, config: Config, until: Until) -> Plan {
    Plan {
        target: Target {
            endpoint,
            server_pid: None,
            timeout: Duration::from_millis(500),
        },
        config,
        key_bytes: 4,
        value_bytes: 20,
        seed: 1,
        until,
        warmup: Duration::from_millis(20),
    }
}

fn honest() -> SocketAddr {
    let mut store = Store::default();
    serve(move |call| store.respond(call))
}

/// A server whose responses to puts are changed by `tamper`, which gets the number of the put.
fn tampered(mut tamper: impl FnMut(u64, &mut Vec<Response>) + Send + 'static) -> SocketAddr {
    let (mut store, mut puts) = (Store::default(), 0);
    serve(move |call: &Call<'_>| {
        let mut responses = store.respond(call);
        if call.path.ends_with("/Put") {
            tamper(puts, &mut responses);
            puts += 1;
        }
        responses
    })
}

/// Each put has four watchers. On a busy machine the last puts may be due too late to be sent.
fn delivered_but_for_missed(measurement: &Measurement, due: u64) {
    assert!(measurement.missed < due / 2);
    assert_eq!(measurement.succeeded, 4 * (due - measurement.missed));
}

fn failures(measurement: &Measurement) -> String {
    let failures = measurement.failures.keys().map(ToString::to_string);
    failures.collect::<Vec<_>>().join("; ")
}

#[test]
fn every_event_is_counted_on_every_watcher() {
    let plan = plan(honest(), CONFIG, Until::Total(100));
    let measurement = deliver(&plan).expect("the server is there");
    assert_eq!(failures(&measurement), "");
    // Twelve watchers share three keys, so each put has four watchers.
    assert_eq!(measurement.succeeded, 400);
    assert_eq!(measurement.latency.count(), 400);
}

#[test]
fn watchers_on_ranges_receive_the_puts_of_all_their_keys() {
    let config = Config {
        ranges: 1.0,
        range_keys: 3,
        ..CONFIG
    };
    let plan = plan(honest(), config, Until::Total(50));
    let measurement = deliver(&plan).expect("the server is there");
    assert_eq!(failures(&measurement), "");
    // Key 0 has four watchers, key 1 eight, key 2 all twelve.
    assert!((200..=600).contains(&measurement.succeeded));
    assert_eq!(measurement.succeeded % 4, 0);
}

#[test]
fn puts_at_a_rate_are_as_many_as_were_due() {
    let config = Config {
        rate: Some(1000.0),
        in_flight: 1000,
        ..CONFIG
    };
    let until = Until::Elapsed(Duration::from_secs(1));
    let measurement = deliver(&plan(honest(), config, until)).expect("the server is there");
    assert_eq!(failures(&measurement), "");
    delivered_but_for_missed(&measurement, 1000);
}

#[test]
fn a_lost_event_is_reported() {
    let endpoint = tampered(|put, responses| {
        if put == 5 {
            responses.remove(0);
        }
    });
    let config = Config {
        keys: 1,
        ranges: 1.0,
        range_keys: 2,
        ..CONFIG
    };
    let mut plan = plan(endpoint, config, Until::Total(20));
    plan.warmup = Duration::ZERO;
    let failures = failures(&deliver(&plan).expect("the server is there"));
    let expect = "no response in time; wrong: 1 watchers without exactly the events of their puts";
    assert_eq!(failures, expect);
}

#[test]
fn events_in_the_wrong_order_are_reported() {
    let mut kept = Vec::new();
    let endpoint = tampered(move |put, responses| match put {
        5 => kept.push(responses.remove(0)),
        6 => responses.append(&mut kept),
        _ => {}
    });
    let config = Config { keys: 1, ..CONFIG };
    let failures =
        failures(&deliver(&plan(endpoint, config, Until::Total(20))).expect("the server is there"));
    assert!(failures.contains("predecessor is missing"), "{failures}");
}

#[test]
fn a_duplicate_event_is_reported() {
    let endpoint = tampered(|put, responses| {
        if put == 5 {
            let again = responses[0].clone();
            responses.insert(0, again);
        }
    });
    let plan = plan(endpoint, CONFIG, Until::Total(20));
    let failures = failures(&deliver(&plan).expect("the server is there"));
    assert!(failures.contains("out of order, or twice"), "{failures}");
}

#[test]
fn created_watchers_are_counted_and_idle_ones_work() {
    let config = Config {
        watchers: 30,
        keys: 0,
        rate: Some(1000.0),
        ..CONFIG
    };
    let until = Until::Elapsed(Duration::from_millis(50));
    let plan = plan(honest(), config, until);
    let created = create(&plan, false).expect("the server is there");
    assert_eq!((failures(&created).as_str(), created.succeeded), ("", 30));
    assert!(created.metrics.is_empty());
}

#[test]
fn slow_watchers_catch_up_when_they_read_again() {
    let config = Config {
        slow: 12,
        rate: Some(500.0),
        in_flight: 1000,
        ..CONFIG
    };
    let until = Until::Elapsed(Duration::from_secs(1));
    let measurement = slow(&plan(honest(), config, until)).expect("the server is there");
    assert_eq!(failures(&measurement), "");
    delivered_but_for_missed(&measurement, 500);
    let delay = measurement
        .metrics
        .iter()
        .find(|metric| metric.name == "slow ones' longest delay");
    assert!(delay.is_some_and(|delay| delay.value >= 950.0), "{delay:?}");
}

#[test]
fn invalid_configs_are_rejected() {
    let refused = |config| deliver(&plan(honest(), config, Until::Total(1))).is_err();
    assert!(refused(Config {
        streams: 0,
        ..CONFIG
    }));
    assert!(refused(Config {
        ranges: 1.5,
        ..CONFIG
    }));
    assert!(refused(Config {
        keys: 1 << 16,
        ..CONFIG
    }));
    assert!(refused(Config {
        rate: Some(0.0),
        ..CONFIG
    }));
}
