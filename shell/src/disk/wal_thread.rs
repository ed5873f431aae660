//! The thread that writes the WAL. It writes all waiting records as one batch and reports one completion for them.

use std::io;

use metastore_core::storage::directories::Directories;
use metastore_core::storage::wal::Record;
use metastore_disk::files::Files;
use metastore_disk::wal_error::WalError;
use metastore_disk::wal_file::Wal;
use metastore_disk::wal_writer::{BatchLimits, WalWriter};

use crate::sync::Instant;
use crate::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use crate::sync::thread::{self, JoinHandle};

#[cfg(test)]
mod tests;

/// A request to the thread. Requests are executed in the order in which they are sent.
#[derive(Debug)]
pub(crate) enum WalOp {
    /// Write these records.
    Write {
        /// The number of the write, which must grow from one write to the next.
        ticket: u64,
        /// What to write, in order.
        records: Vec<Record>,
        /// Whether somebody waits until the records are durable. Others are written with the next batch, or after
        /// [`BatchLimits::lazy_delay`].
        sync: bool,
    },
    /// Replace the ids of the peers' data directories. They become durable with the next write.
    Directories(Directories),
    /// A durable checkpoint covers all entries up to this index, so segments without later entries can be removed.
    DropCovered {
        /// The last covered index.
        index: u64,
    },
    /// Write everything that was sent earlier, close the WAL and exit. The thread also does this when all senders are
    /// dropped.
    Stop,
}

/// The result of a batch.
#[derive(Debug)]
pub(crate) struct Completion {
    /// On success, all writes up to this ticket are durable. On failure, this is the last ticket that the thread has
    /// seen, and the writes since the last success may or may not be on disk.
    pub(crate) up_to_ticket: u64,
    /// An error is fatal: no further completion follows, and sending to the thread fails.
    pub(crate) result: Result<(), WalError>,
}

/// The limits of the queue and of a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WalLimits {
    /// The maximum number of requests in the queue.
    pub(crate) queue_ops_max: usize,
    /// The limits of a batch.
    pub(crate) batch: BatchLimits,
}

/// The running thread.
#[derive(Debug)]
pub(crate) struct WalThread {
    ops: SyncSender<WalOp>,
    thread: JoinHandle<()>,
}

impl WalThread {
    /// Starts the thread. It calls `on_done` once for each batch.
    pub(crate) fn spawn<F: Files>(
        wal: Wal<F>,
        limits: WalLimits,
        mut on_done: impl FnMut(Completion) + Send + 'static,
    ) -> io::Result<WalThread> {
        let (ops, requests) = sync_channel(limits.queue_ops_max);
        let mut writer = WalWriter::new(wal, limits.batch);
        let thread = thread::Builder::new().name("wal".into()).spawn(move || {
            let served = serve(&mut writer, &requests, &mut on_done);
            let up_to_ticket = writer.last_ticket();
            let result = served.and_then(|()| writer.close());
            if result.is_err() {
                on_done(Completion {
                    up_to_ticket,
                    result,
                });
            }
        })?;
        Ok(WalThread { ops, thread })
    }

    /// A sender for requests to the thread.
    pub(crate) fn ops(&self) -> SyncSender<WalOp> {
        self.ops.clone()
    }

    /// Closes the WAL and waits for the thread to exit. Errors are reported to `on_done`.
    pub(crate) fn stop(self) {
        // An error means that the WAL has failed, and the thread has ended already.
        let _ = self.ops.send(WalOp::Stop);
        if let Err(panic) = self.thread.join() {
            std::panic::resume_unwind(panic);
        }
    }
}

/// Executes requests until it has to stop, and then commits the last records.
fn serve<F: Files>(
    writer: &mut WalWriter<F>,
    requests: &Receiver<WalOp>,
    on_done: &mut impl FnMut(Completion),
) -> Result<(), WalError> {
    let origin = Instant::now();
    let mut commit = |writer: &mut WalWriter<F>| {
        if let Some(up_to_ticket) = writer.commit()? {
            on_done(Completion {
                up_to_ticket,
                result: Ok(()),
            });
        }
        Ok(())
    };
    loop {
        let next = match writer.deadline() {
            None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(_) if writer.is_full() => Err(RecvTimeoutError::Timeout),
            Some(due) => requests.recv_timeout(due.saturating_sub(origin.elapsed())),
        };
        match next {
            Ok(WalOp::Write {
                ticket,
                records,
                sync,
            }) => writer.write(origin.elapsed(), ticket, records, sync)?,
            Ok(WalOp::Directories(directories)) => writer.set_directories(directories),
            Ok(WalOp::DropCovered { index }) => writer.drop_covered(index),
            Err(RecvTimeoutError::Timeout) => commit(writer)?,
            Ok(WalOp::Stop) | Err(RecvTimeoutError::Disconnected) => return commit(writer),
        }
    }
}

impl Default for WalLimits {
    fn default() -> WalLimits {
        WalLimits {
            queue_ops_max: 4096,
            batch: BatchLimits::default(),
        }
    }
}
