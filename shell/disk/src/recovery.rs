//! Recovers a member from its data directory by loading the newest checkpoint and the WAL records that follow it.

mod long_wal;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{io, panic, thread};

use metastore_core::member::Recovered;
use metastore_core::mvcc::Store;
use metastore_core::raft::layout;
use metastore_core::raft::{self, Force, Lineage, RecoveredLog, force_new_cluster};
use metastore_core::state::checkpoint::BadMetadata;
use metastore_core::storage::checkpoint::{self};
use metastore_core::storage::codec::DecodeError;
use metastore_core::storage::wal::{CorruptionKind, Replayed};

use crate::checkpoint_file::{CheckpointError, CheckpointFile, Checkpoints};
use crate::data_dir::{DataDir, DataDirError, MemberIdentity};
use crate::files::Files;
use crate::peer_directories;
use crate::store::{StoreFiles, StoreOptions};
use crate::wal_error::{REPLACE, WalError};
use crate::wal_file::{TornSegment, Wal, WalOptions, interrupted_segment};

/// The recovered state, together with the open WAL.
pub struct OpenedData<F: Files> {
    /// The state from which the member starts.
    pub recovered: Recovered,
    /// The WAL, open for writing.
    pub wal: Wal<F>,
    /// The checkpoints and their files.
    pub store: StoreFiles<F>,
    /// The torn write that was truncated from the end of the WAL, if any.
    pub torn: Option<TornSegment>,
    /// Whether the previous process closed the WAL cleanly.
    pub closed_cleanly: bool,
}

impl<F: Files> OpenedData<F> {
    /// Whether the raft log is empty, which means that the member has never voted or acknowledged anything.
    pub fn has_empty_log(&self) -> bool {
        let log = &self.recovered.log;
        log.vote.is_none() && log.entries.is_empty() && log.purged.is_none()
    }

    /// See [`raft::restored_members`].
    pub fn restored_members(&self) -> Option<BTreeMap<u64, Vec<String>>> {
        raft::restored_members(&self.recovered.log, &self.recovered.checkpoint.as_ref()?.1)
    }

    /// See [`raft::lineage_of`].
    pub fn lineage(&self) -> Result<Lineage, BadMetadata> {
        let metadata = self.recovered.checkpoint.as_ref().map(|it| &*it.1);
        raft::lineage_of(&self.recovered.log, metadata)
    }

    /// Durably makes this member the only member of its cluster.
    pub fn force_new_cluster(&mut self, force: &Force) -> Result<(), RecoveryError> {
        let (lineage, history_id) = (self.lineage()?, self.wal.files().nonce().max(1));
        for record in force_new_cluster(&mut self.recovered.log, lineage, force, history_id) {
            self.wal.push(record)?;
        }
        self.wal.commit()?;
        Ok(())
    }
}

/// Why recovery failed. Each error is displayed as one line that names the file.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The identity cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The WAL cannot be read or written.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The directory of the checkpoints cannot be used.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The WAL and the identity are lost together. If the member started, a later start would take the old checkpoint
    /// for its own.
    #[error(
        "{path}: there is a checkpoint although the data directory names no member; restore the `identity` file and \
         the WAL, or empty the data directory to start from scratch"
    )]
    NoIdentity {
        /// The checkpoint.
        path: PathBuf,
    },
    /// The checkpoint cannot be read.
    #[error("{path}: cannot read: {source}; if it is lost or damaged, restore the file; {REPLACE}")]
    Unreadable {
        /// Its file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// The checkpoint is damaged.
    #[error("{path}: {source}; restore the file; {REPLACE}")]
    Damaged {
        /// Its file.
        path: PathBuf,
        /// What is wrong.
        source: checkpoint::DecodeError,
    },
    /// Loading the keys would exceed the memory limit.
    #[error(
        "{path}: the keys, their history and the short values need about {} MiB of memory, but the memory limit leaves only \
         {} MiB for them; raise the limit",
        needed.div_ceil(1 << 20),
        available >> 20
    )]
    IndexTooLarge {
        /// Where they are stored.
        path: PathBuf,
        /// An estimate, in bytes.
        needed: u64,
        /// See [`StoreOptions::index_bytes_max`].
        available: u64,
    },
    /// The metadata of the checkpoint cannot be decoded.
    #[error(transparent)]
    Metadata(#[from] BadMetadata),
    /// The WAL records are intact but cannot be decoded.
    #[error("{path}: {what}; the WAL is damaged or was written by another release")]
    Malformed {
        /// The directory of the WAL.
        path: PathBuf,
        /// What is wrong.
        what: MalformedLog,
    },
}

