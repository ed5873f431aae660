//! The drills for the work that a member does by itself: large deletes, auto compaction, the countdown of leases and the
//! cleanup of lock keys.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::model::Op;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::lease::{LeaseRequestKind, LeaseResponse};
use metastore_core::api::lock::{LockCallEnd, LockRequest};
use metastore_core::api::request::ClientRequest::{Lease, Lock, Propose};
use metastore_core::api::response::ClientResponse;
use metastore_core::mvcc::work::Work;
use metastore_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

use super::{RESPONSE_MAX, leader, proposal, put, served, step_down};
use crate::cluster::Cluster;
use crate::cluster::driver::Call;
use crate::drills::majority::voters;
use crate::reference::difference::same;
use crate::runner::rng::Rng;
use crate::runner::trace::now;

/// The first of the lease ids that the drills use.
const LEASE: i64 = 12_020_000;
/// The keys of a large delete. A step always finishes a leaf of the key index, so these fill several.
const KEYS: u64 = 140;

/// A range delete, a revocation and an expiry of many keys pause if they exceed the limit on apply work.
pub(super) async fn delete_in_steps(cluster: &Cluster) -> Result<(), String> {
    if cluster.world.quota_bytes.is_some() {
        return Ok(());
    }
    let (leader, id) = (leader(cluster)?, LEASE);
    let process = cluster.process(leader).expect("a leader runs");
    let pauses = (KEYS - 1) / (cluster.world.limits().apply_work / Work::WRITE);
    let put = |number| {
        let put = PutRequest {
            key: format!("u/{number}").into(),
            lease: id,
            ..PutRequest::default()
        };
        RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }
    };
    let fill = TxnRequest {
        success: (0..KEYS).map(put).collect(),
        ..TxnRequest::default()
    };
    served(cluster, leader, proposal(&Op::Grant { id, ttl_seconds: 1 })).await?;
    served(
        cluster,
        leader,
        Propose(Command::new(Request::Txn(fill), Caller::Server)),
    )
    .await?;
    process.deleting_steps.set(0);
    let (key, end) = (b"u/".to_vec(), b"u0".to_vec());
    if let Some(op) =
        [Op::Delete { key, end }, Op::Revoke { id }].get((cluster.world.seed % 3) as usize)
    {
        served(cluster, leader, proposal(op)).await?;
    }
    sleep(Duration::from_secs(1) + RESPONSE_MAX).await;
    same(
        &format!("lease {id} outlives its TTL"),
        &cluster.reference.borrow().newest().leases.contains_key(&id),
        &false,
    )?;
    // Other inputs add steps during the pauses.
    let what = format!("the number of steps in which m{leader} is deleting {KEYS} keys");
    within(
        &what,
        process.deleting_steps.get(),
        pauses.min(1)..=100 * pauses,
    )
}

/// Under steady writes, auto compaction runs once per period of its retention.
pub(super) async fn compact_periodically(cluster: &Cluster) -> Result<(), String> {
    let period = Duration::from_millis(cluster.world.retention_ms);
    // With a shorter period, the time of the writes would decide the count.
    if period < Duration::from_millis(300) {
        return Ok(());
    }
    let (end, mut revisions) = (now() + 6 * period, BTreeSet::new());
    while now() < end {
        revisions.insert(cluster.reference.borrow().newest().kv.compact_revision());
        served(cluster, leader(cluster)?, put(b"drill")).await?;
        sleep(period / 8).await;
    }
    within(
        "the number of compactions in six periods",
        revisions.len() - 1,
        3..=7,
    )
}

/// The leader records the remaining time of a lease unless it is renewed, and the next leader resumes from there.
pub(super) async fn count_down_leases(cluster: &Rc<Cluster>) -> Result<(), String> {
    let (first, [idle, renewed]) = (leader(cluster)?, [LEASE + 1, LEASE + 2]);
    for (id, ttl_seconds) in [(idle, 3000), (renewed, 2000)] {
        served(cluster, first, proposal(&Op::Grant { id, ttl_seconds })).await?;
    }
    // A record is made every three seconds, so this is between the second and the third.
    for _ in 0..7 {
        sleep(Duration::from_secs(1)).await;
        let record = cluster
            .reference
            .borrow()
            .newest()
            .leases
            .get(&renewed)
            .map(|it| it.remaining_seconds);
        same(
            &format!("the recorded time of lease {renewed}, which is being renewed"),
            &record,
            &Some(0),
        )?;
        served(cluster, first, Lease(LeaseRequestKind::Renew(renewed))).await?;
    }
    if let ClientResponse::Lease(LeaseResponse::List(ids)) =
        served(cluster, first, Lease(LeaseRequestKind::List)).await?
    {
        same(
            &format!("the leases that expire first on m{first}"),
            &ids.get(..2),
            &Some(&[renewed, idle][..]),
        )?;
    }
    let expected = if step_down(cluster).await? {
        // A new leader adds an election timeout.
        2993..=2994 + cluster.world.election_ms.div_ceil(1000).cast_signed()
    } else {
        2991..=2993
    };
    let next = leader(cluster)?;
    match served(cluster, next, Lease(LeaseRequestKind::TimeToLive(idle))).await? {
        ClientResponse::Lease(LeaseResponse::TimeToLive(Some(status))) => within(
            &format!("the remaining time of lease {idle} on m{next}"),
            status.remaining_seconds,
            expected,
        ),
        _ => Err(format!("m{next} does not know lease {idle}")),
    }
}

/// A client repeats a lock call and then leaves. Its key is deleted, unless the first call has acquired the lock.
pub(super) async fn repeat_lock_call(cluster: &Cluster, rng: &mut Rng) -> Result<(), String> {
    let (voters, lease, name) = (voters(cluster), LEASE + 3, b"drill".to_vec());
    let id = voters[rng.index(voters.len())];
    let process = cluster.process(id).ok_or("a voter is down")?;
    served(
        cluster,
        id,
        proposal(&Op::Grant {
            id: lease,
            ttl_seconds: 3000,
        }),
    )
    .await?;
    let is_acquired = rng.permille(500);
    let first_end = if is_acquired {
        LockCallEnd::Acquired
    } else {
        LockCallEnd::Abandoned
    };
    let calls = [
        (u64::MAX - 1, first_end),
        (u64::MAX - 2, LockCallEnd::AbandonedWhileWaiting),
    ];
    for (call, _) in calls {
        let op = Op::Campaign {
            call,
            name: name.clone(),
            lease,
            value: Vec::new(),
        };
        let create = Command::new(op.request().expect("it is a write"), Caller::Server);
        served(
            cluster,
            id,
            Lock(Box::new(LockRequest {
                call,
                name: name.clone(),
                lease,
                value: None,
                create,
            })),
        )
        .await?;
    }
    for ((call, end), is_kept) in calls.into_iter().zip([true, is_acquired]) {
        process.inbox.push(Call::LockCallEnded(call, end));
        sleep(RESPONSE_MAX).await;
        let keys = cluster.reference.borrow().newest().kv.keys_of(lease).len();
        same(
            &format!("the keys of lease {lease} after {end:?} on m{id}"),
            &keys,
            &is_kept.into(),
        )?;
    }
    Ok(())
}

fn within<T: Ord + std::fmt::Debug>(
    what: &str,
    found: T,
    expected: RangeInclusive<T>,
) -> Result<(), String> {
    match expected.contains(&found) {
        true => Ok(()),
        false => Err(format!("{what} is {found:?}, but must be in {expected:?}")),
    }
}
