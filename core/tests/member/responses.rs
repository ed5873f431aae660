//! Responses of forwarded proposals: each member finds them in its own state machine.

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};

use super::*;
use metastore_core::api::error::KvError;
use metastore_core::raft::message::ForwardedResult;

impl Cluster {
    /// Proposes a transaction and waits for its result.
    fn transact(&mut self, at: u64, token: u64, txn: TxnRequest) {
        let command = Request::Txn(txn).into();
        let proposals = vec![Proposal { token, command }];
        self.handle(at, client::propose(proposals));
    }
}

fn op(request: Op) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

#[test]
fn a_response_never_crosses_the_network_whatever_its_size_and_depth() {
    let (mut cluster, leader, follower) = Cluster::led();
    let put = PutRequest {
        key: b"large".to_vec(),
        value: vec![7; 1 << 16],
        ..PutRequest::default()
    };
    let large = Request::Put(put.clone()).into();
    let proposals = vec![Proposal {
        token: 1,
        command: large,
    }];
    cluster.handle(leader, client::propose(proposals));
    // The request has the maximum depth of a decoder, so the response is deeper.
    let mut deep = TxnRequest {
        success: vec![op(Op::RequestPut(put))],
        ..TxnRequest::default()
    };
    for _ in 0..48 {
        deep = TxnRequest {
            success: vec![op(Op::RequestTxn(deep))],
            ..TxnRequest::default()
        };
    }
    cluster.result_bytes_max = 0;
    cluster.transact(follower, 2, deep);
    let reads = |count| -> Vec<RequestOp> {
        let range = RangeRequest {
            key: b"large".to_vec(),
            ..RangeRequest::default()
        };
        vec![op(Op::RequestRange(range)); count]
    };
    let mut wide = TxnRequest {
        success: reads(100),
        ..TxnRequest::default()
    };
    wide.success.push(op(Op::RequestPut(PutRequest {
        key: b"b".to_vec(),
        ..PutRequest::default()
    })));
    cluster.result_bytes_max = 0;
    cluster.transact(follower, 3, wide);
    cluster.pass(Duration::from_millis(500));
    assert!(cluster.is_answered(2));
    let Some(Ok(CommandResponse::Txn(answer))) = cluster.answers.get(&3) else {
        panic!("{:?}", cluster.answers.get(&3).map(|it| it.is_ok()));
    };
    assert_eq!(answer.responses.len(), 101);
    let most = cluster.result_bytes_max;
    assert!(most < 1 << 15, "a message had {most} bytes");
}

#[test]
fn an_error_of_the_state_machine_is_returned_by_the_receiving_member() {
    let (mut cluster, _, follower) = Cluster::led();
    let unknown = PutRequest {
        key: b"a".to_vec(),
        lease: 77,
        ..PutRequest::default()
    };
    let command = Request::Put(unknown).into();
    let proposals = vec![Proposal { token: 1, command }];
    cluster.handle(follower, client::propose(proposals));
    cluster.pass(Duration::from_millis(500));
    let refused = Some(&Err(RequestError::Kv(KvError::LeaseNotFound)));
    assert_eq!(cluster.answers.get(&1), refused);
}

#[test]
fn the_response_of_an_entry_in_a_snapshot_is_unknown() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    let (_, _, message) = cluster.wire.pop_front().expect("a request to the leader");
    let Body::Forwarded(Forwarded::Proposals { proposals, .. }) = &message.body else {
        panic!("{message:?}");
    };
    // The leader has applied it at an index that the follower has skipped by a snapshot.
    let index = cluster.members[&follower].published().applied;
    let end = ForwardedResult {
        request: message.call,
        number: proposals[0].0,
        index,
        result: Ok(()),
    };
    let message = PeerMessage {
        call: 0,
        body: Body::Forwarded(Forwarded::ProposalResults(vec![end])),
    };
    cluster.handle(follower, from_peer(leader, message));
    assert_eq!(cluster.answers.get(&1), Some(&Err(RequestError::TimedOut)));
    assert_eq!(cluster.members[&follower].inspect().proposal_counts().0, 0);
}

#[test]
fn applied_proposals_are_forgotten_once_their_clients_have_timed_out() {
    let (mut cluster, leader, follower) = Cluster::led();
    for round in 0..5 {
        let first = round * 16_000;
        for token in first..first + 16_000 {
            cluster.put_quietly(follower, token, "a");
        }
        let mut ends = Vec::new();
        while let Some((_, _, message)) = cluster.wire.pop_front() {
            if let Body::Forwarded(Forwarded::Proposals { proposals, .. }) = message.body {
                ends.extend(proposals.iter().map(|(number, _)| ForwardedResult {
                    request: message.call,
                    number: *number,
                    index: 1_000_000,
                    result: Ok(()),
                }));
            }
        }
        assert_eq!(ends.len(), 16_000);
        let body = Body::Forwarded(Forwarded::ProposalResults(ends));
        let message = PeerMessage { call: 0, body };
        cluster.handle(follower, from_peer(leader, message));
        cluster.pass(Duration::from_secs(8));
    }
    assert!(cluster.answers.values().all(|answer| answer.is_err()));
    let (_, kept) = cluster.members[&follower].inspect().proposal_counts();
    assert!(kept < 66_000, "{kept}");
}

#[test]
#[cfg(debug_assertions)]
fn only_the_receiving_member_executes_the_reads_of_a_transaction() {
    use metastore_proto::etcdserverpb::request_op::Request as Op;
    use metastore_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};

    use metastore_core::mvcc::txn::RANGES_READ;

    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    let op = |request| RequestOp {
        request: Some(request),
    };
    let put = Op::RequestPut(PutRequest {
        key: b"a".to_vec(),
        ..PutRequest::default()
    });
    let range = Op::RequestRange(RangeRequest {
        key: b"a".to_vec(),
        ..RangeRequest::default()
    });
    let txn = TxnRequest {
        success: vec![op(put), op(range)],
        ..TxnRequest::default()
    };
    let read = RANGES_READ.get();
    for (token, asked) in [(1, leader), (2, follower)] {
        let command = Request::Txn(txn.clone()).into();
        cluster.handle(asked, client::propose(vec![Proposal { token, command }]));
        cluster.pass(Duration::from_millis(200));
        let Some(Ok(CommandResponse::Txn(answer))) = cluster.answers.get(&token) else {
            panic!("{:?}", cluster.answers.get(&token));
        };
        assert_eq!(answer.responses.len(), 2);
        assert_eq!(
            RANGES_READ.get(),
            read + usize::try_from(token).expect("small")
        );
    }
    // A restart replays the entry without a waiting client.
    cluster.members.remove(&follower);
    cluster.start(follower, 3, 1);
    cluster.pass(Duration::from_secs(2));
    let visible_revisions = |id: u64| cluster.members[&id].published().view.revision();
    assert_eq!(visible_revisions(follower), visible_revisions(leader));
    assert_eq!(RANGES_READ.get(), read + 2);
}
