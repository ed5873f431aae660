//! Decides what a client's request needs: an error at once, the published view, a read index first, or a proposal.
//!
//! The rules depend on the request, the published state and the limits alone. Handlers only do what they say.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use metastore_core::api::command::Command;
use metastore_core::api::error::KvError;
use metastore_core::api::validate;
use metastore_core::member::Admission;
use metastore_core::mvcc::View;
use metastore_core::mvcc::txn;
use metastore_core::mvcc::work::Work;
use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use tonic::Status;

use super::context::Context;
use super::quota::QuotaReservation;
use super::read_cost::ReadCost;
use super::{blocking_read, status};

/// The calls that a learner serves; of ranges only the serializable ones.
const SERVED_BY_LEARNERS: [&str; 3] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];

/// The beginnings of the paths that a member serves although it serves no data: operators need its state.
const SERVED_WITHOUT_DATA: [&str; 5] = [
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Cluster/",
    "/grpc.health.v1.Health/",
];

/// The work of a transaction that a connection thread counts itself, in a fraction of a millisecond.
const COUNTED_HERE_MAX: u64 = 4096;

impl Context {
    /// Rejects a call that this member does not serve now, whatever its request says.
    pub(super) fn admit_call(
        &self,
        path: &str,
        headers: &HeaderMap,
        requires_leader: bool,
    ) -> Result<(), Status> {
        if self.is_learner() && !SERVED_BY_LEARNERS.contains(&path) {
            return Err(status::not_supported_for_learner());
        }
        let mut versions = headers.get_all("client-api-version").iter();
        if versions.any(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
            return Err(status::invalid_client_api_version());
        }
        let published = self.published();
        if let Some(error) = &published.refusal
            && !SERVED_WITHOUT_DATA.iter().any(|it| path.starts_with(it))
        {
            return Err(status::from_request_error(error));
        }
        if requires_leader && published.leader.is_none() {
            return Err(status::no_leader());
        }
        Ok(())
    }

    /// What a read needs that is valid.
    pub(crate) fn admit_read(&self, serializable: bool) -> Admission {
        Admission::read(&self.published(), serializable)
    }

    pub(super) fn admit_range(&self, request: &RangeRequest) -> Result<Admission, Status> {
        if !request.serializable && self.is_learner() {
            return Err(status::not_supported_for_learner());
        }
        validate::range(request, &self.limits.shape).map_err(|e| status::from_kv(&e))?;
        Ok(self.admit_read(request.serializable))
    }

    pub(super) fn admit_range_stream(&self, request: &RangeRequest) -> Result<Admission, Status> {
        validate::range_stream(request, &self.limits.shape).map_err(|e| status::from_kv(&e))?;
        Ok(self.admit_read(request.serializable))
    }

    pub(super) fn admit_put(&self, request: &PutRequest) -> Result<Admission, Status> {
        validate::put(request, &self.limits.shape).map_err(|e| status::from_kv(&e))?;
        Ok(Admission::Propose)
    }

    pub(super) fn admit_delete_range(
        &self,
        request: &DeleteRangeRequest,
    ) -> Result<Admission, Status> {
        validate::delete_range(request, &self.limits.shape).map_err(|e| status::from_kv(&e))?;
        Ok(Admission::Propose)
    }

    pub(super) fn admit_txn(&self, request: &TxnRequest) -> Result<Admission, Status> {
        validate::txn(request, &self.limits.shape).map_err(|e| status::from_kv(&e))?;
        Ok(Admission::txn(&self.published(), request))
    }

    /// Rejects a transaction that does too much work, as far as the published view tells. Once it is in the log, every
    /// member has to count its work.
    pub(super) async fn reject_expensive_txn(
        &self,
        request: TxnRequest,
    ) -> Result<TxnRequest, Status> {
        let exceeds = |most| self.published().view.txn_exceeds(&request, most);
        if !txn::may_be_expensive(&request) || !exceeds(COUNTED_HERE_MAX) {
            return Ok(request);
        }
        let request = Arc::new(request);
        let count = || {
            let request = Arc::clone(&request);
            let count = move |view: &View| Ok(view.txn_exceeds(&request, Work::ENTRY_MAX));
            blocking_read::run(self, ReadCost::Unlimited, count)
        };
        if count().await? {
            // This member may be behind, and have keys that were deleted through another member before.
            self.prepare_read(Admission::ReadIndex).await?;
            if count().await? {
                return Err(status::from_kv(&KvError::TooManyOperations));
            }
        }
        Ok(Arc::unwrap_or_clone(request))
    }

    /// Rejects a proposal that is too large or exceeds the quota. The reservation lasts until the proposal ends.
    pub(super) fn admit_proposal(&self, command: &Command) -> Result<QuotaReservation<'_>, Status> {
        if command.encoded_len() as u64 > self.limits.request_bytes_max {
            return Err(status::request_too_large());
        }
        let quota_bytes = self.limits.quota_bytes;
        let reservation = self
            .quota
            .reserve(&self.published(), command.request(), quota_bytes);
        reservation.ok_or_else(status::space_exceeded)
    }

    /// The TTL that a lease is granted for the requested one, in seconds.
    pub(super) fn granted_ttl(&self, requested: i64) -> i64 {
        requested.max(self.limits.lease_ttl_seconds_min)
    }

    /// Waits until the published view may answer a read.
    pub(crate) async fn prepare_read(&self, admission: Admission) -> Result<(), Status> {
        if admission != Admission::ReadIndex {
            return Ok(());
        }
        let read_index = self.member.read_index().await;
        read_index.map_err(|error| status::from_request_error(&error))
    }
}

/// The shortest TTL of a lease, in seconds. A lease must outlive a change of leaders: one and a half election timeouts,
/// in whole heartbeats, rounded up to seconds.
pub(crate) fn lease_ttl_seconds_min(heartbeat: Duration, election_timeout: Duration) -> i64 {
    let heartbeats = election_timeout.as_millis() / heartbeat.as_millis();
    let millis = heartbeats * 3 / 2 * heartbeat.as_millis();
    i64::try_from(millis.div_ceil(1000))
        .unwrap_or(i64::MAX)
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_ttl_is_counted_in_whole_heartbeats() {
        let shortest = |heartbeat, election| {
            let time = Duration::from_millis;
            lease_ttl_seconds_min(time(heartbeat), time(election))
        };
        assert_eq!(shortest(100, 1000), 2);
        // 13 heartbeats fit, 19 are one and a half of them.
        assert_eq!(shortest(100, 1390), 2);
        assert_eq!(shortest(100, 1400), 3);
        assert_eq!(shortest(10, 50), 1);
        assert_eq!(shortest(10_000, 50_000), 70);
    }
}
