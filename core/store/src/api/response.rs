//! The responses to clients.

use std::sync::Arc;

use metastore_proto::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseRevokeResponse, PutResponse,
    TxnResponse,
};

use crate::api::lease::LeaseResponse;
use crate::api::lock::LockResponse;

/// The response to a [`ClientRequest`](crate::api::request::ClientRequest).
#[derive(Debug)]
pub enum ClientResponse {
    /// The proposed command was applied.
    Applied(CommandResponse),
    /// The response of the lessor.
    Lease(LeaseResponse),
    /// The published view holds every write that was acknowledged before the request.
    ReadIndexReached,
    /// All members after a change of the membership.
    Members(Arc<[MemberInfo]>),
    /// The leader transfer is complete.
    LeaderTransferred,
    /// The key of a Lock or Campaign call is in the queue.
    Lock(Box<LockResponse>),
    /// The defragmentation has ended, or the disk has failed with this error.
    Defragmented(Result<(), String>),
}

/// A member of the cluster, as in the member list.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct MemberInfo {
    /// The member id.
    pub id: u64,
    /// The member name. Empty until the member has started once.
    pub name: String,
    /// The peer URLs.
    pub peer_urls: Vec<String>,
    /// The client URLs. Empty until the member has started once.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner.
    pub is_learner: bool,
}

impl MemberInfo {
    /// A voter that has not published its attributes.
    pub fn unstarted(id: u64, peer_urls: Vec<String>) -> Self {
        Self {
            id,
            name: String::new(),
            peer_urls,
            client_urls: Vec::new(),
            is_learner: false,
        }
    }
}

/// The response to a committed command.
#[derive(Debug, Clone, PartialEq)]
pub enum CommandResponse {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// A transaction was applied on a member where no client waits for the response.
    TxnWithoutResponse {
        /// Whether its compares were true.
        succeeded: bool,
    },
    /// The response to a compaction.
    Compact {
        /// The response.
        response: CompactionResponse,
        /// Whether the response is held back until the compacted records are removed.
        physical: bool,
    },
    /// The attributes of a member were published.
    MemberAnnounced,
    /// A new history has begun.
    HistoryBegun,
    /// A cut-over was proposed.
    CutOver {
        /// False if the store was at another revision.
        is_recorded: bool,
    },
    /// The response to granting a lease.
    LeaseGranted(LeaseGrantResponse),
    /// The response to revoking a lease, by a client or on expiry.
    LeaseRevoked(LeaseRevokeResponse),
    /// The remaining time of leases was recorded.
    LeaseRemainingRecorded,
    /// A change of users and roles was applied.
    AuthChanged {
        /// The auth revision after it.
        auth_revision: u64,
        /// The store revision at the time of the change. The new permissions apply to all later revisions.
        revision: i64,
    },
    /// An alarm was raised or disarmed.
    AlarmChanged {
        /// Whether the alarm was active before the change.
        was_active: bool,
    },
    /// A change of quotas was applied.
    QuotasChanged {
        /// False if the change was rejected because there would be too many quotas.
        is_accepted: bool,
    },
    /// A login was applied.
    LoggedIn {
        /// The index of its entry, which is a part of the token.
        index: u64,
    },
}
