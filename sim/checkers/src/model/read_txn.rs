//! Read-only transactions. They need no log entry, and all their reads see the same state.

use std::fmt;

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};

use super::Interval;
use super::display::text;
use super::requests::{compares, read_request};

/// A transaction that reads both ranges if all guards hold, and only the second range otherwise.
#[derive(Debug, Clone, PartialEq)]
pub struct ReadTxn {
    /// Keys with their expected mod revisions. 0 for a key that must not exist.
    pub guards: Vec<(Vec<u8>, i64)>,
    /// The range that is read only if the guards hold.
    pub first: Interval,
    /// The revision of the first range. 0 for the newest.
    pub revision: i64,
    /// The range that is always read, at the newest revision.
    pub second: Interval,
    /// Whether each of the two reads is serializable.
    pub serializable: [bool; 2],
}

impl ReadTxn {
    /// The request.
    pub(super) fn request(&self) -> TxnRequest {
        let reads = |(key, end): &Interval, revision, serializable| RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                serializable,
                ..read_request(key, end, revision)
            })),
        };
        let first = reads(&self.first, self.revision, self.serializable[0]);
        let second = reads(&self.second, 0, self.serializable[1]);
        TxnRequest {
            compare: compares(&self.guards),
            success: vec![first, second.clone()],
            failure: vec![second],
        }
    }

    /// Whether the member may answer from its own state: all reads have to be serializable.
    pub(super) fn is_serializable(&self) -> bool {
        self.serializable == [true, true]
    }
}

impl fmt::Display for ReadTxn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (key, at) in &self.guards {
            write!(f, "if {}@{at} ", text(key))?;
        }
        let how = |serializable| if serializable { " serializable" } else { "" };
        let [one, other] = self.serializable.map(how);
        let (key, end) = &self.first;
        write!(
            f,
            "read [{}, {}) @{}{one}",
            text(key),
            text(end),
            self.revision
        )?;
        let (key, end) = &self.second;
        write!(f, " and always [{}, {}){other}", text(key), text(end))
    }
}
