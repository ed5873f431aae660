//! Leases with who renews them, and the locks and elections on them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use metastore_core::api::auth::Caller;
use metastore_core::api::error::KvError;
use metastore_core::mvcc::work::Work;
use metastore_core::state::{StateView, concurrency};
use metastore_proto::metastorepb::{Lease, ListLeasesResponse, Lock, LockKey, Renewal};
use metastore_proto::peer::LeaseIds;
use metastore_proto::peer::admin_request::Query;
use tokio::time::Instant;
use tonic::Status;

use super::{AdminState, listed_key, lock, members};
use crate::access_log::describe_client;
use crate::config::Console;
use crate::grpc::{Context, blocking_read, status};

const LISTED_MAX: usize = 200;
const LISTED_KEYS_MAX: usize = 5;
const QUEUE_MAX: usize = 20;

/// Of further leases it is not known who renews them.
const RENEWALS_MAX: usize = 50_000;
const FORGET_INTERVAL: Duration = Duration::from_secs(30);

/// The last grant or renewal of each lease through this member.
#[derive(Default)]
pub(super) struct Renewals(Mutex<BTreeMap<i64, LastRenewal>>);

struct LastRenewal {
    address: Option<SocketAddr>,
    caller: Caller,
    at: Instant,
}

impl AdminState {
    /// A client has got a lease, or has renewed it.
    pub(crate) fn note_renewal(&self, lease: i64, address: Option<SocketAddr>, caller: Caller) {
        if self.console == Console::Off {
            return;
        }
        let (mut renewals, at) = (lock(&self.renewals.0), Instant::now());
        if renewals.len() < RENEWALS_MAX || renewals.contains_key(&lease) {
            renewals.insert(
                lease,
                LastRenewal {
                    address,
                    caller,
                    at,
                },
            );
        }
    }
}

impl Renewals {
    pub(super) fn get(&self, leases: &[i64]) -> Vec<Renewal> {
        let renewals = lock(&self.0);
        let asked = leases.iter().take(LISTED_MAX * (QUEUE_MAX + 1));
        let known = asked.filter_map(|id| renewals.get_key_value(id));
        let describe = |(lease, last): (&i64, &LastRenewal)| Renewal {
            lease: *lease,
            client: Some(describe_client(last.address, &last.caller)),
            age_millis: last.at.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        };
        known.map(describe).collect()
    }
}

/// Forgets the renewals of leases that have ended. Runs until the server stops.
pub(super) async fn forget_ended(context: Context) {
    loop {
        tokio::time::sleep(FORGET_INTERVAL).await;
        let ids: Vec<i64> = lock(&context.admin.renewals.0).keys().copied().collect();
        if !ids.is_empty()
            && let Ok(state) = context.member.state_view().await
        {
            let context = context.clone();
            drop(tokio::task::spawn_blocking(move || {
                for id in ids.into_iter().filter(|it| !state.leases.contains(*it)) {
                    lock(&context.admin.renewals.0).remove(&id);
                }
            }));
        }
    }
}

/// All leases, or the one with this id.
pub(super) async fn list(context: &Context, id: i64) -> Result<ListLeasesResponse, Status> {
    let state = context.member.state_view().await;
    let state = state.map_err(|error| status::from_request_error(&error))?;
    let mut response =
        blocking_read::run(context, move |_, work| Ok(read(&state, id, work)?)).await?;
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
    let (mut all, missing) = members::gather(context, query).await?;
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
