//! Reads the database and the WAL of an etcd member, and builds a checkpoint from them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader};
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use metastore_core::api::history::{Address, Fork};
use metastore_core::conversion::{
    EtcdMember, Log, LogPosition, Membership, Offer, Prepared, Replay, WalReader,
};
use metastore_core::etcd_snapshot::{FileChain, RaftMetadata};
use metastore_core::raft;
use metastore_disk::data_dir::etcd::EtcdDir;
use metastore_server::config::Config;

use crate::snapshot::conversion::{Conversion, Options, check_memory, while_syncing};
use crate::snapshot::file::SnapshotFile;

const READ_BYTES: usize = 256 << 10;
const REMEDY: &str = "start etcd on all members, stop its clients, stop it with SIGTERM, and then start MetaStore again. If etcd \
    does not start either, replace this member or restore a backup";

pub(super) struct Source {
    pub(super) offer: Offer,
    /// What `--force-new-cluster` leaves behind.
    pub(super) fork: Option<Fork>,
    database: SnapshotFile,
    metadata: RaftMetadata,
    log: Log,
    /// Keeps etcd from starting.
    _lock: File,
}

impl Source {
    pub(super) fn read(dir: &EtcdDir, config: &Config) -> Result<Self> {
        let (files, mut databases) = (dir.databases()?, Vec::new());
        let _lock = files[0].1.try_clone()?;
        for (path, file) in files {
            let file = SnapshotFile::new(file, path.display().to_string())?;
            databases.push((
                RaftMetadata::read(&file)
                    .context(file.name.clone())
                    .map_err(with_remedy)?,
                file,
            ));
        }
        let (metadata, database) = databases
            .into_iter()
            .max_by_key(|it| it.0.index)
            .expect("there is one");
        let (log, mut members) = read_log(dir, &metadata).map_err(with_remedy)?;
        let id = log.member_id;
        let fork = config.force_new_cluster.then(|| {
            let addresses = members.values().map(|it| Address {
                id: it.id,
                name: it.name.clone(),
                peer_urls: it.peer_urls.clone(),
            });
            let (peer_urls, fork) = config.force(id).leave(log.cluster_id, addresses.collect());
            let own = EtcdMember {
                id,
                peer_urls,
                ..EtcdMember::default()
            };
            members = [(id, own)].into();
            fork
        });
        ensure!(
            members.values().any(|it| !it.is_learner),
            "they list no voting member; start etcd until this member has caught up, or add --force-new-cluster"
        );
        // The first election begins term 2.
        let is_restored = metadata.term <= 1;
        let fingerprint = (members.len() > 1)
            .then(|| fingerprint(&database, is_restored))
            .transpose()?;
        tracing::info!(
            local_member_id = format!("{id:x}"),
            members = members.len(),
            last_term = log.last.term,
            last_index = log.last.index,
            entries_only_in_wal = log.unapplied,
            "read etcd's WAL"
        );
        let offer = Offer {
            cluster_id: log.cluster_id,
            member_id: id,
            last: log.last,
            members,
            applied: metadata.index,
            fingerprint: fingerprint.unwrap_or(0),
            prepared: None,
        };
        Ok(Self {
            offer,
            fork,
            database,
            metadata,
            log,
            _lock,
        })
    }

    /// Writes the first checkpoint of a new cluster to `file`, which is at `path`.
    pub(super) fn build(&self, file: &File, path: &Path) -> Result<Prepared> {
        let mut conversion = Conversion::new(&path.with_file_name(""), Options::default())?;
        let added = conversion.add_with_log(&self.database, Replay::new(&self.metadata, &self.log));
        added.map_err(|error| match error.kind() {
            _ if error.to_string().contains("CORRUPT alarm") => error.into(),
            io::ErrorKind::InvalidData => with_remedy(error.into()),
            _ => {
                anyhow!("{error}; a conversion needs free space of twice the size of the database")
            }
        })?;
        let mut import = while_syncing(file, || conversion.import(file))?;
        import.fork.clone_from(&self.fork);
        let random = RandomState::new().hash_one(());
        let cluster_id = self.offer.new_cluster_id(&import.fingerprint()?, random);
        let (index_bytes, members) = (import.index_bytes(), self.offer.members.values());
        check_memory(index_bytes)?;
        let learners = members
            .clone()
            .filter(|it| it.is_learner)
            .map(|it| it.id)
            .collect();
        let imported = import.finish(raft::restored_metadata(
            &members.map(|it| (it.id, it.peer_urls.clone())).collect(),
            &learners,
        ))?;
        tracing::info!(
            revision = imported.revision,
            keys = imported.keys,
            leases = imported.leases,
            auth_enabled = imported.is_auth_enabled,
            "built the first checkpoint"
        );
        let (bytes, checksum) = checksum(path)?;
        Ok(Prepared {
            cluster_id,
            last: self.log.last,
            bytes,
            checksum,
            index_bytes,
        })
    }
}

/// The size of a file and its CRC-32C.
pub(super) fn checksum(path: &Path) -> io::Result<(u64, u32)> {
    let mut crc = crc32c::Crc32cWriter::new(io::sink());
    let bytes = io::copy(
        &mut BufReader::with_capacity(READ_BYTES, File::open(path)?),
        &mut crc,
    )?;
    Ok((bytes, crc.crc32c()))
}

/// Returns the log, and the members at its end.
fn read_log(dir: &EtcdDir, database: &RaftMetadata) -> Result<(Log, BTreeMap<u64, EtcdMember>)> {
    let snap_files = dir.snap_files()?.into_iter().map(fs::read);
    let members = Membership::of(database, snap_files).context("the members")?;
    let segments = dir.segments()?;
    let first = segments
        .iter()
        .rposition(|(index, _)| *index <= members.index)
        .unwrap_or(0);
    let applied = LogPosition {
        term: database.term,
        index: database.index,
    };
    let mut reader = WalReader::new(applied, members.index);
    for (at, (_, path)) in segments.iter().enumerate().skip(first) {
        let read = File::open(path).and_then(|it| {
            reader.read(
                BufReader::with_capacity(READ_BYTES, it),
                at + 1 == segments.len(),
            )
        });
        read.with_context(|| path.display().to_string())?;
    }
    let log = reader.finish().context("the WAL")?;
    let members = members.after(database, &log)?;
    Ok((log, members))
}

/// Members that have run differ in harmless ways, such as the progress of a compaction, so only their revision counts.
fn fingerprint(database: &SnapshotFile, is_restored: bool) -> Result<u32> {
    let mut chain = FileChain::new(None, false);
    chain
        .read(database, |_| Ok(()))
        .context(database.name.clone())?;
    let mut summary = chain.revision().to_le_bytes().to_vec();
    if let Some(metadata) = chain.into_metadata().filter(|_| is_restored) {
        summary.extend(metadata.auth.revision().to_le_bytes());
        summary.extend(metadata.leases.keys().flat_map(|it| it.to_le_bytes()));
    }
    Ok(crc32c::crc32c(&summary))
}

fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    anyhow!("{error:#}; {REMEDY}")
}
