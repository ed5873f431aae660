//! A member restarts without its data.

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::membership::MembershipChange;
use metastore_core::state::cluster::VERSION;

const SETTLE: Duration = Duration::from_secs(10);

/// A member of three with this data directory.
fn with_directory(id: u64, directory_id: u64) -> MemberConfig {
    MemberConfig {
        directory_id,
        attributes: Some(MemberAttributes {
            member_id: id,
            name: format!("m{id}"),
            version: VERSION,
            directory_id,
            ..MemberAttributes::default()
        }),
        ..settings(id, 3, u32::try_from(directory_id).expect("a small id"))
    }
}

impl Cluster {
    /// Starts a member on the directory `10 * id`.
    fn start_on_own_directory(&mut self, id: u64) {
        self.start_with(with_directory(id, 10 * id));
    }

    fn start_wiped(&mut self, id: u64) {
        self.disks.remove(&id);
        self.start_with(with_directory(id, 10 * id + 1));
    }

    pub(super) fn with_directories(ids: &[u64]) -> Self {
        let mut cluster = Cluster::new(0);
        ids.iter()
            .for_each(|id| cluster.start_on_own_directory(*id));
        cluster.pass(SETTLE);
        cluster
    }

    pub(super) fn shake_hands(&mut self, from: u64, to: u64) {
        let directory = self.members[&from].inspect().config().directory_id;
        let known = self.disks[&from].directories.clone();
        self.handle(
            to,
            Input::Handshake {
                from,
                directory,
                known,
                version: self.members[&from].inspect().config().version,
            },
        );
    }

    /// Writes a key, and stops all members. Their disks do not have the commit index.
    fn write_and_crash(&mut self) {
        self.put(self.leader().expect("a leader"), 1, "k");
        assert!(matches!(self.answers.get(&1), Some(Ok(_))));
        self.members.clear();
    }
}

#[test]
fn a_wiped_member_elects_nobody_and_the_write_survives() {
    let mut cluster = Cluster::with_directories(&[1, 2, 3]);
    cluster.members.remove(&3);
    cluster.pass(SETTLE);
    cluster.write_and_crash();
    cluster.start_on_own_directory(3);
    cluster.start_wiped(2);
    cluster.pass(SETTLE);
    assert_eq!(cluster.leader(), None);
    cluster.shake_hands(3, 2);
    assert_eq!(cluster.lost_directory, [2]);
    cluster.start_on_own_directory(1);
    cluster.pass(SETTLE);
    assert_eq!([1, 3].map(|id| cluster.revision(id)), [2, 2]);
    assert_eq!(cluster.diverged, [0_u64; 0]);
}

#[test]
fn a_vote_counts_only_when_the_directory_of_the_voter_is_durable() {
    let mut cluster = Cluster::new(0);
    cluster.start_on_own_directory(1);
    let mut member = cluster.members.remove(&1).expect("it runs");
    let [_, body, _] = Body::with_vote(Vote::new(9, 2));
    let (from, directory, message) = (2, 20, PeerMessage { call: 77, body });
    member.handle(
        cluster.now,
        Input::Peer {
            from,
            directory,
            message,
        },
    );
    let outputs: Vec<Output> = std::iter::from_fn(|| member.poll_output()).collect();
    let [
        Output::Directories(_),
        Output::Disk(DiskOp::Directories(saved)),
        Output::Disk(DiskOp::Write {
            ticket, sync: true, ..
        }),
    ] = &outputs[..]
    else {
        panic!("the member does more than to write the directory");
    };
    assert_eq!(*saved, Directories::from([(2, 20)]));
    let (up_to, result) = (*ticket, Ok(()));
    member.handle(cluster.now, Input::Written { up_to, result });
    let is_reply = |it| matches!(it, Output::Send { to: 2, message } if message.call == 77);
    assert!(std::iter::from_fn(|| member.poll_output()).any(is_reply));
}

#[test]
fn a_directory_is_learned_from_the_handshake_of_another_member_and_from_the_log() {
    for by_handshake in [true, false] {
        let mut cluster = Cluster::with_directories(&[1, 2]);
        cluster.members.remove(&2);
        cluster.start_on_own_directory(3);
        match by_handshake {
            true => cluster.shake_hands(1, 3),
            false => cluster.pass(SETTLE),
        }
        let known = &cluster.disks[&3].directories;
        assert_eq!(*known, Directories::from([(1, 10), (2, 20)]));
    }
}

/// Member 3 has never heard of the directory of member 2, so nothing can keep the two from electing a leader.
#[test]
fn a_returning_member_keeps_a_write_that_it_does_not_know_to_be_committed() {
    // The new leader has fewer entries, more, and so many that it sends a snapshot. It has the old term or a later one.
    for (written, elections) in [(0, 0), (30, 0), (0, 2), (30, 2), (2000, 2)] {
        let mut cluster = Cluster::with_directories(&[1, 2]);
        cluster.write_and_crash();
        let before = cluster.disks[&1].entries.clone();
        cluster.start_on_own_directory(3);
        cluster.start_wiped(2);
        cluster.pass(SETTLE);
        for (to, token) in [3, 2, 3].into_iter().zip(2..).take(elections + 1) {
            cluster.handle(
                cluster.leader().expect("a leader"),
                client::transfer(token, to),
            );
            cluster.pass(Duration::from_secs(1));
        }
        assert_eq!(cluster.leader(), Some(3));
        (0..written).for_each(|token| cluster.put(3, 100 + token, "other"));
        cluster.cut_off = vec![1];
        cluster.start_on_own_directory(1);
        cluster.shake_hands(3, 1);
        cluster.cut_off.clear();
        cluster.pass(SETTLE);
        assert_eq!(
            cluster.diverged,
            [1],
            "{written} written, {elections} elections"
        );
        assert_eq!(cluster.disks[&1].entries, before);
        assert!(cluster.disks[&1].checkpoint.is_none());
    }
}

