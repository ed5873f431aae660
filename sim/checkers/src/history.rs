//! The client history: every request with its start, its end and its outcome.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::api::error::KvError;
use metastore_core::api::error::RequestError;
use metastore_core::api::lease::LeaseStatus;
use metastore_core::api::response::{CommandResponse, MemberInfo};
use metastore_proto::etcdserverpb::{RangeResponse, TxnResponse};

use crate::model::Op;

/// One request of one client. Requests are ordered by the event numbers in their [`Moment`]s.
#[derive(Debug, Clone)]
pub struct Record {
    /// The client.
    pub client: u64,
    /// The request.
    pub op: Op,
    /// When the request was sent.
    pub begun: Moment,
    /// When and how the request completed. `None` while it is in flight. If it stays `None`, the outcome is unknown.
    pub ended: Option<(Moment, Ending)>,
}

/// An event's position in the total order of events, and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    /// The event number, which is unique and increasing.
    pub ordinal: u64,
    /// The virtual or real time since the start of the run.
    pub time: Duration,
}

/// The outcome of a request, as its client sees it.
#[derive(Debug, Clone)]
pub enum Ending {
    /// The response to a write.
    Wrote(CommandResponse),
    /// The response to a read.
    Read(Result<RangeResponse, KvError>),
    /// The response to a read-only transaction.
    ReadTxnDone(Result<TxnResponse, KvError>),
    /// The response to a lease renewal. The TTL is 0 if the lease no longer exists.
    Renewed {
        /// The seconds in the response.
        ttl_seconds: i64,
    },
    /// The status of a lease, or `None` if the lease does not exist.
    TimeToLive(Option<LeaseStatus>),
    /// The leases that the member knows.
    Leases {
        /// Their ids.
        ids: Vec<i64>,
        /// The newest revision that the member had published when the request came.
        shown: i64,
    },
    /// The membership was changed. These are the members after the change.
    Changed(Arc<[MemberInfo]>),
    /// The response to a request for the member list.
    Listed(Arc<[MemberInfo]>),
    /// Leadership was transferred.
    Transferred,
    /// The request was rejected for lack of space, either at admission or when it was applied.
    NoSpace,
    /// The request was rejected with this error.
    Refused(RequestError),
    /// The member's process exited before it responded, so the outcome is unknown.
    Lost,
}

impl Ending {
    /// The revision in the response header, if there is one.
    pub fn revision(&self) -> Option<i64> {
        let header = match self {
            Ending::Wrote(CommandResponse::Put(response)) => &response.header,
            Ending::Wrote(CommandResponse::DeleteRange(response)) => &response.header,
            Ending::Wrote(CommandResponse::Txn(response)) => &response.header,
            Ending::Wrote(CommandResponse::Compact { response, .. }) => &response.header,
            Ending::Wrote(CommandResponse::LeaseGranted(response)) => &response.header,
            Ending::Wrote(CommandResponse::LeaseRevoked(response)) => &response.header,
            Ending::Read(Ok(response)) => &response.header,
            Ending::ReadTxnDone(Ok(response)) => &response.header,
            _ => return None,
        };
        header.as_ref().map(|header| header.revision)
    }

    /// The error of the state machine, if it returned one.
    pub fn refused_by_state(&self) -> Option<KvError> {
        match self {
            Ending::Refused(RequestError::Kv(error))
            | Ending::Read(Err(error))
            | Ending::ReadTxnDone(Err(error)) => Some(*error),
            _ => None,
        }
    }

    /// Whether the request certainly had no effect.
    pub fn had_no_effect(&self) -> bool {
        matches!(
            self,
            Ending::NoSpace
                | Ending::Refused(
                    RequestError::Kv(_)
                        | RequestError::Lease(_)
                        | RequestError::Membership(_)
                        | RequestError::Auth(_)
                        | RequestError::NotLeader { .. }
                        | RequestError::Corrupt
                        | RequestError::NoSpace(_)
                        | RequestError::TooManyRequests
                        | RequestError::DeadlineExceeded
                )
        )
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self, self.revision()) {
            (Ending::Wrote(_), Some(revision)) => write!(f, "done at revision {revision}"),
            (Ending::Wrote(_), None) => f.write_str("done"),
            (Ending::Read(Ok(response)), _) => write!(
                f,
                "{} keys at revision {}",
                response.count,
                self.revision().unwrap_or(0)
            ),
            (Ending::ReadTxnDone(Ok(_)), at) => write!(f, "read at revision {}", at.unwrap_or(0)),
            (Ending::Read(Err(error)) | Ending::ReadTxnDone(Err(error)), _) => error.fmt(f),
            (Ending::Renewed { ttl_seconds: 0 }, _) => f.write_str("there is no such lease"),
            (Ending::Renewed { ttl_seconds }, _) => write!(f, "{ttl_seconds}s from now"),
            (Ending::TimeToLive(None), _) => f.write_str("there is none"),
            (Ending::TimeToLive(Some(status)), _) => {
                let (left, ttl) = (status.remaining_seconds, status.ttl_seconds);
                write!(f, "{left}s of {ttl}s are left")
            }
            (Ending::Leases { ids, .. }, _) => write!(f, "leases {ids:?}"),
            (Ending::Changed(members) | Ending::Listed(members), _) => {
                f.write_str("members")?;
                members.iter().try_for_each(|info| {
                    let learner = if info.is_learner { " (learner)" } else { "" };
                    write!(f, " m{}{learner}", info.id)
                })
            }
            (Ending::Transferred, _) => f.write_str("it leads"),
            (Ending::NoSpace, _) => f.write_str("there is no space"),
            (Ending::Refused(rejection), _) => rejection.fmt(f),
            (Ending::Lost, _) => f.write_str("lost with its process"),
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let begun = self.begun.ordinal;
        write!(f, "client {}: {} (from #{begun}", self.client, self.op)?;
        match &self.ended {
            Some((ended, ending)) => write!(f, " to #{}): {ending}", ended.ordinal),
            None => f.write_str(", never ended)"),
        }
    }
}
