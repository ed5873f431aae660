//! Messages of unknown senders, and how removed members learn of their removal.

use super::membership::three;
use super::*;
use metastore_core::api::membership::MembershipChange;

/// An id that no member has ever had.
const NON_MEMBER: u64 = 99;

impl Cluster {
    fn say(&mut self, from: u64, to: u64, call: u64, body: Body) {
        let message = PeerMessage { call, body };
        self.handle(to, from_peer(from, message));
    }

    /// Sends every message that could stop a member or change its state.
    fn say_all(&mut self, from: u64, to: u64) {
        let high = Vote::new_committed(1000, from);
        let mut said = vec![
            Body::Request(PeerRequest::RemovalNotice),
            Body::Reply(Reply::Removed),
            Body::Request(PeerRequest::ListMembers),
            Body::Reply(Reply::Members(vec![(from, Vec::new()), (to, Vec::new())])),
            Body::blank_append(high, None, &[0, 1, 2]),
            Body::Forwarded(Forwarded::ReadIndexRequest),
            Body::Forwarded(Forwarded::Change {
                term: self.members[&to].published().term,
                change: MembershipChange::Remove { id: to },
            }),
        ];
        said.extend(Body::with_vote(high));
        for body in said {
            // Also as replies to open calls, whose numbers begin there.
            for call in [0, 1, 2] {
                self.say(from, to, call, body.clone());
            }
        }
    }

    /// Starts a member that waits until it is added. The operator has named the first three.
    fn join_knowing_others(&mut self, id: u64) {
        self.start_with(MemberConfig {
            initial_members: BTreeMap::new(),
            known_members: (1..=3).map(|id| (id, Vec::new())).collect(),
            ..settings(id, 0, 0)
        });
    }

    fn assert_serves(&mut self, token: u64) {
        let leader = self.leader().expect("a leader");
        self.put(leader, token, "k");
        self.pass(Duration::from_millis(200));
        assert!(matches!(self.answers.get(&token), Some(Ok(_))));
    }

    /// Removes a member that is down or leads, and ends its process.
    fn take_out(&mut self, token: u64, id: u64) {
        let leader = self.leader().expect("a leader");
        self.change(leader, token, MembershipChange::Remove { id });
        self.pass(Duration::from_secs(3));
        let answer = &self.membership_answers[&token];
        assert!(answer.is_ok(), "{id}: {answer:?}");
        self.members.remove(&id);
        self.removed.clear();
    }
}

#[test]
fn messages_of_unknown_senders_change_nothing() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    let term = cluster.members[&leader].published().term;
    let sent = cluster.members[&leader].published().members.len();
    for to in 1..=3 {
        cluster.say_all(NON_MEMBER, to);
        // Messages with the id of the receiver do not count either.
        cluster.say_all(to, to);
    }
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.removed, [0_u64; 0]);
    assert_eq!(cluster.leader(), Some(leader));
    for member in cluster.members.values() {
        assert_eq!(member.published().term, term);
        assert_eq!(member.published().members.len(), sent);
        assert_eq!(member.published().condition.rejection(), None);
    }
    cluster.assert_serves(1);
}

#[test]
fn a_single_member_ignores_all_senders() {
    let mut cluster = Cluster::new(1);
    cluster.say_all(NON_MEMBER, 1);
    cluster.pass(Duration::from_secs(10));
    cluster.say_all(NON_MEMBER, 1);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.removed, [0_u64; 0]);
    assert!(cluster.members[&1].published().reads_need_no_quorum);
    cluster.assert_serves(1);
}

#[test]
fn a_removal_notice_with_a_members_id_does_not_stop_another() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        for call in [0, 1, 2] {
            cluster.say(from, to, call, Body::Request(PeerRequest::RemovalNotice));
            cluster.say(from, to, call, Body::Reply(Reply::Removed));
        }
    }
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.removed, [0_u64; 0]);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.assert_serves(1);
}

#[test]
fn members_continue_after_a_forced_new_cluster_has_removed_them() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    let alone = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.cut_off = vec![alone];
    for id in (1..=3).filter(|id| *id != alone) {
        let member = cluster.members.get_mut(&id).expect("it runs");
        member
            .inspect_mut()
            .inject_discovery_reply(alone, &Reply::Removed);
    }
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.removed, [0_u64; 0]);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.assert_serves(1);
}

