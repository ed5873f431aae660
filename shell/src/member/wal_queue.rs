//! Passes writes from the member thread to the WAL thread.
//!
//! Each advance of the commit index produces a record that nobody waits for. Such records are held here until the next
//! write that needs an fsync, so the WAL thread is woken once per batch instead of twice.
//!
//! The member thread never blocks on the WAL thread, because the disk may hang. If the channel is full, writes are held
//! here too. The core bounds them: it accepts no more once the oldest has waited for a request timeout.

use std::time::Duration;

use metastore_core::storage::directories::Directories;
use metastore_core::storage::wal::Record;

use crate::disk::wal_thread::WalOp;
use crate::sync::mpsc::{SyncSender, TrySendError};

#[cfg(test)]
mod interleavings;

/// How long records wait for such a write.
const HOLD_MAX: Duration = Duration::from_millis(50);

/// The member thread's end of the queue. Times are on the member's clock. Dropping it sends the writes that it holds.
pub(crate) struct WalQueue {
    ops: SyncSender<WalOp>,
    /// A [`WalOp::Directories`] that comes before the held write.
    directories: Option<Directories>,
    held: Option<HeldWrite>,
    /// The index of a [`WalOp::DropCovered`] that comes after the held write.
    covered: Option<u64>,
}

struct HeldWrite {
    /// The last one. A completion stands for all earlier tickets.
    ticket: u64,
    records: Vec<Record>,
    sync: bool,
    deadline: Duration,
}

impl WalQueue {
    pub(crate) fn new(ops: SyncSender<WalOp>) -> Self {
        Self {
            ops,
            directories: None,
            held: None,
            covered: None,
        }
    }

    /// See [`WalOp::Write`].
    pub(super) fn write(&mut self, now: Duration, ticket: u64, records: Vec<Record>, sync: bool) {
        match &mut self.held {
            None => {
                self.held = Some(HeldWrite {
                    ticket,
                    records,
                    sync,
                    deadline: now + HOLD_MAX,
                })
            }
            Some(held) => {
                held.ticket = ticket;
                held.records.extend(records);
                held.sync |= sync;
            }
        }
        if sync {
            self.try_send_all();
        }
    }

    /// See [`WalOp::Directories`].
    pub(super) fn set_directories(&mut self, directories: Directories) {
        self.directories = Some(directories);
    }

    /// See [`WalOp::DropCovered`].
    pub(super) fn drop_covered(&mut self, index: u64) {
        self.covered = self.covered.max(Some(index));
        self.try_send_all();
    }

    /// Sends the writes that have waited long enough or found the channel full. Returns when to call it again.
    pub(super) fn handle_timeout(&mut self, now: Duration) -> Option<Duration> {
        match &self.held {
            None if self.covered.is_none() => None,
            Some(held) if !held.sync && held.deadline > now => Some(held.deadline),
            _ => (!self.try_send_all()).then_some(now + HOLD_MAX),
        }
    }

    /// Returns false if the queue is full. Any other error means that the WAL has failed. Its thread has reported that
    /// in a call, which ends the member.
    fn try_send_all(&mut self) -> bool {
        if let Some(directories) = self.directories.take()
            && let Err(TrySendError::Full(WalOp::Directories(directories))) =
                self.ops.try_send(WalOp::Directories(directories))
        {
            self.directories = Some(directories);
            return false;
        }
        if let Some(held) = self.held.take() {
            let deadline = held.deadline;
            if let Err(TrySendError::Full(WalOp::Write {
                ticket,
                records,
                sync,
            })) = self.ops.try_send(held.into_op())
            {
                self.held = Some(HeldWrite {
                    ticket,
                    records,
                    sync,
                    deadline,
                });
                return false;
            }
        }
        self.covered = self.covered.filter(|&index| {
            let sent = self.ops.try_send(WalOp::DropCovered { index });
            matches!(sent, Err(TrySendError::Full(_)))
        });
        self.covered.is_none()
    }

    /// Blocks while the queue is full.
    fn send_all(&mut self) {
        let covered = self
            .covered
            .take()
            .map(|index| WalOp::DropCovered { index });
        let directories = self.directories.take().map(WalOp::Directories);
        let held = self.held.take().map(HeldWrite::into_op);
        for op in [directories, held, covered].into_iter().flatten() {
            // An error means that the WAL has failed, which its thread has reported.
            let _ = self.ops.send(op);
        }
    }
}

impl HeldWrite {
    fn into_op(self) -> WalOp {
        WalOp::Write {
            ticket: self.ticket,
            records: self.records,
            sync: self.sync,
        }
    }
}

impl Drop for WalQueue {
    fn drop(&mut self) {
        self.send_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::mpsc::sync_channel;

    #[test]
    fn held_records_leave_in_order_with_an_fsync_at_their_deadline_or_at_the_end() {
        let (ops, sent) = sync_channel(8);
        let mut queue = WalQueue::new(ops);
        let records = |tickets: &[u64]| {
            tickets
                .iter()
                .map(|&index| Record::TruncateFrom { index })
                .collect()
        };
        let write = |tickets: &[u64], sync| WalOp::Write {
            ticket: tickets[tickets.len() - 1],
            records: records(tickets),
            sync,
        };
        let assert_sent = |ops: &[WalOp]| {
            assert_eq!(
                format!("{:?}", Vec::from_iter(sent.try_iter())),
                format!("{ops:?}")
            )
        };

        queue.write(Duration::ZERO, 1, records(&[1]), false);
        queue.write(Duration::ZERO, 2, records(&[2]), true);
        assert_sent(&[write(&[1, 2], true)]);

        queue.write(Duration::ZERO, 3, records(&[3]), false);
        queue.write(HOLD_MAX / 2, 4, records(&[4]), false);
        assert_eq!(queue.handle_timeout(HOLD_MAX / 2), Some(HOLD_MAX));
        assert_sent(&[]);
        assert_eq!(queue.handle_timeout(HOLD_MAX), None);
        assert_sent(&[write(&[3, 4], false)]);

        queue.write(HOLD_MAX, 5, records(&[5]), false);
        queue.drop_covered(9);
        queue.write(HOLD_MAX, 6, records(&[6]), false);
        drop(queue);
        assert_sent(&[
            write(&[5], false),
            WalOp::DropCovered { index: 9 },
            write(&[6], false),
        ]);
    }

    #[test]
    fn a_full_queue_makes_nobody_wait_and_loses_nothing() {
        let (ops, sent) = sync_channel(1);
        let mut queue = WalQueue::new(ops);
        let (now, record) = (Duration::ZERO, |index| Record::TruncateFrom { index });
        let write = |ticket, records| WalOp::Write {
            ticket,
            records,
            sync: true,
        };
        let assert_sent =
            |op: WalOp| assert_eq!(format!("{:?}", sent.try_recv()), format!("Ok({op:?})"));

        queue.write(now, 1, vec![record(1)], true);
        queue.write(now, 2, vec![record(2)], true);
        queue.drop_covered(9);
        queue.write(now, 3, vec![record(3)], false);
        assert_eq!(queue.handle_timeout(now), Some(HOLD_MAX));
        assert_sent(write(1, vec![record(1)]));
        assert_eq!(queue.handle_timeout(now), Some(HOLD_MAX));
        assert_sent(write(3, vec![record(2), record(3)]));
        assert_eq!(queue.handle_timeout(now), None);
        assert_sent(WalOp::DropCovered { index: 9 });
    }
}
