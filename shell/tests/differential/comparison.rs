//! Defines when the responses of two servers to the same request count as equal.
//!
//! Responses are compared in full, after normalizing the parts that no client may rely on:
//!
//! - The cluster id, the member id and the raft term differ between clusters, so only their presence is compared. The
//!   revision in a header is compared like any other data.
//! - When a range is sorted by something other than the key, the order of tied keys is unspecified, so ties are put
//!   into key order. If a limit cuts a response inside a tie, it is also unspecified which of the tied keys are
//!   returned. Their number and their sort value must then agree, and everything before the tie must be identical.
//! - The remaining TTL of a lease may differ by as much as the two countdowns can be apart. The keys of a lease and the
//!   list of leases have no specified order. A lease ID that the server chose only has to be positive.

use metastore_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, range_request::SortTarget},
    mvccpb::KeyValue,
};
use metastore_test_support::operation::{Operation, Response, for_each_range};

/// The parts of the two responses that differ, as they were compared.
#[derive(Debug)]
pub(crate) struct Difference {
    pub(crate) expected: String,
    pub(crate) actual: String,
}

impl Difference {
    /// Adds a prefix that says what was being compared.
    pub(crate) fn about(self, what: &str) -> Self {
        Self {
            expected: format!("of {what}\n{}", self.expected),
            actual: self.actual,
        }
    }
}

/// `None` if the responses are equal. `seconds_apart` is how far the countdowns of one lease may be apart on the two
/// servers.
pub(crate) fn difference(
    operation: &Operation,
    actual: &Response,
    reference: &Response,
    seconds_apart: i64,
) -> Option<Difference> {
    let (mut actual, mut expected) = (actual.clone(), reference.clone());
    for response in [&mut actual, &mut expected] {
        for header in response.headers_mut() {
            keep_only_whether_ids_are_filled(header);
        }
        forget_order_and_choice_of_leases(operation, response);
    }
    forgive_seconds_apart(&mut actual, &mut expected, seconds_apart);
    for_each_range(
        operation,
        &mut actual,
        &mut expected,
        &mut put_ties_in_key_order,
    );
    (actual != expected).then(|| Difference {
        expected: format!("{expected:#?}"),
        actual: format!("{actual:#?}"),
    })
}

/// Only for the outermost header: those of nested responses have no ids.
pub(crate) fn keep_only_whether_ids_are_filled(header: &mut ResponseHeader) {
    header.cluster_id = header.cluster_id.min(1);
    header.member_id = header.member_id.min(1);
    header.raft_term = header.raft_term.min(1);
}

fn forget_order_and_choice_of_leases(operation: &Operation, response: &mut Response) {
    match response {
        Response::TimeToLive(response) => response.keys.sort(),
        Response::Leases(response) => response.leases.sort_by_key(|lease| lease.id),
        Response::Grant(response) if matches!(operation, Operation::GrantAnyId { .. }) => {
            response.id = response.id.signum();
        }
        _ => {}
    }
}

fn forgive_seconds_apart(actual: &mut Response, expected: &mut Response, most: i64) {
    if let (Response::TimeToLive(actual), Response::TimeToLive(expected)) = (actual, expected) {
        let left = 0..=actual.granted_ttl;
        if left.contains(&actual.ttl)
            && left.contains(&expected.ttl)
            && actual.ttl.abs_diff(expected.ttl) <= most.unsigned_abs()
        {
            actual.ttl = expected.ttl;
        }
    }
}

fn put_ties_in_key_order(
    request: &RangeRequest,
    left: &mut RangeResponse,
    right: &mut RangeResponse,
) {
    let Some(target) = tying_target(request) else {
        return;
    };
    let hidden = target == SortTarget::Value && request.keys_only;
    for response in [&mut *left, &mut *right] {
        for tie in ties(&mut response.kvs, target, hidden) {
            tie.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
    if !(left.more && right.more && left.kvs.len() == right.kvs.len()) {
        return;
    }
    let last_of_left = ties(&mut left.kvs, target, hidden).pop();
    let last_of_right = ties(&mut right.kvs, target, hidden).pop();
    if let (Some(left), Some(right)) = (last_of_left, last_of_right)
        && left.len() == right.len()
        && left != right
        && (hidden || attribute(&left[0], target) == attribute(&right[0], target))
    {
        for kv in left.iter_mut().chain(right) {
            *kv = KeyValue::default();
        }
    }
}

/// The attribute that a range is sorted by, if two keys can be equal in it.
fn tying_target(request: &RangeRequest) -> Option<SortTarget> {
    match SortTarget::try_from(request.sort_target) {
        Ok(SortTarget::Key) | Err(_) => None,
        Ok(target) => Some(target),
    }
}

/// Splits sorted records into runs with an equal attribute. With `hidden` the response does not have the attribute (a
/// sort by value without the values), so all records are one run.
fn ties(kvs: &mut [KeyValue], target: SortTarget, hidden: bool) -> Vec<&mut [KeyValue]> {
    kvs.chunk_by_mut(|a, b| hidden || attribute(a, target) == attribute(b, target))
        .collect()
}

fn attribute(kv: &KeyValue, target: SortTarget) -> (i64, &[u8]) {
    match target {
        SortTarget::Key => (0, &kv.key),
        SortTarget::Version => (kv.version, &[]),
        SortTarget::Create => (kv.create_revision, &[]),
        SortTarget::Mod => (kv.mod_revision, &[]),
        SortTarget::Value => (0, &kv.value),
    }
}
