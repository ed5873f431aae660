//! Transactions against a fake server that compares revisions, and against one that does not.

use std::time::Duration;

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::mvccpb::KeyValue;

use super::{Config, Plan, put_unless_modified, run};
use crate::client::fake_server::serve;
use crate::client::fake_server::store::Store;
use crate::client::session::Target;
use crate::measurement::Measurement;
use crate::workloads::schedule::Until;

fn contended(mut store: Store) -> Measurement {
    let plan = Plan {
        target: Target {
            endpoint: serve(move |call| store.respond(call)),
            server_pid: None,
            timeout: Duration::from_millis(500),
        },
        config: Config {
            clients: 8,
            connections: 3,
            keys: 4,
            keys_per_txn: 2,
        },
        key_bytes: 4,
        value_bytes: 20,
        seed: 1,
        until: Until::Total(200),
        warmup: Duration::from_millis(10),
    };
    run(&plan).expect("the server is there")
}

#[test]
fn conflicts_are_retried_until_every_transaction_is_committed() {
    let measurement = contended(Store::default());
    assert!(
        measurement.failures.is_empty(),
        "{:?}",
        measurement.failures
    );
    assert_eq!(measurement.succeeded, 200);
    assert!(
        measurement.metrics[0].value > 0.0,
        "eight clients on four keys conflict"
    );
}

#[test]
fn a_store_that_ignores_compares_loses_updates() {
    let mut store = Store::default();
    store.ignores_compares = true;
    let measurement = contended(store);
    let failures: Vec<String> = measurement
        .failures
        .keys()
        .map(ToString::to_string)
        .collect();
    assert!(
        failures.iter().any(|it| it.contains("the keys hold")),
        "{failures:?}"
    );
}

#[test]
fn a_transaction_compares_every_key_that_it_puts() {
    let records = [0, 900].map(|mod_revision| KeyValue {
        key: format!("key {mod_revision}").into_bytes(),
        mod_revision,
        value: vec![1; 200],
        ..KeyValue::default()
    });
    let txn = put_unless_modified(&records);
    assert!(txn.failure.is_empty());
    assert_eq!((txn.compare.len(), txn.success.len()), (2, 2));
    for ((compare, operation), record) in txn.compare.iter().zip(&txn.success).zip(&records) {
        assert_eq!(compare.result(), CompareResult::Equal);
        assert_eq!(compare.target(), CompareTarget::Mod);
        assert_eq!(compare.key, record.key);
        assert_eq!(
            compare.target_union,
            Some(TargetUnion::ModRevision(record.mod_revision))
        );
        let Some(Request::RequestPut(put)) = &operation.request else {
            panic!("every operation puts")
        };
        assert_eq!((&put.key, &put.value), (&record.key, &record.value));
    }
}
