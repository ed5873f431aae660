//! Manages the data directory: its layout and layout version, its lock, and the member that owns it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metastore_core::api::join::ClusterDescription;
use metastore_core::storage::wal::WalIdentity;
use serde::{Deserialize, Serialize};

use self::layout::{IDENTITY, VERSION, check_owner, sync_dir};
use crate::directories;
use crate::files::{Files, Lock, PinnedPath, RealFiles, read_whole, write_atomically};

pub mod etcd;
pub mod layout;
mod replacement;
#[cfg(test)]
mod tests;
pub mod withdrawal;

/// A data directory that is locked by this process until the value is dropped.
///
/// ```text
/// <data-dir>/LOCK           locked while a process uses the directory
///            member/LOCK    the same, for a folder `member` whose files are shared with another one
///            member/version the layout version, as a decimal number
///            member/identity the member that owns the directory; it is written last, once all other files are
///                           durable, so data without this file belongs to no member
///            member/wal/    the WAL, and the file `peers` with the ids of the other members' data directories
///            member/snap/   checkpoints
///            member/snap/db a marker that stops etcd, and shows installers a member with data
///            etcd-*/        the files of the etcd member that this one was converted from
///            joining        the id under which a process is asking to join
///            fenced         the cluster that has fenced the member, if one has
///            retired        the id of the member, if it has given that up
///            replaced-*/    the files of a former member, which are never read or deleted
/// ```
#[derive(Debug)]
pub struct DataDir<F = RealFiles> {
    files: Arc<F>,
    root: PathBuf,
    identity: Option<MemberIdentity>,
    /// The directory of the WAL, if it is a separate one.
    wal: Option<WalDir>,
    pins: Vec<Arc<PinnedPath>>,
    locks: Vec<Lock>,
}

/// A separate directory for the WAL.
#[derive(Debug)]
struct WalDir {
    path: PathBuf,
    _lock: Lock,
}

/// The member that owns the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberIdentity {
    /// The cluster's id.
    #[serde(with = "hex_id")]
    pub cluster_id: u64,
    /// The member's id.
    #[serde(with = "hex_id")]
    pub member_id: u64,
    /// The name that the member had when the data directory was created.
    pub name: String,
    /// The id of the member's WAL; see [`WalIdentity::wal_id`].
    pub log_id: u32,
    /// The cluster as the member found it with `--initial-cluster-state auto`. It is needed until the raft log has entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined: Option<ClusterDescription>,
}

impl MemberIdentity {
    /// Creates the identity of a new member, with a random WAL id.
    pub fn new(cluster_id: u64, member_id: u64, name: String) -> MemberIdentity {
        let random = RealFiles.nonce().to_le_bytes();
        MemberIdentity {
            cluster_id,
            member_id,
            name,
            log_id: u32::from_le_bytes([random[0], random[1], random[2], random[3]]),
            joined: None,
        }
    }

    /// A random number that distinguishes this data directory from other directories of the same member. It is never 0.
    /// It is derived from the WAL id.
    pub fn directory_id(&self) -> u64 {
        self.log().directory_id()
    }

    /// The identity that every WAL segment must carry.
    pub fn log(&self) -> WalIdentity {
        WalIdentity {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            wal_id: self.log_id,
        }
    }
}

