//! Lease requests of clients, and the log entries about leases.
//!
//! A lease id can be revoked and granted again. Entries that the leader proposes about an existing lease therefore
//! identify it by both its id and the index of the entry that granted it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::api::command::Request;

/// The longest TTL, in seconds.
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// A lease that expired on the leader.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseExpiry {
    /// The lease id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Index of the entry that granted it. It differs for a later lease with the same id.
    #[prost(uint64, tag = "2")]
    pub granted_index: u64,
}

/// The remaining time of several leases. The next leader resumes the countdown from these values.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RemainingTimes {
    /// The leases, in any order.
    #[prost(message, repeated, tag = "1")]
    pub leases: Vec<RemainingTime>,
}

/// The remaining time of one lease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RemainingTime {
    /// The lease id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Index of the entry that granted it.
    #[prost(uint64, tag = "2")]
    pub granted_index: u64,
    /// Seconds, rounded up. 0 deletes an earlier record, so that the lease has its full TTL again.
    #[prost(int64, tag = "3")]
    pub seconds: i64,
}

/// A lease without its keys, as stored in checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseTerms {
    /// The lease id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Index of the entry that granted it.
    #[prost(uint64, tag = "2")]
    pub granted_index: u64,
    /// The granted TTL.
    #[prost(int64, tag = "3")]
    pub ttl_seconds: i64,
    /// The last recorded remaining time. 0 if there is none.
    #[prost(int64, tag = "4")]
    pub remaining_seconds: i64,
    /// The owner whose lease budget this lease counts against. `None` if there is none.
    #[prost(fixed32, optional, tag = "5")]
    pub owner: Option<u32>,
}

/// A request to the lessor, with the token for its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// A number that the sender chooses. It is unique among the sender's pending requests.
    pub token: u64,
    /// The request.
    pub kind: LeaseRequestKind,
}

/// A request to the lessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequestKind {
    /// Renews the lease to its full TTL.
    Renew(i64),
    /// Reads the remaining time. A server reads the keys from its own state, which needs no copy.
    TimeToLive(i64),
    /// Lists all leases that this member knows.
    List,
}

/// A response of the lessor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseResponse {
    /// The lease was renewed.
    Renewed {
        /// The granted TTL. 0 if the lease does not exist.
        ttl_seconds: i64,
    },
    /// The status of a lease. `None` if it does not exist.
    TimeToLive(Option<LeaseStatus>),
    /// All lease ids. On the leader they are ordered by remaining time.
    List(Arc<[i64]>),
}

impl LeaseResponse {
    /// Approximate encoded size in a peer message, in bytes.
    pub fn encoded_size(&self) -> usize {
        match self {
            Self::Renewed { .. } | Self::TimeToLive(None) => 16,
            Self::TimeToLive(Some(_)) => 32,
            Self::List(ids) => 16 + 10 * ids.len(),
        }
    }
}

/// The status of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// The granted TTL.
    pub ttl_seconds: i64,
    /// The remaining time, rounded down.
    pub remaining_seconds: i64,
}

/// The id of the lease that this request may create or remove.
pub fn affected_lease(request: &Request) -> Option<i64> {
    match request {
        Request::LeaseGrant(grant) => Some(grant.id),
        Request::LeaseRevoke(revoke) => Some(revoke.id),
        Request::LeaseExpire(expiry) => Some(expiry.id),
        _ => None,
    }
}
