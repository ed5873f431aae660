//! Tests that pin the exact bytes of everything that is stored or sent. If a layout changed, a member could no
//! longer read its disk or talk to members of an earlier release.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use metastore_proto::etcdserverpb::PutRequest;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership, StoredMembership};
use serde::Serialize;

use super::*;
use crate::layout::Layout;
use crate::message::{Forwarded, ForwardedResult, Notice, Outlook};
use crate::network::Reply;
use crate::snapshot_send::Chunk;
use crate::state_machine::StateDigest;
use crate::types::{AppendResponse, Entry, LogId, Peer, SnapshotMeta, Vote};
use metastore_store::api::command::{Command, Request as CommandRequest};
use metastore_store::api::error::RequestError;
use metastore_store::api::membership::MembershipChange;
use metastore_store::state::quota::{Limit, Limits, Usage};

fn hex(value: &impl Serialize) -> String {
    let bytes = codec::encode(value);
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a String takes every write");
        text
    })
}

fn stored(value: &impl Layout) -> String {
    hex(&value.fields())
}

fn log_id(term: u64, index: u64) -> LogId {
    let leader = Vote::new_committed(term, 1).leader_id;
    LogId::new(leader.to_committed(), index)
}

fn put() -> Command {
    let put = PutRequest {
        key: b"k".to_vec(),
        value: b"v".to_vec(),
        lease: 7,
        ..PutRequest::default()
    };
    CommandRequest::Put(put).into()
}

/// A voter and a learner.
fn membership() -> Membership<u64, Peer> {
    let peer = |id: u64, added_as_voter| {
        let urls = vec![format!("http://m{id}")];
        (
            id,
            Peer {
                urls,
                added_as_voter,
            },
        )
    };
    let nodes: BTreeMap<u64, Peer> = [peer(1, true), peer(2, false)].into();
    Membership::new(vec![BTreeSet::from([1])], nodes).expect("every voter is a member")
}

#[test]
fn layout_of_the_log_and_checkpoints() {
    assert_eq!(stored(&Vote::new(5, 3)), "05010300");
    assert_eq!(stored(&Vote::new_committed(5, 3)), "05010301");
    assert_eq!(stored(&log_id(5, 9)), "0509");
    assert_eq!(stored(&log_id(300, 70_000)), "fb2c01fc70110100");
    let entry = |payload| Entry::new(log_id(5, 9), payload);
    assert_eq!(stored(&entry(EntryPayload::Blank)), "050900");
    assert_eq!(
        stored(&entry(EntryPayload::Normal(put()))),
        "0509010a0a080a016b1201761807"
    );
    let members = "01010102010109687474703a2f2f6d3101020109687474703a2f2f6d3200";
    let added_as_voter = entry(EntryPayload::Membership(membership()));
    assert_eq!(stored(&added_as_voter), format!("050902{members}"));
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(5, 9)),
        last_membership: StoredMembership::new(Some(log_id(5, 8)), membership()),
    };
    assert_eq!(stored(&meta), format!("010509010508{members}00"));
}

#[test]
fn layout_of_requests() {
    let vote = Vote::new_committed(5, 3);
    let append = || AppendEntriesRequest {
        vote,
        prev_log_id: Some(log_id(5, 8)),
        leader_commit: None,
        entries: vec![Entry::new(log_id(5, 9), EntryPayload::Blank)],
    };
    assert_eq!(
        hex(&Request::Append(append())),
        "00050103010105080105090000"
    );
    assert_eq!(
        hex(&Request::AppendInOrder(append())),
        "01050103010105080105090000"
    );
    let vote_request = || VoteRequest::new(Vote::new(6, 3), Some(log_id(5, 9))).into();
    assert_eq!(hex(&Request::Vote(vote_request())), "020601030001050900");
    assert_eq!(hex(&Request::PreVote(vote_request())), "030601030001050900");
    let mut transfer = VoteRequest::new(Vote::new(6, 3), None);
    transfer.leadership_transfer_from = Some(vote);
    assert_eq!(hex(&Request::Vote(transfer.into())), "02060103000001");
    let chunk = Chunk::new(vote, 1, 2, true, b"frame".as_slice().into());
    assert_eq!(hex(&Request::Chunk(chunk)), "0405010301010201056672616d65");
    let transfer = TransferLeaderRequest::new(vote, 2, Some(log_id(5, 9)));
    assert_eq!(hex(&Request::Transfer(transfer)), "050501030102010509");
    assert_eq!(hex(&Request::RemovalNotice), "06");
    let digest_at_index = StateDigest {
        index: 1000,
        digest: 0xdead_beef,
    };
    assert_eq!(
        hex(&Request::Compare(vec![digest_at_index])),
        "0701fbe803fcefbeadde"
    );
    assert_eq!(hex(&Request::ListMembers), "08");
    assert_eq!(hex(&Request::Values(Vec::new())), "0900");
    assert_eq!(hex(&Request::Snapshot(5)), "0a05");
}

