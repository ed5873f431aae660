//! Tests with hand-written responses that show which differences the comparison accepts and which it reports.

use metastore_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse,
        ResponseHeader, range_request::SortTarget,
    },
    mvccpb::KeyValue,
};
use metastore_test_support::operation::{Operation, Response};
use tonic::Code;

use super::comparison::difference;

fn kv(key: &str, version: i64, lease: i64) -> KeyValue {
    KeyValue {
        key: key.into(),
        version,
        lease,
        create_revision: 2,
        mod_revision: 3,
        value: b"v".to_vec(),
    }
}

fn response(kvs: &[KeyValue], more: bool) -> RangeResponse {
    RangeResponse {
        header: Some(ResponseHeader {
            cluster_id: 11,
            member_id: 12,
            revision: 9,
            raft_term: 2,
        }),
        kvs: kvs.to_vec(),
        more,
        count: 5,
    }
}

fn same(request: &RangeRequest, actual: &RangeResponse, reference: &RangeResponse) -> bool {
    let (actual, reference) = (
        Response::Range(actual.clone()),
        Response::Range(reference.clone()),
    );
    difference(
        &Operation::Range(request.clone()),
        &actual,
        &reference,
        SECONDS_APART,
    )
    .is_none()
}

fn by_version(limit: i64) -> RangeRequest {
    RangeRequest {
        sort_target: SortTarget::Version as i32,
        limit,
        ..RangeRequest::default()
    }
}

#[test]
fn each_changed_field_of_a_response_is_a_difference() {
    let good = response(&[kv("a", 1, 0), kv("b", 1, 0)], false);
    let changes: [fn(&mut RangeResponse); 13] = [
        |a| a.count += 1,
        |a| a.more = true,
        |a| a.kvs.swap(0, 1),
        |a| a.kvs.truncate(1),
        |a| a.kvs[0].version += 1,
        |a| a.kvs[0].lease = 7,
        |a| a.kvs[1].value.clear(),
        |a| a.kvs[1].create_revision += 1,
        |a| a.kvs[1].mod_revision += 1,
        |a| a.header = None,
        |a| a.header.as_mut().expect("a header").revision += 1,
        |a| a.header.as_mut().expect("a header").cluster_id = 0,
        |a| a.header.as_mut().expect("a header").raft_term = 0,
    ];
    assert!(same(&RangeRequest::default(), &good, &good));
    for (index, change) in changes.iter().enumerate() {
        let mut bad = good.clone();
        change(&mut bad);
        assert!(
            !same(&RangeRequest::default(), &bad, &good),
            "change {index} went unseen"
        );
    }
}

#[test]
fn other_ids_of_cluster_and_member_are_no_difference() {
    let mut other = response(&[], false);
    let header = other.header.as_mut().expect("a header");
    (header.cluster_id, header.member_id, header.raft_term) = (1, 2, 3);
    assert!(same(
        &RangeRequest::default(),
        &other,
        &response(&[], false)
    ));
}

#[test]
fn errors_are_compared_by_code_and_by_text() {
    let rejected = |code, message: &str| Response::Error {
        code,
        message: message.to_owned(),
    };
    let good = rejected(Code::NotFound, "gone");
    let operation = Operation::Range(RangeRequest::default());
    let differs = |other: &Response| difference(&operation, other, &good, SECONDS_APART).is_some();
    assert!(!differs(&good));
    assert!(differs(&rejected(Code::NotFound, "gone.")));
    assert!(differs(&rejected(Code::Unknown, "gone")));
    assert!(differs(&Response::Range(RangeResponse::default())));
}

#[test]
fn tied_keys_may_come_in_any_order_but_untied_ones_may_not() {
    let reference = response(&[kv("a", 1, 0), kv("b", 1, 0), kv("c", 2, 0)], false);
    let ties_swapped = response(&[kv("b", 1, 0), kv("a", 1, 0), kv("c", 2, 0)], false);
    let order_broken = response(&[kv("a", 1, 0), kv("c", 2, 0), kv("b", 1, 0)], false);
    assert!(same(&by_version(0), &ties_swapped, &reference));
    assert!(!same(&by_version(0), &order_broken, &reference));
}

