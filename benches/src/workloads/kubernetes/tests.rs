//! Whole trials against a fake server: a correct one, a slow one, and wrong ones.

use std::sync::mpsc;

use metastore_proto::etcdserverpb::{
    PutRequest, PutResponse, RangeResponse, TxnResponse, WatchResponse,
};
use prost::Message as _;

use super::trial::{Kind, Limit};
use super::*;
use crate::client::fake_server::store::Store;
use crate::client::fake_server::{Call, Response, serve};
use crate::client::request::{
    COMPACT_PATH, GRANT_PATH, PUT_PATH, RANGE_PATH, REVOKE_PATH, TXN_PATH,
};
use crate::client::unary::UnaryClient;

/// A plan for a server whose responses pass through `tamper`.
fn plan(mut tamper: impl FnMut(&Call<'_>, &mut Vec<Response>) + Send + 'static) -> Plan {
    let mut store = Store::default();
    let endpoint = serve(move |call| {
        let mut responses = store.respond(call);
        tamper(call, &mut responses);
        responses
    });
    Plan {
        endpoints: vec![endpoint],
        server_pids: Vec::new(),
        model: Model {
            nodes: 4,
            pods_per_node: 2,
            pod_lifetime: Duration::from_millis(400),
            api_servers: 2,
        },
        warmup: Duration::ZERO,
        duration: Duration::from_millis(600),
        // The machine may be busy.
        p99_max: Duration::from_secs(2),
        compacts: true,
        cleans_up: true,
    }
}

/// A plan in which `tamper` changes the responses to one write: two events with a `prev_kv`, then the response itself.
fn tampered(tamper: fn(&mut Vec<Response>)) -> Plan {
    let mut writes = 0;
    plan(move |call, responses| {
        if call.path == TXN_PATH
            && responses.len() == 3
            && events(&responses[0]).events[0].prev_kv.is_some()
        {
            writes += 1;
            if writes == 20 {
                tamper(responses);
            }
        }
    })
}

fn events(response: &Response) -> WatchResponse {
    WatchResponse::decode(&response.message[..]).expect("a watch response")
}

fn check(plan: &Plan, limit: Option<Limit>, detail: &str) -> Trial {
    let trial = run(plan).expect("the server is there");
    assert!(
        trial.limit == limit && trial.detail.contains(detail),
        "{trial}"
    );
    trial
}

#[test]
fn a_correct_server_passes_with_every_kind_of_operation() {
    let trial = check(&plan(|_, _| {}), None, "p99");
    assert_eq!(trial.measurement.metrics.len(), 12);
    // Node lease, node status, pods, events, grants, list, compaction.
    assert_eq!(trial.measurement.succeeded, 1 + 1 + 96 + 60 + 2 + 1 + 2);
}

#[test]
fn a_trial_without_compaction_leaves_the_store_as_it_was() {
    let (sender, paths) = mpsc::channel();
    let mut plan = plan(move |call, _| sender.send(call.path.to_owned()).expect("the test runs"));
    plan.compacts = false;
    let mut client = UnaryClient::open(plan.endpoint(0), TIMEOUT).expect("a connection");
    let keys = [&b"/a"[..], b"/registry/pods/a"];
    for key in keys {
        let put = PutRequest {
            key: key.to_vec(),
            ..PutRequest::default()
        };
        client.call::<PutResponse>(PUT_PATH, &put).expect("a put");
    }
    check(&plan, None, "");
    let all = requests::List::new("/", 0).request;
    let left: RangeResponse = client.call(RANGE_PATH, &all).expect("a range");
    assert!(left.kvs.iter().map(|record| &record.key).eq(keys));
    let paths: Vec<String> = paths.try_iter().collect();
    let count = |wanted| paths.iter().filter(|path| *path == wanted).count();
    assert_eq!(
        [GRANT_PATH, REVOKE_PATH, COMPACT_PATH].map(count),
        [2, 2, 0]
    );
}

#[test]
fn a_lost_event_fails_the_trial() {
    let plan = tampered(|responses| drop(responses.remove(0)));
    check(&plan, Some(Limit::Correctness), "lost");
}

#[test]
fn a_repeated_event_fails_the_trial() {
    let plan = tampered(|responses| responses.push(responses[0].clone()));
    check(&plan, Some(Limit::Correctness), "repeated");
}

#[test]
fn an_event_without_its_previous_value_fails_the_trial() {
    let plan = tampered(|responses| {
        let mut response = events(&responses[0]);
        response.events[0].prev_kv = None;
        responses[0].message = response.encode_to_vec();
    });
    check(&plan, Some(Limit::Correctness), "prev_kv");
}

#[test]
fn a_failed_compare_fails_the_trial() {
    let plan = tampered(|responses| responses[2].message = TxnResponse::default().encode_to_vec());
    check(&plan, Some(Limit::Correctness), "compare");
}

#[test]
fn silent_watchers_fail_the_trial() {
    let plan = plan(|_, responses| responses.retain(|response| response.last));
    check(&plan, Some(Limit::Latency), "no response");
}

#[test]
fn a_stall_fails_the_trial_and_counts_for_every_request_that_was_due() {
    let mut plan = tampered(|_| std::thread::sleep(Duration::from_millis(800)));
    plan.p99_max = Duration::from_millis(50);
    let trial = check(&plan, Some(Limit::Latency), "p99");
    assert!(trial.measurement.latency.quantile(0.5) > plan.p99_max);
}

#[test]
fn the_quota_and_a_late_generator_are_named_as_limits() {
    let plan = plan(|_, _| {});
    let message = "etcdserver: mvcc: database space exceeded".to_owned();
    let mut trial = not_started(&plan, Failure::Status { code: 8, message }).expect("a trial");
    assert_eq!(trial.limit, Some(Limit::Quota));

    trial.measurement.failures.clear();
    let mut latencies = Latencies::new();
    latencies.record(Kind::NodeLease, Duration::from_secs(3));
    latencies.record(Kind::GeneratorDelay, Duration::from_secs(2));
    let trial = Trial::evaluate(&plan, trial.measurement, &latencies);
    assert_eq!(trial.limit, Some(Limit::Generator));
}
