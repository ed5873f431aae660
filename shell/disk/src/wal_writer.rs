//! Collects the writes of a member into batches, and decides when a batch is due.

use std::time::Duration;

use metastore_core::storage::directories::Directories;
use metastore_core::storage::wal::Record;

use crate::files::Files;
use crate::peer_directories;
use crate::wal_error::WalError;
use crate::wal_file::Wal;

/// Writes to a WAL in batches. Times are measured from any fixed origin. Every error is fatal.
///
/// The caller passes in all waiting writes, stopping early if [`WalWriter::is_full`], and commits if no further write
/// has arrived by the [`WalWriter::deadline`].
pub struct WalWriter<F: Files> {
    wal: Wal<F>,
    limits: BatchLimits,
    last_ticket: u64,
    deadline: Option<Duration>,
    /// They are written with the next batch.
    directories: Option<Directories>,
}

/// The limits of a batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchLimits {
    /// The size in bytes at which a batch takes no more records. A single record may exceed it.
    pub bytes_max: usize,
    /// How long records may stay unwritten if nobody is waiting for them to become durable.
    pub lazy_delay: Duration,
}

impl<F: Files> WalWriter<F> {
    /// A writer with an empty batch.
    pub fn new(wal: Wal<F>, limits: BatchLimits) -> Self {
        Self {
            wal,
            limits,
            last_ticket: 0,
            deadline: None,
            directories: None,
        }
    }

    /// Adds records to the batch. `sync` says whether someone is waiting for them to become durable.
    ///
    /// # Panics
    /// If the ticket is not higher than the previous one.
    pub fn write(
        &mut self,
        now: Duration,
        ticket: u64,
        records: Vec<Record>,
        sync: bool,
    ) -> Result<(), WalError> {
        assert!(ticket > self.last_ticket, "tickets grow");
        self.last_ticket = ticket;
        self.wal.set_time(now);
        let due = if sync {
            now
        } else {
            now + self.limits.lazy_delay
        };
        self.deadline = Some(self.deadline.map_or(due, |it| it.min(due)));
        for record in records {
            // One write can have the proposals of thousands of clients, more than fit into a batch. A crash between two
            // of its batches leaves a part of it, which is harmless, because nothing of it is acknowledged yet.
            if self.is_full() {
                self.wal.commit()?;
            }
            self.wal.push(record)?;
        }
        Ok(())
    }

    /// Replaces the ids of the peers' data directories as part of the next commit.
    pub fn set_directories(&mut self, directories: Directories) {
        self.directories = Some(directories);
    }

    /// See [`Wal::drop_covered`].
    pub fn drop_covered(&mut self, index: u64) {
        self.wal.drop_covered(index);
    }

    /// When the batch must be committed, or `None` if no write is pending.
    pub fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Whether the batch must be committed before another write is added.
    pub fn is_full(&self) -> bool {
        self.deadline.is_some() && self.wal.pending_bytes() >= self.limits.bytes_max
    }

    /// Makes all writes durable. Returns the ticket of the last one, or `None` if none was pending.
    pub fn commit(&mut self) -> Result<Option<u64>, WalError> {
        if self.deadline.take().is_none() {
            return Ok(None);
        }
        if let Some(directories) = self.directories.take() {
            let (dir, owner) = self.wal.location();
            peer_directories::write(self.wal.files(), dir, owner, &directories)?;
        }
        self.wal.commit()?;
        Ok(Some(self.last_ticket))
    }

    /// See [`Wal::close`].
    pub fn close(self) -> Result<(), WalError> {
        self.wal.close()
    }

    /// The ticket of the last write, durable or not.
    pub fn last_ticket(&self) -> u64 {
        self.last_ticket
    }

    /// The underlying WAL.
    pub fn wal(&self) -> &Wal<F> {
        &self.wal
    }
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self {
            bytes_max: 8 << 20,
            lazy_delay: Duration::from_millis(50),
        }
    }
}
