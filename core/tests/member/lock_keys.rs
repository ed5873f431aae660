//! The keys of Lock and Campaign calls, and their cleanup.

use metastore_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

use super::*;
use metastore_core::api::lock::LockCallEnd::{self, Abandoned, AbandonedWhileWaiting, Acquired};

const SECOND: Duration = Duration::from_secs(1);

/// A cluster of three, with the ids of its leader and of a follower.
fn three() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(3);
    cluster.pass(5 * SECOND);
    let leader = cluster.leader().expect("a leader");
    (cluster, leader, leader % 3 + 1)
}

impl Cluster {
    fn campaign(&mut self, at: u64, call: u64, value: &str) {
        self.handle(at, client::campaign(call, value));
        self.pass(SECOND);
        assert!(matches!(self.answers.get(&call), Some(Ok(_))), "{call}");
    }

    fn end_call(&mut self, at: u64, call: u64, end: LockCallEnd) {
        self.handle(at, Input::LockCallEnded { call, end });
    }

    /// Begins a call and abandons it before any of its messages is delivered.
    fn abandon_at_once(&mut self, at: u64, call: u64, value: &str) {
        let member = self.members.get_mut(&at).expect("it runs");
        member.handle(self.now, client::campaign(call, value));
        self.end_call(at, call, Abandoned);
    }

    /// The value of the key when everything has settled. By then no member may remember any call.
    fn final_value(&mut self) -> Option<String> {
        self.pass(15 * SECOND);
        assert!(
            self.members
                .values()
                .all(|it| it.inspect().has_no_lock_calls())
        );
        let range = RangeRequest {
            key: b"n/0".to_vec(),
            ..RangeRequest::default()
        };
        let found = self.members[&1].published().view.range(&range);
        let record = found.expect("the newest revision").kvs.pop()?;
        Some(String::from_utf8_lossy(&record.value).into_owned())
    }

    fn delete_lock_key(&mut self, at: u64, token: u64) {
        let delete = DeleteRangeRequest {
            key: b"n/0".to_vec(),
            ..DeleteRangeRequest::default()
        };
        let command = Request::DeleteRange(delete).into();
        self.handle(at, client::propose(vec![Proposal { token, command }]));
    }
}

#[test]
fn a_new_key_stays_only_if_its_call_acquires_it() {
    for (end, left) in [
        (Acquired, Some("a")),
        (Abandoned, None),
        (AbandonedWhileWaiting, None),
    ] {
        let (mut cluster, _, follower) = three();
        cluster.campaign(follower, 1, "a");
        cluster.end_call(follower, 1, end);
        assert_eq!(cluster.final_value().as_deref(), left, "{end:?}");
    }
}

#[test]
fn a_key_that_is_created_after_its_call_was_abandoned_is_deleted() {
    let (mut cluster, leader, follower) = three();
    cluster.abandon_at_once(follower, 1, "a");
    assert_eq!(cluster.final_value(), None);
    assert_eq!(cluster.visible_revisions[&leader], 3, "a put and a delete");
}

#[test]
fn an_existing_key_is_deleted_only_if_the_call_saw_it_waiting() {
    for (end, left) in [(Abandoned, Some("b")), (AbandonedWhileWaiting, None)] {
        let (mut cluster, leader, follower) = three();
        cluster.put(leader, 1, "n/0");
        cluster.campaign(follower, 2, "b");
        cluster.end_call(follower, 2, end);
        assert_eq!(cluster.final_value().as_deref(), left, "{end:?}");
    }
}

#[test]
fn an_abandoned_call_does_not_replace_the_value_of_an_existing_key() {
    let (mut cluster, leader, follower) = three();
    cluster.campaign(leader, 1, "a");
    cluster.end_call(leader, 1, Acquired);
    cluster.abandon_at_once(follower, 2, "b");
    assert_eq!(cluster.final_value().as_deref(), Some("a"));
    assert_eq!(cluster.answers[&2], Err(RequestError::DeadlineExceeded));
}

#[test]
fn the_key_of_two_calls_on_one_member_stays_if_either_acquires_it() {
    for (ends, left) in [
        ([Acquired, AbandonedWhileWaiting], Some("b")),
        ([AbandonedWhileWaiting, Acquired], Some("b")),
        ([Abandoned, Abandoned], None),
    ] {
        let (mut cluster, _, follower) = three();
        cluster.campaign(follower, 1, "a");
        cluster.campaign(follower, 2, "b");
        for (call, end) in (1..).zip(ends) {
            cluster.end_call(follower, call, end);
            cluster.pass(SECOND);
        }
        assert_eq!(cluster.final_value().as_deref(), left, "{ends:?}");
    }
}

#[test]
fn a_key_that_was_written_through_another_member_is_left_to_that_member() {
    let (mut cluster, leader, follower) = three();
    cluster.campaign(follower, 1, "a");
    cluster.campaign(leader, 2, "b");
    cluster.end_call(leader, 2, Acquired);
    cluster.end_call(follower, 1, AbandonedWhileWaiting);
    assert_eq!(cluster.final_value().as_deref(), Some("b"));
}

#[test]
fn a_later_write_here_does_not_take_the_key_from_an_owner_on_another_member() {
    let (mut cluster, leader, follower) = three();
    cluster.campaign(follower, 1, "a");
    cluster.campaign(leader, 2, "b");
    cluster.end_call(leader, 2, Acquired);
    cluster.campaign(follower, 3, "c");
    cluster.end_call(follower, 1, AbandonedWhileWaiting);
    cluster.end_call(follower, 3, Abandoned);
    assert_eq!(cluster.final_value().as_deref(), Some("c"));
}

#[test]
fn the_end_of_a_call_does_not_decide_about_a_later_key_of_the_same_name() {
    for (ends, left) in [
        ([Acquired, AbandonedWhileWaiting], Some("b")),
        ([Abandoned, Acquired], None),
    ] {
        let (mut cluster, leader, _) = three();
        cluster.campaign(leader, 1, "a");
        cluster.delete_lock_key(leader, 9);
        cluster.campaign(leader, 2, "b");
        cluster.end_call(leader, 2, ends[0]);
        cluster.end_call(leader, 1, ends[1]);
        assert_eq!(cluster.final_value().as_deref(), left, "{ends:?}");
    }
}

#[test]
fn a_key_that_is_deleted_before_its_rewrite_is_created_again() {
    let (mut cluster, leader, follower) = three();
    cluster.put(leader, 1, "n/0");
    cluster.latency = Duration::from_millis(10);
    cluster.handle(follower, client::campaign(2, "b"));
    // The leader has appended the create, and the follower has yet to learn that the key exists.
    cluster.pass(Duration::from_millis(15));
    cluster.delete_lock_key(leader, 3);
    cluster.pass(SECOND);
    assert!(matches!(&cluster.answers[&2], Ok(CommandResponse::Txn(txn)) if txn.succeeded));
    cluster.end_call(follower, 2, Acquired);
    assert_eq!(cluster.final_value().as_deref(), Some("b"));
}

#[test]
fn a_cleanup_is_repeated_for_a_while_and_then_left_to_the_lease() {
    for (seconds, left) in [(30, None), (90, Some("a"))] {
        let (mut cluster, _, follower) = three();
        cluster.campaign(follower, 1, "a");
        cluster.cut_off = vec![follower];
        cluster.end_call(follower, 1, Abandoned);
        cluster.pass(seconds * SECOND);
        cluster.cut_off.clear();
        assert_eq!(cluster.final_value().as_deref(), left, "{seconds} s");
    }
}
