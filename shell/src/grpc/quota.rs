//! Quotas: whether the store and its prefixes have room for a request, counting the requests in progress.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwapOption;
use metastore_core::api::key::Key;
use metastore_core::member::admission::{
    Admission, AdmissionError, AdmissionLimits, Operation, admit,
};
use metastore_core::state::prefix_quota::{PrefixCharges, PrefixFull};
use metastore_core::state::published::Published;
use metastore_core::state::quota::{self, QuotaError};
use metastore_proto::etcdserverpb::AlarmType;
use tokio::time::Instant;

use crate::logging::rate_limit::LogRateLimit;

/// What the clients of this member are adding, and whether a request was rejected.
#[derive(Default)]
pub(crate) struct QuotaUsage {
    /// Bytes that the requests in progress may add.
    reserved_bytes: AtomicU64,
    /// The same under each prefix that has a quota and such requests.
    reserved_by_prefix: Mutex<BTreeMap<Key, Reserved>>,
    /// Whether a request was rejected, and there was no room since then.
    rejected: AtomicBool,
    log_limit: Mutex<LogRateLimit>,
    /// What filled the store, while it is full.
    pub(super) report: ArcSwapOption<String>,
}

/// The charges of the requests in progress under one prefix, in bytes.
#[derive(Default)]
struct Reserved {
    sum: u64,
    /// Since there was last none.
    largest: u64,
}

/// The room of one request, until it ends.
pub(crate) struct QuotaReservation<'a> {
    usage: &'a QuotaUsage,
    bytes: u64,
    by_prefix: Vec<(Key, u64)>,
}

/// Why an operation is not admitted.
pub(crate) enum Rejection {
    Admission(AdmissionError),
    Prefix(Box<PrefixFull>),
}

impl QuotaUsage {
    /// Admits an operation, and reserves room for what it may add.
    pub(crate) fn admit(
        &self,
        operation: Operation<'_>,
        published: &Published,
        limits: &AdmissionLimits,
    ) -> Result<(Admission, QuotaReservation<'_>), Rejection> {
        let request = match operation {
            Operation::Command(command) | Operation::Batch(command) => Some(command.request()),
            _ => None,
        };
        let bytes = request.map_or(0, quota::charge);
        let reserved = match bytes {
            0 => 0,
            bytes => self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed),
        };
        // Dropping it returns the bytes, also if the request is rejected.
        let mut reservation = QuotaReservation {
            usage: self,
            bytes,
            by_prefix: Vec::new(),
        };
        let admitted = admit(operation, published, limits, reserved);
        if let Err(AdmissionError::NoSpace(full)) = admitted {
            // A rejection under an alarm must not raise the next one when that has ended.
            let is_alarmed = published.alarms().any(|it| it.kind() == AlarmType::Nospace);
            if !is_alarmed && !self.rejected.swap(true, Ordering::Relaxed) && self.may_log("full") {
                log_full(full, published, limits.quota_bytes);
            }
        } else if bytes > 0 {
            self.exceeded(published, limits.quota_bytes);
        }
        let admission = admitted.map_err(Rejection::Admission)?;
        let largest = |prefix: &Key| {
            self.reserved_by_prefix()
                .get(prefix)
                .map_or(0, |it| it.largest)
        };
        // After the rights, since the error names a prefix and its size.
        if let Some(request) = request
            && let Some(charges) = PrefixCharges::of(published, request, &largest)
        {
            reservation.by_prefix = self
                .reserve(&charges)
                .map_err(|it| Rejection::Prefix(it.into()))?;
        }
        Ok((admission, reservation))
    }

    fn reserve(&self, charges: &PrefixCharges<'_>) -> Result<Vec<(Key, u64)>, PrefixFull> {
        let mut reserved = self.reserved_by_prefix();
        charges.check(|prefix| reserved.get(prefix).map_or(0, |it| it.sum))?;
        let add = |(prefix, bytes): (&Key, u64)| {
            let Reserved { sum, largest } = reserved.entry(prefix.clone()).or_default();
            (*sum, *largest) = (*sum + bytes, bytes.max(*largest));
            (prefix.clone(), bytes)
        };
        Ok(charges.iter().map(add).collect())
    }

    fn reserved_by_prefix(&self) -> MutexGuard<'_, BTreeMap<Key, Reserved>> {
        self.reserved_by_prefix
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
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

    /// A replicated alarm stands for them from now on, or an operator has disarmed it.
    pub(super) fn forget_rejections(&self) {
        self.rejected.store(false, Ordering::Relaxed);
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
            while let Some((prefix, bytes)) = self.by_prefix.pop() {
                if let Entry::Occupied(mut reserved) = self.usage.reserved_by_prefix().entry(prefix)
                {
                    reserved.get_mut().sum -= bytes;
                    if reserved.get().sum == 0 {
                        reserved.remove();
                    }
                }
            }
        }
    }
}

fn log_full(full: QuotaError, published: &Published, quota_bytes: Option<u64>) {
    match full {
        QuotaError::Alarm => {}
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
    use metastore_core::api::command::Request;
    use metastore_core::api::validate::TxnLimits;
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
            key: b"a".to_vec(),
            value: vec![0; 299],
            ..PutRequest::default()
        });
        let delete = Request::DeleteRange(DeleteRangeRequest {
            key: b"a".to_vec(),
            ..DeleteRangeRequest::default()
        });
        let usage = QuotaUsage::default();
        let limits = AdmissionLimits {
            request_bytes_max: 1000,
            shape: TxnLimits::default(),
            quota_bytes: None,
        };
        let reserve = |request: &Request| {
            let command = request.clone().into();
            usage
                .admit(Operation::Command(&command), &published, &limits)
                .ok()
        };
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
