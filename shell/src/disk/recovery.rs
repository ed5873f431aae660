//! Recovers a member from its data directory: the newest checkpoint, then the log after it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::{io, panic, thread};

use metastore_core::member::Recovered;
use metastore_core::mvcc::Store;
use metastore_core::raft::{self, RecoveredLog, force_new_cluster};
use metastore_core::storage::codec;
use metastore_core::storage::snapshot::{Decoder, SnapshotError};
use metastore_core::storage::wal::{LogIdentity, Replayed};

use super::checkpoint_file::{CheckpointError, CheckpointFile, Checkpoints};
use super::files::RealFiles;
use super::wal_error::WalError;
use super::wal_file::{Wal, WalOptions};

/// What the disk held, and the log, open for writing.
pub(crate) struct OpenedData {
    pub(crate) recovered: Recovered,
    pub(crate) wal: Wal<RealFiles>,
    pub(crate) checkpoints: Checkpoints<RealFiles>,
}

impl OpenedData {
    /// Whether the log is empty: the member has neither voted nor acknowledged anything.
    pub(crate) fn has_empty_log(&self) -> bool {
        let log = &self.recovered.log;
        log.vote.is_none() && log.entries.is_empty() && log.purged.is_none()
    }

    /// See [`raft::restored_members`].
    pub(crate) fn restored_members(&self) -> Option<BTreeMap<u64, Vec<String>>> {
        raft::restored_members(&self.recovered.log, &self.recovered.checkpoint.as_ref()?.1)
    }

    /// Makes this member the only one of its cluster, durably.
    pub(crate) fn force_new_cluster(
        &mut self,
        id: u64,
        peer_urls: Vec<String>,
    ) -> Result<(), RecoveryError> {
        let log = &mut self.recovered.log;
        for record in force_new_cluster(log, id, peer_urls) {
            self.wal.push(record)?;
        }
        self.wal.commit()?;
        tracing::warn!(
            member_id = format!("{id:x}"),
            "forced a new cluster of this member alone; start no other member of the old one again"
        );
        Ok(())
    }
}

/// Why the data cannot be used. Each text is one line that names the file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoveryError {
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The log and the identity are lost together. If the member started, a later start would take the old checkpoint
    /// for its own.
    #[error(
        "{path}: there is a checkpoint although the data directory names no member; restore the file `identity` and the log, or empty the data directory to start anew"
    )]
    NoIdentity { path: PathBuf },
    #[error("{path}: cannot read: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error(
        "{path}: {source}; restore the file; if that cannot be done, and this is a member of several, remove it from the cluster and add it anew; if it is alone, restore its data directory from a backup (`metastore snapshot restore`)"
    )]
    Damaged {
        path: PathBuf,
        source: SnapshotError,
    },
    #[error("{path}: {what}; the log was written by another version or is damaged")]
    Malformed { path: PathBuf, what: String },
}

/// The directories of a member's data.
pub(crate) struct DataPaths {
    pub(crate) wal: PathBuf,
    pub(crate) snap: PathBuf,
}

/// Opens the data of a member. `fresh` makes an empty log, and there must be no data yet.
pub(crate) fn open(
    paths: &DataPaths,
    identity: LogIdentity,
    options: WalOptions,
    fresh: bool,
) -> Result<OpenedData, RecoveryError> {
    let files = Arc::new(RealFiles);
    let checkpoints = Checkpoints::open(Arc::clone(&files), &paths.snap, options.sync)?;
    let newest = checkpoints.list()?.into_iter().next();
    if fresh {
        if let Some(CheckpointFile { path, .. }) = newest {
            return Err(RecoveryError::NoIdentity { path });
        }
        let wal = Wal::create(files, &paths.wal, identity, options)?;
        return Ok(OpenedData {
            recovered: Recovered::default(),
            wal,
            checkpoints,
        });
    }
    let (opened, checkpoint) = load_checkpoint_beside(newest.as_ref(), || {
        let index = newest.as_ref().map(|file| file.index);
        let (wal, contents) = Wal::open(files, &paths.wal, identity, index, options)?;
        if let Some(torn) = &contents.torn {
            tracing::warn!(file = %torn.path.display(), offset = torn.offset, bytes = torn.dropped_bytes,
                "cut a torn tail off the log: a write that was never acknowledged");
        }
        Ok::<_, WalError>((wal, decode_records(contents.replayed)))
    });
    let (wal, log) = opened?;
    let checkpoint = checkpoint.transpose()?;
    let log = log
        .and_then(|log| after_checkpoint(log, newest.as_ref(), checkpoint.as_ref()))
        .map_err(|what| RecoveryError::Malformed {
            path: paths.wal.clone(),
            what,
        })?;
    Ok(OpenedData {
        recovered: Recovered { checkpoint, log },
        wal,
        checkpoints,
    })
}

/// The store of a checkpoint and its description.
type LoadResult = Result<(Store, Vec<u8>), RecoveryError>;

