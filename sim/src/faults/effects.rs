//! The effects of injected faults on checkpoints, transactions and responses.

use metastore_core::api::command::Request;
use metastore_core::api::lease::LeaseTerms;
use metastore_core::api::response::CommandResponse;
use metastore_core::mvcc::View;
use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request as InTxn;
use metastore_proto::etcdserverpb::response_op::Response as Done;
use metastore_proto::etcdserverpb::{Compare, RangeRequest, TxnRequest, TxnResponse};
use prost::Message;

use super::injected::InjectedFault;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

/// Returns a checkpoint's metadata without the part that the injected fault omits. Leases with keys are always kept,
/// because recovery refuses keys whose lease is missing.
pub(crate) fn omit_from_checkpoint(
    injected_fault: Option<InjectedFault>,
    view: &View,
    description: Vec<u8>,
) -> Vec<u8> {
    let read = || {
        let read = Description::decode(description.as_slice()).expect("the core wrote it");
        let again = read.encode_to_vec();
        assert_eq!(
            again, description,
            "a field of the core's metadata is missing here"
        );
        read
    };
    match injected_fault {
        Some(InjectedFault::CheckpointWithoutLeases) => Description {
            leases: with_keys(view, read().leases),
            ..read()
        }
        .encode_to_vec(),
        Some(InjectedFault::CheckpointWithoutRemainingTtls) => {
            let mut description = read();
            for lease in &mut description.leases {
                lease.remaining_seconds = 0;
            }
            description.encode_to_vec()
        }
        Some(InjectedFault::CheckpointWithoutRemoved) => Description {
            removed: Vec::new(),
            ..read()
        }
        .encode_to_vec(),
        _ => description,
    }
}

/// The leases with keys.
fn with_keys(view: &View, mut leases: Vec<LeaseTerms>) -> Vec<LeaseTerms> {
    let everything = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    };
    let keys = view
        .range(&everything)
        .expect("the newest revision can be read");
    leases.retain(|lease| keys.kvs.iter().any(|kv| kv.lease == lease.id));
    leases
}

/// The metadata of a checkpoint as the core encodes it.
#[derive(Clone, PartialEq, Message)]
struct Description {
    #[prost(bytes = "vec", tag = "1")]
    meta: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    members: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "3")]
    leases: Vec<LeaseTerms>,
    #[prost(fixed64, repeated, tag = "4")]
    removed: Vec<u64>,
    #[prost(fixed32, tag = "5")]
    digest: u32,
    #[prost(bytes = "vec", optional, tag = "6")]
    auth: Option<Vec<u8>>,
    #[prost(bytes = "vec", required, tag = "7")]
    cluster: Vec<u8>,
}

/// The transaction with its guards replaced by their result in this view.
pub(crate) fn evaluate_guards_early(view: &View, txn: TxnRequest) -> Request {
    let guards = TxnRequest {
        compare: txn.compare.clone(),
        ..TxnRequest::default()
    };
    let holds = view.txn_read_only(&guards).is_ok_and(|it| it.succeeded);
    let compare = match holds {
        true => Vec::new(),
        false => vec![impossible()],
    };
    Request::Txn(TxnRequest { compare, ..txn })
}

/// Returns the response to a request. Some injected faults replace its last read with one from the previous revision.
pub(crate) fn corrupt_response(
    injected_fault: Option<InjectedFault>,
    view: &View,
    op: &Op,
    ending: Ending,
) -> Ending {
    match (injected_fault, ending) {
        (Some(InjectedFault::ReadTxnMixesRevisions), Ending::ReadTxnDone(Ok(mut response))) => {
            let asked = op.read_txn().unwrap_or_default();
            read_before(view, &asked, &mut response);
            Ending::ReadTxnDone(Ok(response))
        }
        (
            Some(InjectedFault::FailureBranchReadsOld),
            Ending::Wrote(CommandResponse::Txn(mut response)),
        ) => {
            if let (Some(Request::Txn(asked)), false) = (op.request(), response.succeeded) {
                read_before(view, &asked, &mut response);
            }
            Ending::Wrote(CommandResponse::Txn(response))
        }
        (_, ending) => ending,
    }
}

/// Repeats the last range of a transaction one revision earlier, if that can be read.
fn read_before(view: &View, asked: &TxnRequest, response: &mut TxnResponse) {
    let branch = match response.succeeded {
        true => &asked.success,
        false => &asked.failure,
    };
    let header = response.header.as_ref();
    let revision = header.map_or(0, |header| header.revision) - 1;
    let (Some(asked), Some(answered)) = (branch.last(), response.responses.last_mut()) else {
        return;
    };
    if let (Some(InTxn::RequestRange(range)), Some(Done::ResponseRange(answer))) =
        (&asked.request, &mut answered.response)
        && let Ok(before) = view.range(&RangeRequest {
            revision,
            ..range.clone()
        })
    {
        (answer.kvs, answer.count) = (before.kvs, before.count);
    }
}

/// A comparison that is never true.
fn impossible() -> Compare {
    Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Version.into(),
        key: b"never".to_vec(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    }
}