/// Why a data directory cannot be used. Each error is displayed as one line. A failed call changes nothing, except that
/// it may have created some files in a directory that was empty.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The path is not a directory.
    #[error("data directory {path}: this is not a directory; give another path with --data-dir")]
    NotADirectory {
        /// The path.
        path: PathBuf,
    },
    /// Another process uses it.
    #[error(
        "data directory {path}: another process is using it; stop that process, or give another path with --data-dir. If \
         this is a copy that was made with hard links, make a real copy instead, because both would write to one WAL"
    )]
    Locked {
        /// The path.
        path: PathBuf,
    },
    /// The process may not write there.
    #[error(
        "data directory {path}: no permission to use it: it belongs to user {owner} and has mode {mode:o}; change its owner, or give another path with --data-dir"
    )]
    NotPermitted {
        /// The path, or the nearest one above it that exists.
        path: PathBuf,
        /// The owner's user id.
        owner: u32,
        /// The permission bits.
        mode: u32,
    },
    /// The file system is mounted read-only.
    #[error(
        "data directory {path}: the file system is read-only; mount it for writing, or give another path with --data-dir"
    )]
    ReadOnly {
        /// The path.
        path: PathBuf,
    },
    /// A release before 0.4 created it.
    #[error(
        "data directory {path}: a release before 0.4 wrote it, and this release cannot open it; nothing was changed. To move \
         the data, run the old release on all members, stop the clients that write, and run `metastore snapshot save FILE` against \
         a member that passes `etcdctl endpoint health`; any other may lack writes. Then stop all members, and move their data \
         directories and any --wal-dir aside. With this release, run `metastore snapshot restore FILE` for each member, with its \
         --name, --data-dir, --initial-advertise-peer-urls and any --wal-dir, and the same --initial-cluster and new \
         --initial-cluster-token. See docs/operating/upgrades.md"
    )]
    OldRelease {
        /// The path.
        path: PathBuf,
    },
    /// A later release created it, or its `version` file is damaged.
    #[error(
        "data directory {path}: its layout has version {found:?} but this release reads version {LAYOUT_VERSION}; \
         start the release that created it, or copy the keys from that release into a new data directory (etcdctl \
         make-mirror)"
    )]
    OtherVersion {
        /// The path.
        path: PathBuf,
        /// The contents of the file `version`.
        found: String,
    },
    /// etcd created it.
    #[error(
        "data directory {path}: it holds the data of an etcd member; start MetaStore on it with that member's flags to \
         convert it"
    )]
    OfEtcd {
        /// The path.
        path: PathBuf,
    },
    /// Another program created it, or its `version` file was deleted.
    #[error(
        "data directory {path}: it has a `member` directory but no `version` file in it; if that file was deleted and \
         release 0.4 or later wrote the data, write the line `{LAYOUT_VERSION}` to {version}. The data of an earlier release \
         need that release. If another program created the directory, give another path with --data-dir"
    )]
    Foreign {
        /// The path.
        path: PathBuf,
        /// Where the file belongs.
        version: PathBuf,
    },
    /// The path is one level too deep.
    #[error(
        "data directory {path}: this is the folder `member` of a data directory, or a copy of it; name it `member`, and give \
         the folder above it with --data-dir"
    )]
    MemberFolder {
        /// The path.
        path: PathBuf,
    },
    /// It belongs to another member.
    #[error("data directory {path}: it belongs to member {:?} ({:x}) of cluster {:x}, but this is member {:?} ({:x}) of cluster {:x}; give this member its own path with --data-dir", .found.name, .found.member_id, .found.cluster_id, .expected.name, .expected.member_id, .expected.cluster_id)]
    OfAnother {
        /// The path.
        path: PathBuf,
        /// Its owner.
        found: Box<MemberIdentity>,
        /// This member.
        expected: Box<MemberIdentity>,
    },
    /// The identity cannot be read.
    #[error(
        "data directory {path}: the file `identity` is damaged ({reason}); restore the file; if you cannot, and the \
         cluster has other members, move the directory aside, remove this member and add it again"
    )]
    IdentityDamaged {
        /// The path.
        path: PathBuf,
        /// The error of the parser.
        reason: String,
    },
    /// Another process uses the directory of the WAL.
    #[error(
        "WAL directory {path}: another process is using it; stop that process, or give another path with --wal-dir"
    )]
    WalLocked {
        /// The path.
        path: PathBuf,
    },
    /// The directory of the WAL cannot be used.
    #[error(
        "WAL directory {path}: cannot {action} it: {source}; change --wal-dir, or the permissions of that path; if the WAL is lost, move the data directory aside and replace this member"
    )]
    WalUnusable {
        /// The operation.
        action: &'static str,
        /// The path.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// Another error of the operating system.
    #[error("data directory {path}: cannot {action}: {source}")]
    Io {
        /// The operation.
        action: &'static str,
        /// Its file or directory.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
}

impl DataDir {
    /// Opens the directory, creates it if it is missing, and locks it.
    pub fn open(root: &Path) -> Result<Self, DataDirError> {
        Self::open_in(Arc::new(RealFiles), root)
    }

    /// Checks that the directory does not have the layout of another release, and changes nothing. A directory that is missing,
    /// or that is etcd's, passes.
    pub fn check_layout(root: &Path) -> Result<(), DataDirError> {
        match root.is_dir() {
            true => layout::has_version(&RealFiles, root).map(drop),
            false => Ok(()),
        }
    }

    /// Pins the directories of the checkpoints and of the WAL for as long as this is open, and returns them in that order.
    /// It fails if another process uses the folder `member`.
    pub fn pin(&mut self) -> Result<[Arc<PinnedPath>; 2], DataDirError> {
        let pin = |path: PathBuf, parents| {
            PinnedPath::new(path.clone(), parents).map_err(|error| failed("open", &path, error))
        };
        let parents = vec![self.root.clone(), self.root.join(MEMBER_DIR)];
        let snap = pin(self.snap_dir(), parents)?;
        // `LOCK` is not enough: it may have been deleted, and two data directories may share the folder `member`.
        if !snap.try_lock() {
            let path = self.root.clone();
            return Err(DataDirError::Locked { path });
        }
        // A copy of `member` that was made with hard links has directories of its own, but shares all files.
        self.locks
            .push(lock(&RealFiles, &self.root.join(MEMBER_DIR))?);
        let wal = pin(self.wal_dir(), Vec::new())?;
        self.pins = vec![Arc::clone(&snap), Arc::clone(&wal)];
        // A mount point is emptied instead of replaced. That is noticed only once it has a new lock file, which
        // MetaStore creates and `etcdutl` does not.
        if let Some(WalDir { path, .. }) = &self.wal {
            let lock = pin(path.join(WAL_LOCK), vec![path.clone()])?;
            self.pins.push(lock);
        }
        Ok([snap, wal])
    }

    /// See [`PinnedPath::check_after_wait`]. It checks nothing before [`DataDir::pin`].
    pub fn check_after_wait(&self) -> io::Result<()> {
        self.pins.iter().try_for_each(|it| it.check_after_wait())
    }

    /// Returns the owner of a directory and whether a process is using it, without changing anything. `path` may also be
    /// the folder `member`, or a copy of it.
    pub fn inspect(path: &Path) -> Result<(Option<MemberIdentity>, bool), DataDirError> {
        check_owner(&RealFiles, path)?;
        let is_member_folder = layout::is_member_folder(&RealFiles, path)?;
        let owner = match is_member_folder {
            true => read_identity(&RealFiles, path),
            false => read_owner(&RealFiles, path),
        };
        let is_inner =
            is_member_folder && fs::canonicalize(path).is_ok_and(|it| it.ends_with(MEMBER_DIR));
        let locks = [
            path.join(if is_inner { "../LOCK" } else { "LOCK" }),
            Self::member_folder(path)?.join("snap"),
        ];
        let is_held = |it: File| directories::is_lock_held(&it.try_lock_shared());
        Ok((owner?, locks.iter().flat_map(File::open).any(is_held)))
    }

    /// Returns the folder with `snap` and `wal`, for a path that [`DataDir::inspect`] accepts.
    pub fn member_folder(path: &Path) -> Result<PathBuf, DataDirError> {
        Ok(match layout::is_member_folder(&RealFiles, path)? {
            true => path.to_owned(),
            false => path.join(MEMBER_DIR),
        })
    }
}

impl<F: Files> DataDir<F> {
    /// Like [`DataDir::open`], but on the given file system.
    pub fn open_in(shared: Arc<F>, root: &Path) -> Result<Self, DataDirError> {
        let files = &*shared;
        check_owner(files, root)?;
        if layout::is_member_folder(files, root)? {
            return Err(DataDirError::MemberFolder { path: root.into() });
        }
        make_dir(files, root)?;
        let lock = lock(files, root)?;
        // Without the lock, another process could have created it meanwhile.
        check_owner(files, root)?;
        let member = root.join(MEMBER_DIR);
        make_dir(files, &member)?;
        let version = member.join(VERSION);
        if !exists(files, &version)? {
            write_atomically(files, &version, format!("{LAYOUT_VERSION}\n").as_bytes())
                .map_err(|error| failed("write", &version, error))?;
        }
        layout::note_wipe(files, root)?;
        if layout::lacks_folders(files, root)? {
            // An earlier process may have ended before the name of the version was durable. Without it the folders are foreign.
            sync_dir(files, &member)?;
        }
        for dir in [&root.join(WAL_DIR), &root.join(SNAP_DIR)] {
            make_dir(files, dir)?;
        }
        for dir in [&member, root] {
            sync_dir(files, dir)?;
        }
        let identity = read_owner(files, root)?;
        Ok(DataDir {
            files: shared,
            root: root.to_owned(),
            identity,
            wal: None,
            pins: Vec::new(),
            locks: vec![lock],
        })
    }

    /// Keeps the WAL in a separate directory, which is created for a new member if it is missing. The directory has its
    /// own lock, because copies of a data directory may be started with the same WAL directory.
    ///
    /// ```text
    /// <wal-dir>/wal.lock        locked while a process uses the directory
    ///           *.wal           the WAL segments
    ///           peers           the ids of the other members' data directories
    /// ```
    pub fn set_wal_dir(&mut self, path: &Path) -> Result<(), DataDirError> {
        let failed = |action| {
            move |source| DataDirError::WalUnusable {
                action,
                path: path.to_owned(),
                source,
            }
        };
        if self.identity.is_none() {
            self.files.create_dir(path).map_err(failed("make"))?;
        }
        // The name differs from that of the other lock, because the directory may be the same.
        let lock = self
            .files
            .lock(&path.join(WAL_LOCK))
            .map_err(failed("lock"))?;
        let lock = lock.ok_or_else(|| DataDirError::WalLocked {
            path: path.to_owned(),
        })?;
        self.wal = Some(WalDir {
            path: path.to_owned(),
            _lock: lock,
        });
        Ok(())
    }

    /// The member that owns the directory, or `None` if the directory is new or its creation was interrupted.
    pub fn identity(&self) -> Option<&MemberIdentity> {
        self.identity.as_ref()
    }

    /// Checks that the directory belongs to this member. The ids must match, but the name may differ.
    pub fn expect(&self, expected: &MemberIdentity) -> Result<(), DataDirError> {
        match &self.identity {
            Some(found)
                if (found.cluster_id, found.member_id)
                    != (expected.cluster_id, expected.member_id) =>
            {
                Err(DataDirError::OfAnother {
                    path: self.root.clone(),
                    found: Box::new(found.clone()),
                    expected: Box::new(expected.clone()),
                })
            }
            _ => Ok(()),
        }
    }

    /// Durably records this member as the owner, and fsyncs the parent directories. Call it after the WAL has been
    /// created, because from then on a missing WAL is an error.
    ///
    /// # Panics
    ///
    /// If the directory already has an owner.
    pub fn claim(&mut self, identity: MemberIdentity) -> Result<(), DataDirError> {
        assert!(
            self.identity.is_none(),
            "a data directory never changes its owner"
        );
        let files = &*self.files;
        let wal = self.wal.as_ref().map(|wal| &wal.path);
        for dir in [Some(&self.root), wal].into_iter().flatten() {
            directories::sync_names_to(files, dir)
                .map_err(|error| failed("fsync the parent of", dir, error))?;
        }
        self.forget_wiped()?;
        // A former owner may have had the same id.
        self.forget_withdrawal()?;
        let path = self.member_dir().join(IDENTITY);
        let text = serde_json::to_vec_pretty(&identity).expect("two numbers and a string are JSON");
        write_atomically(files, &path, &text).map_err(|error| failed("write", &path, error))?;
        self.identity = Some(identity);
        Ok(())
    }

    /// The directory of the WAL.
    pub fn wal_dir(&self) -> PathBuf {
        let separate = self.wal.as_ref().map(|wal| wal.path.clone());
        separate.unwrap_or_else(|| self.root.join(WAL_DIR))
    }

    /// Durably sets aside the identity of a member whose data were deleted, if there is one. Call it before putting a checkpoint
    /// into a directory without an owner, because that identity would then count again.
    pub fn forget_wiped(&self) -> Result<(), DataDirError> {
        layout::forget_wiped(&*self.files, &self.root)
    }

    fn member_dir(&self) -> PathBuf {
        self.root.join(MEMBER_DIR)
    }

    /// The directory of the checkpoints.
    pub fn snap_dir(&self) -> PathBuf {
        self.root.join(SNAP_DIR)
    }

    pub(crate) fn files(&self) -> Arc<F> {
        Arc::clone(&self.files)
    }
}

fn make_dir(files: &impl Files, dir: &Path) -> Result<(), DataDirError> {
    files.create_dir(dir).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => {
            DataDirError::NotADirectory {
                path: dir.to_owned(),
            }
        }
        _ => failed("create", dir, error),
    })
}

