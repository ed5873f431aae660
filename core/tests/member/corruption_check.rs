//! Corruption checks, also with reordered messages.

use super::*;
use metastore_core::api::auth::AuthChange;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::membership::MembershipChange;
use metastore_core::raft::types::command_in;
use metastore_core::state::{State, StateView};

impl Cluster {
    fn write_in_batches(&mut self, at: u64, tokens: std::ops::Range<u64>) {
        let tokens: Vec<u64> = tokens.collect();
        for tokens in tokens.chunks(7) {
            let proposal = |token: &u64| Proposal {
                token: *token,
                command: put_of(*token),
            };
            let proposals = tokens.iter().map(proposal).collect();
            self.handle(at, client::propose(proposals));
            self.pass(Duration::from_millis(1));
        }
    }
}

fn put_of(token: u64) -> Command {
    Request::Put(PutRequest {
        key: (token % 50).to_be_bytes().to_vec(),
        value: token.to_be_bytes().to_vec(),
        ..PutRequest::default()
    })
    .into()
}

impl Cluster {
    /// Three members with equal states. Then one gets another state.
    fn with_corrupt_member(pick: impl Fn(&Cluster, u64) -> u64) -> (Self, u64, u64) {
        let mut cluster = Cluster::new(3);
        cluster.pass(Duration::from_secs(5));
        let leader = cluster.leader().expect("a leader");
        cluster.write_in_batches(leader, 0..600);
        cluster.pass(Duration::from_secs(12));
        assert_eq!(
            cluster.corrupt, [0_u64; 0],
            "equal states have equal hashes"
        );
        let wrong = pick(&cluster, leader);
        cluster.put_on_one_member(wrong);
        (cluster, leader, wrong)
    }

    fn put_on_one_member(&mut self, id: u64) {
        let mut machine_data = self.members[&id].inspect().shared_state().borrow_mut();
        let applied = machine_data.state.applied().expect("something was applied");
        let mut state = State::from_view(&machine_data.state.view(), applied - 1);
        state.apply(applied, &put_of(7)).expect("a put too many");
        machine_data.state = state;
    }

    fn assert_rejects_requests(&mut self, at: u64) {
        self.put(at, 2_000, "k");
        assert_eq!(self.answers.get(&2_000), Some(&Err(RequestError::Corrupt)));
        self.handle(at, client::read(vec![1]));
        assert_eq!(self.reads.get(&1), Some(&Err(RequestError::Corrupt)));
    }
}

fn a_follower(_: &Cluster, leader: u64) -> u64 {
    (1..=3).find(|id| *id != leader).expect("a follower")
}

#[test]
fn a_corrupt_follower_reports_it_and_rejects_requests() {
    let (mut cluster, leader, wrong) = Cluster::with_corrupt_member(a_follower);
    cluster.write_in_batches(leader, 1_000..1_600);
    cluster.pass(Duration::from_secs(12));
    assert_eq!(cluster.corrupt, [wrong]);
    cluster.assert_rejects_requests(wrong);
    cluster.put(leader, 2_001, "k");
    assert!(matches!(cluster.answers.get(&2_001), Some(Ok(_))));
}

#[test]
fn a_corrupt_leader_reports_it_and_gives_up_leadership() {
    let (mut cluster, leader, wrong) = Cluster::with_corrupt_member(|_, leader| leader);
    // So many writes that the members forget older hashes.
    for round in 0..12 {
        let at = cluster.leader().unwrap_or(leader);
        cluster.write_in_batches(at, 10_000 + 2_000 * round..12_000 + 2_000 * round);
        cluster.pass(Duration::from_secs(1));
    }
    assert_eq!(cluster.corrupt, [wrong], "a majority disagrees with it");
    let next = cluster.leader().expect("a leader");
    assert_ne!(next, wrong);
    cluster.assert_rejects_requests(wrong);
    cluster.put(next, 2_001, "k");
    assert!(matches!(cluster.answers.get(&2_001), Some(Ok(_))));
}

#[test]
fn a_corrupt_member_is_not_elected() {
    let (mut cluster, leader, wrong) = Cluster::with_corrupt_member(a_follower);
    cluster.write_in_batches(leader, 1_000..1_600);
    cluster.pass(Duration::from_secs(12));
    assert_eq!(cluster.corrupt, [wrong]);
    let since = cluster.now;
    cluster.cut_off = vec![leader];
    cluster.pass(Duration::from_secs(20));
    let next = cluster.leader().expect("the other one is elected");
    assert!(next != wrong && next != leader);
    let mut named = cluster.leaders.values().flatten();
    assert!(!named.any(|(at, _, whom)| *at > since && *whom == Some(wrong)));
    cluster.write_in_batches(next, 3_000..3_600);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(30));
    assert_eq!(cluster.corrupt, [wrong], "it convinces no other member");
}