#[test]
fn layout_of_replies() {
    let (success, conflict) = (AppendResponse::Success, AppendResponse::Conflict);
    assert_eq!(hex(&Reply::Append(success)), "0000");
    assert_eq!(hex(&Reply::Append(conflict)), "0002");
    let part = AppendResponse::PartialSuccess(Some(log_id(5, 9)));
    assert_eq!(hex(&Reply::Append(part)), "0001010509");
    let higher = AppendResponse::HigherVote(Vote::new(6, 3));
    assert_eq!(hex(&Reply::Append(higher)), "000306010300");
    let granted = VoteResponse::new(Vote::new(6, 3), Some(log_id(5, 9)), true);
    assert_eq!(hex(&Reply::Vote(granted)), "010601030001010509");
    let installed = SnapshotResponse::new(Vote::new_committed(5, 3));
    assert_eq!(hex(&Reply::Snapshot(installed)), "0205010301");
    assert_eq!(hex(&Reply::Transfer(Ok(()))), "0300");
    let (expected, actual) = (Vote::new_committed(5, 3), Vote::new(6, 2));
    let deposed = TransferLeaderError::VoteChanged { expected, actual };
    assert_eq!(
        hex(&Reply::Transfer(Err(deposed))),
        "0301000501030106010200"
    );
    let (expected, actual) = (Some(log_id(5, 9)), None);
    let behind = TransferLeaderError::LogNotFlushed { expected, actual };
    assert_eq!(hex(&Reply::Transfer(Err(behind))), "03010101050900");
    assert_eq!(hex(&Reply::Acknowledged), "04");
    assert_eq!(hex(&Reply::Removed), "05");
    assert_eq!(hex(&Reply::Failed("no".into())), "06026e6f");
    let members = vec![(3, vec!["u".to_owned()])];
    assert_eq!(hex(&Reply::Members(members)), "070103010175");
    assert_eq!(hex(&Reply::Values(Vec::new())), "0800");
}

#[test]
fn layout_of_forwarded_requests() {
    let proposals = Forwarded::Proposals {
        term: 5,
        proposals: vec![(1, put())],
    };
    assert_eq!(hex(&proposals), "000501010a0a080a016b1201761807");
    let end = ForwardedResult {
        request: 1,
        number: 2,
        index: 3,
        result: Err(RequestError::NotLeader { leader: Some(2) }),
    };
    assert_eq!(
        hex(&Forwarded::ProposalResults(vec![end])),
        "010101020301050102"
    );
    assert_eq!(hex(&Forwarded::ReadIndexRequest), "02");
    assert_eq!(hex(&Forwarded::ReadIndex { term: 5, index: 9 }), "030509");
    assert_eq!(hex(&Forwarded::NoReadIndex), "04");
    assert_eq!(hex(&Forwarded::LeadershipCheck { term: 5 }), "0505");
    assert_eq!(hex(&Forwarded::LeadershipConfirmed { term: 5 }), "0605");
    assert_eq!(hex(&Forwarded::LeadershipOffer { term: 5 }), "0d05");
    assert_eq!(hex(&Forwarded::LeadershipAccepted { term: 5 }), "0e05");
    assert_eq!(hex(&Forwarded::WalStalled { term: 5 }), "0f05");
    let (asked_at, others_serve) = (std::time::Duration::new(2, 3), true);
    assert_eq!(hex(&Forwarded::Inquiry { asked_at }), "100203");
    let answer = Forwarded::InquiryAnswer {
        asked_at,
        others_serve,
    };
    assert_eq!(hex(&answer), "11020301");
    let change = Forwarded::Change {
        term: 5,
        change: MembershipChange::Promote { id: 2 },
    };
    assert_eq!(hex(&change), "09050302");
    let changed = Forwarded::ChangeResult {
        index: 9,
        result: Err(RequestError::TimedOut),
    };
    assert_eq!(hex(&changed), "0a090108");
    let notice = Notice {
        takes_entries: false,
        wants_snapshot: true,
    };
    assert_eq!(hex(&Forwarded::Notice(notice)), "0b0001");
    let outlook = Outlook {
        has_quorum: true,
        usage: Usage {
            bytes: 2,
            memory_bytes: 3,
        },
        limits: Limits {
            backend: None,
            memory: Some(Limit {
                member: 4,
                bytes: 6,
            }),
            broken_disk: Some(7),
        },
    };
    assert_eq!(
        hex(&Forwarded::Outlook { term: 5, outlook }),
        "0c05010203000104060107"
    );
}
