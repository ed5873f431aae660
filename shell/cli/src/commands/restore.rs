//! `metastore snapshot restore`: creates the data directory for one member of a new cluster.
//!
//! Everything that is slow or can be rejected happens in temporary files. The data directory is created only
//! afterwards.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use chrono::{DateTime, Utc};
use metastore_core::backup::RecoveryPoint;
use metastore_core::etcd_snapshot::Imported;
use metastore_core::raft::{self, RESTORED_INDEX};
use metastore_disk::checkpoint_file::Checkpoints;
use metastore_disk::data_dir::etcd::write_marker;
use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_disk::files::{Files, RealFiles};
use metastore_disk::wal_file::{Wal, WalOptions};
use metastore_server::config::Config;
use metastore_server::tooling::{backup_names as names, initial_ids};
use tempfile::NamedTempFile;

use super::backups::BackupSource;
use crate::snapshot::conversion::{Conversion, Options, check_memory, while_syncing};
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::keys::KeyFlags;

const DEFAULT_TOKEN: &str = "etcd-cluster";

/// Create a data directory from backups, or from a snapshot of MetaStore or etcd 3.5 to 3.7
///
/// The result is a member of a new cluster. Restore every member from the same file, with the same --initial-cluster
/// and the same new --initial-cluster-token. The disk of --data-dir needs free space of twice the size of the snapshot,
/// or three times its unpacked size when restoring from backups, or from a compressed or encrypted file.
#[derive(clap::Args)]
pub(super) struct Restore {
    /// A snapshot, member/snap/db of a stopped etcd, or a --backup-url
    source: String,
    /// The data directory to create. It must be missing or empty [default: NAME.etcd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// A separate directory for the WAL
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,
    /// The name of this member [default: default]
    #[arg(long)]
    name: Option<String>,
    #[arg(long, value_name = "URLS")]
    #[arg(help = "The peer URLs of this member [default: http://localhost:2380]")]
    initial_advertise_peer_urls: Option<String>,
    /// All members of the new cluster [default: only this member]
    #[arg(long, value_name = "NAME=URL,…")]
    initial_cluster: Option<String>,
    /// A token that no earlier restore has used. Required if the cluster has several members
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,
    /// Accept a file without a valid SHA-256, such as member/snap/db
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "BOOL")]
    skip_hash_check: Option<bool>,
    /// Add N to the revision, so that clients never see it decrease. Requires --mark-compacted
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = 0..)]
    bump_revision: i64,
    /// Compact at the bumped revision, so that watchers have to list their keys again
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "BOOL")]
    mark_compacted: Option<bool>,
    /// Restore only up to this revision
    #[arg(long, value_name = "REVISION", value_parser = 1..)]
    to_revision: Option<i64>,
    /// Restore only the backups taken up to this time, such as 2026-12-25T08:00:00Z
    #[arg(long, value_name = "TIME", conflicts_with = "to_revision", value_parser = parse_time)]
    to_time: Option<DateTime<Utc>>,
    /// Use only this series of backups. If there are several histories, the command lists the choices
    #[arg(long, value_name = "NAME")]
    series: Option<String>,
    #[command(flatten)]
    keys: KeyFlags,
    /// These flags tune bbolt in etcdutl. They are accepted and ignored.
    #[arg(long = "initial-memory-map-size", alias = "timeout", hide = true)]
    _ignored: Option<String>,
}

fn parse_time(text: &str) -> Result<DateTime<Utc>, &'static str> {
    text.parse()
        .map_err(|_| "expected a time with its zone, such as 2026-12-25T08:00:00Z")
}

