use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use metastore_core::storage::wal::WalIdentity;
use metastore_disk::files::RealFiles;
use metastore_disk::files::faulty::{Fault, FaultyFiles};
use metastore_disk::wal_file::{WalOptions, WrittenBatch};
use tempfile::TempDir;

use super::*;

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: 7,
    member_id: 9,
    wal_id: 11,
};
const OPTIONS: WalOptions = WalOptions {
    replay_bytes_max: u64::MAX,
    segment_bytes: 1 << 16,
    segment_bytes_min: 1 << 16,
    sync: true,
};
const LONG: Duration = Duration::from_secs(3600);

/// Creates a WAL that reports its batches.
fn create(dir: &Path, files: &Arc<FaultyFiles>) -> (Wal<FaultyFiles>, Receiver<WrittenBatch>) {
    let mut wal = Wal::create(Arc::clone(files), dir, IDENTITY, OPTIONS).unwrap();
    let (written, batches) = channel();
    wal.observe(move |batch| written.send(batch).unwrap_or(()));
    (wal, batches)
}

fn start(wal: Wal<FaultyFiles>, batch: BatchLimits) -> (WalThread, Receiver<Completion>) {
    let limits = WalLimits {
        batch,
        ..WalLimits::default()
    };
    let (done, completions) = channel();
    let thread = WalThread::spawn(wal, limits, move |it| done.send(it).unwrap());
    (thread.unwrap(), completions)
}

/// The number of records of each batch so far. All of them must have been fsynced.
fn records(batches: &Receiver<WrittenBatch>) -> Vec<u32> {
    let batches = batches.try_iter().inspect(|it| assert!(it.fsync.is_some()));
    batches.map(|it| it.records).collect()
}

fn write(ticket: u64, sync: bool) -> WalOp {
    let records = vec![Record::Entry {
        index: ticket - 1,
        payload: vec![1; 100],
    }];
    WalOp::Write {
        ticket,
        records,
        sync,
    }
}

fn entries_in(dir: &Path) -> (usize, bool) {
    let (_, recovered) = Wal::open(Arc::new(RealFiles), dir, IDENTITY, None, OPTIONS).unwrap();
    (
        recovered.replayed.entries.len(),
        recovered.replayed.closed_cleanly,
    )
}

#[test]
fn waiting_records_are_written_as_one_batch_and_reported_once() {
    let dir = TempDir::new().unwrap();
    let (wal, batches) = create(dir.path(), &Arc::default());
    let (done, completions) = channel();
    let (go, gate) = channel();
    let wal_thread = WalThread::spawn(wal, WalLimits::default(), move |completion| {
        let first = completion.up_to_ticket == 1;
        done.send(completion.up_to_ticket).unwrap();
        if first {
            gate.recv().unwrap();
        }
    })
    .unwrap();
    let ops = wal_thread.ops();
    ops.send(write(1, true)).unwrap();
    assert_eq!(completions.recv().unwrap(), 1);
    for ticket in 2..=50 {
        ops.send(write(ticket, ticket % 2 == 0)).unwrap();
    }
    go.send(()).unwrap();
    assert_eq!(completions.recv().unwrap(), 50);
    assert_eq!(records(&batches), [1, 49]);
    wal_thread.stop();
    assert!(completions.try_recv().is_err());
    assert_eq!(entries_in(dir.path()), (50, true));
}

#[test]
fn a_write_of_any_size_goes_in_batches_and_is_reported_once() {
    let dir = TempDir::new().unwrap();
    let (wal, batches) = create(dir.path(), &Arc::default());
    let limits = BatchLimits {
        bytes_max: 1_000,
        ..BatchLimits::default()
    };
    let (wal_thread, completions) = start(wal, limits);
    let entries = (0..100).map(|index| Record::Entry {
        index,
        payload: vec![1; 100],
    });
    let everything = WalOp::Write {
        ticket: 1,
        records: entries.collect(),
        sync: true,
    };
    wal_thread.ops().send(everything).unwrap();
    assert_eq!(completions.recv().unwrap().up_to_ticket, 1);
    let batches = records(&batches).len();
    assert!((10..=20).contains(&batches), "{batches}");
    wal_thread.stop();
    assert!(completions.try_recv().is_err());
    assert_eq!(entries_in(dir.path()), (100, true));
}

#[test]
fn a_batch_takes_no_more_than_its_bytes() {
    let dir = TempDir::new().unwrap();
    let (wal, _) = create(dir.path(), &Arc::default());
    let limits = BatchLimits {
        bytes_max: 1,
        ..BatchLimits::default()
    };
    let (wal_thread, completions) = start(wal, limits);
    for ticket in 1..=5 {
        wal_thread.ops().send(write(ticket, true)).unwrap();
    }
    for ticket in 1..=5 {
        assert_eq!(completions.recv().unwrap().up_to_ticket, ticket);
    }
    wal_thread.stop();
}

#[test]
fn records_that_nobody_waits_for_are_written_after_the_delay() {
    let dir = TempDir::new().unwrap();
    let (wal, batches) = create(dir.path(), &Arc::default());
    let limits = BatchLimits {
        lazy_delay: Duration::from_millis(5),
        ..BatchLimits::default()
    };
    let (wal_thread, completions) = start(wal, limits);
    wal_thread.ops().send(write(1, false)).unwrap();
    assert_eq!(completions.recv().unwrap().up_to_ticket, 1);
    assert_eq!(records(&batches), [1]);
    wal_thread.stop();
}

#[test]
fn records_that_nobody_waits_for_are_written_when_the_wal_closes() {
    for by_dropping_the_senders in [false, true] {
        let dir = TempDir::new().unwrap();
        let (wal, _) = create(dir.path(), &Arc::default());
        let limits = BatchLimits {
            lazy_delay: LONG,
            ..BatchLimits::default()
        };
        let (wal_thread, completions) = start(wal, limits);
        wal_thread.ops().send(write(1, false)).unwrap();
        wal_thread.ops().send(write(2, false)).unwrap();
        if by_dropping_the_senders {
            let WalThread { ops, thread } = wal_thread;
            drop(ops);
            thread.join().unwrap();
        } else {
            wal_thread.stop();
        }
        assert_eq!(completions.recv().unwrap().up_to_ticket, 2);
        assert_eq!(entries_in(dir.path()), (2, true));
    }
}

#[test]
fn an_error_is_reported_once_and_then_nothing_is_accepted() {
    for (fault, full) in [
        (Fault::FailSync, false),
        (Fault::NoSpace { written: 40 }, true),
    ] {
        let dir = TempDir::new().unwrap();
        let files = Arc::default();
        let (wal, _) = create(dir.path(), &files);
        let (wal_thread, completions) = start(wal, BatchLimits::default());
        let ops = wal_thread.ops();
        ops.send(write(1, true)).unwrap();
        assert!(completions.recv().unwrap().result.is_ok());
        files.inject(fault);
        ops.send(write(2, true)).unwrap();
        let failed = completions.recv().unwrap();
        assert_eq!(
            (
                failed.up_to_ticket,
                failed.result.unwrap_err().is_out_of_space()
            ),
            (2, full)
        );
        wal_thread.stop();
        assert!(ops.send(write(3, true)).is_err());
        assert!(completions.recv().is_err(), "there is no other completion");
        assert_eq!(files.tried_after_fault(), Some(0));
    }
}
