//! Every kind of message can be encoded and decoded, and other bytes do no harm.

use std::collections::{BTreeMap, BTreeSet};

use metastore_proto::etcdserverpb::PutRequest;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteResponse};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};
use proptest::prelude::*;

use super::*;
use crate::message::ForwardedResult;
use crate::network::Reply;
use crate::snapshot_send::Chunk;
use crate::state_machine::StateDigest;
use crate::types::{AppendResponse, Entry, LogId, Peer, Vote, VoteRequest};
use metastore_store::api::command::{Command, Request as CommandRequest};
use metastore_store::api::error::{KvError, RequestError};
use metastore_store::api::lease::{LeaseRequest, LeaseRequestKind, LeaseResponse, LeaseStatus};
use metastore_store::api::membership::MembershipChange;

fn log_id(term: u64, index: u64) -> LogId {
    let leader = Vote::new_committed(term, 1).leader_id;
    LogId::new(leader.to_committed(), index)
}

fn vote() -> impl Strategy<Value = Vote> {
    (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(
        |(term, node, committed)| match committed {
            true => Vote::new_committed(term, node),
            false => Vote::new(term, node),
        },
    )
}

fn position() -> impl Strategy<Value = Option<LogId>> {
    prop::option::of((any::<u64>(), any::<u64>()).prop_map(|(term, index)| log_id(term, index)))
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), 0..40)
}

fn command() -> impl Strategy<Value = Command> {
    (bytes(), bytes(), any::<i64>()).prop_map(|(key, value, lease)| {
        CommandRequest::Put(PutRequest {
            key,
            value,
            lease,
            ..PutRequest::default()
        })
        .into()
    })
}

fn entry() -> impl Strategy<Value = Entry> {
    let members = prop::collection::btree_map(any::<u64>(), "[a-z:/]{0,12}", 1..4);
    let membership = members.prop_map(|members| {
        let ids: BTreeSet<u64> = members.keys().copied().collect();
        let peer = |url: String| Peer {
            urls: vec![url],
            added_as_voter: true,
        };
        let nodes: BTreeMap<u64, Peer> = members
            .into_iter()
            .map(|(id, url)| (id, peer(url)))
            .collect();
        EntryPayload::Membership(
            Membership::new(vec![ids], nodes).expect("every voter is a member"),
        )
    });
    let payload = prop_oneof![
        command().prop_map(EntryPayload::Normal),
        Just(EntryPayload::Blank),
        membership,
    ];
    (any::<u64>(), any::<u64>(), payload)
        .prop_map(|(term, index, payload)| Entry::new(log_id(term, index), payload))
}

fn request_message(request: Request) -> PeerMessage {
    let body = Body::Request(request);
    PeerMessage { call: 0, body }
}

fn request() -> impl Strategy<Value = PeerMessage> {
    let entries = prop::collection::vec(entry(), 0..5);
    let append = (vote(), position(), position(), entries, any::<bool>()).prop_map(
        |(vote, prev_log_id, leader_commit, entries, in_order)| {
            let append = AppendEntriesRequest {
                vote,
                prev_log_id,
                leader_commit,
                entries,
            };
            request_message(match in_order {
                true => Request::AppendInOrder(append),
                false => Request::Append(append),
            })
        },
    );
    let vote_request =
        (vote(), position(), any::<[bool; 2]>()).prop_map(|(vote, last, [transfer, pre])| {
            let request = VoteRequest {
                vote,
                last_log_id: last,
                is_transfer: transfer,
            };
            match pre {
                true => request_message(Request::PreVote(request)),
                false => request_message(Request::Vote(request)),
            }
        });
    let chunk = (vote(), any::<u64>(), any::<u64>(), any::<bool>(), bytes());
    let digests = prop::collection::vec((any::<u64>(), any::<u32>()), 0..5);
    prop_oneof![
        append,
        vote_request,
        chunk.prop_map(|(vote, transfer, number, last, frame)| {
            request_message(Request::Chunk(Chunk::new(
                vote,
                transfer,
                number,
                last,
                frame.into(),
            )))
        }),
        (vote(), any::<u64>(), position()).prop_map(|(from, to, last)| {
            request_message(Request::Transfer(TransferLeaderRequest::new(
                from, to, last,
            )))
        }),
        Just(request_message(Request::RemovalNotice)),
        Just(request_message(Request::ListMembers)),
        digests.prop_map(|digests| {
            let digests = digests.into_iter();
            request_message(Request::Compare(
                digests
                    .map(|(index, digest)| StateDigest { index, digest })
                    .collect(),
            ))
        }),
    ]
}

