//! Members that lag far behind are sent the state, in chunks.

use super::*;
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::trouble::{self, Trouble};
use metastore_core::raft::snapshot_send::CHUNKS_MAX;

impl Cluster {
    /// Many writes at once, with values of two hundred bytes.
    fn write_many(&mut self, at: u64, tokens: std::ops::Range<u64>) {
        let tokens: Vec<u64> = tokens.collect();
        for tokens in tokens.chunks(200) {
            let proposals = tokens.iter().map(|token| Proposal {
                token: *token,
                command: put_of(*token),
            });
            self.handle(at, client::propose(proposals.collect()));
        }
    }

    /// Many writes while a member is cut off, until the others keep no log for it.
    fn leave_behind(&mut self, at: u64, tokens: std::ops::Range<u64>) {
        self.write_many(at, tokens);
        self.pass(Duration::from_secs(1));
        self.write_many(
            at,
            2_000_000 + self.answers.len() as u64..2_000_001 + self.answers.len() as u64,
        );
        self.pass(Duration::from_secs(1));
    }

    fn deliver_chunk(&mut self) {
        if let Some(message) = self.waiting_chunks.pop_front() {
            self.wire.push_back(message);
            self.settle();
        }
    }

    fn assert_equal(&self, a: u64, b: u64) {
        assert_eq!(
            self.members[&a].published().view.revision(),
            self.members[&b].published().view.revision()
        );
        assert_eq!(
            self.members[&a].inspect().state_hash(),
            self.members[&b].inspect().state_hash()
        );
        self.members[&a].inspect().validate();
        assert!(self.corrupt.is_empty());
    }
}

fn put_of(token: u64) -> Command {
    Request::Put(PutRequest {
        key: (token % 20_000).to_be_bytes().to_vec(),
        value: vec![7; 200],
        ..PutRequest::default()
    })
    .into()
}

/// A leader, and a follower that has been out of touch for so long that nobody keeps the log for it.
fn one_behind() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let behind = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.cut_off = vec![behind];
    cluster.pass(Duration::from_secs(3));
    (cluster, leader, behind)
}

#[test]
fn a_lagging_member_catches_up_by_snapshot_while_clients_write() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..100_000);
    cluster.slow = true;
    cluster.cut_off.clear();
    let mut token = 1_000_000;
    for _ in 0..3_000 {
        cluster.pass(Duration::from_millis(5));
        assert!(cluster.waiting_chunks.len() <= CHUNKS_MAX);
        cluster.deliver_chunk();
        cluster.write_many(leader, token..token + 20);
        token += 20;
        if cluster.members[&behind].published().applied > 100_000 {
            break;
        }
    }
    cluster.deliver_chunk();
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.leader(), Some(leader), "heartbeats went on");
    assert_eq!(
        cluster.snapshots.len(),
        1,
        "the log after it was kept meanwhile"
    );
    cluster.assert_equal(behind, leader);
    let mut chunks = cluster
        .snapshots
        .into_values()
        .next()
        .expect("one transfer");
    assert!(chunks.len() > 20, "{} chunks", chunks.len());
    chunks.sort();
    let last = chunks.len() as u64 - 2;
    assert!(
        chunks.iter().copied().eq((0..=last).chain([last])),
        "each once, and the last to ask for the end: {chunks:?}"
    );
    for token in (0..100_000).chain(1_000_000..token) {
        assert!(
            matches!(cluster.answers.get(&token), Some(Ok(_))),
            "{token}"
        );
    }
}

#[test]
fn an_interrupted_transfer_leaves_nothing_behind_and_the_next_one_succeeds() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..20_000);
    cluster.slow = true;
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(1));
    cluster.deliver_chunk();
    cluster.deliver_chunk();
    assert!(cluster.members[&behind].inspect().is_receiving_snapshot());
    let before = cluster.members[&behind].inspect().state_hash();
    cluster.cut_off = vec![behind];
    cluster.waiting_chunks.clear();
    cluster.pass(Duration::from_secs(40));
    assert!(!cluster.members[&behind].inspect().is_receiving_snapshot());
    assert_eq!(cluster.members[&behind].inspect().state_hash(), before);
    cluster.slow = false;
    cluster.waiting_chunks.clear();
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(15));
    let leader = cluster.leader().expect("a leader");
    cluster.assert_equal(behind, leader);
}

#[test]
fn snapshots_follow_one_another() {
    let (mut cluster, leader, behind) = one_behind();
    for round in 0..4 {
        cluster.cut_off = vec![behind];
        cluster.pass(Duration::from_secs(3));
        cluster.leave_behind(leader, round * 10_000..round * 10_000 + 2_000);
        cluster.cut_off.clear();
        cluster.pass(Duration::from_secs(4));
        cluster.assert_equal(behind, leader);
    }
    assert_eq!(cluster.snapshots.len(), 4);
}

#[test]
fn a_restart_after_an_installed_snapshot_has_it() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..2_000);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(4));
    let hash = cluster.members[&behind].inspect().state_hash();
    cluster.members.remove(&behind);
    cluster.start(behind, 3, 1);
    cluster.pass(Duration::from_secs(4));
    assert_eq!(cluster.members[&behind].inspect().state_hash(), hash);
    cluster.assert_equal(behind, leader);
}

#[test]
fn a_lost_chunk_is_sent_again() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..20_000);
    cluster.slow = true;
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(1));
    cluster.deliver_chunk();
    assert!(
        cluster.waiting_chunks.pop_front().is_some(),
        "one gets lost"
    );
    cluster.slow = false;
    while !cluster.waiting_chunks.is_empty() {
        cluster.deliver_chunk();
    }
    cluster.pass(Duration::from_secs(6));
    assert_eq!(cluster.snapshots.len(), 1);
    cluster.assert_equal(behind, leader);
}

