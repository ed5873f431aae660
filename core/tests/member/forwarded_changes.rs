//! Changes of the membership that followers forward to the leader.

use super::membership::three;
use super::*;
use metastore_core::api::error::MembershipError;
use metastore_core::api::membership::MembershipChange;
use metastore_core::raft::message::Forwarded;

fn learner(id: u64) -> MembershipChange {
    MembershipChange::Add {
        id,
        peer_urls: vec![format!("http://127.0.0.1:{id}")],
        learner: true,
    }
}

fn led() -> (Cluster, u64, u64) {
    let cluster = three();
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    (cluster, leader, follower)
}

fn ids(members: &[MemberInfo]) -> Vec<u64> {
    members.iter().map(|member| member.id).collect()
}

impl Cluster {
    /// Hands a change to a follower and takes its request to the leader from the network.
    fn forward_change(&mut self, at: u64, token: u64, change: MembershipChange) -> PeerMessage {
        let now = self.now;
        let member = self.members.get_mut(&at).expect("it runs");
        member.handle(now, client::change(token, change));
        self.drain(at);
        let (_, _, message) = self.wire.pop_back().expect("a request to the leader");
        assert!(self.wire.is_empty());
        message
    }

    /// The number of membership entries on a disk.
    fn memberships_on_disk(&self, id: u64) -> usize {
        let entries = self.disks[&id].entries.values();
        entries
            .filter(|entry| format!("{entry}").contains("membership"))
            .count()
    }

    fn lists(&self, at: u64) -> Vec<u64> {
        ids(&self.members[&at].published().committed_members)
    }
}

#[test]
fn a_follower_forwards_a_change_and_lists_its_result_when_it_answers() {
    let (mut cluster, leader, follower) = led();
    cluster.change(follower, 1, learner(4));
    let answer = cluster.membership_answers[&1].clone().expect("added");
    assert_eq!(ids(&answer), [1, 2, 3, 4]);
    assert_eq!(cluster.lists(follower), [1, 2, 3, 4]);
    let urls = vec!["http://127.0.0.1:40".to_owned()];
    let update = MembershipChange::Update {
        id: 4,
        peer_urls: urls.clone(),
    };
    cluster.change(follower, 2, update);
    let answer = cluster.membership_answers[&2].clone().expect("updated");
    assert_eq!(answer[3].peer_urls, urls);
    cluster.change(follower, 3, MembershipChange::Promote { id: 4 });
    let not_in_sync = Err(RequestError::Membership(MembershipError::NotInSync));
    assert_eq!(cluster.membership_answers[&3], not_in_sync);
    cluster.change(follower, 4, MembershipChange::Remove { id: 4 });
    let answer = cluster.membership_answers[&4].clone().expect("removed");
    assert_eq!(ids(&answer), [1, 2, 3]);
    assert_eq!(cluster.lists(leader), [1, 2, 3]);
}

#[test]
fn a_follower_accepts_the_removal_of_itself_and_of_the_leader() {
    let (mut cluster, leader, follower) = led();
    cluster.change(follower, 1, MembershipChange::Remove { id: leader });
    cluster.pass(Duration::from_secs(3));
    let answer = cluster.membership_answers[&1].clone();
    assert!(
        answer.is_ok_and(|left| !ids(&left).contains(&leader)) && cluster.removed.contains(&leader)
    );
    let leader = cluster.leader().expect("another leader");
    let follower = 6 - leader - cluster.removed[0];
    cluster.change(follower, 2, MembershipChange::Remove { id: follower });
    cluster.pass(Duration::from_secs(3));
    let left = cluster.membership_answers[&2].clone().expect("removed");
    assert_eq!(ids(&left), [leader]);
    assert_eq!(cluster.lists(leader), [leader]);
}

#[test]
fn two_removals_of_a_member_through_itself_get_their_own_results() {
    let (mut cluster, leader, follower) = led();
    let messages = [1, 2].map(|token| {
        let leave = MembershipChange::Remove { id: follower };
        cluster.forward_change(follower, token, leave)
    });
    let messages = messages.map(|message| (follower, leader, message));
    cluster.wire.extend(messages);
    cluster.settle();
    cluster.pass(Duration::from_secs(3));
    let left = cluster.membership_answers[&1].as_deref().map(ids);
    assert_eq!(left.map(|left| left.contains(&follower)), Ok(false));
    let gone = RequestError::Membership(MembershipError::NotFound);
    assert_eq!(cluster.membership_answers[&2], Err(gone));
}

#[test]
fn a_duplicate_of_a_forwarded_change_is_ignored() {
    let (mut cluster, leader, follower) = led();
    let message = cluster.forward_change(follower, 1, MembershipChange::Remove { id: 9 });
    let before = cluster.memberships_on_disk(leader);
    for _ in 0..2 {
        let message = message.clone();
        cluster.handle(leader, from_peer(follower, message));
    }
    let not_found = Err(RequestError::Membership(MembershipError::NotFound));
    assert_eq!(cluster.membership_answers[&1], not_found);
    let message = cluster.forward_change(follower, 2, learner(4));
    for _ in 0..2 {
        let message = message.clone();
        cluster.handle(leader, from_peer(follower, message));
    }
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.membership_answers[&2].is_ok());
    assert_eq!(cluster.memberships_on_disk(leader), before + 1);
}