#[test]
fn without_a_majority_a_follower_gives_way_to_its_leader_after_some_checks() {
    let (mut cluster, leader, wrong) = Cluster::with_corrupt_member(a_follower);
    let third = (1..=3).find(|id| *id != leader && *id != wrong);
    cluster.cut_off = third.into_iter().collect();
    cluster.write_in_batches(leader, 1_000..1_600);
    let interval = cluster.members[&wrong]
        .inspect()
        .config()
        .comparison_interval;
    let interval = interval.expect("states are compared");
    cluster.pass(interval * 2);
    assert_eq!(cluster.corrupt, [0_u64; 0], "the third may decide");
    cluster.pass(interval * 2);
    assert_eq!(cluster.corrupt, [wrong]);
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_follower_that_gave_way_serves_again_once_a_majority_agrees_with_it() {
    let (mut cluster, leader, wrong) = Cluster::with_corrupt_member(|_, leader| leader);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (second, third) = (others[0], others[1]);
    cluster.mute = Some(third);
    cluster.write_in_batches(leader, 1_000..1_600);
    cluster.pass(Duration::from_secs(30));
    assert_eq!(
        cluster.corrupt,
        [second],
        "only the leader disagrees with it"
    );
    cluster.mute = None;
    cluster.pass(Duration::from_secs(30));
    assert_eq!(cluster.corrupt, [second, wrong]);
    assert_eq!(cluster.corruption_cleared, [second]);
    let next = cluster.leader().expect("a leader");
    assert_ne!(next, wrong);
    for (token, at) in [(2_001, second), (2_002, third)] {
        cluster.put(at, token, "k");
        cluster.pass(Duration::from_secs(1));
        assert!(matches!(cluster.answers.get(&token), Some(Ok(_))));
    }
}

#[test]
fn a_corrupt_member_stands_for_election_if_no_other_can_be_elected_and_hands_over() {
    let (mut cluster, leader, wrong) = Cluster::with_corrupt_member(a_follower);
    let third = (1..=3).find(|id| *id != leader && *id != wrong);
    let third = third.expect("another follower");
    cluster.write_in_batches(leader, 1_000..1_600);
    cluster.pass(Duration::from_secs(12));
    assert_eq!(cluster.corrupt, [wrong]);
    // Only the corrupt member has the last entries of the failed leader.
    cluster.cut_off = vec![third];
    cluster.put(leader, 2_000, "last");
    cluster.cut_off = vec![leader];
    cluster.pass(Duration::from_secs(15));
    assert_eq!(cluster.leader(), Some(third));
    cluster.put(third, 2_001, "next");
    cluster.pass(Duration::from_secs(1));
    assert!(matches!(cluster.answers.get(&2_001), Some(Ok(_))));
}

#[test]
fn reordered_messages_do_no_harm() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    for round in 0..10 {
        cluster.reorders = true;
        cluster.rng_state = round + 1;
        let leader = cluster.leader().expect("a leader");
        cluster.write_in_batches(leader, round * 1_000..round * 1_000 + 500);
        cluster.pass(Duration::from_secs(2));
        cluster.reorders = false;
        cluster.pass(Duration::from_secs(2));
    }
    let acknowledged = cluster.answers.values().filter(|a| a.is_ok()).count();
    assert!(acknowledged > 4_900, "{acknowledged} of 5000");
    let hashes: Vec<u64> = cluster
        .members
        .values()
        .map(|it| it.inspect().state_hash())
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
    assert!(cluster.corrupt.is_empty());
}

#[test]
fn a_corrupt_member_is_found_without_new_writes() {
    for leads in [false, true] {
        let (mut cluster, leader, wrong) =
            Cluster::with_corrupt_member(|cluster, leader| match leads {
                true => leader,
                false => a_follower(cluster, leader),
            });
        cluster.pass(Duration::from_secs(12));
        assert_eq!(cluster.corrupt, [wrong]);
        assert_eq!(
            cluster.members[&wrong].published().condition.rejection(),
            Some(RequestError::Corrupt)
        );
        cluster.assert_rejects_requests(wrong);
        assert!(!leads || cluster.leader() != Some(leader), "another leads");
    }
}

#[test]
fn a_member_that_restarts_with_another_history_is_found_without_new_writes() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    cluster.write_in_batches(leader, 0..100);
    cluster.pass(Duration::from_secs(1));
    let wrong = a_follower(&cluster, leader);
    cluster.members.remove(&wrong);
    let disk = cluster.disks.get_mut(&wrong).expect("it ran");
    let put = disk.entries.values_mut().rev().find_map(command_in);
    *put.expect("clients wrote") = put_of(7);
    cluster.start(wrong, 3, 1);
    cluster.pass(Duration::from_secs(12));
    assert_eq!(cluster.corrupt, [wrong]);
}

