//! Mirrors the leases of the source on the target. They are renewed continuously there, because a key must be deleted
//! only when the source deletes it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use metastore_client::{Client, ErrorKind};
use metastore_core::etcd_snapshot::Metadata;
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest,
};
use metastore_proto::mvccpb::KeyValue;
use tokio::time::{Instant, sleep, timeout};

use super::source_members::SourceMembers;
use super::{BEGIN_AGAIN, Sides};
use crate::commands::POLL_INTERVAL;

/// The TTL that the target gets for a lease that no longer exists on the source.
const ENDED_SECONDS: i64 = 60;
const CALLS_AT_ONCE: usize = 64;
/// The most leases whose TTLs are read one by one during the cut-over.
const QUERIED_MAX: usize = 5000;
/// The size of a batch of renewals. It bounds how long a lease with a short TTL waits behind others.
const RENEWALS_AT_ONCE: usize = 500;
/// Shorter than the minimum TTL, which is two seconds with default flags.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Leases {
    sides: Sides,
    by_id: RefCell<BTreeMap<i64, Lease>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Lease {
    /// 0 if it is not known yet.
    ttl_seconds: i64,
    renew_at: Instant,
}

impl Lease {
    fn renewed(ttl_seconds: i64) -> Self {
        Self {
            ttl_seconds,
            renew_at: Instant::now() + Duration::from_secs(ttl_seconds.unsigned_abs()) / 4,
        }
    }
}

impl Leases {
    /// Renews the leases of the target until the result is dropped.
    pub(super) async fn keep(sides: Sides, snapshot: &Metadata) -> Result<Rc<Self>> {
        let due = |id| Lease {
            ttl_seconds: snapshot.leases.get(&id).map_or(0, |it| it.ttl_seconds),
            renew_at: Instant::now(),
        };
        let ids = list(&sides.target).await?;
        let by_id = RefCell::new(ids.into_iter().map(|id| (id, due(id))).collect());
        let leases = Rc::new(Self { sides, by_id });
        tokio::task::spawn_local(renew(Rc::downgrade(&leases)));
        Ok(leases)
    }

    /// Grants the leases that the target lacks. Watches do not report grants, so this happens when a key first uses
    /// one.
    pub(super) async fn grant_missing(&self, ids: impl Iterator<Item = i64>) -> Result<()> {
        let missing: BTreeSet<_> = ids
            .filter(|id| *id != 0 && !self.by_id.borrow().contains_key(id))
            .collect();
        for_each(missing, async |id| {
            let ttl = status(&self.sides.source, id, false).await?.granted_ttl;
            self.grant(id, if ttl > 0 { ttl } else { ENDED_SECONDS })
                .await
        })
        .await
    }

    /// Revokes the leases that the source no longer has. A lease that still has keys is kept until they are deleted.
    pub(super) async fn revoke_ended(&self) -> Result<()> {
        let ended = &self.ids() - &list(&self.sides.source).await?;
        for_each(ended, async |id| {
            self.revoke_if_keys(id, &[]).await.map(drop)
        })
        .await
    }

    /// Revokes the lease that has exactly the deleted keys, and returns whether there was such a lease.
    pub(super) async fn revoke_with_keys(&self, deletes: &[KeyValue]) -> Result<bool> {
        let first = RangeRequest {
            key: deletes[0].key.clone(),
            ..RangeRequest::default()
        };
        match self.sides.target.call(&first).await?.kvs.first() {
            Some(kv) if kv.lease != 0 => self.revoke_if_keys(kv.lease, deletes).await,
            _ => Ok(false),
        }
    }

    /// The TTL of each lease of the source by id, or `None` if a snapshot is the faster or the only way to read them.
    pub(super) async fn source_ttls(&self) -> Result<Option<BTreeMap<i64, i64>>> {
        let (ids, ttls) = (
            list(&self.sides.source).await?,
            RefCell::new(BTreeMap::new()),
        );
        if ids.len() > QUERIED_MAX {
            return Ok(None);
        }
        for_each(ids, async |id| {
            let ttl = status(&self.sides.source, id, false).await?.granted_ttl;
            ttls.borrow_mut().insert(id, ttl);
            Ok(())
        })
        .await?;
        Ok(Some(ttls.into_inner()).filter(|it| it.values().all(|ttl| *ttl > 0)))
    }

    /// Gives the target the leases with these TTLs, and no others. Both sides must be at the same revision.
    pub(super) async fn copy(&self, ttls: &BTreeMap<i64, i64>) -> Result<()> {
        let present = list(&self.sides.target).await?;
        let ids = BTreeSet::from_iter(present.iter().chain(ttls.keys()).copied());
        for_each(ids, async |id| {
            let wanted = ttls.get(&id).copied();
            if present.contains(&id) {
                let ttl = self.by_id.borrow().get(&id).map(|it| it.ttl_seconds);
                // The TTL of a lease with keys cannot be changed. A longer one is safe, and may be the target's
                // minimum.
                if (ttl.is_some() && ttl == wanted) || !self.revoke_if_keys(id, &[]).await? {
                    ensure!(
                        ttl >= wanted,
                        "lease {id:x} was granted again with a longer TTL; {BEGIN_AGAIN}"
                    );
                    return Ok(());
                }
            }
            match wanted {
                Some(ttl) => self.grant(id, ttl).await,
                None => Ok(()),
            }
        })
        .await
    }