#[test]
fn a_change_sent_to_a_former_leader_is_made_by_the_next_one() {
    let (mut cluster, leader, follower) = led();
    let message = cluster.forward_change(follower, 1, learner(4));
    let to = follower;
    cluster.handle(leader, client::transfer(9, to));
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.leader(), Some(follower));
    // The follower does not know yet what became of its request.
    let lost = cluster.membership_answers.get(&1).cloned();
    assert_eq!(lost, Some(Err(RequestError::LeaderChanged)));
    let from = follower;
    cluster.handle(leader, from_peer(from, message));
    cluster.pass(Duration::from_secs(1));
    assert_eq!(
        cluster.lists(follower),
        [1, 2, 3],
        "nothing came of it late"
    );
}

#[test]
fn a_rejected_change_is_forwarded_to_the_new_leader() {
    let (mut cluster, leader, follower) = led();
    let message = cluster.forward_change(follower, 1, learner(4));
    let refused = PeerMessage {
        call: message.call,
        body: Body::Forwarded(Forwarded::ChangeResult {
            index: 1,
            result: Err(RequestError::NotLeader { leader: None }),
        }),
    };
    // Responses to another request or of another member do not count.
    for (from, call) in [
        (leader, message.call + 1),
        (6 - leader - follower, message.call),
    ] {
        let message = PeerMessage {
            call,
            ..refused.clone()
        };
        cluster.handle(follower, from_peer(from, message));
        cluster.pass(Duration::from_millis(50));
        assert_eq!(cluster.membership_answers.get(&1), None);
    }
    let from = leader;
    cluster.handle(follower, from_peer(from, refused));
    assert_eq!(cluster.membership_answers.get(&1), None);
    cluster.pass(Duration::from_millis(100));
    assert!(cluster.membership_answers[&1].is_ok());
    // The first request arrives late, after the change was made.
    cluster.handle(leader, from_peer(follower, message));
    cluster.pass(Duration::from_millis(100));
    assert_eq!(cluster.lists(follower), [1, 2, 3, 4]);
}

#[test]
fn a_change_without_a_response_times_out() {
    let (mut cluster, _, follower) = led();
    cluster.forward_change(follower, 1, learner(4));
    cluster.pass(Duration::from_millis(6_900));
    assert_eq!(cluster.membership_answers.get(&1), None);
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.membership_answers[&1], Err(RequestError::TimedOut));
    let member = &cluster.members[&follower];
    assert_eq!(member.inspect().deadline_of(Timer::MembershipChange), None);
}

#[test]
fn a_change_waits_for_a_leader() {
    let (mut cluster, leader, follower) = led();
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_secs(2));
    cluster.change(follower, 1, learner(4));
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.membership_answers.get(&1), None);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(500));
    assert!(cluster.membership_answers[&1].is_ok());
    assert_eq!(cluster.lists(leader), [1, 2, 3, 4]);
    cluster.cut_off = vec![follower];
    cluster.change(follower, 2, MembershipChange::Remove { id: 4 });
    cluster.pass(Duration::from_millis(7_200));
    assert_eq!(cluster.membership_answers[&2], Err(RequestError::TimedOut));
    cluster.change(follower, 3, learner(5));
    cluster.pass(Duration::from_millis(7_200));
    assert_eq!(
        cluster.membership_answers[&3],
        Err(RequestError::DeadlineExceeded),
        "no leader was asked"
    );
}

#[test]
fn the_number_of_waiting_changes_is_limited() {
    let (mut cluster, _, follower) = led();
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_secs(2));
    for token in 0..300 {
        cluster.change(follower, token, MembershipChange::Remove { id: 9 });
    }
    let refused = cluster.membership_answers.len();
    assert_eq!(refused, 300 - 256);
    let full = Err(RequestError::TooManyRequests);
    assert!(cluster.membership_answers.values().all(|it| *it == full));
}

#[test]
fn a_linearizable_member_list_shows_every_earlier_change() {
    let (mut cluster, leader, follower) = led();
    let third = 6 - leader - follower;
    cluster.cut_off = vec![third];
    cluster.change(follower, 1, learner(4));
    assert!(cluster.membership_answers[&1].is_ok());
    assert_eq!(cluster.lists(third), [1, 2, 3]);
    cluster.cut_off.clear();
    for (token, id) in [(2, third), (3, leader), (4, follower)] {
        let tokens = vec![token];
        cluster.handle(id, client::read(tokens));
        while !cluster.reads.contains_key(&token) {
            cluster.pass(Duration::from_millis(1));
        }
        assert_eq!(cluster.reads.get(&token), Some(&Ok(())));
        assert_eq!(cluster.lists(id), [1, 2, 3, 4], "{id}");
    }
}

#[test]
fn only_the_leader_accepts_transfers() {
    let (mut cluster, leader, follower) = led();
    let to = follower;
    cluster.handle(follower, client::transfer(1, to));
    let refused = cluster.transfer_answers[&1]
        .clone()
        .map_err(|it| it.to_string());
    assert_eq!(refused, Err("etcdserver: not leader".to_owned()));
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_member_without_a_log_cannot_list_the_remaining_members() {
    let joiner = MemberConfig {
        initial_members: BTreeMap::new(),
        ..settings(4, 3, 0)
    };
    let joiner = Member::new(joiner, Recovered::default(), Duration::ZERO);
    let joiner = joiner.expect("nothing to recover");
    assert!(!joiner.inspect().can_list_members_after(7));
}
