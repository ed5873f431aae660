//! Recognizes the data of a release that is too old for an upgrade to this one.

use metastore_core::raft;
use metastore_core::state::cluster::OLDEST_VERSION;
use metastore_core::storage::wal::Replay;

use super::{RecoveryError, decode_log};
use crate::checkpoint_file::Checkpoints;
use crate::data_dir::DataDir;
use crate::data_dir::etcd::has_marker;
use crate::store::{StoreFiles, StoreOptions};
use crate::wal_recovery::replay_chain;

/// The bytes of entries that are searched first. A new cluster has its version at the beginning of its log, and the whole
/// log may not fit into memory.
const FIRST_BYTES: u64 = 1 << 20;

/// Checks that the cluster of a data directory has reached [`OLDEST_VERSION`], and changes nothing.
///
/// # Errors
/// [`RecoveryError::OldRelease`]. Damage is left to [`open`](super::open), which reports it.
pub fn check_release(data: &DataDir) -> Result<(), RecoveryError> {
    // A member writes the marker once it has that version, so only young and old directories are read here.
    let is_old = !has_marker(data.root())
        && cluster_version(data, FIRST_BYTES).is_none_or(|it| it < OLDEST_VERSION)
        && cluster_version(data, u64::MAX).is_some_and(|it| it < OLDEST_VERSION);
    match is_old {
        true => Err(RecoveryError::OldRelease {
            path: data.root().into(),
        }),
        false => Ok(()),
    }
}

/// The version after so many bytes of entries. It never falls in a log.
fn cluster_version(data: &DataDir, entry_bytes: u64) -> Option<u32> {
    let identity = data.identity()?.log();
    let checkpoints = Checkpoints::at(data.files(), &data.snap_dir());
    let newest = checkpoints.list().ok()?.into_iter().next();
    let mut store = StoreFiles::open(checkpoints, StoreOptions::default()).ok()?;
    let checkpoint = newest
        .as_ref()
        .map(|it| store.verify(it))
        .transpose()
        .ok()?;
    let replay = Replay::new(newest.as_ref().map(|it| it.index)).within(entry_bytes);
    let chain = replay_chain(&*data.files(), &data.wal_dir(), identity, replay).ok()??;
    let log = decode_log(chain.replayed, newest.as_ref(), checkpoint.as_ref()).ok()?;
    raft::cluster_version_of(&log, checkpoint.as_ref().map(|it| &*it.1)).ok()?
}
