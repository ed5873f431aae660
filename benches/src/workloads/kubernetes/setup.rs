//! Before and after a trial: stores the objects, lists them, and removes them. None of this is measured.

use metastore_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, RangeResponse, TxnRequest,
};
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;

use super::model::{CACHE_PAGE_KEYS, Object, PREFIX, Resource};
use super::requests::{self, List, wrong};
use super::{Plan, TIMEOUT};
use crate::client::request::{COMPACT_PATH, DELETE_PATH, RANGE_PATH, REVOKE_PATH, TXN_PATH};
use crate::client::status::Failure;
use crate::client::unary::UnaryClient;

/// What the store holds at the start of a trial.
#[derive(Default)]
pub(super) struct Stored {
    /// The revision of the last list.
    pub(super) revision: i64,
    /// The revision of each object, by resource and index.
    pub(super) mod_revisions: [Vec<i64>; Resource::ALL.len()],
}

/// Stores the objects of the cluster. Then each API server lists each resource, as it does when it starts.
pub(super) fn prepare(plan: &Plan) -> Result<Stored, Failure> {
    // An interrupted run may have left keys.
    clean_up(plan, &[])?;
    let mut stored = Stored::default();
    for resource in Resource::ALL {
        stored.mod_revisions[resource as usize] = fill(plan, resource)?;
    }
    for api_server in 0..plan.model.api_servers {
        let mut client = UnaryClient::open(plan.endpoint(api_server), TIMEOUT)?;
        for resource in Resource::ALL {
            let mut list = List::new(&resource.prefix(), CACHE_PAGE_KEYS);
            while list.advance(&client.call(RANGE_PATH, &list.request)?)? {}
            if list.count != i64::from(plan.model.objects(resource)) {
                return Err(wrong("a list differs from what was stored"));
            }
            stored.revision = list.request.revision;
        }
    }
    Ok(stored)
}

/// Deletes all keys of the workload and revokes `leases`. Frees their space if the plan allows compaction.
pub(super) fn clean_up(plan: &Plan, leases: &[i64]) -> Result<(), Failure> {
    let mut client = UnaryClient::open(plan.endpoint(0), TIMEOUT)?;
    let mut range = List::new(PREFIX, DELETE_KEYS).request;
    range.keys_only = true;
    let mut deleted_at = None;
    while let Some(last) = client.call::<RangeResponse>(RANGE_PATH, &range)?.kvs.pop() {
        if !last.key.starts_with(PREFIX.as_bytes()) {
            return Err(wrong("a key is outside of its range"));
        }
        let delete = DeleteRangeRequest {
            key: PREFIX.into(),
            range_end: [&last.key[..], &[0]].concat(),
            prev_kv: false,
        };
        let response: DeleteRangeResponse = client.call(DELETE_PATH, &delete)?;
        deleted_at = Some(requests::revision(response.header.as_ref())?);
        range.key = delete.range_end;
    }
    for &id in leases {
        client.call::<LeaseRevokeResponse>(REVOKE_PATH, &LeaseRevokeRequest { id })?;
    }
    if let Some(revision) = deleted_at.filter(|_| plan.compacts) {
        // Physical, so that it does not run into the next trial.
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        client.call::<CompactionResponse>(COMPACT_PATH, &request)?;
    }
    Ok(())
}

/// Returns the revision of each object.
fn fill(plan: &Plan, resource: Resource) -> Result<Vec<i64>, Failure> {
    let mut client = UnaryClient::open(plan.endpoint(0), TIMEOUT)?;
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(resource as u64);
    let mut puts = (0..plan.model.objects(resource))
        .map(|index| Object {
            resource,
            index,
            generation: 0,
        })
        .map(|object| requests::put(object, 0, &mut rng));
    let mut revisions = Vec::new();
    while puts.len() > 0 {
        let txn = TxnRequest {
            success: puts.by_ref().take(FILL_PUTS).collect(),
            ..TxnRequest::default()
        };
        let revision = requests::committed(&client.call(TXN_PATH, &txn)?)?;
        revisions.extend(txn.success.iter().map(|_| revision));
    }
    Ok(revisions)
}

/// The most operations per transaction that etcd allows by default.
const FILL_PUTS: usize = 128;
const DELETE_KEYS: i64 = 10_000;
