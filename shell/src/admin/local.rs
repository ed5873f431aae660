//! This member's own part of the answer to a query, which it or another member has asked.

use std::cmp::Reverse;

use metastore_proto::etcdserverpb::AlarmType;
use metastore_proto::metastorepb::{ClientLoad, MemberSettings, MemberStatus, Watchers};
use metastore_proto::peer::AdminResponse;
use metastore_proto::peer::admin_request::Query;

use super::state::AdminState;
use super::{accesses, certificates};
use crate::access_log::describe_client;
use crate::metrics;
use crate::peers::admin::AdminResult;
use crate::peers::process_id;
use crate::services::maintenance::quota_in_force;
use crate::services::watch_streams;
use crate::tls::Tls;

const WATCHERS_MAX: usize = 500;
const CLIENTS_MAX: usize = 20;

/// The most leases, and the most locks, that `ListLeases` returns.
pub(super) const LISTED_MAX: usize = 200;
/// The most keys that it returns of each lock's queue.
pub(super) const QUEUE_MAX: usize = 20;
/// The most leases that such a response can name.
const RENEWALS_MAX: usize = LISTED_MAX * (QUEUE_MAX + 1);

pub(super) async fn answer(admin: &AdminState, query: Query) -> AdminResult {
    let mut response = AdminResponse::default();
    match query {
        Query::Status(_) => response.status = Some(status(admin)),
        Query::Clients(_) => response.clients = clients(admin),
        Query::Watchers(_) => response.watchers = watchers(admin).await,
        Query::Renewals(leases) => {
            response.renewals = admin.renewals.get(leases.ids.iter().take(RENEWALS_MAX))
        }
        Query::Accesses(request) => {
            response.accesses = accesses::search(&admin.context, request).await?
        }
        Query::Shed(surplus) => response.closed = admin.clients.shed(surplus) as u64,
    }
    Ok(response)
}

async fn watchers(admin: &AdminState) -> Vec<Watchers> {
    let (threads, mut all) = (admin.threads.lock().clone(), Vec::new());
    for thread in threads {
        // An error means that the thread has ended.
        let listed = thread
            .spawn(async { watch_streams::list(WATCHERS_MAX) })
            .await;
        all.extend(listed.unwrap_or_default());
    }
    sort_watchers(&mut all);
    all.truncate(WATCHERS_MAX);
    all
}

/// What only this member knows of itself.
fn status(admin: &AdminState) -> MemberStatus {
    let (published, connections) = (admin.context.published(), admin.clients.list());
    let streams = connections.iter().map(|it| it.shutdown.movable_streams());
    let mut problems = admin.conflicts.problems();
    problems.extend(admin.troubles.problem(&published));
    MemberStatus {
        version: env!("CARGO_PKG_VERSION").into(),
        leader: published.leader.unwrap_or(0),
        term: published.term,
        committed: published.committed,
        applied: published.applied,
        bytes_in_use: published.bytes_in_use,
        quota_bytes: quota_in_force(&published).try_into().unwrap_or(0),
        connections: connections.len() as u64,
        streams: streams.sum::<usize>() as u64,
        watchers: metrics::WATCHERS.get().unsigned_abs(),
        slow_watchers: metrics::SLOW_WATCHERS.get().unsigned_abs(),
        is_draining: admin.clients.drain().is_some(),
        calls_per_second: connections.iter().map(|it| it.call_rate.per_second()).sum(),
        settings: Some(MemberSettings {
            certificate: admin
                .client_tls
                .as_ref()
                .and_then(Tls::certificate)
                .unwrap_or_default(),
            ..admin.settings.clone()
        }),
        certificates: certificates::list(admin),
        list_problem: admin.membership_log.list_problem(),
        problems,
        sickness: match admin.context.member.stuck_for() {
            Some(time) => format!("has done no work for {} seconds", time.as_secs()),
            None => published
                .condition
                .reason()
                .map(|it| it.to_string())
                .unwrap_or_default(),
        },
        is_closed: published.condition.is_closed(),
        has_trouble: published.trouble.is_some(),
        has_dropped_out: published.condition.has_dropped_out,
        // A member that is catching up may be at an entry from before a fork.
        history_id: match admin.context.has_joined(&published) {
            true => published.cluster.history_id,
            false => 0,
        },
        process_id: process_id(),
        is_fenced: published.condition.is_fenced,
        has_damaged_values: published.view.files().has_known_damage(),
        is_disk_stalled: published.wal_stalled_for.is_some(),
        is_corrupt: admin.context.alarms().iter().any(|it| {
            (it.member_id, it.alarm()) == (admin.context.ids.member_id, AlarmType::Corrupt)
        }),
        ..admin.counters.status(&admin.context.member)
    }
}

pub(super) fn sort_watchers(watchers: &mut [Watchers]) {
    watchers.sort_by_key(|it| Reverse((it.lag, it.recent_events, it.count)));
}

fn clients(admin: &AdminState) -> Vec<ClientLoad> {
    let loads = admin.clients.list().into_iter().map(|it| ClientLoad {
        client: Some(describe_client(it.address, &Default::default())),
        calls_per_second: it.call_rate.per_second(),
        streams: it.shutdown.movable_streams() as u64,
    });
    let mut loads = Vec::from_iter(loads);
    sort_clients(&mut loads);
    loads.truncate(CLIENTS_MAX);
    loads
}

pub(super) fn sort_clients(clients: &mut [ClientLoad]) {
    clients.sort_by_key(|it| Reverse((it.calls_per_second, it.streams)));
}
