//! Decides what a client's request needs before it is answered. The server and the simulator both ask here.

use metastore_proto::etcdserverpb::TxnRequest;

use crate::mvcc::txn;
use crate::state::published::Published;

/// What an admitted request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The published view answers it.
    View,
    /// The published view answers it after a read index.
    ReadIndex,
    /// It is proposed.
    Propose,
}

impl Admission {
    /// What a read needs. A serializable one accepts any view of the past.
    pub fn read(published: &Published, serializable: bool) -> Self {
        match serializable || published.reads_need_no_quorum {
            true => Self::View,
            false => Self::ReadIndex,
        }
    }

    /// What a transaction needs. It is a read if it cannot write, and serializable if all its ranges are.
    pub fn txn(published: &Published, request: &TxnRequest) -> Self {
        match txn::is_read_only(request) {
            true => Self::read(published, txn::is_serializable(request)),
            false => Self::Propose,
        }
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::request_op::Request as Op;
    use metastore_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};

    use super::*;
    use crate::mvcc::Store;

    #[test]
    fn only_a_serializable_read_or_a_single_voter_does_without_a_read_index() {
        let mut published = Published::at_start(Store::new().view(), 0);
        let txn = |request| TxnRequest {
            success: vec![RequestOp {
                request: Some(request),
            }],
            ..TxnRequest::default()
        };
        let range = |serializable| {
            txn(Op::RequestRange(RangeRequest {
                serializable,
                ..RangeRequest::default()
            }))
        };
        let put = txn(Op::RequestPut(PutRequest::default()));
        let needs = |published: &Published| {
            let txns = [&range(true), &range(false), &put];
            txns.map(|txn| Admission::txn(published, txn))
        };
        let expected = [Admission::View, Admission::ReadIndex, Admission::Propose];
        assert_eq!(needs(&published), expected);
        assert_eq!(Admission::read(&published, false), Admission::ReadIndex);
        published.reads_need_no_quorum = true;
        let expected = [Admission::View, Admission::View, Admission::Propose];
        assert_eq!(needs(&published), expected);
    }
}
