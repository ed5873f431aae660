//! Remembers which client last granted or renewed each lease through this member, so that the console can show it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::api::auth::Caller;
use metastore_proto::metastorepb::Renewal;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::access_log::describe_client;
use crate::admission::AdmittedRequest;
use crate::member::handle::MemberHandle;

/// The renewals of any further leases are not recorded.
const LEASES_MAX: usize = 50_000;
const FORGET_INTERVAL: Duration = Duration::from_secs(30);

/// The last grant or renewal of each lease, by lease id.
pub(crate) struct Renewals {
    is_enabled: bool,
    leases: Mutex<BTreeMap<i64, LastRenewal>>,
}

struct LastRenewal {
    address: Option<SocketAddr>,
    caller: Caller,
    at: Instant,
}

impl Renewals {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            leases: Mutex::default(),
        }
    }

    /// Records that the client of `request` was granted a lease or has renewed it.
    pub(super) fn record(&self, lease: i64, request: &AdmittedRequest) {
        if !self.is_enabled {
            return;
        }
        let mut leases = self.leases.lock();
        if leases.len() < LEASES_MAX || leases.contains_key(&lease) {
            let last = LastRenewal {
                address: request.call.connection.address,
                caller: request.caller.clone(),
                at: Instant::now(),
            };
            leases.insert(lease, last);
        }
    }

    /// The last renewals of those of the given leases that have one.
    pub(crate) fn get<'a>(&self, ids: impl Iterator<Item = &'a i64>) -> Vec<Renewal> {
        let leases = self.leases.lock();
        let describe = |(lease, last): (&i64, &LastRenewal)| Renewal {
            lease: *lease,
            client: Some(describe_client(last.address, &last.caller)),
            age_millis: last.at.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        };
        ids.filter_map(|id| leases.get_key_value(id))
            .map(describe)
            .collect()
    }

    /// Forgets the leases that have expired or were revoked. Runs until the server stops.
    pub(crate) async fn forget_ended(self: Arc<Self>, member: MemberHandle) {
        loop {
            tokio::time::sleep(FORGET_INTERVAL).await;
            let ids: Vec<i64> = self.leases.lock().keys().copied().collect();
            if !ids.is_empty()
                && let Ok(state) = member.state_view().await
            {
                let this = Arc::clone(&self);
                drop(tokio::task::spawn_blocking(move || {
                    for id in ids.into_iter().filter(|it| !state.leases.contains(*it)) {
                        this.leases.lock().remove(&id);
                    }
                }));
            }
        }
    }
}
