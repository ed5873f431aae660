//! Checkpoints: those that members take, and incoming snapshots.

use std::rc::Rc;

use super::*;
use metastore_core::config::MemoryPressure;

impl Cluster {
    fn with_checkpoints(entries: u64) -> Self {
        let mut cluster = Cluster::new(0);
        for id in 1..=3 {
            let settings = MemberConfig {
                checkpoint_entries: Some(entries),
                ..settings(id, 3, 0)
            };
            let member = Member::new(settings, Recovered::default(), cluster.now);
            cluster.members.insert(id, member.expect("no checkpoint"));
        }
        cluster.pass(Duration::from_secs(5));
        cluster
    }

    fn confirm_checkpoint(&mut self, id: u64, index: u64) {
        let result = Ok(1);
        self.handle(
            id,
            Input::Checkpointed {
                index,
                result,
                files: None,
            },
        );
        self.pass(Duration::from_millis(500));
    }
}

#[test]
fn an_older_checkpoint_does_not_confirm_an_incoming_snapshot() {
    let mut cluster = Cluster::with_checkpoints(20);
    let leader = cluster.leader().expect("a leader");
    let behind = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.manual_checkpoints = Some(behind);
    (0..30).for_each(|token| cluster.put(leader, token, "k"));
    cluster.pass(Duration::from_millis(500));
    let own = cluster.unconfirmed.clone();
    assert_eq!(own.len(), 1, "one under way");

    cluster.cut_off = vec![behind];
    cluster.pass(Duration::from_secs(3));
    (30..1000).for_each(|token| cluster.put(leader, token, "k"));
    cluster.pass(Duration::from_secs(1));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(2));
    let &[_, installed] = cluster.unconfirmed.as_slice() else {
        panic!("its own and the snapshot: {:?}", cluster.unconfirmed);
    };
    assert!(installed > own[0]);
    cluster.confirm_checkpoint(behind, own[0]);
    assert_eq!(cluster.members[&behind].published().view.revision(), 31);
    cluster.confirm_checkpoint(behind, installed);
    assert_eq!(cluster.members[&behind].published().view.revision(), 1001);
}

/// A leader and a follower that needs a snapshot. The test confirms the checkpoints of the follower.
fn with_lagging_follower() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::with_checkpoints(10_000);
    let leader = cluster.leader().expect("a leader");
    let behind = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.manual_checkpoints = Some(behind);
    cluster.cut_off = vec![behind];
    // After this time it is inactive, and the leader does not keep the log for it.
    cluster.pass(Duration::from_secs(3));
    (0..1000).for_each(|token| cluster.put(leader, token, "k"));
    cluster.pass(Duration::from_secs(1));
    cluster.cut_off.clear();
    (cluster, leader, behind)
}

#[test]
fn a_snapshot_is_installed_as_soon_as_the_disk_takes_its_checkpoint() {
    let (mut cluster, _, behind) = with_lagging_follower();
    cluster.pass(Duration::from_secs(2));
    let &[index] = cluster.unconfirmed.as_slice() else {
        panic!("the snapshot alone: {:?}", cluster.unconfirmed);
    };
    let result = Err("no space left on device".into());
    cluster.handle(
        behind,
        Input::Checkpointed {
            index,
            result,
            files: None,
        },
    );
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.members[&behind].published().view.revision(), 1);
    let again = *cluster.unconfirmed.last().expect("it is tried again");
    assert!(cluster.unconfirmed.len() > 1, "{:?}", cluster.unconfirmed);
    cluster.confirm_checkpoint(behind, again);
    assert_eq!(cluster.members[&behind].published().view.revision(), 1001);
}

#[test]
fn a_snapshot_with_a_slow_disk_is_sent_once() {
    let (mut cluster, leader, behind) = with_lagging_follower();
    for token in 1000..1300 {
        cluster.put(leader, token, "k");
        cluster.pass(Duration::from_secs(1));
    }
    let &[index] = cluster.unconfirmed.as_slice() else {
        panic!("one snapshot: {:?}", cluster.unconfirmed);
    };
    cluster.confirm_checkpoint(behind, index);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.members[&behind].published().view.revision(), 1301);
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_checkpoint_tells_whether_raft_waits_for_it() {
    let mut cluster = Cluster::with_checkpoints(20);
    let leader = cluster.leader().expect("a leader");
    let behind = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.cut_off = vec![behind];
    cluster.pass(Duration::from_secs(3));
    (0..1000).for_each(|token| cluster.put(leader, token, "k"));
    cluster.pass(Duration::from_secs(1));
    assert!(!cluster.awaited.is_empty() && cluster.awaited.iter().all(|awaited| !awaited));
    cluster.awaited.clear();
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.awaited, [true], "of the snapshot alone");
}

#[test]
fn a_dropped_member_frees_its_state() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(3));
    let member = cluster.members.remove(&1).expect("it runs");
    let machine_data = Rc::downgrade(member.inspect().shared_state());
    let outbox = Rc::downgrade(member.inspect().outbox());
    drop(member);
    assert!(machine_data.upgrade().is_none(), "its state");
    assert!(outbox.upgrade().is_none(), "its messages");
}

#[test]
fn collection_has_no_pauses_soon_after_values_have_filled_their_budget() {
    let (mut cluster, mut config) = (Cluster::new(0), settings(1, 1, 0));
    config.values = metastore_core::config::ValueConfig::with_budget(0);
    cluster.manual_checkpoints = Some(1);
    cluster.start_with(config);
    cluster.pass(Duration::from_secs(3));
    cluster.put(1, 1, "k");
    for (seconds, is_under_load) in [(5, true), (1, true), (2, false)] {
        cluster.pass(Duration::from_secs(seconds));
        let files = metastore_core::mvcc::FileSet {
            is_unfinished: true,
            ..Default::default()
        };
        let written = Input::Checkpointed {
            index: cluster.unconfirmed.pop().expect("a checkpoint"),
            result: Ok(1),
            files: Some(files.into()),
        };
        cluster.handle(1, written);
        assert_eq!(cluster.was_under_load, is_under_load, "{seconds}");
    }
}

#[test]
fn under_critical_pressure_puts_wait_only_for_a_checkpoint_that_pins_released_memory() {
    for (released_bytes_min, waits) in [(0, false), (1, true)] {
        let mut cluster = Cluster::with_checkpoints(20);
        let leader = cluster.leader().expect("a leader");
        cluster.manual_checkpoints = Some(leader);
        (0..30).for_each(|token| cluster.put(leader, token, "k"));
        let member = cluster.members.get_mut(&leader).expect("it runs");
        member
            .inspect_mut()
            .set_released_bytes_min(released_bytes_min);
        cluster.handle(leader, Input::MemoryPressure(MemoryPressure::Critical));
        cluster.pass(Duration::from_millis(500));
        cluster.put(leader, 30, "k");
        assert_eq!(cluster.answers.contains_key(&30), !waits);
        cluster.confirm_checkpoint(leader, cluster.unconfirmed[0]);
        assert!(cluster.answers[&30].is_ok());
    }
}