impl Restore {
    pub(super) async fn run(self) -> Result<()> {
        let bump_revision = Some(self.bump_revision).filter(|it| *it > 0);
        ensure!(
            bump_revision.is_some() == (self.mark_compacted == Some(true)),
            "--bump-revision and --mark-compacted need each other"
        );
        let options = Options {
            skip_hash_check: self.skip_hash_check == Some(true),
            to_revision: self.to_revision,
            bump_revision,
        };
        let keys = self.keys.load()?;
        let destination = Destination::new(self.config()?)?;
        let mut conversion = Conversion::new(&destination.folder, options)?;
        let (source, path) = (&self.source, Path::new(&self.source));
        ensure!(
            !path.join("member/snap/db").exists(),
            "{source} is a data directory; start MetaStore on it if it is etcd's, or use `metastore snapshot export`"
        );
        if source.contains("://") || path.is_dir() {
            let read = async {
                let backups = BackupSource::open(source, keys).await?;
                let selected = backups.select(self.point(), self.series.as_deref()).await?;
                backups
                    .read(selected, &mut conversion, &destination.folder)
                    .await
            };
            read.await.context(source.clone())?;
        } else {
            ensure!(
                self.to_time.is_none(),
                "--to-time needs a folder of backups, because a snapshot has no times"
            );
            ensure!(self.series.is_none(), "--series needs a folder of backups");
            let file = SnapshotFile::open(path, &destination.folder, &keys)?;
            conversion.add(&file)?;
            let file_name = source.rsplit('/').next();
            if file_name.and_then(names::parse_object).is_some() {
                say!(
                    "note: this is one snapshot of the backups; give its folder instead to restore the later changes as well"
                );
            }
            if !file.has_hash() {
                say!(
                    "note: member/snap/db lacks the last writes if its etcd was killed, or was behind its cluster"
                );
            }
        }
        if let Some(revision) = conversion.files().auth_taken_at() {
            say!(
                "note: users and roles are restored as of revision {revision}; the backups do not show whether they were the same at --to-revision"
            );
        }
        destination.write(conversion)
    }

    fn point(&self) -> RecoveryPoint {
        match (self.to_revision, self.to_time) {
            (Some(revision), _) => RecoveryPoint::Revision(revision),
            (None, Some(time)) => RecoveryPoint::Time {
                time_ms: time.timestamp_millis(),
                now_ms: Utc::now().timestamp_millis(),
            },
            (None, None) => RecoveryPoint::Newest,
        }
    }

    fn config(&self) -> Result<Config> {
        let flags = [
            ("data-dir", &self.data_dir),
            ("wal-dir", &self.wal_dir),
            ("name", &self.name),
            (
                "initial-advertise-peer-urls",
                &self.initial_advertise_peer_urls,
            ),
            ("initial-cluster", &self.initial_cluster),
            ("initial-cluster-token", &self.initial_cluster_token),
        ];
        let given = flags
            .iter()
            .filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)));
        super::member_config(&given.collect::<Vec<_>>(), [])
    }
}

/// The member to restore, whose directories have been checked to be empty.
pub(super) struct Destination {
    config: Config,
    /// Where temporary files go: the folder `member`, which may be a mount point, or its nearest ancestor that exists.
    pub(super) folder: PathBuf,
}

impl Destination {
    pub(super) fn new(config: Config) -> Result<Self> {
        metastore_server::tooling::check_advertised(&config, std::time::Duration::ZERO)?;
        ensure!(
            config.initial_cluster.len() == 1 || config.initial_cluster_token != DEFAULT_TOKEN,
            "give all members the same new --initial-cluster-token, such as the date and time; it distinguishes the cluster from earlier restores"
        );
        check_empty(&config)?;
        let member = path::absolute(config.data_dir.join("member"))?;
        let existing = member.ancestors().find(|it| it.exists());
        let folder = existing.expect("the root exists").to_owned();
        Ok(Self { config, folder })
    }

