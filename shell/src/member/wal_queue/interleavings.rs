//! Models of writes on their way to the WAL thread and of its completions, with the thread that prepares segments.

use std::path::Path;
use std::sync::Arc;

use tempfile::TempDir;

use super::*;
use crate::disk::scheduled_files::ScheduledFiles;
use crate::disk::segment_thread::SegmentThread;
use crate::disk::wal_thread::{WalLimits, WalThread};
use crate::sync::model::{check, draw};
use crate::sync::mpsc::{Receiver, channel};

/// Holds two writes, so that segments change hands too.
const SEGMENT_BYTES: u64 = 1024;
const WRITES: u64 = 5;

fn payload(ticket: u64) -> Vec<u8> {
    format!("{ticket:.>300}").into_bytes()
}

/// A WAL thread whose queue is often full. Each completion is checked on that thread, when it is reported.
fn start(dir: &Path) -> (Arc<ScheduledFiles>, WalThread, Receiver<Result<u64, ()>>) {
    let files = Arc::<ScheduledFiles>::default();
    let limits = WalLimits {
        queue_ops_max: 1,
        ..WalLimits::default()
    };
    let (disk, (done, completions)) = (Arc::clone(&files), channel());
    let mut reported = Ok(0);
    let mut wal = files.create_wal(dir, SEGMENT_BYTES);
    wal.start_background(SegmentThread::spawn)
        .expect("a thread");
    let wal_thread = WalThread::spawn(wal, limits, move |it| {
        let before = reported.expect("an error is the last completion");
        reported = it.result.map(|()| it.up_to_ticket).map_err(drop);
        if let Ok(up_to) = reported {
            assert!(up_to > before, "completions grow");
            assert!((before + 1..=up_to).all(|ticket| disk.is_durable(&payload(ticket))));
        }
        done.send(reported).expect("it receives");
    });
    (files, wal_thread.expect("a thread"), completions)
}

fn write(queue: &mut WalQueue, ticket: u64, sync: bool) {
    let (index, payload) = (ticket, payload(ticket));
    let records = vec![Record::Entry { index, payload }];
    queue.write(Duration::ZERO, ticket, records, sync);
}

/// Writes of which the last needs a sync, between the other things that the member thread does with the queue.
fn write_all(queue: &mut WalQueue) {
    for ticket in 1..=WRITES {
        write(queue, ticket, ticket == WRITES || draw(2) == 0);
        match draw(4) {
            0 => queue.drop_covered(ticket),
            1 => drop(queue.handle_timeout(HOLD_MAX)),
            _ => {}
        }
    }
}

#[test]
fn writes_are_reported_in_order_when_they_are_durable_and_a_stop_writes_the_rest() {
    let dir = TempDir::new().expect("a directory");
    check(1000, move || {
        let (files, wal_thread, completions) = start(dir.path());
        let mut queue = WalQueue::new(wal_thread.ops());
        write_all(&mut queue);
        queue.send_all();
        while completions.recv() != Ok(Ok(WRITES)) {}
        write(&mut queue, WRITES + 1, false);
        drop(queue);
        wal_thread.stop();
        assert!(files.is_durable(&payload(WRITES + 1)));
        assert_eq!(Vec::from_iter(completions), [Ok(WRITES + 1)]);
    });
}

#[test]
fn a_failed_fsync_is_reported_and_leaves_no_sender_waiting() {
    let dir = TempDir::new().expect("a directory");
    check(1000, move || {
        let (files, wal_thread, completions) = start(dir.path());
        // The WAL needs at least two: one for the writes, and one to be closed.
        files.fail_after(draw(2));
        write_all(&mut WalQueue::new(wal_thread.ops()));
        wal_thread.stop();
        assert_eq!(completions.into_iter().last(), Some(Err(())));
    });
}