/// Both sides have elected a leader in the same term, so raft takes their different entries for equal.
#[test]
fn a_follower_stops_if_a_leader_with_a_disputed_directory_has_other_entries_at_the_same_positions()
{
    let mut cluster = Cluster::with_directories(&[1, 2]);
    cluster.write_and_crash();
    cluster.start_on_own_directory(3);
    cluster.start_wiped(2);
    cluster.pass(SETTLE);
    cluster.put(3, 2, "other");
    cluster.members.clear();
    let last = |id| {
        cluster.disks[&id]
            .entries
            .values()
            .last()
            .map(|it| it.log_id)
    };
    assert_eq!(last(1), last(3));
    [1, 3]
        .into_iter()
        .for_each(|id| cluster.start_on_own_directory(id));
    cluster.shake_hands(1, 3);
    cluster.shake_hands(3, 1);
    cluster.pass(SETTLE);
    assert_eq!(cluster.diverged.len(), 1);
}

#[test]
fn a_wiped_member_that_catches_up_finds_its_old_directory_in_the_log() {
    let mut cluster = Cluster::with_directories(&[1, 2, 3]);
    cluster.members.clear();
    // Members that check nothing let it in.
    for id in [1, 3] {
        let directory_id = 10 * id;
        let config = with_directory(id, directory_id);
        cluster.start_with(MemberConfig {
            version: 2,
            ..config
        });
    }
    cluster.pass(SETTLE);
    cluster.start_wiped(2);
    cluster.pass(SETTLE);
    assert_eq!(cluster.lost_directory, [2]);
    assert_eq!(
        cluster.members[&1].state_view().members[&2].directory_id,
        20
    );
}

#[test]
fn the_directory_of_a_removed_member_is_forgotten() {
    let mut cluster = Cluster::with_directories(&[1, 2, 3]);
    cluster.change(1, 1, MembershipChange::Remove { id: 3 });
    cluster.pass(SETTLE);
    assert_eq!(cluster.disks[&1].directories, Directories::from([(2, 20)]));
}

#[test]
fn a_forced_new_cluster_takes_the_directory_that_its_survivor_has_now() {
    let mut cluster = Cluster::with_directories(&[1, 2, 3]);
    let history = cluster.members[&1].published().cluster.history_id;
    cluster.members.clear();
    cluster.disks.get_mut(&1).expect("a disk").force(1);
    cluster.start_with(with_directory(1, 11));
    cluster.pass(SETTLE);
    let state = cluster.members[&1].state_view();
    assert!(history != 7 && state.cluster.history_id == 7);
    assert_eq!(state.members[&1].directory_id, 11);
    assert!(cluster.disks[&1].directories.is_empty());
    // A new member replays the entry with the old directory.
    cluster.add(1, 4, true);
    cluster.start_with(MemberConfig {
        initial_members: BTreeMap::new(),
        ..with_directory(4, 40)
    });
    cluster.pass(SETTLE);
    assert_eq!(cluster.disks[&4].directories, Directories::from([(1, 11)]));
    assert_eq!(
        cluster.members[&1].state_view().members[&4].directory_id,
        40
    );
    assert_eq!(cluster.lost_directory, [0_u64; 0]);
}

/// A member with keys believes a claim only when its sender calls, and others may connect before that.
#[test]
fn the_claim_that_a_member_had_another_directory_outlasts_other_handshakes() {
    let mut cluster = Cluster::new(1);
    cluster.pass(SETTLE);
    cluster.put(1, 1, "k");
    for from in [2, 3] {
        let handshake = Input::Handshake {
            from,
            directory: from,
            known: [(1, 99)].into(),
            version: VERSION,
        };
        cluster.handle(1, handshake);
    }
    let member = &cluster.members[&1];
    let claim = member.inspect().directory_claim_of(2);
    assert!(matches!(claim, Some(Stop::LostDirectory { known: 99, .. })));
}

/// Only a member that has bootstrapped alone depends on strangers to learn that it has lost its data.
#[test]
fn a_member_that_has_had_peers_ignores_the_claim_of_a_stranger() {
    for has_shrunk in [false, true] {
        let mut cluster = Cluster::new(2);
        cluster.pass(SETTLE);
        let leader = cluster.leader().expect("a leader");
        if has_shrunk {
            (1..=2).for_each(|id| cluster.publish(id, id));
            cluster.change(leader, 3, MembershipChange::Remove { id: 3 - leader });
            cluster.pass(SETTLE);
            assert_eq!(cluster.removed, [3 - leader]);
        }
        let handshake = Input::Handshake {
            from: 9,
            directory: 9,
            known: [(leader, 99)].into(),
            version: VERSION,
        };
        cluster.handle(leader, handshake);
        assert_eq!(
            cluster.members[&leader].inspect().directory_claim_of(9),
            None
        );
        cluster.settle();
        assert_eq!(cluster.lost_directory, [0_u64; 0]);
    }
}
