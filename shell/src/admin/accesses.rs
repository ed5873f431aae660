//! Searches in the access logs.

use std::collections::BTreeSet;
use std::time::Duration;

use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_core::mvcc::View;
use metastore_proto::metastorepb::{Access, ListAccessesRequest};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::access_log::Filter;
use crate::admission::Context;

const LIMIT: usize = 100;
const LIMIT_MAX: usize = 10_000;

/// A search may read all files, and their disk may hang.
static SEARCHES: Semaphore = Semaphore::const_new(2);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) async fn search(
    context: &Context,
    request: ListAccessesRequest,
) -> Result<Vec<Access>, Status> {
    let (log, view) = (context.access_log.clone(), context.published().view.clone());
    let search = async {
        let permit = SEARCHES.acquire().await.expect("it is never closed");
        let found = tokio::task::spawn_blocking(move || {
            let (_permit, kind, limit) = (permit, request.kind(), limit(&request));
            let filter = Filter {
                deletes: deletes_with_lease(&view, &request),
                key: request.key,
                is_prefix: request.is_prefix,
            };
            drop(view);
            log.find(kind, &filter, limit).map_err(|it| it.to_string())
        });
        found.await.unwrap_or_else(|error| Err(error.to_string()))
    };
    let found = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
    let found = found.unwrap_or_else(|_| Err("reading the access log timed out".into()));
    found.map_err(Status::failed_precondition)
}

pub(super) fn limit(request: &ListAccessesRequest) -> usize {
    match request.limit {
        0 => LIMIT,
        limit => LIMIT_MAX.min(limit as usize),
    }
}

/// The revisions that have deleted a wanted key while it had a lease, each with that lease.
fn deletes_with_lease(view: &View, request: &ListAccessesRequest) -> BTreeSet<(i64, i64)> {
    if request.key.is_empty() {
        return BTreeSet::new();
    }
    let end = if request.is_prefix {
        prefix_end(&request.key)
    } else {
        Vec::new()
    };
    let histories = view.histories(KeyRange::new(&request.key, &end));
    let pairs = histories.flat_map(|it| it.iter().zip(it.iter().skip(1)));
    let deletes = pairs.filter(|(before, after)| before.lease() != 0 && after.is_tombstone());
    deletes
        .map(|(before, after)| (after.mod_revision(), before.lease()))
        .collect()
}