impl Cluster {
    /// Three members, of which the leader has published its attributes.
    fn with_attributes() -> (Self, u64) {
        let mut cluster = Cluster::new(3);
        cluster.pass(Duration::from_secs(5));
        let leader = cluster.leader().expect("a leader");
        let attributes = MemberAttributes {
            member_id: leader,
            version: metastore_core::state::cluster::VERSION,
            ..MemberAttributes::default()
        };
        let (token, command) = (1, Request::Publish(attributes).into());
        cluster.handle(leader, client::propose(vec![Proposal { token, command }]));
        cluster.pass(Duration::from_secs(12));
        (cluster, leader)
    }

    /// Ends the cut once the snapshots from before this call have failed. Those are sound, and may be sent.
    fn reconnect_after_write(&mut self, leader: u64) {
        self.write_in_batches(leader, 3_000..3_010);
        self.pass(Duration::from_secs(20));
        self.cut_off.clear();
    }

    /// Changes the state of one member, but not its digest.
    fn damage(&mut self, id: u64, change: impl FnOnce(&mut StateView)) {
        let mut data = self.members[&id].inspect().shared_state().borrow_mut();
        let mut view = data.state.view();
        change(&mut view);
        data.state = State::from_view(&view, data.applied().expect("something was applied"));
    }
}

#[test]
fn auth_quotas_alarms_and_attributes_are_compared() {
    let changes: [fn(&mut StateView); 5] = [
        |it| {
            let add = AuthChange::RoleAdd("r".into());
            Arc::make_mut(&mut it.auth).apply(&add).expect("a new role");
        },
        |it| {
            Arc::make_mut(&mut it.quotas).users.push(Default::default());
        },
        |it| it.cluster.alarms.push(Default::default()),
        |it| it.cluster.history_id = 9,
        |it| {
            Arc::make_mut(&mut it.members)
                .values_mut()
                .for_each(|it| it.name.push('x'))
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let (mut cluster, leader) = Cluster::with_attributes();
        let wrong = a_follower(&cluster, leader);
        cluster.damage(wrong, change);
        cluster.pass(Duration::from_secs(12));
        assert_eq!(cluster.corrupt, [wrong], "change {number}");
    }
}

/// One follower is so far behind that it needs a snapshot. Returns the leader, that follower and the other one.
fn with_lagging_follower() -> (Cluster, [u64; 3]) {
    let (mut cluster, leader) = Cluster::with_attributes();
    let lagging = a_follower(&cluster, leader);
    cluster.cut_off = vec![lagging];
    cluster.write_in_batches(leader, 1_000..2_000);
    cluster.pass(Duration::from_secs(3));
    cluster.write_in_batches(leader, 2_000..3_000);
    let next = cluster.members[&lagging].published().applied + 1;
    assert!(!cluster.members[&leader].inspect().log().holds(next));
    (cluster, [leader, lagging, 6 - leader - lagging])
}

#[test]
fn the_snapshot_of_a_corrupt_leader_does_not_spread() {
    let (mut cluster, [leader, lagging, healthy]) = with_lagging_follower();
    cluster.damage(leader, |it| it.cluster.history_id = 9);
    cluster.reconnect_after_write(leader);
    cluster.pass(Duration::from_secs(8));
    assert!(cluster.snapshots.is_empty());
    assert_eq!(cluster.withheld, [(lagging, healthy)]);
    // The objection outlasts its voter.
    cluster.cut_off = vec![healthy];
    cluster.pass(Duration::from_secs(30));
    assert!(cluster.snapshots.is_empty());
    // The operator stops the corrupt member, and restarts the other.
    cluster.members.remove(&leader);
    cluster.start(healthy, 3, 1);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(30));
    let [one, other] = [lagging, healthy].map(|id| cluster.members[&id].inspect().state_hash());
    assert_eq!(one, other);
}

#[test]
fn a_leader_sends_its_snapshot_once_the_voter_that_differs_is_removed() {
    let (mut cluster, [leader, lagging, wrong]) = with_lagging_follower();
    cluster.damage(wrong, |it| it.cluster.history_id = 9);
    cluster.reconnect_after_write(leader);
    cluster.pass(Duration::from_secs(30));
    assert!(cluster.snapshots.is_empty());
    // A removal needs a quorum of members that have published their names.
    for id in [leader, lagging, wrong] {
        let attributes = MemberAttributes {
            member_id: id,
            name: format!("m{id}"),
            version: 3,
            ..MemberAttributes::default()
        };
        let (token, command) = (100 + id, Request::Publish(attributes).into());
        cluster.handle(leader, client::propose(vec![Proposal { token, command }]));
    }
    cluster.pass(Duration::from_secs(1));
    cluster.change(leader, 5, MembershipChange::Remove { id: wrong });
    cluster.pass(Duration::from_secs(10));
    assert!(
        cluster.membership_answers[&5].is_ok(),
        "{:?}",
        cluster.membership_answers
    );
    let [one, other] = [leader, lagging].map(|id| cluster.members[&id].inspect().state_hash());
    assert_eq!(one, other);
}