    pub(super) fn write(self, conversion: Conversion) -> Result<()> {
        let config = &self.config;
        let checkpoint = NamedTempFile::with_prefix_in(TEMPORARY, &self.folder)?;
        let mut import = while_syncing(checkpoint.as_file(), || {
            conversion.import(checkpoint.as_file())
        })?;
        check_memory(import.index_bytes())?;
        // Members that are restored separately cannot agree on a random number. A fingerprint of the data takes its
        // place, so that the IDs differ from those of the old cluster and of a member that was given another snapshot.
        let token = match config.initial_cluster.len() {
            1 => RandomState::new().hash_one(()).to_string(),
            _ => config.initial_cluster_token.clone() + &import.fingerprint()?,
        };
        let ids = initial_ids(&config.initial_cluster, &token);
        let members = config.initial_cluster.iter().map(|(name, urls)| {
            let urls = urls.iter().map(ToString::to_string);
            (ids.members[name], urls.collect())
        });
        let Imported {
            revision,
            keys,
            leases,
            missing_leases,
            is_auth_enabled,
        } = import.finish(raft::restored_metadata(
            &members.collect(),
            &BTreeSet::new(),
        ))?;
        checkpoint.as_file().sync_all()?;
        let (name, cluster_id) = (&config.name, ids.cluster_id);
        let identity = MemberIdentity::new(cluster_id, ids.members[name], name.clone());
        self.install(checkpoint, identity)?;
        if missing_leases > 0 {
            say!(
                "note: keys refer to {missing_leases} leases that are missing from the snapshot; these were granted again"
            );
        }
        say!(
            "restored revision {revision} with {keys} keys and {leases} leases into {}",
            config.data_dir.display()
        );
        match is_auth_enabled {
            true => say!("auth is enabled"),
            false => say!("auth is disabled: every client can read and write all keys"),
        }
        say!("this is member {name} of the new cluster {cluster_id:x}");
        if config.initial_cluster.len() > 1 {
            say!(
                "restore the other members from the same files; each must print the same cluster ID"
            );
        }
        Ok(())
    }

    /// Writes the identity last. A member refuses to start from a checkpoint without one, so a partial restore is never
    /// used.
    fn install(&self, checkpoint: NamedTempFile, identity: MemberIdentity) -> Result<()> {
        let (data_dir, wal_dir) = (&self.config.data_dir, &self.config.wal_dir);
        check_empty(&self.config)?;
        let is_new = !data_dir.exists();
        // Whatever a former member or the operator has left must survive the cleanup below. `snap` and `wal` are empty.
        let member = &data_dir.join("member");
        let mut own_directories = vec![member, data_dir];
        let mut earlier =
            Vec::from_iter(own_directories.iter().flat_map(|it| contents(it)).flatten());
        earlier.retain(|it| *it != member.join("snap") && *it != member.join("wal"));
        let mut data = DataDir::open(data_dir)?;
        let taken = |dir: &Path| format!("another process has just filled {}", dir.display());
        ensure!(data.identity().is_none(), taken(data_dir));
        let fill = || {
            data.forget_wiped()?;
            if let Some(dir) = wal_dir {
                data.set_wal_dir(dir)?;
                let is_wal = |it: &PathBuf| it.extension() == Some("wal".as_ref());
                ensure!(!contents(dir)?.iter().any(is_wal), taken(dir));
                own_directories.push(dir);
            }
            let files = Arc::new(RealFiles);
            let checkpoints = Checkpoints::at(Arc::clone(&files), &data.snap_dir());
            checkpoint.persist(checkpoints.path(RESTORED_INDEX))?;
            files.sync_dir(&data.snap_dir())?;
            Wal::create(
                files,
                &data.wal_dir(),
                identity.log(),
                WalOptions::default(),
            )?;
            data.claim(identity)?;
            Ok(write_marker(data_dir)?)
        };
        fill().inspect_err(|_| {
            // Errors of the cleanup are ignored, so that the original error is reported.
            let paths = own_directories.iter().flat_map(|it| contents(it)).flatten();
            let is_set_aside = |it: &Path| {
                it.extension()
                    .is_some_and(|it| it.to_string_lossy().starts_with("former-"))
            };
            for path in paths.filter(|it| !earlier.contains(it) && !is_set_aside(it)) {
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            }
            let _ = is_new.then(|| fs::remove_dir(data_dir));
        })
    }
}

/// The file name prefix of an unfinished checkpoint.
const TEMPORARY: &str = "metastore-restore-";

fn check_empty(config: &Config) -> Result<()> {
    DataDir::check_layout(&config.data_dir)?;
    for dir in config.wal_dir.iter().chain([&config.data_dir]) {
        match contents(dir) {
            Ok(paths) => ensure!(
                paths.iter().all(|it| it.ends_with("wal.lock")) || DataDir::is_vacant(dir),
                "{} is not empty; move it aside, or name another directory",
                dir.display()
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => bail!("cannot use {}: {error}", dir.display()),
        }
    }
    Ok(())
}

/// Lists a directory, except for `lost+found` and the temporary files of a restore.
fn contents(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != "lost+found" && !name.to_string_lossy().starts_with(TEMPORARY) {
            paths.push(dir.join(name));
        }
    }
    Ok(paths)
}
