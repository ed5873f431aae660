//! Why the log cannot be opened or written.

use std::io;
use std::path::{Path, PathBuf};

use metastore_core::storage::wal::{Corruption, ReplayError};

/// An error of the log. Each text is one line that names the path, and says what to do if there is a choice.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An operation failed. This is final: the state of everything that was written since the last sync is unknown, so
    /// nothing is repeated and the member must stop.
    #[error("{path}: cannot {action}: {source}{}", advice(.source))]
    Io {
        /// The operation.
        action: &'static str,
        /// Its file or directory.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// A segment is damaged, or belongs to another log.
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
        "{dir}: the log is missing although this member has been started before; put its files back; {REPLACE}"
    )]
    Missing {
        /// The log's directory.
        dir: PathBuf,
    },
    /// A segment is missing, as the segments around it show.
    #[error("{path}: this segment of the log is missing; put it back; {REPLACE}")]
    SegmentMissing {
        /// The path the segment should have.
        path: PathBuf,
    },
    /// The file with the ids of the peers' data directories has a wrong checksum.
    #[error("{path}: the file is damaged; put it back; {REPLACE}")]
    PeersDamaged {
        /// The file.
        path: PathBuf,
    },
    /// A new log cannot be created, because there is one with contents.
    #[error(
        "{dir}: there is a log already although the data directory names no member; restore the file `identity`, or empty the data directory to start anew"
    )]
    AlreadyThere {
        /// The log's directory.
        dir: PathBuf,
    },
    /// A record does not fit into a batch. This is a bug of the caller, and the log stops.
    #[error("a record of {bytes} bytes does not fit into a batch of the log")]
    TooLarge {
        /// The record's encoded length.
        bytes: usize,
    },
    /// The log has failed before.
    #[error("the log stopped after an earlier error")]
    Stopped,
}

impl WalError {
    /// For `map_err`: the operation and its path.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
        move |source| WalError::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }

    /// Whether the disk was full.
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, WalError::Io { source, .. } if out_of_space(source))
    }
}

const REPLACE: &str = "if that cannot be done, and this is a member of several, remove it from the cluster and add it \
                       anew; if it is alone, restore its data directory from a backup";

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