impl RecoveryError {
    /// Whether a checksum or a recorded length proves that a file is damaged. An I/O error or a missing file may be a
    /// volume that is not mounted, and an unknown format may be that of a newer release.
    pub fn is_confirmed_damage(&self) -> bool {
        use CorruptionKind::{BatchDamaged, HeaderDamaged, Shortened};
        use checkpoint::DecodeError::{Damaged, NotACheckpoint, Truncated};
        match self {
            Self::Wal(WalError::Corrupt { corruption, .. }) => matches!(
                corruption.kind,
                HeaderDamaged | BatchDamaged { .. } | Shortened { .. }
            ),
            Self::Wal(WalError::PeersDamaged { .. }) => true,
            Self::Damaged { source, .. } => {
                matches!(source, Damaged { .. } | Truncated { .. } | NotACheckpoint)
            }
            // The operating system never reports this kind.
            Self::Unreadable { source, .. } => source.kind() == io::ErrorKind::InvalidData,
            _ => false,
        }
    }
}

/// Why records with valid checksums do not form a raft log.
#[derive(Debug, thiserror::Error)]
pub enum MalformedLog {
    /// The vote or the commit index cannot be decoded.
    #[error(transparent)]
    Record(#[from] DecodeError),
    /// The entry with this index cannot be decoded.
    #[error("entry {0}: {1}")]
    Entry(u64, DecodeError),
    /// The metadata of the checkpoint cannot be decoded.
    #[error(transparent)]
    Metadata(#[from] BadMetadata),
    /// The checkpoint's file name has this index, but its metadata has another.
    #[error("the checkpoint that is named after entry {0} was taken at another entry")]
    WrongCheckpoint(u64),
}

/// When the checkpoint is loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loading {
    /// On another thread while the WAL is read, since both can take equally long.
    Parallel,
    /// After the WAL has been read.
    Sequential,
}

/// Checks that a directory without an owner has no data either, and changes nothing.
pub fn check_empty<F: Files>(data: &DataDir<F>) -> Result<(), RecoveryError> {
    let checkpoints = Checkpoints::at(data.files(), &data.snap_dir()).list()?;
    if let Some(CheckpointFile { path, .. }) = checkpoints.into_iter().next() {
        return Err(RecoveryError::NoIdentity { path });
    }
    let anybody = MemberIdentity::new(0, 0, String::new()).log();
    Ok(interrupted_segment(&*data.files(), &data.wal_dir(), anybody).map(drop)?)
}

/// Opens the data of a member. A directory without an owner must not contain data; it is given an empty WAL and then
/// `identity`.
pub fn open<F: Files>(
    data: &mut DataDir<F>,
    identity: &MemberIdentity,
    (options, store_options): (WalOptions, StoreOptions),
    loading: Loading,
) -> Result<OpenedData<F>, RecoveryError> {
    let (files, wal_dir) = (data.files(), data.wal_dir());
    let checkpoints = Checkpoints::open(data.files(), &data.snap_dir(), options.sync)?;
    let newest = checkpoints.list()?.into_iter().next();
    let mut store = StoreFiles::open(checkpoints, store_options)?;
    if data.identity().is_none() {
        if let Some(CheckpointFile { path, .. }) = newest {
            return Err(RecoveryError::NoIdentity { path });
        }
        let wal = Wal::create(files, &wal_dir, identity.log(), options)?;
        data.claim(identity.clone())?;
        return Ok(OpenedData {
            recovered: Recovered::default(),
            wal,
            store,
            torn: None,
            closed_cleanly: false,
        });
    }
    let ((mut wal, mut replayed, torn), mut checkpoint) =
        load_checkpoint_beside(&mut store, newest.as_ref(), loading, || {
            let index = newest.as_ref().map(|file| file.index);
            open_wal(data, identity, index, options)
        })?;
    let room = replay_room(options, store_options, &checkpoint);
    let log = decode_records(&mut replayed, room);
    if replayed.is_too_long {
        tracing::info!("the WAL is too long for the memory, so it is turned into checkpoints");
        if let Some(committed) = log.ok().and_then(|it| it.committed)
            && let entries = (&wal.reader(), committed.index())
            && let Err(error) =
                long_wal::shorten(&mut store, checkpoint, entries, store_options.values)
        {
            tracing::warn!(%error, "cannot write a checkpoint, so the whole WAL is loaded; check the data disk");
        }
        drop((wal, store));
        let options = WalOptions {
            replay_bytes_max: u64::MAX,
            ..options
        };
        return open(data, identity, (options, store_options), loading);
    }
    let directories = peer_directories::read(&*files, &wal_dir, identity.directory_id())?;
    let mut log = log
        .and_then(|log| after_checkpoint(log, newest.as_ref(), checkpoint.as_ref()))
        .map_err(|what| RecoveryError::Malformed {
            path: wal_dir,
            what,
        })?;
    record_checkpoint(&mut log, &mut wal)?;
    if let Some((keys, _)) = &mut checkpoint {
        log.preload(keys, store_options.values.slack_bytes);
    }
    Ok(OpenedData {
        recovered: Recovered {
            checkpoint,
            log,
            directories,
        },
        wal,
        store,
        torn,
        closed_cleanly: replayed.closed_cleanly,
    })
}

/// A start has so much memory for its entries under any limit.
const REPLAY_BYTES_MIN: u64 = 8 << 20;

/// The memory that the checkpoint leaves for the entries, in bytes. A start that takes a WAL of any length has no limit.
fn replay_room(wal: WalOptions, store: StoreOptions, checkpoint: &Loaded) -> u64 {
    let state_bytes = checkpoint.as_ref().map_or(0, |it| it.0.peak_bytes());
    match wal.replay_bytes_max {
        u64::MAX => u64::MAX,
        _ => store
            .index_bytes_max
            .saturating_sub(state_bytes)
            .max(REPLAY_BYTES_MIN),
    }
}

type OpenedWal<F> = (Wal<F>, Replayed, Option<TornSegment>);

/// Opens the WAL that follows the checkpoint at `index`.
fn open_wal<F: Files>(
    data: &DataDir<F>,
    identity: &MemberIdentity,
    index: Option<u64>,
    options: WalOptions,
) -> Result<OpenedWal<F>, WalError> {
    let (wal, contents) = Wal::open(
        data.files(),
        &data.wal_dir(),
        identity.log(),
        index,
        options,
    )?;
    if let Some(torn) = &contents.torn {
        tracing::warn!(file = %torn.path.display(), offset = torn.offset, bytes = torn.dropped_bytes,
            "truncated a torn write at the end of the WAL; it was never acknowledged");
    }
    Ok((wal, contents.replayed, contents.torn))
}

/// The member will acknowledge the entries of its checkpoint, so the WAL must know of it first. Otherwise the loss of the
/// checkpoint would go unnoticed.
fn record_checkpoint(log: &mut RecoveredLog, wal: &mut Wal<impl Files>) -> Result<(), WalError> {
    log.follow_checkpoint()
        .into_iter()
        .try_for_each(|it| wal.push(it))?;
    wal.commit()
}

/// The store of a checkpoint and its description, if there is a checkpoint.
type Loaded = Option<(Store, Vec<u8>)>;

/// Opens the WAL, and loads the checkpoint.
fn load_checkpoint_beside<T>(
    store: &mut StoreFiles<impl Files>,
    file: Option<&CheckpointFile>,
    loading: Loading,
    open_wal: impl FnOnce() -> Result<T, WalError>,
) -> Result<(T, Loaded), RecoveryError> {
    let Some(file) = file else {
        return Ok((open_wal()?, None));
    };
    // A conversion deletes and writes files, so the WAL must first confirm that this is the right checkpoint.
    if store.needs_conversion(file)? {
        return Ok((open_wal()?, Some(store.convert(file)?)));
    }
    let (opened, loaded) = match loading {
        Loading::Sequential => (open_wal(), None),
        Loading::Parallel => thread::scope(|scope| {
            let loader = thread::Builder::new()
                .name("recovery".into())
                .spawn_scoped(scope, || store.load(file));
            (
                open_wal(),
                loader
                    .ok()
                    .map(|it| it.join().unwrap_or_else(|it| panic::resume_unwind(it))),
            )
        }),
    };
    Ok((opened?, Some(loaded.unwrap_or_else(|| store.load(file))?)))
}

/// Decodes WAL records into the raft log that follows the given checkpoint.
///
/// # Errors
/// Fails if a record cannot be decoded, or if the checkpoint does not match its file name.
pub fn decode_log(
    mut replayed: Replayed,
    file: Option<&CheckpointFile>,
    checkpoint: Option<&(Store, Vec<u8>)>,
) -> Result<RecoveredLog, MalformedLog> {
    after_checkpoint(decode_records(&mut replayed, u64::MAX)?, file, checkpoint)
}

/// Takes the records. If the entries need more than `room` bytes of memory, they are dropped and the WAL counts as too long.
fn decode_records(replayed: &mut Replayed, mut room: u64) -> Result<RecoveredLog, MalformedLog> {
    let mut log = RecoveredLog::default();
    if let Some(vote) = replayed.vote.take() {
        log.vote = Some(layout::decode(&vote)?);
    }
    if let Some(committed) = replayed.committed.take() {
        log.committed = Some(layout::decode(&committed)?);
    }
    log.entries.reserve_exact(replayed.entries.len());
    for (index, payload) in std::mem::take(&mut replayed.entries) {
        let entry = layout::decode(&payload).map_err(|it| MalformedLog::Entry(index, it))?;
        room = room.saturating_sub(raft::replay_bytes(&entry));
        if room == 0 {
            (log.entries, replayed.is_too_long) = (Vec::new(), true);
            break;
        }
        log.entries.push(entry);
    }
    Ok(log)
}

/// Makes the log begin after the checkpoint, if there is one.
fn after_checkpoint(
    mut log: RecoveredLog,
    file: Option<&CheckpointFile>,
    checkpoint: Option<&(Store, Vec<u8>)>,
) -> Result<RecoveredLog, MalformedLog> {
    if let (Some(file), Some((_, description))) = (file, checkpoint) {
        let position = raft::position_of(description)?;
        if position.map(|at| at.index()) != Some(file.index) {
            return Err(MalformedLog::WrongCheckpoint(file.index));
        }
        log.purged = position;
    }
    Ok(log)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use metastore_core::storage::checkpoint::Encoder;
    use tempfile::TempDir;

    use super::*;
    use crate::checkpoint_file::Pace;
    use crate::files::RealFiles;

    /// Opens a data directory without a WAL, with a checkpoint at this index if there is one. Returns the error, or an
    /// empty text.
    fn open_without_wal(fresh: bool, checkpoint: Option<u64>) -> String {
        let root = TempDir::new().expect("a folder");
        let mut data = DataDir::open(root.path()).expect("a data directory");
        let identity = MemberIdentity::new(1, 2, "m2".into());
        if !fresh {
            data.claim(identity.clone()).expect("it has no owner");
        }
        if let Some(index) = checkpoint {
            let path = data.snap_dir().join(format!("{index:016x}.checkpoint"));
            std::fs::write(path, b"a state").expect("a file");
        }
        let options = WalOptions {
            sync: false,
            ..WalOptions::default()
        };
        let opened = open(
            &mut data,
            &identity,
            (options, StoreOptions::default()),
            Loading::Parallel,
        );
        opened
            .err()
            .map_or(String::new(), |error| error.to_string())
    }

    #[test]
    fn an_incomplete_data_directory_is_an_error() {
        assert_eq!(open_without_wal(true, None), "", "a new member has no data");
        let without_identity = open_without_wal(true, Some(7));
        assert!(
            without_identity.contains("names no member"),
            "{without_identity}"
        );
        for checkpoint in [None, Some(7)] {
            let without_wal = open_without_wal(false, checkpoint);
            assert!(without_wal.contains("the WAL is missing"), "{without_wal}");
        }
    }

    #[test]
    fn a_damaged_checkpoint_is_reported_from_its_thread() {
        let root = TempDir::new().expect("a folder");
        let checkpoints = || Checkpoints::at(Arc::new(RealFiles), root.path());
        let frames: Vec<_> = Encoder::new(Store::new().view(), b"extra").collect();
        let load = |frames: &[Vec<u8>]| {
            let file = checkpoints()
                .replace(7, Pace::Unsynced, frames.to_vec())
                .expect("a file");
            let mut store =
                StoreFiles::open(checkpoints(), StoreOptions::default()).expect("a directory");
            let loaded =
                load_checkpoint_beside(&mut store, Some(&file), Loading::Parallel, || Ok(()));
            loaded.map(|((), it)| it.expect("there is a checkpoint"))
        };
        assert_eq!(load(&frames).expect("a whole checkpoint").1, b"extra");
        assert!(matches!(
            load(&frames[..2]),
            Err(RecoveryError::Damaged { .. })
        ));
    }
}
