//! What a member that cannot serve does with its clients.

use metastore_core::api::command::MemberAttributes;
use metastore_core::api::condition::ClientPolicy::{self, Close, PassOn, Serve};
use metastore_core::api::condition::Reason;
use metastore_core::api::trouble::{Disk, Trouble};

use super::*;

const STEP: Duration = Duration::from_millis(50);

impl Cluster {
    /// The policies that a member has in turn during so many seconds, each with the whole second in which it begins.
    fn policies(&mut self, id: u64, seconds: u64) -> Vec<(u64, ClientPolicy)> {
        let (began, mut found) = (self.now, Vec::new());
        while self.now < began + Duration::from_secs(seconds) {
            let policy = self.members[&id].published().condition.clients;
            found.push(((self.now - began).as_secs(), policy));
            self.pass(STEP);
        }
        found.dedup_by_key(|it| it.1);
        found
    }

    fn reason(&self, id: u64) -> Option<Reason> {
        self.members[&id].published().condition.reason()
    }
}

fn kinds(policies: &[(u64, ClientPolicy)]) -> Vec<ClientPolicy> {
    policies.iter().map(|it| it.1).collect()
}

#[test]
fn an_ordinary_election_changes_nothing() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.cut_off = vec![leader];
    assert_eq!(cluster.policies(follower, 10), [(0, Serve)]);
}

#[test]
fn a_member_that_reaches_no_majority_passes_calls_on_and_never_closes() {
    for cuts_leader in [false, true] {
        let (mut cluster, leader, follower) = Cluster::led();
        let alone = if cuts_leader { leader } else { follower };
        cluster.cut_off = vec![alone];
        let policies = cluster.policies(alone, 30);
        assert!(
            matches!(policies[..], [(0, Serve), (1..=2, PassOn)]),
            "{policies:?}"
        );
        assert_eq!(cluster.reason(alone), Some(Reason::CutOff));
        cluster.cut_off.clear();
        assert_eq!(cluster.policies(alone, 3), [(0, PassOn), (0, Serve)]);
    }
}

#[test]
fn a_member_that_is_cut_from_the_leader_closes_after_a_request_timeout_and_only_while_the_others_serve()
 {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.cut_links = vec![(leader, follower), (follower, leader)];
    let policies = cluster.policies(follower, 30);
    assert!(
        matches!(policies[..], [(0, Serve), (1..=2, PassOn), (7..=8, Close)]),
        "{policies:?}"
    );
    cluster.cut_off = vec![6 - leader - follower];
    let policies = cluster.policies(follower, 30);
    assert!(
        matches!(policies[..], [(0, Close), (2..=3, PassOn)]),
        "{policies:?}"
    );
}

#[test]
fn a_member_that_gets_heartbeats_but_no_entries_lags() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.starved = Some(follower);
    cluster.put(leader, 1, "k");
    let policies = cluster.policies(follower, 30);
    assert!(
        matches!(policies[..], [(0, Serve), (2, PassOn), (9, Close)]),
        "{policies:?}"
    );
    assert_eq!(cluster.reason(follower), Some(Reason::Lagging));
    cluster.starved = None;
    assert_eq!(kinds(&cluster.policies(follower, 30)), [Close, Serve]);
}

#[test]
fn a_member_that_falls_behind_slowly_passes_calls_on_once_they_would_time_out_and_stays_open() {
    let mut cluster = Cluster::new(3);
    for id in 1..=3 {
        let mut settings = settings(id, 3, 1);
        settings.limits.read_bytes = 1;
        cluster.start_with(settings);
    }
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = leader % 3 + 1;
    cluster.starved = Some(follower);
    let (first, mut policies) = (cluster.members[&leader].published().committed, Vec::new());
    // Twice a second, two entries are written, and one reaches the follower.
    for turn in 0..120 {
        (0..2).for_each(|it| cluster.put(leader, 2 * turn + it, "k"));
        for _ in 0..10 {
            cluster.pass(STEP);
            for sent in std::mem::take(&mut cluster.missed_appends) {
                let Body::Request(PeerRequest::Append(rpc) | PeerRequest::AppendInOrder(rpc)) =
                    &sent.2.body
                else {
                    continue;
                };
                match rpc.prev_log_id.is_none_or(|it| it.index < first + turn) {
                    true => cluster.wire.push_back(sent),
                    false => cluster.missed_appends.push_back(sent),
                }
            }
            let policy = cluster.members[&follower].published().condition.clients;
            policies.push((turn / 2, policy));
        }
    }
    policies.dedup_by_key(|it| it.1);
    assert!(cluster.revision(follower) > 100);
    assert!(
        matches!(policies[..], [(0, Serve), (10..25, PassOn)]),
        "{policies:?}"
    );
}

#[test]
fn a_member_that_has_dropped_out_closes_at_once_and_opens_when_it_has_caught_up() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.handle(
        follower,
        Input::DiskFault(Some(Trouble::Missing(Disk::Data))),
    );
    cluster.put(leader, 1, "k");
    assert_eq!(cluster.policies(follower, 30), [(0, Close)]);
    cluster.starved = Some(follower);
    cluster.handle(follower, Input::DiskFault(None));
    assert_eq!(cluster.policies(follower, 5), [(0, Close)]);
    cluster.starved = None;
    assert_eq!(kinds(&cluster.policies(follower, 30)), [Close, Serve]);
}

#[test]
fn an_answer_that_was_held_up_closes_nobody() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.cut_off = vec![follower];
    cluster.handle(
        follower,
        Input::DiskFault(Some(Trouble::Missing(Disk::Data))),
    );
    let (asked_at, others_serve) = (cluster.now, true);
    cluster.pass(Duration::from_secs(10));
    let body = Body::Forwarded(Forwarded::InquiryAnswer {
        asked_at,
        others_serve,
    });
    cluster.handle(follower, from_peer(leader, PeerMessage { call: 0, body }));
    assert_eq!(cluster.policies(follower, 1), [(0, PassOn)]);
}

#[test]
fn members_that_all_have_the_same_trouble_stay_open() {
    let (mut cluster, ..) = Cluster::led();
    for member in cluster.members.values_mut() {
        member.handle(
            cluster.now,
            Input::DiskFault(Some(Trouble::Missing(Disk::Data))),
        );
    }
    for id in 1..=3 {
        assert!(!kinds(&cluster.policies(id, 10)).contains(&Close));
    }
}

#[test]
fn a_member_that_catches_up_after_its_start_is_closed() {
    let (mut cluster, _, follower) = Cluster::led();
    cluster.starved = Some(follower);
    cluster.start_with(MemberConfig {
        attributes: Some(MemberAttributes {
            member_id: follower,
            ..MemberAttributes::default()
        }),
        ..settings(follower, 3, 1)
    });
    assert_eq!(
        cluster.policies(follower, 20),
        [(0, Serve), (0, PassOn), (1, Close)]
    );
    assert_eq!(cluster.reason(follower), Some(Reason::CatchingUp));
    cluster.starved = None;
    assert_eq!(kinds(&cluster.policies(follower, 30)), [Close, Serve]);
}

#[test]
fn a_write_that_is_cancelled_while_it_waits_for_a_leader_is_never_proposed() {
    let (mut cluster, leader, follower) = Cluster::led();
    let before = cluster.revision(leader);
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_secs(2));
    cluster.put(follower, 1, "cancelled");
    cluster.put(follower, 2, "awaited");
    cluster.handle(follower, Input::Cancelled(1));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.answers[&1], Err(RequestError::DeadlineExceeded));
    assert_eq!(cluster.revision(leader), before + 1);
}
