//! Reads the data of a member, and forces a new cluster on them. A start and `metastore force-new-cluster` share this.

use anyhow::{Context, Result, bail};
use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_disk::files::RealFiles;
use metastore_disk::recovery::{self, Loading, OpenedData, RecoveryError};
use metastore_disk::store::StoreOptions;
use metastore_disk::wal_error::WalError;
use metastore_disk::wal_file::WalOptions;

use crate::backup::bookmark::BookmarkFile;
use crate::config::Config;
use crate::memory::MemoryBudget;
use crate::transport::connection_limits::{ConnectionLimits, raise_file_limit};

/// Opens the WAL and the checkpoint within these limits.
pub(crate) fn recover(
    config: &Config,
    data: &mut DataDir,
    identity: &MemberIdentity,
    (memory, limits): (MemoryBudget, ConnectionLimits),
) -> Result<OpenedData<RealFiles>, RecoveryError> {
    let store = StoreOptions {
        values: memory.values,
        index_bytes_max: memory.index_bytes_max,
        open_files_max: limits.value_files,
        ..StoreOptions::default()
    };
    let options = (wal_options(config, memory), store);
    recovery::open(data, identity, options, Loading::Parallel)
}

/// A start reads one WAL segment at a time into memory, so a segment is no larger than the memory budget of the raft
/// log.
fn wal_options(config: &Config, memory: MemoryBudget) -> WalOptions {
    WalOptions {
        segment_bytes: memory.log_bytes,
        sync: !config.unsafe_no_fsync,
        // A start reads the entries while it loads the index.
        replay_bytes_max: memory
            .spare_bytes
            .map_or(u64::MAX, |it| (it / 4).max(memory.log_bytes * 3 / 2)),
        ..WalOptions::default()
    }
}

/// Forces a new cluster on the data directory of a stopped member. Returns the peer URLs that the member then has.
///
/// # Errors
/// If the directory is in use or has no usable data, or if the member has left its cluster and no URLs are given.
pub fn force_new_cluster(config: &Config) -> Result<Vec<String>> {
    let mut data = DataDir::open(&config.data_dir)?;
    if let Some(path) = &config.wal_dir {
        data.set_wal_dir(path)?;
    }
    let identity = data.identity().cloned();
    let identity = identity.context("the directory has no member")?;
    let resources = (MemoryBudget::find(None), raise_file_limit()?);
    let mut opened = match recover(config, &mut data, &identity, resources) {
        Err(RecoveryError::Wal(WalError::Missing { dir })) if config.wal_dir.is_none() => {
            bail!(
                "{} has no WAL; if the member has a --wal-dir, give that too",
                dir.display()
            )
        }
        opened => opened?,
    };
    let members = opened.lineage()?.members;
    if !config.has_given_peer_urls
        && (data.is_retired()? || members.iter().all(|it| it.id != identity.member_id))
    {
        bail!(
            "this member was removed, is corrupt or has never joined, so its cluster may be serving better data. To force it \
             nevertheless, give --initial-advertise-peer-urls"
        );
    }
    force(config, (&data, &mut opened), identity.member_id)?;
    let members = opened.lineage()?.members;
    opened.wal.close()?;
    Ok(members.into_iter().flat_map(|it| it.peer_urls).collect())
}

/// Forces a new cluster on data that have just been opened.
pub(crate) fn force(
    config: &Config,
    (data, opened): (&DataDir, &mut OpenedData<RealFiles>),
    member_id: u64,
) -> Result<()> {
    // The series of backups ends with the history.
    let bookmark = BookmarkFile::in_dir(&data.wal_dir());
    bookmark.remove()?;
    opened.force_new_cluster(&config.force(member_id))?;
    // This comes last, so that a crash never leaves the old history without its fence.
    Ok(data.forget_withdrawal()?)
}
