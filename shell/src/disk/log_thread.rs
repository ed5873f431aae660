//! The thread that writes the log. It writes all waiting records as one batch, and reports once.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::storage::wal::Record;

use super::files::Files;
use super::log_stats::LogStats;
use super::wal_error::WalError;
use super::wal_file::Wal;
use crate::sync::Instant;
use crate::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use crate::sync::thread::{self, JoinHandle};

#[cfg(test)]
mod tests;

/// A request to the thread. Requests are executed in the order in which they are sent.
#[derive(Debug)]
pub enum LogOp {
    /// Write these records.
    Write {
        /// The number of the write, which must grow from one write to the next.
        ticket: u64,
        /// What to write, in order.
        records: Vec<Record>,
        /// Whether somebody waits until the records are durable. Others are written with the next batch, or after
        /// [`LogLimits::lazy_delay`].
        sync: bool,
    },
    /// A durable checkpoint covers all entries up to this index, so segments without later entries can be removed.
    DropCovered {
        /// The last covered index.
        index: u64,
    },
    /// Write everything that was sent before, close the log, and end. The thread also does this when all senders are
    /// dropped.
    Stop,
}

/// The result of a batch.
#[derive(Debug)]
pub struct Completion {
    /// After a success all writes up to this ticket are durable. After an error it is the last ticket that the thread
    /// has seen, and it is unknown whether the writes since the last success are on the disk.
    pub up_to_ticket: u64,
    /// An error is final: no other completion follows, and sending fails.
    pub result: Result<(), WalError>,
}

/// The limits of the queue and of a batch.
#[derive(Debug, Clone, Copy)]
pub struct LogLimits {
    /// Requests that may wait in the queue.
    pub queue_ops_max: usize,
    /// Bytes after which no further request is added to a batch. A single request may exceed it.
    pub batch_bytes_max: usize,
    /// How long records wait if nobody waits for them.
    pub lazy_delay: Duration,
}

/// The running thread.
#[derive(Debug)]
pub struct LogThread {
    ops: SyncSender<LogOp>,
    thread: JoinHandle<()>,
    stats: Arc<LogStats>,
}

impl LogThread {
    /// Starts the thread. It calls `on_done` once for each batch.
    pub fn spawn<F: Files>(
        wal: Wal<F>,
        limits: LogLimits,
        on_done: impl FnMut(Completion) + Send + 'static,
    ) -> io::Result<LogThread> {
        let (ops, requests) = sync_channel(limits.queue_ops_max);
        let stats = wal.stats();
        let writer = LogWriter {
            limits,
            on_done,
            last_ticket: 0,
            lazy_until: None,
            sync_requested: false,
        };
        let thread = thread::Builder::new()
            .name("wal".into())
            .spawn(move || writer.run(wal, &requests))?;
        Ok(LogThread { ops, thread, stats })
    }

    /// The queue of requests.
    pub fn ops(&self) -> SyncSender<LogOp> {
        self.ops.clone()
    }

    /// The counters.
    pub fn stats(&self) -> Arc<LogStats> {
        Arc::clone(&self.stats)
    }

    /// Closes the log, and waits until the thread has ended. `on_done` gets errors.
    pub fn stop(self) {
        // An error means that the log has failed, and the thread has ended already.
        let _ = self.ops.send(LogOp::Stop);
        if let Err(panic) = self.thread.join() {
            std::panic::resume_unwind(panic);
        }
    }
}

struct LogWriter<D> {
    limits: LogLimits,
    on_done: D,
    last_ticket: u64,
    /// When the records in the encoder are written at the latest; `None` if there are none.
    lazy_until: Option<Instant>,
    /// Whether somebody waits for one of them.
    sync_requested: bool,
}

enum NextOp {
    Op(LogOp),
    Nothing,
    Stop,
}

impl<D: FnMut(Completion)> LogWriter<D> {
    fn run<F: Files>(mut self, mut wal: Wal<F>, requests: &Receiver<LogOp>) {
        let result = match self.serve(&mut wal, requests) {
            Ok(()) => wal.close(),
            Err(error) => Err(error),
        };
        if result.is_err() {
            (self.on_done)(Completion {
                up_to_ticket: self.last_ticket,
                result,
            });
        }
    }

    /// Executes requests until it has to stop, and then commits the last records.
    fn serve<F: Files>(
        &mut self,
        wal: &mut Wal<F>,
        requests: &Receiver<LogOp>,
    ) -> Result<(), WalError> {
        loop {
            let full =
                self.lazy_until.is_some() && wal.pending_bytes() >= self.limits.batch_bytes_max;
            let next = if full {
                NextOp::Nothing
            } else {
                self.next(requests)
            };
            match next {
                NextOp::Op(LogOp::Write {
                    ticket,
                    records,
                    sync,
                }) => self.take(wal, ticket, records, sync)?,
                NextOp::Op(LogOp::DropCovered { index }) => wal.drop_covered(index),
                NextOp::Nothing => self.commit(wal)?,
                NextOp::Op(LogOp::Stop) | NextOp::Stop => return self.commit(wal),
            }
        }
    }

    fn next(&self, requests: &Receiver<LogOp>) -> NextOp {
        let timeout = match self.lazy_until {
            None => return requests.recv().map_or(NextOp::Stop, NextOp::Op),
            Some(_) if self.sync_requested => Duration::ZERO,
            Some(until) => until.saturating_duration_since(Instant::now()),
        };
        match requests.recv_timeout(timeout) {
            Ok(op) => NextOp::Op(op),
            Err(RecvTimeoutError::Timeout) => NextOp::Nothing,
            Err(RecvTimeoutError::Disconnected) => NextOp::Stop,
        }
    }

    fn take<F: Files>(
        &mut self,
        wal: &mut Wal<F>,
        ticket: u64,
        records: Vec<Record>,
        sync: bool,
    ) -> Result<(), WalError> {
        assert!(ticket > self.last_ticket, "tickets grow");
        self.last_ticket = ticket;
        self.sync_requested |= sync;
        self.lazy_until
            .get_or_insert_with(|| Instant::now() + self.limits.lazy_delay);
        for record in records {
            // One write can have the proposals of thousands of clients, more than fit into a batch. A crash between two
            // of its batches leaves a part of it, which is harmless, because nothing of it is acknowledged yet.
            if wal.pending_bytes() >= self.limits.batch_bytes_max {
                wal.commit()?;
            }
            wal.push(record)?;
        }
        Ok(())
    }

    fn commit<F: Files>(&mut self, wal: &mut Wal<F>) -> Result<(), WalError> {
        if self.lazy_until.take().is_none() {
            return Ok(());
        }
        self.sync_requested = false;
        wal.commit()?;
        (self.on_done)(Completion {
            up_to_ticket: self.last_ticket,
            result: Ok(()),
        });
        Ok(())
    }
}

impl Default for LogLimits {
    fn default() -> LogLimits {
        LogLimits {
            queue_ops_max: 4096,
            batch_bytes_max: 8 << 20,
            lazy_delay: Duration::from_millis(50),
        }
    }
}