#[test]
fn a_lost_last_chunk_is_sent_again() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..20_000);
    cluster.slow = true;
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(1));
    let last = |(_, _, message): &(u64, u64, PeerMessage)| match &message.body {
        Body::Request(PeerRequest::Chunk(chunk)) => chunk.is_last(),
        _ => false,
    };
    while let Some(message) = cluster.waiting_chunks.pop_front() {
        if last(&message) {
            break;
        }
        cluster.wire.push_back(message);
        cluster.settle();
    }
    assert!(cluster.waiting_chunks.is_empty(), "all others have arrived");
    cluster.slow = false;
    cluster.pass(Duration::from_secs(6));
    assert_eq!(cluster.snapshots.len(), 1);
    cluster.assert_equal(behind, leader);
}

#[test]
fn a_leader_asks_for_the_end_of_a_slow_installation_until_there_is_one() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..2_000);
    cluster.manual_checkpoints = Some(behind);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(20));
    let installed = cluster.unconfirmed.pop().expect("it installs a snapshot");
    let before = cluster.members[&behind].published().applied;
    assert!(before < installed);
    cluster.manual_checkpoints = None;
    // The first answers are lost without a word.
    cluster.lost_snapshot_replies = 2;
    let (index, result) = (installed, Ok(1));
    cluster.handle(
        behind,
        Input::Checkpointed {
            index,
            result,
            files: None,
        },
    );
    assert!(cluster.members[&behind].published().applied >= installed);
    cluster.put(leader, 3_000_000, "after");
    cluster.pass(Duration::from_secs(4));
    assert_eq!(cluster.lost_snapshot_replies, 0);
    assert_eq!(cluster.snapshots.len(), 1);
    cluster.assert_equal(behind, leader);
}

#[test]
fn a_peer_that_restarts_while_it_installs_is_sent_the_state_anew() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..2_000);
    cluster.manual_checkpoints = Some(behind);
    let disk = cluster.disks[&behind].clone();
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    assert!(
        cluster.unconfirmed.pop().is_some(),
        "it installs a snapshot"
    );
    cluster.manual_checkpoints = None;
    cluster.members.remove(&behind);
    cluster.disks.insert(behind, disk);
    cluster.start(behind, 3, 1);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.snapshots.len(), 2);
    cluster.assert_equal(behind, leader);
}

#[test]
fn a_member_that_writes_a_snapshot_to_its_disk_goes_on_voting() {
    let (mut cluster, leader, behind) = one_behind();
    cluster.leave_behind(leader, 0..2_000);
    cluster.manual_checkpoints = Some(behind);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.unconfirmed.len(), 1, "it writes a snapshot");
    cluster.cut_off = vec![leader];
    cluster.pass(Duration::from_secs(5));
    let next = cluster
        .leader()
        .expect("the third is elected with its vote");
    assert!(next != leader && next != behind);
    cluster.manual_checkpoints = None;
    // That of the leader before, and that of the new one.
    for index in std::mem::take(&mut cluster.unconfirmed) {
        let result = Ok(1);
        cluster.handle(
            behind,
            Input::Checkpointed {
                index,
                result,
                files: None,
            },
        );
    }
    cluster.put(next, 3_000_000, "after");
    cluster.pass(Duration::from_secs(10));
    assert!(cluster.answers[&3_000_000].is_ok());
    cluster.assert_equal(behind, next);
    cluster.members.remove(&behind);
    cluster.start(behind, 3, 1);
    cluster.pass(Duration::from_secs(4));
    cluster.assert_equal(behind, next);
}

#[test]
fn a_requested_snapshot_ends_when_its_receiver_is_removed() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    (1..=3).for_each(|id| cluster.publish(id, id));
    cluster.pass(Duration::from_secs(6));
    let leader = cluster.leader().expect("a leader");
    let receiver = leader % 3 + 1;
    // A sender waits for the answer to its last chunk for as long as an installation may take.
    cluster.lost_snapshot_replies = usize::MAX;
    let sender = &cluster.members[&leader];
    sender.inspect().send_snapshot_unasked(receiver);
    cluster.pass(Duration::from_secs(10));
    let keeps_log = |cluster: &Cluster| cluster.members[&leader].inspect().keeps_log_for(receiver);
    assert!(keeps_log(&cluster));
    cluster.change(leader, 9, MembershipChange::Remove { id: receiver });
    cluster.pass(Duration::from_secs(20));
    assert!(cluster.membership_answers[&9].is_ok());
    assert!(!keeps_log(&cluster));
}

/// Entries can wait in memory for the disk to recover, but a snapshot cannot be installed without it.
#[test]
fn a_member_with_a_failing_disk_drops_out_at_the_first_chunk() {
    let mut cluster = Cluster::with_directories(&[1, 2, 3]);
    let leader = cluster.leader().expect("a leader");
    let behind = leader % 3 + 1;
    cluster.cut_off = vec![behind];
    cluster.pass(Duration::from_secs(3));
    cluster.leave_behind(leader, 0..10_000);
    let fault = Trouble::Fails(trouble::Disk::Data);
    cluster.handle(behind, Input::DiskFault(Some(fault)));
    cluster.slow = true;
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(1));
    let is_out = |it: &Cluster| it.members[&behind].published().condition.has_dropped_out;
    assert!(!is_out(&cluster));
    cluster.deliver_chunk();
    cluster.pass(Duration::from_millis(500));
    assert!(is_out(&cluster));
}