fn reply_message(reply: Reply) -> PeerMessage {
    let body = Body::Reply(reply);
    PeerMessage { call: 0, body }
}

fn reply() -> impl Strategy<Value = PeerMessage> {
    prop_oneof![
        Just(reply_message(Reply::Append(AppendResponse::Success))),
        Just(reply_message(Reply::Append(AppendResponse::Conflict))),
        position().prop_map(|at| reply_message(Reply::Append(AppendResponse::PartialSuccess(at)))),
        vote().prop_map(|vote| reply_message(Reply::Append(AppendResponse::HigherVote(vote)))),
        (vote(), position(), any::<bool>()).prop_map(|(vote, last, granted)| reply_message(
            Reply::Vote(VoteResponse::new(vote, last, granted))
        )),
        vote().prop_map(|vote| reply_message(Reply::Snapshot(SnapshotResponse::new(vote)))),
        Just(reply_message(Reply::Acknowledged)),
        Just(reply_message(Reply::Removed)),
        ".{0,20}".prop_map(|reason| reply_message(Reply::Failed(reason))),
        prop::collection::vec((any::<u64>(), prop::collection::vec(".{0,9}", 0..3)), 0..4)
            .prop_map(|members| reply_message(Reply::Members(members))),
    ]
}

fn request_error() -> impl Strategy<Value = RequestError> {
    prop_oneof![
        Just(RequestError::Kv(KvError::Compacted)),
        Just(RequestError::Lease(
            metastore_store::api::error::LeaseError::NotFound
        )),
        prop::option::of(any::<u64>()).prop_map(|leader| RequestError::NotLeader { leader }),
        Just(RequestError::LeaderChanged),
        Just(RequestError::TimedOut),
        Just(RequestError::TimedOutLeaderLost),
        Just(RequestError::TimedOutDisconnected),
        Just(RequestError::Corrupt),
        Just(RequestError::DeadlineExceeded),
    ]
}

fn forwarded_message(forwarded: Forwarded) -> PeerMessage {
    let body = Body::Forwarded(forwarded);
    PeerMessage { call: 0, body }
}

fn lease_response() -> impl Strategy<Value = LeaseResponse> {
    let status = any::<(i64, i64)>().prop_map(|(ttl_seconds, remaining_seconds)| LeaseStatus {
        ttl_seconds,
        remaining_seconds,
    });
    prop_oneof![
        any::<i64>().prop_map(|ttl_seconds| LeaseResponse::Renewed { ttl_seconds }),
        prop::option::of(status).prop_map(LeaseResponse::TimeToLive),
        prop::collection::vec(any::<i64>(), 0..4).prop_map(|ids| LeaseResponse::List(ids.into())),
    ]
}

fn change() -> impl Strategy<Value = MembershipChange> {
    let urls = prop::collection::vec("[a-z:/]{0,12}", 0..3);
    (any::<u64>(), urls, 0..5_u8).prop_map(|(id, peer_urls, kind)| match kind {
        0 | 1 => MembershipChange::Add {
            id,
            peer_urls,
            learner: kind == 0,
        },
        2 => MembershipChange::Remove { id },
        3 => MembershipChange::Update { id, peer_urls },
        _ => MembershipChange::Promote { id },
    })
}

