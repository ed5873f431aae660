//! The log and its checkpoint at a start.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use openraft::testing::{blank_ent, log_id};

use super::*;
use crate::disk_op::DiskOp;
use crate::force_new_cluster::{Force, force_new_cluster};
use crate::outbox::Outbox;
use metastore_store::storage::wal::{Replay, Replayed};

fn entry(term: u64, index: u64) -> Record {
    Record::Entry {
        index,
        payload: layout::encode(&blank_ent::<TypeConfig>(term, 1, index)),
    }
}

fn replay(records: &[Record], checkpoint: u64) -> Replayed {
    let mut replay = Replay::new(Some(checkpoint));
    for record in records {
        replay.apply(record.borrowed()).expect("a valid log");
    }
    replay.finish().expect("a complete log")
}

/// The log that a restart recovers from these records after a checkpoint.
fn recover(disk: &[Record], purged: LogId) -> RecoveredLog {
    let replayed = replay(disk, purged.index());
    let entries = replayed.entries.iter();
    let position = |payload: &Vec<u8>| layout::decode(payload).expect("a position of this test");
    RecoveredLog {
        committed: replayed.committed.as_ref().map(position),
        purged: Some(purged),
        entries: entries
            .map(|(_, payload)| layout::decode(payload).expect("an entry of this test"))
            .collect(),
        ..RecoveredLog::default()
    }
}

/// Starts a log from these records and a checkpoint. Returns all records that are on the disk then.
fn restarted(mut disk: Vec<Record>, purged: LogId) -> (LogStorage, Vec<Record>) {
    let outbox: SharedOutbox = Rc::new(RefCell::new(Outbox::new(0)));
    let log = LogStorage::new(recover(&disk, purged), Rc::clone(&outbox), 1 << 20);
    while let Some(DiskOp::Write { records, .. }) = { outbox.borrow_mut().next_disk() } {
        disk.extend(records);
    }
    (log, disk)
}

fn last_log_id(log: &mut LogStorage) -> Option<LogId> {
    match pin!(log.get_log_state()).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(state) => state.expect("memory does not fail").last_log_id,
        Poll::Pending => panic!("the log is in memory"),
    }
}

#[test]
fn the_log_starts_again_after_a_checkpoint_ahead_of_it() {
    let disk: Vec<Record> = (0..4).map(|index| entry(1, index)).collect();
    let checkpoint = log_id::<TypeConfig>(1, 1, 6);
    let (mut log, mut disk) = restarted(disk, checkpoint);
    assert_eq!(last_log_id(&mut log), Some(checkpoint));
    disk.push(entry(1, 7));
    assert_eq!(replay(&disk, 6).entries.len(), 1);
}

#[test]
fn entries_that_conflict_with_an_installed_snapshot_are_gone_after_a_restart() {
    let disk: Vec<Record> = (0..9).map(|index| entry(1, index)).collect();
    let checkpoint = log_id::<TypeConfig>(2, 1, 6);
    let (mut log, mut disk) = restarted(disk, checkpoint);
    assert_eq!(last_log_id(&mut log), Some(checkpoint));
    disk.push(entry(2, 7));
    let entries = replay(&disk, 6).entries;
    assert_eq!(entries.len(), 1, "neither entry 7 nor entry 8 of term 1");
}

#[test]
fn entries_of_the_term_of_the_checkpoint_stay() {
    let disk: Vec<Record> = (0..9).map(|index| entry(1, index)).collect();
    let (mut log, after) = restarted(disk.clone(), log_id::<TypeConfig>(1, 1, 6));
    assert_eq!(last_log_id(&mut log), Some(log_id::<TypeConfig>(1, 1, 8)));
    assert_eq!(after, disk, "nothing is written");
}

/// Forces a new cluster on a member with this disk, then starts it twice more. The log is complete, and it ends with
/// the new membership and the new history, both committed.
fn assert_forces_new_cluster(mut disk: Vec<Record>, purged: LogId) {
    let mut recovered = recover(&disk, purged);
    let lineage = crate::lineage_of(&recovered, None).unwrap();
    disk.extend(force_new_cluster(
        &mut recovered,
        lineage,
        &Force::default(),
        7,
    ));
    let alone = recovered
        .committed
        .expect("the new membership is committed");
    assert_eq!(alone.index(), purged.index() + 2);
    let outbox: SharedOutbox = Rc::new(RefCell::new(Outbox::new(0)));
    let mut log = LogStorage::new(recovered, Rc::clone(&outbox), 1 << 20);
    assert_eq!(last_log_id(&mut log), Some(alone));
    let left = { outbox.borrow_mut().next_disk() };
    assert!(
        left.is_none(),
        "the records already had everything for the disk"
    );
    let (mut log, disk) = restarted(disk, purged);
    assert_eq!(last_log_id(&mut log), Some(alone));
    assert_eq!(recover(&disk, purged).committed, Some(alone));
}

#[test]
fn a_new_cluster_can_be_forced_if_the_log_ends_before_its_checkpoint() {
    let disk = (0..4).map(|index| entry(1, index)).collect();
    assert_forces_new_cluster(disk, log_id::<TypeConfig>(1, 1, 6));
}

#[test]
fn a_new_cluster_can_be_forced_if_the_log_conflicts_with_its_checkpoint() {
    let disk = (0..9).map(|index| entry(1, index)).collect();
    assert_forces_new_cluster(disk, log_id::<TypeConfig>(2, 1, 6));
}

#[test]
fn a_long_log_releases_capacity_after_a_purge_and_a_short_one_keeps_it() {
    let slots = |log: &LogStorage| log.log.borrow().entries.capacity();
    let long = 6 * CAPACITY_MIN as u64;
    let (mut log, _) = restarted(
        (0..=long).map(|index| entry(1, index)).collect(),
        log_id::<TypeConfig>(1, 1, 0),
    );
    assert!(slots(&log) >= 6 * CAPACITY_MIN);
    for (purged, kept) in [(long / 2, 6), (long - 10, 1), (long, 1)] {
        let done = pin!(log.purge(log_id::<TypeConfig>(1, 1, purged)))
            .poll(&mut Context::from_waker(Waker::noop()));
        assert!(done.is_ready());
        assert!(slots(&log) >= kept * CAPACITY_MIN, "after {purged}");
    }
    assert!(slots(&log) < 2 * CAPACITY_MIN);
}