#[test]
fn a_limit_may_cut_a_tie_anywhere_but_nothing_before_it() {
    let reference = response(&[kv("a", 1, 0), kv("b", 2, 0)], true);
    let other_of_the_tie = response(&[kv("a", 1, 0), kv("c", 2, 0)], true);
    let other_before_it = response(&[kv("c", 1, 0), kv("b", 2, 0)], true);
    let not_of_the_tie = response(&[kv("a", 1, 0), kv("c", 3, 0)], true);
    assert!(same(&by_version(2), &other_of_the_tie, &reference));
    assert!(!same(&by_version(2), &other_before_it, &reference));
    assert!(!same(&by_version(2), &not_of_the_tie, &reference));
}

#[test]
fn a_lease_is_compared_except_for_the_order_of_its_keys_and_a_few_seconds() {
    let good = LeaseTimeToLiveResponse {
        header: response(&[], false).header,
        id: 7,
        ttl: 90,
        granted_ttl: 100,
        keys: vec![b"a".to_vec(), b"b".to_vec()],
    };
    let request = LeaseTimeToLiveRequest { id: 7, keys: true };
    let passes = |change: fn(&mut LeaseTimeToLiveResponse)| {
        let mut other = good.clone();
        change(&mut other);
        let (other, good) = (
            Response::TimeToLive(other),
            Response::TimeToLive(good.clone()),
        );
        let operation = Operation::TimeToLive(request);
        difference(&operation, &other, &good, SECONDS_APART).is_none()
    };
    assert!(passes(|_| {}));
    assert!(passes(|a| a.ttl += 3));
    assert!(passes(|a| a.keys.reverse()));
    let changes: [fn(&mut LeaseTimeToLiveResponse); 7] = [
        |a| a.ttl += 4,
        |a| a.ttl -= 4,
        |a| a.ttl = -1,
        |a| a.granted_ttl += 1,
        |a| a.id = 8,
        |a| a.keys.truncate(1),
        |a| a.header.as_mut().expect("a header").revision += 1,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        assert!(!passes(change), "change {index} went unseen");
    }
}

#[test]
fn more_seconds_than_were_granted_are_a_difference() {
    let lease = |ttl| {
        Response::TimeToLive(LeaseTimeToLiveResponse {
            ttl,
            granted_ttl: 100,
            ..LeaseTimeToLiveResponse::default()
        })
    };
    let operation = Operation::TimeToLive(LeaseTimeToLiveRequest::default());
    let differs = |ttl| difference(&operation, &lease(ttl), &lease(99), SECONDS_APART).is_some();
    assert!(!differs(100));
    assert!(differs(101));
}

#[test]
fn a_list_of_leases_is_a_set_and_every_renewal_counts() {
    let list = |ids: &[i64]| {
        Response::Leases(LeaseLeasesResponse {
            header: None,
            leases: ids.iter().map(|id| LeaseStatus { id: *id }).collect(),
        })
    };
    let differs = |operation: &Operation, left: &Response, right: &Response| {
        difference(operation, left, right, SECONDS_APART).is_some()
    };
    assert!(!differs(
        &Operation::Leases,
        &list(&[1, -5]),
        &list(&[-5, 1])
    ));
    assert!(differs(&Operation::Leases, &list(&[1]), &list(&[1, 1])));
    let renewal = |ttl| LeaseKeepAliveResponse {
        header: None,
        id: 7,
        ttl,
    };
    let renewals = |ttls: &[i64]| Response::KeepAlive(ttls.iter().copied().map(renewal).collect());
    let operation = Operation::KeepAlive(Vec::new());
    assert!(differs(&operation, &renewals(&[9, 0]), &renewals(&[0, 9])));
    assert!(differs(&operation, &renewals(&[9]), &renewals(&[9, 9])));
}

#[test]
fn a_chosen_id_must_be_positive_and_a_given_one_the_same() {
    let granted = |id| {
        Response::Grant(LeaseGrantResponse {
            id,
            ..LeaseGrantResponse::default()
        })
    };
    let any = Operation::GrantAnyId { ttl: 9 };
    let given = Operation::Grant(LeaseGrantRequest { id: 5, ttl: 9 });
    let differs = |operation: &Operation, id| {
        difference(operation, &granted(id), &granted(5), SECONDS_APART).is_some()
    };
    assert!(!differs(&any, 6));
    assert!(differs(&any, -6));
    assert!(differs(&any, 0));
    assert!(differs(&given, 6));
}

const SECONDS_APART: i64 = 3;
