//! Clients that hold leases. They grant a lease, attach keys to it, renew it through any member, and then revoke it or
//! let it expire. Some grant the same id again, either once the lease is gone or at the moment of expiry, while its
//! revocation is in flight. Other clients only query leases.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_core::api::error::LeaseError;
use metastore_core::api::error::RequestError;

use crate::clients::client::Client;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::runner::world::World;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

/// Runs until the fault phase ends.
pub(crate) async fn hold(mut client: Client) {
    for number in 1.. {
        if !client.is_active() {
            return;
        }
        client.pause().await;
        let id = i64::try_from(client.number * 10_000 + number).unwrap_or(1);
        let ttl_seconds = i64::try_from(client.rng.between(2, 6)).unwrap_or(2);
        let granted = client.perform(Op::Grant { id, ttl_seconds }).await;
        if let Ending::Wrote(_) = granted {
            let state = keep_alive(&mut client, id, ttl_seconds).await;
            grant_again(&mut client, id, state).await;
        }
    }
}

/// What a client knows of a lease that it no longer renews.
enum LeaseState {
    /// The client was told that the lease is gone.
    Gone,
    /// The lease expires at about this time.
    RunsOut(Duration),
    /// The client does not know, or has no time to find out.
    Unknown,
}

async fn keep_alive(client: &mut Client, id: i64, ttl_seconds: i64) -> LeaseState {
    let full = Duration::from_secs(u64::try_from(ttl_seconds).unwrap_or(2));
    let mut runs_out = now() + full;
    let rounds = client.rng.between(0, 8);
    for key in 0..client.rng.between(1, 3) {
        attach_key(client, id, key).await;
    }
    delete_keys(client, id).await;
    for _ in 0..rounds {
        if !client.is_active() {
            return LeaseState::Unknown;
        }
        let third = u64::try_from(ttl_seconds * 1000 / 3).unwrap_or(1000);
        let rest = client.rng.between(third / 2, third);
        sleep(Duration::from_millis(rest)).await;
        if client.rng.permille(300) {
            client.pick_member();
        }
        let asked = now();
        match client.perform(Op::Renew { id }).await {
            Ending::Renewed { ttl_seconds: 0 } => return LeaseState::Gone,
            Ending::Renewed { .. } => runs_out = asked + full,
            _ => {}
        }
        if client.rng.permille(400) {
            let key = client.rng.between(0, 3);
            attach_key(client, id, key).await;
        }
    }
    if client.rng.permille(400) {
        let revoked = client.perform(Op::Revoke { id }).await;
        renew_revoked(client, id).await;
        return match is_gone(&revoked) {
            true => LeaseState::Gone,
            false => LeaseState::Unknown,
        };
    }
    LeaseState::RunsOut(runs_out)
}

/// Sometimes deletes the keys of a lease with a range request, and attaches a new one. The range also contains a key
/// without a lease, so that no checker can mistake the delete for an expiry.
async fn delete_keys(client: &mut Client, id: i64) {
    let mut rng = Rng::new(client.cluster.world.seed, &format!("range {id}"));
    if !client.is_active() || !rng.permille(250) {
        return;
    }
    let put = Op::put(format!("h/{id}/x").into_bytes(), client.unique_word());
    if matches!(client.perform(put).await, Ending::Wrote(_)) {
        let [key, end] = ["/", "0"].map(|it| format!("h/{id}{it}").into_bytes());
        let is_done = matches!(
            client.perform(Op::Delete { key, end }).await,
            Ending::Wrote(_)
        );
        let sometimes = &client.cluster.sometimes;
        sometimes.saw_if(is_done, Situation::LeasedKeysDeleted);
        attach_key(client, id, 0).await;
    }
}

/// Whether the response to a revocation proves that the lease is gone.
fn is_gone(revoked: &Ending) -> bool {
    matches!(
        revoked,
        Ending::Wrote(_) | Ending::Refused(RequestError::Lease(LeaseError::NotFound))
    )
}

