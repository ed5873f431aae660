//! Lists leases, the clients that renew them, and the locks and elections that use them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use metastore_core::api::error::KvError;
use metastore_core::mvcc::work::Work;
use metastore_core::state::{StateView, concurrency};
use metastore_proto::metastorepb::{Lease, ListLeasesResponse, Lock, LockKey, Renewal};
use metastore_proto::peer::LeaseIds;
use metastore_proto::peer::admin_request::Query;
use tonic::Status;

use super::local::{LISTED_MAX, QUEUE_MAX};
use super::members;
use super::state::AdminState;
use crate::admission::{AdmittedRequest, blocking_read};
use crate::rpc::status;
use crate::services::watch_streams::listed_key;

const LISTED_KEYS_MAX: usize = 5;

/// Lists the lease with this id, or all leases if `id` is 0.
pub(super) async fn list(
    admin: &AdminState,
    request: &AdmittedRequest,
    id: i64,
) -> Result<ListLeasesResponse, Status> {
    let state = admin.context.member.state_view().await;
    let state = state.map_err(|error| status::from_request_error(&error))?;
    let mut response =
        blocking_read::run(request, move |_, work| Ok(read(&state, id, work)?)).await?;
    let queued = response
        .locks
        .iter()
        .flat_map(|it| &it.queue)
        .map(|it| it.lease);
    let ids: BTreeSet<i64> = response
        .leases
        .iter()
        .map(|it| it.id)
        .chain(queued)
        .collect();
    let query = Query::Renewals(LeaseIds {
        ids: Vec::from_iter(ids),
    });
    let (mut all, missing) = members::gather(admin, query).await?;
    // Of several members, the one with the newest renewal comes last, and stays.
    all.renewals.sort_by_key(|it| Reverse(it.age_millis));
    let renewals: BTreeMap<i64, Renewal> =
        all.renewals.into_iter().map(|it| (it.lease, it)).collect();
    for lease in &mut response.leases {
        lease.renewal = renewals.get(&lease.id).cloned();
    }
    for key in response.locks.iter_mut().flat_map(|it| &mut it.queue) {
        key.renewal = renewals.get(&key.lease).cloned();
    }
    Ok(ListLeasesResponse {
        missing,
        ..response
    })
}

fn read(state: &StateView, only: i64, work: &mut Work) -> Result<ListLeasesResponse, KvError> {
    let (mut leases, mut locks) = (Vec::new(), BTreeMap::<&[u8], Vec<LockKey>>::new());
    for (id, lease) in state.leases.iter() {
        work.add(1)?;
        if only != 0 && id != only {
            continue;
        }
        work.add(Work::WRITE * lease.keys.len() as u64)?;
        leases.push((id, lease));
        for key in lease.keys.iter() {
            if let Some(name) = concurrency::name_of(key, id)
                && let Some(history) = state.kv.history(key)
            {
                let create_revision = history.newest().create_revision();
                locks.entry(name).or_default().push(LockKey {
                    lease: id,
                    create_revision,
                    renewal: None,
                });
            }
        }
    }
    leases.sort_by_key(|(_, it)| Reverse(it.keys.len()));
    let leases = leases
        .into_iter()
        .take(LISTED_MAX)
        .map(|(id, lease)| Lease {
            id,
            ttl_seconds: lease.ttl_seconds,
            key_count: lease.keys.len() as u64,
            keys: lease
                .keys
                .iter()
                .take(LISTED_KEYS_MAX)
                .map(listed_key)
                .collect(),
            renewal: None,
        });
    let mut locks = Vec::from_iter(locks);
    locks.sort_by_key(|(_, queue)| Reverse(queue.len()));
    let locks = locks.into_iter().take(LISTED_MAX).map(|(name, mut queue)| {
        let length = queue.len() as u64;
        queue.sort_by_key(|it| it.create_revision);
        queue.truncate(QUEUE_MAX);
        Lock {
            name: listed_key(name),
            queue,
            length,
        }
    });
    Ok(ListLeasesResponse {
        leases: leases.collect(),
        count: state.leases.len() as u64,
        locks: locks.collect(),
        missing: Vec::new(),
    })
}
