//! The way from the member thread to the log thread.
//!
//! Each commit is noted in a record that nobody waits for. It stays here until the next write that needs a sync, so the
//! log thread is woken once for a batch and not twice.

use std::time::Duration;

use metastore_core::storage::wal::Record;

use crate::disk::log_thread::LogOp;
use crate::sync::mpsc::SyncSender;

#[cfg(test)]
mod interleavings;

/// How long records wait for such a write.
const HOLD_MAX: Duration = Duration::from_millis(20);

/// Times are those of the member. Dropping it sends what it holds.
pub(crate) struct LogQueue {
    ops: SyncSender<LogOp>,
    held: Option<HeldWrite>,
}

struct HeldWrite {
    /// The last one. A completion stands for all earlier tickets.
    ticket: u64,
    records: Vec<Record>,
    deadline: Duration,
}

impl LogQueue {
    pub(crate) fn new(ops: SyncSender<LogOp>) -> Self {
        Self { ops, held: None }
    }

    /// See [`LogOp::Write`].
    pub(super) fn write(&mut self, now: Duration, ticket: u64, records: Vec<Record>, sync: bool) {
        match &mut self.held {
            None => {
                self.held = Some(HeldWrite {
                    ticket,
                    records,
                    deadline: now + HOLD_MAX,
                })
            }
            Some(held) => {
                held.ticket = ticket;
                held.records.extend(records);
            }
        }
        if sync {
            self.send_held(true);
        }
    }

    /// See [`LogOp::DropCovered`].
    pub(super) fn drop_covered(&mut self, index: u64) {
        self.send_held(false);
        self.send(LogOp::DropCovered { index });
    }

    /// Sends what has waited long enough, and returns when to call it again.
    pub(super) fn handle_timeout(&mut self, now: Duration) -> Option<Duration> {
        if self.held.as_ref()?.deadline <= now {
            self.send_held(false);
        }
        Some(self.held.as_ref()?.deadline)
    }

    fn send_held(&mut self, sync: bool) {
        if let Some(HeldWrite {
            ticket, records, ..
        }) = self.held.take()
        {
            self.send(LogOp::Write {
                ticket,
                records,
                sync,
            });
        }
    }

    fn send(&self, op: LogOp) {
        // An error means that the log has failed. Its thread has reported that in a call, which ends the member.
        let _ = self.ops.send(op);
    }
}

impl Drop for LogQueue {
    fn drop(&mut self) {
        self.send_held(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::mpsc::sync_channel;

    #[test]
    fn held_records_leave_in_order_with_a_sync_at_their_deadline_or_at_the_end() {
        let (ops, sent) = sync_channel(8);
        let mut queue = LogQueue::new(ops);
        let records = |tickets: &[u64]| {
            tickets
                .iter()
                .map(|&index| Record::TruncateFrom { index })
                .collect()
        };
        let write = |tickets: &[u64], sync| LogOp::Write {
            ticket: tickets[tickets.len() - 1],
            records: records(tickets),
            sync,
        };
        let assert_sent = |ops: &[LogOp]| {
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
            LogOp::DropCovered { index: 9 },
            write(&[6], false),
        ]);
    }
}