/// Loads the checkpoint on another thread while `work` runs. Reading the log can take just as long.
fn load_checkpoint_beside<T>(
    file: Option<&CheckpointFile>,
    work: impl FnOnce() -> T,
) -> (T, Option<LoadResult>) {
    let Some(file) = file else {
        return (work(), None);
    };
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("recovery".into());
        let loader = builder.spawn_scoped(scope, || load_checkpoint(file));
        let result = work();
        let loaded = match loader {
            Ok(loader) => loader.join().unwrap_or_else(|it| panic::resume_unwind(it)),
            Err(_) => load_checkpoint(file),
        };
        (result, Some(loaded))
    })
}

pub(crate) fn load_checkpoint(file: &CheckpointFile) -> LoadResult {
    let damaged = |source| RecoveryError::Damaged {
        path: file.path.clone(),
        source,
    };
    let mut decoder = Decoder::new();
    for chunk in file.read()? {
        let chunk = chunk.map_err(|source| RecoveryError::Unreadable {
            path: file.path.clone(),
            source,
        })?;
        decoder.push(&chunk).map_err(damaged)?;
    }
    decoder.finish().map_err(damaged)
}

pub(crate) fn decode_log(
    replayed: Replayed,
    file: Option<&CheckpointFile>,
    checkpoint: Option<&(Store, Vec<u8>)>,
) -> Result<RecoveredLog, String> {
    after_checkpoint(decode_records(replayed)?, file, checkpoint)
}

fn decode_records(replayed: Replayed) -> Result<RecoveredLog, String> {
    let mut log = RecoveredLog::default();
    if let Some(vote) = replayed.vote {
        log.vote = Some(codec::decode(&vote).map_err(|e| e.to_string())?);
    }
    if let Some(committed) = replayed.committed {
        log.committed = Some(codec::decode(&committed).map_err(|e| e.to_string())?);
    }
    log.entries.reserve_exact(replayed.entries.len());
    for (index, payload) in replayed.entries {
        let entry = codec::decode(&payload).map_err(|e| format!("entry {index}: {e}"))?;
        log.entries.push(entry);
    }
    Ok(log)
}

/// Makes the log begin after the checkpoint, if there is one.
fn after_checkpoint(
    mut log: RecoveredLog,
    file: Option<&CheckpointFile>,
    checkpoint: Option<&(Store, Vec<u8>)>,
) -> Result<RecoveredLog, String> {
    if let (Some(file), Some((_, description))) = (file, checkpoint) {
        let position = raft::position_of(description).map_err(|e| e.to_string())?;
        if position.map(|at| at.index()) != Some(file.index) {
            return Err(format!(
                "the checkpoint named for entry {} holds another",
                file.index
            ));
        }
        log.purged = position;
    }
    Ok(log)
}

#[cfg(test)]
mod tests {
    use metastore_core::storage::snapshot::Encoder;
    use tempfile::TempDir;

    use super::*;
    use crate::disk::checkpoint_file::Pace;

    const IDENTITY: LogIdentity = LogIdentity {
        cluster_id: 1,
        member_id: 2,
        log_id: 3,
    };

    /// Opens a data directory without a log, with a checkpoint at this index if there is one. Returns the error, or an
    /// empty text.
    fn open_without_log(fresh: bool, checkpoint: Option<u64>) -> String {
        let root = TempDir::new().expect("a folder");
        let paths = DataPaths {
            wal: root.path().join("wal"),
            snap: root.path().join("snap"),
        };
        for dir in [&paths.wal, &paths.snap] {
            std::fs::create_dir(dir).expect("a folder");
        }
        if let Some(index) = checkpoint {
            let path = paths.snap.join(format!("{index:016x}.checkpoint"));
            std::fs::write(path, b"a state").expect("a file");
        }
        let options = WalOptions {
            sync: false,
            background: false,
            ..WalOptions::default()
        };
        let opened = open(&paths, IDENTITY, options, fresh);
        opened
            .err()
            .map_or(String::new(), |error| error.to_string())
    }

    #[test]
    fn an_incomplete_data_directory_is_an_error() {
        assert_eq!(open_without_log(true, None), "", "a new member has no data");
        let without_identity = open_without_log(true, Some(7));
        assert!(
            without_identity.contains("names no member"),
            "{without_identity}"
        );
        for checkpoint in [None, Some(7)] {
            let without_log = open_without_log(false, checkpoint);
            assert!(without_log.contains("the log is missing"), "{without_log}");
        }
    }

    #[test]
    fn a_damaged_checkpoint_is_reported_from_its_thread() {
        let root = TempDir::new().expect("a folder");
        let checkpoints = Checkpoints::at(Arc::new(RealFiles), root.path());
        let frames: Vec<_> = Encoder::new(Store::new().view(), b"extra").collect();
        let load = |frames: &[Vec<u8>]| {
            let file = checkpoints.write(7, Pace::Unsynced, frames.to_vec());
            let ((), loaded) = load_checkpoint_beside(Some(&file.expect("a file")), || ());
            loaded.expect("there is a checkpoint")
        };
        assert_eq!(load(&frames).expect("a whole checkpoint").1, b"extra");
        assert!(matches!(
            load(&frames[..2]),
            Err(RecoveryError::Damaged { .. })
        ));
    }
}
