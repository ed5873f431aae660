//! Clients against fake members: where they send their puts, and which errors they find.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::{ClientConfig, FailoverClients, Puts, expected_in_failover, version_error};
use crate::client::fake_server::serve;
use crate::client::fake_server::store::Store;
use crate::client::status::Failure;

const CLIENTS: ClientConfig = ClientConfig {
    // Each of three members gets one client first.
    clients: 3,
    first_key: 0,
    pace: Duration::from_millis(1),
    timeout: Duration::from_millis(100),
};
const LONG: Duration = Duration::from_secs(10);

/// A member whose store may be shared with others. It loses one of every `forgets` puts.
fn member(store: &Arc<Mutex<Store>>, forgets: Option<u64>) -> SocketAddr {
    let store = Arc::clone(store);
    let mut puts = 0;
    serve(move |call| {
        let mut store = store.lock().expect("no member panicked");
        puts += u64::from(call.path == "/etcdserverpb.KV/Put");
        if forgets.is_some_and(|forgets| puts % forgets == 0) {
            // The put goes to another store.
            return Store::default().respond(call);
        }
        store.respond(call)
    })
}

fn nobody() -> SocketAddr {
    metastore_launcher::free_addresses(1).expect("a free port")[0]
}

#[test]
fn clients_skip_members_that_are_down_or_silent() {
    let endpoints = [
        nobody(),
        member(&Arc::default(), None),
        serve(|_| Vec::new()),
    ];
    let clients = FailoverClients::begin(&endpoints, CLIENTS);
    let start = Instant::now();
    let ack = clients.await_ack(start, LONG, |_| true);
    assert_eq!(ack.expect("one member is well").member, 1);
    let findings = clients.check().expect("one member can be read");
    assert_eq!(findings.failures, Vec::<String>::new());
    // Two clients started with another member.
    assert!(findings.metrics[1].value >= 2.0);
}

#[test]
fn waiting_for_an_ack_ends_after_the_timeout() {
    let clients = FailoverClients::begin(&[member(&Arc::default(), None)], CLIENTS);
    let start = Instant::now();
    let timeout = Duration::from_millis(50);
    assert_eq!(
        clients.await_ack(start, timeout, |ack| ack.member == 1),
        None
    );
    let first = clients.await_ack(start, LONG, |ack| ack.started >= start);
    let around = clients.acks_around(first.expect("it answers").ended);
    assert!(around.is_sorted_by_key(|ack| ack.ended));
}

#[test]
fn a_lost_acknowledged_put_is_reported() {
    let store = Arc::default();
    let clients = FailoverClients::begin(&[member(&store, Some(10))], CLIENTS);
    for _ in 0..50 {
        clients
            .await_ack(Instant::now(), LONG, |_| true)
            .expect("it answers");
    }
    let faults = clients.check().expect("the member can be read").failures;
    assert!(
        faults.iter().any(|fault| fault.contains("are lost")),
        "{faults:?}"
    );
}

#[test]
fn failed_puts_may_have_been_executed_but_none_is_lost_or_executed_twice() {
    let puts = Puts {
        started: 12,
        acknowledged: 10,
    };
    let faults = [9, 10, 12, 13].map(|version| version_error(1, puts, version));
    assert!(
        faults[0]
            .as_ref()
            .is_some_and(|it| it.starts_with("1 acknowledged"))
    );
    assert_eq!((&faults[1], &faults[2]), (&None, &None));
    assert!(
        faults[3]
            .as_ref()
            .is_some_and(|it| it.ends_with("executed twice"))
    );
}

#[test]
fn only_errors_that_a_failover_explains_are_expected() {
    let error = |code, message: &str| Failure::Status {
        code,
        message: message.to_owned(),
    };
    let status = |code| error(code, "raft: not now");
    assert!(expected_in_failover(&status(14)) && expected_in_failover(&Failure::NoResponse));
    assert!(expected_in_failover(&error(2, "raft proposal dropped")));
    for code in [2, 3, 8, 12, 13] {
        assert!(!expected_in_failover(&status(code)), "{code}");
    }
    assert!(!expected_in_failover(&Failure::Incomplete("no message")));
}