fn lock(files: &impl Files, root: &Path) -> Result<Lock, DataDirError> {
    let path = root.join("LOCK");
    let lock = files
        .lock(&path)
        .map_err(|error| failed("lock", &path, error))?;
    lock.ok_or_else(|| DataDirError::Locked {
        path: root.to_owned(),
    })
}

fn read_owner(files: &impl Files, root: &Path) -> Result<Option<MemberIdentity>, DataDirError> {
    match layout::is_wiped(files, root)? {
        true => Ok(None),
        false => read_identity(files, &root.join(MEMBER_DIR)),
    }
}

fn read_identity(files: &impl Files, home: &Path) -> Result<Option<MemberIdentity>, DataDirError> {
    let path = home.join(IDENTITY);
    match read_whole(files, &path) {
        Ok(text) => {
            serde_json::from_slice(&text)
                .map(Some)
                .map_err(|error| DataDirError::IdentityDamaged {
                    path: home.to_owned(),
                    reason: error.to_string(),
                })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", &path, error)),
    }
}

fn exists(files: &impl Files, path: &Path) -> Result<bool, DataDirError> {
    match files.metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed("look at", path, error)),
    }
}

/// The error that tells an operator what to change, for an error of the system.
fn failed(action: &'static str, path: &Path, source: io::Error) -> DataDirError {
    let path = path.to_owned();
    match source.kind() {
        io::ErrorKind::ReadOnlyFilesystem => DataDirError::ReadOnly { path },
        io::ErrorKind::PermissionDenied => {
            let nearest = path
                .ancestors()
                .find_map(|path| Some((path, fs::metadata(path).ok()?)));
            match nearest {
                Some((path, found)) => DataDirError::NotPermitted {
                    path: path.to_owned(),
                    owner: found.uid(),
                    mode: found.mode() & 0o7777,
                },
                None => DataDirError::Io {
                    action,
                    path,
                    source,
                },
            }
        }
        _ => DataDirError::Io {
            action,
            path,
            source,
        },
    }
}

/// Ids are hexadecimal numbers, as `etcdctl` prints them.
mod hex_id {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(id: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{id:x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        let text = String::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

/// The folder with all data of a member, relative to the data directory.
pub const MEMBER_DIR: &str = "member";
/// The WAL directory, relative to the data directory.
pub const WAL_DIR: &str = "member/wal";
/// The file in the WAL directory in which a member records its newest backup.
pub const BACKUP_BOOKMARK: &str = "last-backup";
const WAL_LOCK: &str = "wal.lock";
/// The checkpoint directory, relative to the data directory.
pub const SNAP_DIR: &str = "member/snap";

/// The version of the directory layout. The file formats are versioned separately. The releases before 0.4 have the
/// versions 1 and 2.
pub const LAYOUT_VERSION: u32 = 3;