#[test]
fn a_removed_member_stops_after_a_restart_in_a_quiet_cluster() {
    for leads in [true, false] {
        // All others are reachable, or one of them.
        for reachable in [2, 1] {
            let mut cluster = three();
            let leader = cluster.leader().expect("a leader");
            let gone = match leads {
                true => leader,
                false => (1..=3).find(|id| *id != leader).expect("a follower"),
            };
            if !leads {
                cluster.members.remove(&gone);
            }
            cluster.take_out(1, gone);
            let others = (1..=3).filter(|id| *id != gone);
            cluster.cut_off = others.skip(reachable).collect();
            cluster.start(gone, 3, 1);
            cluster.pass(Duration::from_secs(2));
            assert_eq!(cluster.removed, [gone], "leads {leads}, {reachable} others");
        }
    }
}

#[test]
fn a_removed_learner_stops_after_a_restart() {
    let mut cluster = three();
    cluster.add(1, 4, true);
    cluster.join(4);
    cluster.pass(Duration::from_secs(2));
    assert!(cluster.members[&4].published().applied > 0);
    cluster.members.remove(&4);
    cluster.take_out(2, 4);
    cluster.start(4, 3, 1);
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.removed, [4]);
}

#[test]
fn a_member_that_was_removed_before_its_first_message_stops() {
    let mut cluster = three();
    cluster.add(1, 4, false);
    cluster.pass(Duration::from_secs(1));
    cluster.take_out(2, 4);
    cluster.join_knowing_others(4);
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.removed, [4]);
}

#[test]
fn a_member_rejects_clients_until_a_majority_confirms_its_removal() {
    let mut cluster = Cluster::new(5);
    cluster.pass(Duration::from_secs(5));
    for id in 1..=5 {
        cluster.publish(1_000_000 + id, id);
    }
    cluster.pass(Duration::from_secs(1));
    let leader = cluster.leader().expect("a leader");
    let gone = (1..=5).find(|id| *id != leader).expect("a follower");
    cluster.members.remove(&gone);
    cluster.pass(Duration::from_secs(2));
    cluster.take_out(1, gone);
    let others: Vec<u64> = (1..=5).filter(|id| *id != gone).collect();
    cluster.cut_off = others[1..].to_vec();
    cluster.start(gone, 5, 1);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.removed, [0_u64; 0], "one of four is not enough");
    let rejection = &cluster.members[&gone].published().condition.rejection();
    assert_eq!(*rejection, Some(RequestError::Stopped));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.removed, [gone]);
}

/// The configuration of a member that accepts changes while others are inactive.
fn lenient(id: u64, of: u64, incarnation: u32) -> MemberConfig {
    MemberConfig {
        strict_reconfiguration: false,
        ..settings(id, of, incarnation)
    }
}

/// Replaces all other members while one is down. The last `stay` of the old ones keep running.
fn replace_others_while_down(stay: usize) {
    let mut cluster = Cluster::new(0);
    for id in 1..=3 {
        cluster.start_with(lenient(id, 3, 0));
    }
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let away = (1..=3).find(|id| *id != leader).expect("a follower");
    let before: Vec<u64> = (1..=3).filter(|id| *id != away).collect();
    cluster.members.remove(&away);
    cluster.pass(Duration::from_secs(2));
    for (new, old) in [4, 5].into_iter().zip(&before[..2 - stay]) {
        cluster.add(new, new, false);
        cluster.pass(Duration::from_secs(1));
        cluster.start_with(lenient(new, 0, 0));
        cluster.pass(Duration::from_secs(4));
        cluster.take_out(100 + new, *old);
        cluster.pass(Duration::from_secs(3));
    }
    cluster.start(away, 3, 1);
    cluster.pass(Duration::from_secs(12));
    cluster.assert_serves(1);
    cluster.pass(Duration::from_secs(1));
    let hashes: Vec<u64> = cluster
        .members
        .values()
        .map(|it| it.inspect().state_hash())
        .collect();
    assert_eq!(hashes.len(), 3);
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
    assert_eq!(cluster.removed, [0_u64; 0]);
}

#[test]
fn known_members_name_the_new_ones() {
    replace_others_while_down(1);
}

#[test]
fn a_member_finds_its_cluster_after_all_known_members_were_replaced() {
    replace_others_while_down(0);
}

#[test]
fn a_joining_member_accepts_the_members_that_the_operator_named() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    cluster.add(1, 4, false);
    cluster.cut_off = vec![1, 2, 3];
    cluster.join_knowing_others(4);
    cluster.say_all(NON_MEMBER, 4);
    assert_eq!(cluster.members[&4].published().term, 0);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.removed, [0_u64; 0]);
    assert_eq!(cluster.members[&4].published().leader, Some(leader));
}