    /// Keeps renewing the leases on the target until the source has stopped. Despite its alarm, the source still renews
    /// leases, so their clients believe that they hold their locks, and the target must not release those.
    pub(super) async fn keep_while_source_runs(&self, source: &SourceMembers) -> Result<()> {
        let count = self.by_id.borrow().len();
        if count == 0 {
            return Ok(());
        }
        say!("renewing {count} leases on the target until the source has stopped");
        source.wait_until_stopped().await;
        // A client may have renewed its lease at the source a moment ago.
        let now = Instant::now();
        self.by_id
            .borrow_mut()
            .values_mut()
            .for_each(|it| it.renew_at = now);
        while self.by_id.borrow().values().any(|it| it.renew_at == now) {
            sleep(POLL_INTERVAL).await;
        }
        say!("the source has stopped; from now on, leases expire on the target");
        Ok(())
    }

    fn ids(&self) -> BTreeSet<i64> {
        self.by_id.borrow().keys().copied().collect()
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<()> {
        let request = LeaseGrantRequest { id, ttl };
        let ttl = match self.sides.target.call(&request).await {
            // An earlier attempt succeeded, but its response was lost.
            Err(error) if error.kind() == ErrorKind::LeaseExists => ttl,
            granted => granted?.ttl,
        };
        self.by_id.borrow_mut().insert(id, Lease::renewed(ttl));
        Ok(())
    }

    /// Revokes a lease if that deletes exactly these keys in this order. Returns whether it was revoked.
    async fn revoke_if_keys(&self, id: i64, deletes: &[KeyValue]) -> Result<bool> {
        let mut keys = status(&self.sides.target, id, true).await?.keys;
        keys.sort_unstable();
        if keys.iter().ne(deletes.iter().map(|it| &it.key)) {
            return Ok(false);
        }
        self.by_id.borrow_mut().remove(&id);
        match self.sides.target.call(&LeaseRevokeRequest { id }).await {
            Err(error) if error.kind() != ErrorKind::LeaseNotFound => Err(error.into()),
            _ => Ok(true),
        }
    }

    /// Renews one batch of the leases that are due, and returns whether more may be due.
    async fn renew_due(&self) -> Result<bool> {
        let now = Instant::now();
        let mut due: Vec<_> = self
            .by_id
            .borrow()
            .iter()
            .filter(|(_, it)| it.renew_at <= now)
            .map(|(id, it)| (*it, *id))
            .collect();
        if due.is_empty() {
            return Ok(false);
        }
        due.sort_unstable();
        due.truncate(RENEWALS_AT_ONCE);
        let ids = due.iter().map(|(_, id)| *id).collect();
        let mut responses = self.sides.target.keep_alive(ids).await?;
        while let Some(LeaseKeepAliveResponse { id, ttl, .. }) = responses.next().await? {
            let mut by_id = self.by_id.borrow_mut();
            // The lease may have been revoked and granted again in the meantime.
            if by_id.get(&id).is_some_and(|it| it.renew_at <= now) {
                by_id.remove(&id);
                by_id.extend((ttl > 0).then(|| (id, Lease::renewed(ttl))));
            }
        }
        Ok(due.len() == RENEWALS_AT_ONCE)
    }
}

/// Retries after every error. If a lease with keys expires anyway, the revisions of the two sides differ, which is
/// detected.
async fn renew(leases: Weak<Leases>) {
    while let Some(leases) = leases.upgrade() {
        match timeout(RENEWAL_TIMEOUT, leases.renew_due()).await {
            Ok(Ok(true)) => continue,
            Ok(Ok(false)) => {}
            // A unary call logs in again if the token was rejected.
            Ok(Err(_)) => drop(timeout(RENEWAL_TIMEOUT, leases.sides.target.header()).await),
            Err(_) => leases.sides.target.next_endpoint(),
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn for_each(ids: BTreeSet<i64>, work: impl AsyncFn(i64) -> Result<()>) -> Result<()> {
    stream::iter(ids)
        .map(Ok)
        .try_for_each_concurrent(CALLS_AT_ONCE, |id| work(id))
        .await
}

async fn list(client: &Client) -> Result<BTreeSet<i64>> {
    // A member lists only the leases that it has applied, so a linearizable read has to bring it up to date first.
    client.header().await?;
    let leases = client.call(&LeaseLeasesRequest {}).await?.leases;
    Ok(leases.iter().map(|it| it.id).collect())
}

/// If the lease does not exist, the response has no keys and no granted TTL.
async fn status(client: &Client, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse> {
    Ok(client.call(&LeaseTimeToLiveRequest { id, keys }).await?)
}