#[test]
fn a_snapshot_is_sent_unchecked_if_the_quorum_needs_its_receiver() {
    let (mut cluster, [leader, lagging, other]) = with_lagging_follower();
    cluster.cut_off = vec![other];
    cluster.pass(Duration::from_secs(10));
    cluster.put(lagging, 9_000, "k");
    assert!(matches!(cluster.answers.get(&9_000), Some(Ok(_))));
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_snapshot_does_not_wait_for_a_voter_that_cannot_apply_without_the_receiver() {
    let mut cluster = Cluster::new(5);
    for id in 1..=5 {
        cluster.start_with(MemberConfig {
            checkpoint_entries: Some(500),
            ..settings(id, 5, 1)
        });
    }
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let followers = Vec::from_iter((1..=5).filter(|id| *id != leader));
    let [lagging, also_lagging, complete, lost] = followers[..] else {
        unreachable!("there are four followers");
    };
    cluster.cut_off = vec![lagging, also_lagging];
    cluster.write_in_batches(leader, 1_000..3_000);
    cluster.pass(Duration::from_secs(20));
    assert!(cluster.disks[&leader].checkpoint.is_some());
    // After the restart one follower has all entries, but it applies none before the leader has committed a new one.
    cluster.members.clear();
    cluster.disks.get_mut(&complete).expect("it ran").checkpoint = None;
    cluster.cut_off = vec![lost];
    cluster.cut_links = vec![(complete, lagging), (complete, also_lagging)];
    for id in [leader, lagging, also_lagging, complete] {
        cluster.start(id, 5, 2);
    }
    cluster.pass(Duration::from_secs(30));
    assert_eq!(cluster.leader(), Some(leader));
    cluster.put(leader, 9_000, "k");
    cluster.pass(Duration::from_secs(1));
    assert!(matches!(cluster.answers.get(&9_000), Some(Ok(_))));
    assert!(!cluster.snapshots.is_empty());
}

#[test]
fn two_of_four_voters_outvote_a_third_while_the_fourth_needs_a_snapshot() {
    outvote_while_one_lags(|_, follower| follower);
}

#[test]
fn two_of_four_voters_outvote_their_leader_while_the_fourth_needs_a_snapshot() {
    outvote_while_one_lags(|leader, _| leader);
}

fn outvote_while_one_lags(pick: impl Fn(u64, u64) -> u64) {
    let mut cluster = Cluster::new(4);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let followers = Vec::from_iter((1..=4).filter(|id| *id != leader));
    let (lagging, wrong) = (followers[0], pick(leader, followers[1]));
    cluster.cut_off = vec![lagging];
    cluster.write_in_batches(leader, 1_000..2_000);
    cluster.pass(Duration::from_secs(3));
    cluster.write_in_batches(leader, 2_000..3_000);
    cluster.put_on_one_member(wrong);
    cluster.reconnect_after_write(leader);
    cluster.pass(Duration::from_secs(30));
    assert!(!cluster.snapshots.is_empty());
    let [one, other] =
        [followers[2], lagging].map(|id| cluster.members[&id].inspect().state_hash());
    assert_eq!(one, other);
    assert!(
        cluster.members[&wrong].published().condition.rejection() == Some(RequestError::Corrupt)
    );
}

/// A self-managed member that is confirmed as corrupt is replaced, and its replacement would copy the same leader.
#[test]
fn the_only_checked_voter_outvotes_a_learner_only_if_it_leads() {
    for is_leader_checked in [false, true] {
        let mut cluster = Cluster::new(2);
        cluster.pass(Duration::from_secs(5));
        (1..=2).for_each(|id| cluster.publish(id, id));
        cluster.pass(Duration::from_secs(6));
        cluster.add(3, 3, true);
        cluster.join(3);
        cluster.pass(Duration::from_secs(3));
        let leader = cluster.leader().expect("a leader");
        let unchecked = if is_leader_checked {
            3 - leader
        } else {
            leader
        };
        for id in 1..=3 {
            cluster.damage(id, |it| {
                it.cluster.unchecked = vec![unchecked];
                it.cluster.history_id = u64::from(id == unchecked || id == 3);
            });
        }
        cluster.write_in_batches(leader, 1_000..1_010);
        cluster.pass(Duration::from_secs(30));
        assert_eq!(
            cluster.members[&3].published().condition.rejection() == Some(RequestError::Corrupt),
            is_leader_checked
        );
    }
}
