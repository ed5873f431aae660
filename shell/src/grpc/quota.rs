//! The quota: whether the store has room for a request, counting the requests in progress.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use metastore_core::api::command::Request;
use metastore_core::state::published::Published;
use metastore_core::state::quota::{self, QuotaError};
use tokio::time::Instant;

use crate::logging::rate_limit::LogRateLimit;

/// What the clients of this member are adding, and whether a request was rejected.
#[derive(Default)]
pub(crate) struct QuotaUsage {
    /// Bytes that the requests in progress may add.
    reserved_bytes: AtomicU64,
    /// Whether a request was rejected, and there was no room since then.
    rejected: AtomicBool,
    log_limit: Mutex<LogRateLimit>,
}

/// The room of one request, until it ends.
pub(crate) struct QuotaReservation<'a> {
    usage: &'a QuotaUsage,
    bytes: u64,
}

impl QuotaUsage {
    /// Reserves room for a request; `None` if there is none. `quota_bytes` is the quota that is configured.
    pub(crate) fn reserve(
        &self,
        published: &Published,
        request: &Request,
        quota_bytes: Option<u64>,
    ) -> Option<QuotaReservation<'_>> {
        let bytes = quota::charge(request);
        if bytes == 0 {
            return Some(QuotaReservation { usage: self, bytes });
        }
        let reserved = self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        // Dropping it returns the bytes, also if the request is rejected.
        let reservation = QuotaReservation { usage: self, bytes };
        match quota::check(published, request, quota_bytes, reserved) {
            Ok(()) => {
                self.exceeded(published, quota_bytes);
                Some(reservation)
            }
            Err(full) => {
                if !self.rejected.swap(true, Ordering::Relaxed) && self.may_log("full") {
                    log_full(full, published, quota_bytes);
                }
                None
            }
        }
    }

    /// The limit that was exceeded, until there is so much room again that the next request does not exceed it.
    pub(crate) fn exceeded(
        &self,
        published: &Published,
        quota_bytes: Option<u64>,
    ) -> Option<QuotaError> {
        if !self.rejected.load(Ordering::Relaxed) {
            return None;
        }
        let full = quota::nearly_full(published, quota_bytes);
        if full.is_none() && self.rejected.swap(false, Ordering::Relaxed) && self.may_log("room") {
            tracing::info!("the store has room again");
        }
        full
    }

    /// A request that never fits may be rejected again and again while others are accepted.
    fn may_log(&self, what: &str) -> bool {
        let mut limit = self
            .log_limit
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        limit.allows(what, Instant::now())
    }
}

impl Drop for QuotaReservation<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.usage
                .reserved_bytes
                .fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

fn log_full(full: QuotaError, published: &Published, quota_bytes: Option<u64>) {
    match full {
        QuotaError::Quota => tracing::warn!(
            in_use = published.bytes_in_use,
            quota = quota_bytes,
            "the store is full: refusing what adds to it. Delete keys and compact, or raise --quota-backend-bytes"
        ),
        QuotaError::Memory(quota) => tracing::warn!(
            in_use = published.memory_bytes,
            quota = quota.bytes,
            member_id = format!("{:x}", quota.member),
            "the store would not fit into the memory of this member: refusing what adds to it. Delete keys and compact, or \
             raise that member's memory limit and restart it"
        ),
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::Store;
    use metastore_core::state::quota::MemoryQuota;
    use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;

    #[test]
    fn a_request_reserves_its_room_until_it_ends() {
        let published = Published {
            memory_quota: Some(MemoryQuota {
                member: 1,
                bytes: 1000,
            }),
            ..Published::at_start(Store::new().view(), 0)
        };
        let put = Request::Put(PutRequest {
            value: vec![0; 300],
            ..PutRequest::default()
        });
        let delete = Request::DeleteRange(DeleteRangeRequest::default());
        let usage = QuotaUsage::default();
        let reserve = |request| usage.reserve(&published, request, None);
        let first = reserve(&put).expect("556 of 1000 bytes");
        assert!(reserve(&put).is_none());
        assert!(usage.rejected.load(Ordering::Relaxed), "it is logged");
        assert!(reserve(&delete).is_some());
        drop(first);
        assert!(reserve(&put).is_some());
        assert!(
            !usage.rejected.load(Ordering::Relaxed),
            "there is room again"
        );
        assert_eq!(usage.reserved_bytes.load(Ordering::Relaxed), 0);
    }
}