fn forwarded() -> impl Strategy<Value = PeerMessage> {
    let end = (
        any::<[u64; 3]>(),
        prop::result::maybe_err(Just(()), request_error()),
    );
    let kind = prop_oneof![
        any::<i64>().prop_map(LeaseRequestKind::Renew),
        any::<i64>().prop_map(LeaseRequestKind::TimeToLive),
        Just(LeaseRequestKind::List),
    ];
    let query = (any::<u64>(), kind).prop_map(|(token, kind)| LeaseRequest { token, kind });
    let response = (
        any::<u64>(),
        prop::result::maybe_err(lease_response(), request_error()),
    );
    let proposals = prop::collection::vec((any::<u64>(), command()), 0..4);
    let changed = (
        any::<u64>(),
        prop::result::maybe_err(Just(()), request_error()),
    );
    prop_oneof![
        (any::<u64>(), proposals).prop_map(|(term, proposals)| forwarded_message(
            Forwarded::Proposals { term, proposals }
        )),
        prop::collection::vec(end, 0..4).prop_map(|ends| {
            let ends = ends
                .into_iter()
                .map(|([request, number, index], result)| ForwardedResult {
                    request,
                    number,
                    index,
                    result,
                });
            forwarded_message(Forwarded::ProposalResults(ends.collect()))
        }),
        Just(forwarded_message(Forwarded::ReadIndexRequest)),
        any::<[u64; 2]>()
            .prop_map(|[term, index]| forwarded_message(Forwarded::ReadIndex { term, index })),
        Just(forwarded_message(Forwarded::NoReadIndex)),
        prop::collection::vec(query, 0..4)
            .prop_map(|queries| forwarded_message(Forwarded::LeaseRequests(queries))),
        prop::collection::vec(response, 0..3)
            .prop_map(|responses| forwarded_message(Forwarded::LeaseResponses(responses))),
        (any::<u64>(), change())
            .prop_map(|(term, change)| forwarded_message(Forwarded::Change { term, change })),
        changed.prop_map(
            |(index, result)| forwarded_message(Forwarded::ChangeResult { index, result })
        ),
    ]
}

fn message() -> impl Strategy<Value = PeerMessage> {
    let any_kind = prop_oneof![request(), reply(), forwarded()];
    (any::<u64>(), any_kind).prop_map(|(call, message)| PeerMessage { call, ..message })
}

fn encoded(message: &PeerMessage) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

proptest! {
    #[test]
    fn a_message_can_be_encoded_and_decoded(message in message()) {
        let bytes = encoded(&message);
        let arrived = PeerMessage::decode(&bytes).expect("what was just encoded");
        prop_assert_eq!(encoded(&arrived), bytes);
        prop_assert_eq!(format!("{arrived:?}"), format!("{message:?}"));
        prop_assert_eq!(arrived.is_bulk(), message.is_bulk());
        prop_assert_eq!(arrived.encoded_size(), message.encoded_size());
    }

    #[test]
    fn the_approximate_size_is_close_to_the_encoded_size(message in message()) {
        let (estimate, length) = (message.encoded_size(), encoded(&message).len());
        prop_assert!(length <= 2 * estimate + 256, "{length} bytes, estimated {estimate}: {message:?}");
    }

    #[test]
    fn a_truncated_message_is_rejected(message in message(), cut in any::<prop::sample::Index>()) {
        let bytes = encoded(&message);
        let kept = cut.index(bytes.len());
        prop_assert!(PeerMessage::decode(&bytes[..kept]).is_err());
    }

    #[test]
    fn a_damaged_message_is_rejected_or_decoded_without_a_panic(
        message in message(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut bytes = encoded(&message);
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if let Ok(read) = PeerMessage::decode(&bytes) {
            let again = encoded(&read);
            let stable = PeerMessage::decode(&again).expect("what was just encoded");
            prop_assert_eq!(encoded(&stable), again);
        }
    }

    #[test]
    fn any_bytes_are_rejected_or_decoded(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let read = PeerMessage::decode(&bytes);
        prop_assert!(read.is_err() || !bytes.is_empty());
    }
}

/// The byte 253 introduces a length of 64 bits. Here it claims 2^40 entries in a message of a few bytes.
#[test]
fn a_hostile_length_is_rejected_before_memory_is_allocated() {
    let append = Body::Request(Request::Append(AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: None,
        leader_commit: None,
        entries: vec![],
    }));
    let mut bytes = encoded(&PeerMessage {
        call: 1,
        body: append,
    });
    let entries_at = bytes
        .iter()
        .rposition(|byte| *byte == 0)
        .expect("a count of zero")
        - 1;
    let hostile = [253, 0, 0, 0, 0, 0, 1, 0, 0];
    bytes.splice(entries_at..=entries_at, hostile);
    assert!(PeerMessage::decode(&bytes).is_err());
}
