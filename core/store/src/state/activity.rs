//! Counts what the applied entries have done, for metrics. The counts are local, and affect no response.

use super::State;
use crate::api::command::Request;
use crate::mvcc::operations::Operations;

/// Bounds the memory of a caller that never takes the counts.
const TTLS_MAX: usize = 1 << 14;

/// What has happened since [`State::take_activity`] was last called.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The operations on keys.
    pub operations: Operations,
    /// Entries with more than one operation, which is what etcd counts as a transaction.
    pub txns: u64,
    /// The TTL of each granted lease, in seconds.
    pub granted_ttls: Vec<i64>,
    /// Leases that were revoked or have expired.
    pub revoked_leases: u64,
    /// Leases that have expired.
    pub expired_leases: u64,
}

impl State {
    /// Returns the counts and resets them.
    pub fn take_activity(&mut self) -> Activity {
        self.count_operations();
        std::mem::take(&mut self.activity)
    }

    /// Counts a request that has just succeeded.
    pub(super) fn count(&mut self, request: &Request) {
        self.count_operations();
        let activity = &mut self.activity;
        match request {
            Request::LeaseGrant(it) if activity.granted_ttls.len() < TTLS_MAX => {
                activity.granted_ttls.push(it.ttl)
            }
            Request::LeaseRevoke(_) | Request::LeaseExpire(_) => activity.revoked_leases += 1,
            _ => {}
        }
        activity.expired_leases += u64::from(matches!(request, Request::LeaseExpire(_)));
    }

    pub(super) fn count_operations(&mut self) {
        let (new, sum) = (
            std::mem::take(&mut self.kv.operations),
            &mut self.activity.operations,
        );
        self.activity.txns += u64::from(new.puts + new.deletes + new.ranges > 1);
        sum.puts += new.puts;
        sum.put_bytes += new.put_bytes;
        sum.deletes += new.deletes;
        sum.ranges += new.ranges;
        sum.compacted_records += new.compacted_records;
    }
}
