//! Errors from opening or writing the WAL.

use std::io;
use std::path::{Path, PathBuf};

use metastore_core::storage::wal::{Corruption, ReplayError};

/// A WAL error. It is displayed as one line that names the path and, where possible, says what to do.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// A file operation failed. The state of everything written since the last fsync is then unknown, so the operation
    /// is not retried and the member must stop.
    #[error("{path}: cannot {action}: {source}{}", advice(.source))]
    Io {
        /// The operation.
        action: &'static str,
        /// Its file or directory.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// A segment is damaged or belongs to another WAL.
    #[error("{path}: {corruption}")]
    Corrupt {
        /// The segment's file.
        path: PathBuf,
        /// What is wrong, and at which offset.
        corruption: Corruption,
    },
    /// The records contradict each other.
    #[error("{path}: {error}")]
    Inconsistent {
        /// The segment in which this was found, or the directory if it was found at the end.
        path: PathBuf,
        /// The contradiction.
        error: ReplayError,
    },
    /// There are no segments, although the member has started before.
    #[error(
        "{dir}: the WAL is missing although this member has been started before; restore its files; {REPLACE}"
    )]
    Missing {
        /// The WAL's directory.
        dir: PathBuf,
    },
    /// The neighbouring segments show that a segment is missing.
    #[error("{path}: this WAL segment is missing; restore the file; {REPLACE}")]
    SegmentMissing {
        /// The path the segment should have.
        path: PathBuf,
    },
    /// The file with the ids of the peers' data directories has a wrong checksum.
    #[error("{path}: the file is damaged; restore it; {REPLACE}")]
    PeersDamaged {
        /// The file.
        path: PathBuf,
    },
    /// A new WAL cannot be created, because there is one with contents.
    #[error(
        "{dir}: there is already a WAL although the data directory names no member; restore the folder `member` or its `identity` file, or \
         move this directory aside to start from scratch"
    )]
    AlreadyThere {
        /// The WAL's directory.
        dir: PathBuf,
    },
    /// A record does not fit into a batch. This is a bug in the caller, and it stops the WAL.
    #[error("a record of {bytes} bytes does not fit into a WAL batch")]
    TooLarge {
        /// The record's encoded length.
        bytes: usize,
    },
    /// An earlier error has stopped the WAL.
    #[error("the WAL stopped after an earlier error")]
    Stopped,
}

impl WalError {
    /// Returns a function for `map_err` that adds the operation and its path to an I/O error.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
        move |source| WalError::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }

    /// The two actions of a rotation that come before the new segment has a name.
    pub(crate) const PREPARE: &str = "prepare a segment in";
    pub(crate) const NAME: &str = "name";

    /// Whether the disk was full.
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, WalError::Io { source, .. } if out_of_space(source))
    }
}

pub(crate) const REPLACE: &str = "if you cannot, remove this member from the cluster and add it again, or, if it is the only member, \
    restore its data directory from a backup (`metastore snapshot restore`)";

fn advice(source: &io::Error) -> &'static str {
    if out_of_space(source) {
        "; free space on this file system and start the member again"
    } else if source.kind() == io::ErrorKind::FileTooLarge {
        "; raise the limit on the size of files (ulimit -f) and start the member again"
    } else {
        ""
    }
}

fn out_of_space(source: &io::Error) -> bool {
    matches!(
        source.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}