/// Sometimes grants the id of a lease again, whose revocation may be in flight, and renews that lease for a while.
async fn grant_again(client: &mut Client, id: i64, state: LeaseState) {
    let round = client.cluster.round.get();
    let mut rng = Rng::new(client.cluster.world.seed, &format!("again {id} {round}"));
    if !client.is_active() || rng.permille(500) {
        return;
    }
    // A TTL that is too short becomes a second.
    let ttl_seconds = i64::try_from(rng.between(0, 4)).unwrap_or(1) - 1;
    let grant = Op::Grant { id, ttl_seconds };
    let granted = match state {
        LeaseState::Unknown => return,
        LeaseState::Gone => client.perform(grant).await,
        LeaseState::RunsOut(at) => {
            // Send the grant just when the lessor is about to propose the revocation, directly after the client's own
            // revocation. Without faults, that takes some tens of milliseconds.
            let at = (at + Duration::from_millis(10))
                .saturating_sub(Duration::from_millis(rng.between(0, 60)));
            sleep(at.saturating_sub(now())).await;
            if !client.is_active() {
                return;
            }
            let mut second = Client::new(Rc::clone(&client.cluster), client.number + 60);
            second.member = client.member;
            let granted = spawn_local(async move { second.perform(grant).await });
            client.perform(Op::Revoke { id }).await;
            match granted.await {
                Ok(granted) => granted,
                Err(_) => return,
            }
        }
    };
    if let Ending::Wrote(_) = granted {
        keep_alive_again(client, id, &mut rng).await;
    }
}

async fn keep_alive_again(client: &mut Client, id: i64, rng: &mut Rng) {
    let put = Op::Put {
        key: format!("h/{id}/0").into_bytes(),
        value: client.unique_word(),
        lease: id,
    };
    client.perform(put).await;
    for _ in 0..rng.between(0, 3) {
        sleep(Duration::from_millis(rng.between(100, 600))).await;
        if !client.is_active() {
            return;
        }
        if let Ending::Renewed { ttl_seconds: 0 } = client.perform(Op::Renew { id }).await {
            return;
        }
    }
    if rng.permille(300) {
        client.perform(Op::Revoke { id }).await;
    }
}

/// The number of clients that query leases.
pub(crate) fn lease_query_clients(world: &World) -> u64 {
    u64::from(world.lease_clients > 0)
}

/// Asks any member for a recent lease, or for the list of all leases.
pub(crate) async fn query(mut client: Client) {
    while client.is_active() {
        client.pause().await;
        let rest = client.rng.between(20, 400);
        sleep(Duration::from_millis(rest)).await;
        client.pick_member();
        let ids = newest_granted(&client);
        let op = match client.rng.index(4) {
            0 => Op::Leases,
            _ if ids.is_empty() => Op::Leases,
            _ => Op::TimeToLive {
                id: ids[client.rng.index(ids.len())],
            },
        };
        client.perform(op).await;
    }
}

/// The ids of the leases that were requested last.
fn newest_granted(client: &Client) -> Vec<i64> {
    let history = client.cluster.history.borrow();
    let grants = history.iter().rev().filter_map(|record| match record.op {
        Op::Grant { id, .. } => Some(id),
        _ => None,
    });
    grants.take(ASKED_FOR).collect()
}

/// Sometimes renews a revoked lease, through any member.
async fn renew_revoked(client: &mut Client, id: i64) {
    let mut rng = Rng::new(client.cluster.world.seed, &format!("in vain {id}"));
    if client.is_active() && rng.permille(400) {
        let serving = client.cluster.serving();
        client.member = serving[rng.index(serving.len())];
        client.perform(Op::Renew { id }).await;
    }
}

/// Grants many leases in a row, each with a key, and lets them all expire.
pub(crate) async fn storm(mut client: Client) {
    for number in 1..=client.cluster.world.lease_storm_size {
        if !client.is_active() {
            return;
        }
        let id = i64::try_from(client.number * 10_000 + number).unwrap_or(1);
        let ttl_seconds = STORM_SECONDS;
        let granted = client.perform(Op::Grant { id, ttl_seconds }).await;
        if let Ending::Wrote(_) = granted
            && client.is_active()
        {
            attach_key(&mut client, id, 0).await;
        }
    }
}

/// How many of the newest leases are queried.
const ASKED_FOR: usize = 4;

/// Long enough to grant all leases of a storm, so that they expire together under another leader.
const STORM_SECONDS: i64 = 6;

async fn attach_key(client: &mut Client, lease: i64, key: u64) {
    // These keys sort before those that others delete in ranges. One in four is shared by all clients of this kind.
    let owner = if client.rng.permille(250) { 0 } else { lease };
    let put = Op::Put {
        key: format!("h/{owner}/{key}").into_bytes(),
        value: client.value(),
        lease,
    };
    client.perform(put).await;
}
