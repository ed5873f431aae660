//! Turns the data directory of an etcd member into one of MetaStore, so that a crash at any point is harmless.
//!
//! A checkpoint is first prepared in `member/snap/conversion/`, which etcd ignores. The commit is a single rename, which
//! replaces etcd's database with a marker. Before it, etcd can start as if nothing had happened. After it, etcd cannot
//! start, and the next start of MetaStore completes the remaining steps.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metastore_core::conversion::Offer;
use metastore_core::raft::RESTORED_INDEX;
use serde::{Deserialize, Serialize};

use super::layout::{self, IDENTITY, VERSION};
use super::{
    DataDir, LAYOUT_VERSION, MEMBER_DIR, MemberIdentity, SNAP_DIR, WAL_DIR, read_identity,
};
use crate::checkpoint_file::Checkpoints;
use crate::directories::is_lock_held;
use crate::files::{Files, PinnedPath, RealFiles, write_atomically};
use crate::wal_file::{Wal, WalOptions};

#[cfg(test)]
mod tests;

/// etcd's database, relative to the data directory.
pub const DATABASE: &str = "member/snap/db";

const MARKER: &str = "This data directory belongs to MetaStore, and this file keeps etcd from starting on it.\n\
    It has no data, so a copy of it is not a backup. Use `metastore snapshot save` or `etcdctl snapshot save`.\n\
    To return to etcd with all data, see `metastore snapshot export --help`.\n";

/// The space for the first WAL segments and the small files.
const START_BYTES: u64 = 8 << 20;

/// A data directory that has etcd's data, or whose conversion is not complete. It is locked against other conversions.
pub struct EtcdDir {
    root: PathBuf,
    separate_wal: Option<PathBuf>,
    pin: Arc<PinnedPath>,
}

/// What a member has prepared.
#[derive(Serialize, Deserialize)]
struct Plan {
    offer: Offer,
    /// The name of the folder for etcd's files.
    aside: String,
}

/// Whether the marker stands in the place of etcd's database.
pub fn has_marker(root: &Path) -> bool {
    is_marker(&root.join(DATABASE))
}

/// Whether a file is the marker, or a copy of it.
pub fn is_marker(path: &Path) -> bool {
    let mut start = [0; 40];
    let read = File::open(path).and_then(|mut it| it.read_exact(&mut start));
    read.is_ok() && MARKER.as_bytes().starts_with(&start)
}

/// Writes the marker into a directory of MetaStore. Another file in its place stays, because it may be somebody's backup.
pub fn write_marker(root: &Path) -> io::Result<()> {
    let path = root.join(DATABASE);
    if !path.exists() {
        return write_atomically(&RealFiles, &path, MARKER.as_bytes());
    }
    if !has_marker(root) {
        tracing::warn!(file = %path.display(),
            "ignoring a file that is not part of this member's data; delete it if a start of etcd has left it, or give it to `metastore snapshot restore`");
    }
    Ok(())
}

impl EtcdDir {
    /// Returns `None`, and changes nothing, if there is nothing to convert.
    ///
    /// # Errors
    /// If only a part of etcd's files is there, if they are mixed with ours, or if another process converts them.
    pub fn open(root: &Path, separate_wal: Option<&Path>) -> io::Result<Option<Self>> {
        let Ok(pin) = PinnedPath::new(root.join(SNAP_DIR), Vec::new()) else {
            return Ok(None);
        };
        let dir = Self {
            root: root.to_owned(),
            separate_wal: separate_wal.map(Path::to_owned),
            pin,
        };
        let has_own = |folder: PathBuf, kind: &str| {
            names(&folder)
                .is_ok_and(|all| all.iter().any(|it| it.ends_with(kind) && !it.contains('-')))
        };
        let is_ours = has_own(dir.wal(), ".wal") || has_own(root.join(SNAP_DIR), ".checkpoint");
        let has_database = root.join(DATABASE).exists() && !has_marker(root);
        let has_wal = dir.segments().is_ok_and(|it| !it.is_empty());
        let has_identity = root.join(MEMBER_DIR).join(IDENTITY).exists();
        let problem = match (has_database, has_wal) {
            _ if dir.is_committed() => None,
            (false, false) => return Ok(None),
            (true, false) if is_ours && !has_identity && separate_wal.is_some() => Some(
                "it has etcd's database, but --wal-dir does not have its WAL, and files of MetaStore are left from earlier data; \
                 restore into an empty data directory and an empty --wal-dir, and give both to the restore and to this member",
            ),
            (_, false) if is_ours || has_identity => return Ok(None),
            _ if is_ours => Some(
                "it has files of both etcd and MetaStore; restore the data that you want into an empty directory",
            ),
            (true, true) => None,
            (true, false) => Some(
                "it has etcd's database but no readable WAL, which holds the last writes; give the same --wal-dir as to etcd or etcdutl. \
                 If the WAL is lost, give member/snap/db to `metastore snapshot restore --skip-hash-check`",
            ),
            (false, true) => Some(
                "it has etcd's WAL but not its database, member/snap/db; put that file back, or restore a backup",
            ),
        };
        match problem
            .or_else(|| (!dir.pin.try_lock()).then_some("another process is converting it"))
        {
            Some(problem) => Err(io::Error::other(problem)),
            None => Ok(Some(dir)),
        }
    }

    /// See [`PinnedPath::check_after_wait`].
    pub fn check_after_wait(&self) -> io::Result<()> {
        self.pin.check_after_wait()
    }

    /// Opens etcd's database and takes its lock. Snapshots that etcd has received but not installed yet follow it.
    pub fn databases(&self) -> io::Result<Vec<(PathBuf, File)>> {
        let snap = self.root.join(SNAP_DIR);
        let received = names(&snap)?
            .into_iter()
            .filter(|it| it.ends_with(".snap.db"));
        let open = |name| {
            let path = snap.join(name);
            let file = File::open(&path)?;
            match is_lock_held(&file.try_lock_shared()) {
                true => Err(io::Error::other(
                    "etcd is still running on it; stop etcd first",
                )),
                false => Ok((path, file)),
            }
        };
        ["db".to_owned()]
            .into_iter()
            .chain(received)
            .map(open)
            .collect()
    }

    /// etcd's WAL segments in order, each with the index of the entry that it was begun for.
    pub fn segments(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let parse = |name: String| Some((first_index(&name)?, self.wal().join(name)));
        Ok(names(&self.wal())?.into_iter().filter_map(parse).collect())
    }

    /// The `.snap` files, the newest first.
    pub fn snap_files(&self) -> io::Result<Vec<PathBuf>> {
        let snap = self.root.join(SNAP_DIR);
        let names = names(&snap)?.into_iter().rev();
        let files = names.filter(|it| it.ends_with(".snap"));
        Ok(files.map(|it| snap.join(it)).collect())
    }

    /// The folder for the checkpoint and for temporary files.
    pub fn folder(&self) -> PathBuf {
        self.root.join(SNAP_DIR).join("conversion")
    }

    /// The path of the prepared checkpoint.
    pub fn checkpoint(&self) -> PathBuf {
        self.folder().join("checkpoint")
    }

    /// Forgets what was prepared before, and creates an empty file for the checkpoint.
    pub fn begin(&self) -> io::Result<File> {
        self.check_after_wait()?;
        create_dir(&self.folder())?;
        unless_missing(durably(&self.plan_path(), |it| fs::remove_file(it)))?;
        File::options()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(self.checkpoint())
    }

    /// Durably records that the checkpoint of `offer` is complete.
    pub fn prepare(&self, offer: &Offer) -> io::Result<()> {
        durably(&self.checkpoint(), |it| File::open(it)?.sync_all())?;
        self.check_room(offer)?;
        let is_free = |name: &String| {
            [&self.root, &self.wal()]
                .iter()
                .all(|it| !it.join(name).exists())
        };
        let aside = (1..u32::MAX)
            .map(|it| format!("etcd-{it}"))
            .find(is_free)
            .expect("a name is free");
        write(
            &self.plan_path(),
            &serde_json::to_vec(&Plan {
                offer: offer.clone(),
                aside,
            })?,
        )
    }

    /// The offer that was last given to [`EtcdDir::prepare`].
    pub fn prepared(&self) -> Option<Offer> {
        self.plan().ok().map(|it| it.offer)
    }

    /// Whether only [`EtcdDir::finish`] is left to do.
    pub fn is_committed(&self) -> bool {
        has_marker(&self.root) && self.plan_path().exists()
    }

    /// Deletes the files of a conversion that has failed before its commit. A checkpoint that other members know of stays,
    /// because they may have committed to it.
    pub fn abandon(&self) -> io::Result<()> {
        let is_known = self.prepared().is_some_and(|it| it.members.len() > 1);
        match is_known || has_marker(&self.root) || self.pin.check_same().is_err() {
            true => Ok(()),
            false => unless_missing(fs::remove_dir_all(self.folder())),
        }
    }

    /// Takes the directory away from etcd.
    pub fn commit(&self) -> io::Result<()> {
        let Plan { offer, aside } = self.plan()?;
        self.check_room(&offer)?;
        let (database, aside) = (self.root.join(DATABASE), self.root.join(aside));
        let kept = aside.join(DATABASE);
        let replace = || {
            create_dir(&aside.join(SNAP_DIR))?;
            unless_missing(fs::remove_file(&kept))?;
            durably(&kept, |it| {
                fs::hard_link(&database, it).or_else(|_| copy(&database, it))
            })?;
            write(&database, MARKER.as_bytes())
        };
        replace().inspect_err(|_| {
            // Errors of the cleanup are ignored, so that the original error is reported.
            if fs::metadata(&database).is_ok_and(|it| it.len() != MARKER.len() as u64) {
                let _ = fs::remove_file(database.with_extension("tmp"));
                let _ = fs::remove_file(&kept);
                let folders = kept.ancestors().skip(1).take(3);
                folders.for_each(|it| _ = fs::remove_dir(it));
            }
        })
    }

    /// After the commit neither etcd nor this member could start without that space. The first start rewrites the checkpoint.
    fn check_room(&self, offer: &Offer) -> io::Result<()> {
        let checkpoint_bytes = offer.prepared.map_or(0, |it| it.bytes);
        for (dir, bytes) in [(self.folder(), checkpoint_bytes), (self.wal(), 0)] {
            // Some network and FUSE file systems report no size.
            let stats = rustix::fs::statvfs(&dir).ok().filter(|it| it.f_blocks > 0);
            let free = stats.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize));
            let lacking = (bytes + bytes / 8 + START_BYTES).saturating_sub(free);
            if lacking > 0 {
                let (dir, lacking) = (dir.display(), lacking.div_ceil(1 << 20));
                let text = format!("{dir}: the disk is too full; free at least {lacking} MiB");
                return Err(io::Error::new(ErrorKind::StorageFull, text));
            }
        }
        Ok(())
    }

    /// Moves etcd's other files aside, and installs the checkpoint for the member with this name. Returns the folder of
    /// etcd's files. It can be repeated after any failure.
    pub fn finish(self, name: &str) -> io::Result<PathBuf> {
        let Plan { offer, aside } = self.plan()?;
        let cluster_id = offer.prepared.ok_or(ErrorKind::InvalidData)?.cluster_id;
        let wal_aside = self.separate_wal.as_ref().map(|it| it.join(&aside));
        let aside = self.root.join(aside);
        let is_of_wal = |name: &str| {
            first_index(name).is_some()
                || name.ends_with(".broken")
                || ["0.tmp", "1.tmp"].contains(&name)
        };
        move_files(
            &self.wal(),
            &wal_aside.unwrap_or_else(|| aside.join(WAL_DIR)),
            is_of_wal,
        )?;
        let is_of_snap = |name: &str| name != "db" && !name.ends_with(".checkpoint");
        move_files(&self.root.join(SNAP_DIR), &aside.join(SNAP_DIR), is_of_snap)?;
        // A restore that replaces only `snap` and `wal` leaves the identity of the member before it.
        let member = self.root.join(MEMBER_DIR);
        if !read_identity(&RealFiles, &member)
            .is_ok_and(|it| it.is_none_or(|it| it.cluster_id == cluster_id))
        {
            layout::set_aside(&RealFiles, &member.join(IDENTITY)).map_err(io::Error::other)?;
        }
        write(
            &member.join(VERSION),
            format!("{LAYOUT_VERSION}\n").as_bytes(),
        )?;
        self.install(MemberIdentity::new(
            cluster_id,
            offer.member_id,
            name.into(),
        ))
        .map_err(io::Error::other)?;
        durably(&self.folder(), |it| fs::remove_dir_all(it))?;
        Ok(aside)
    }

    fn install(
        &self,
        identity: MemberIdentity,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let mut data = DataDir::open(&self.root)?;
        if data.identity().is_some() {
            return Ok(());
        }
        self.separate_wal
            .iter()
            .try_for_each(|it| data.set_wal_dir(it))?;
        let installed = Checkpoints::at(data.files(), &data.snap_dir()).path(RESTORED_INDEX);
        durably(&installed, |it| {
            if it.exists() {
                Ok(())
            } else {
                fs::rename(self.checkpoint(), it)
            }
        })?;
        Wal::create(
            data.files(),
            &data.wal_dir(),
            identity.log(),
            WalOptions::default(),
        )?;
        Ok(data.claim(identity)?)
    }

    fn wal(&self) -> PathBuf {
        self.separate_wal
            .clone()
            .unwrap_or_else(|| self.root.join(WAL_DIR))
    }

    fn plan_path(&self) -> PathBuf {
        self.folder().join("plan")
    }

    fn plan(&self) -> io::Result<Plan> {
        Ok(serde_json::from_slice(&fs::read(self.plan_path())?)?)
    }
}

/// etcd names a segment `SEQUENCE-INDEX.wal`. Ours have only one number.
fn first_index(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(".wal")?.split_once('-')?.1, 16).ok()
}

/// The names of the files in a folder, sorted.
fn names(folder: &Path) -> io::Result<Vec<String>> {
    let files = RealFiles
        .list(folder)?
        .into_iter()
        .filter(|it| it.is_file());
    let mut names =
        Vec::from_iter(files.filter_map(|it| Some(it.file_name()?.to_str()?.to_owned())));
    names.sort_unstable();
    Ok(names)
}

fn move_files(from: &Path, to: &Path, is_moved: impl Fn(&str) -> bool) -> io::Result<()> {
    create_dir(to)?;
    for name in names(from)?.iter().filter(|it| is_moved(it)) {
        let source = from.join(name);
        durably(&to.join(name), |target| match fs::rename(&source, target) {
            // The folder is a mount point, or a link to another disk.
            Err(error) if error.kind() == ErrorKind::CrossesDevices => copy(&source, target),
            renamed => renamed,
        })?;
        durably(&source, |it| unless_missing(fs::remove_file(it)))?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()
}

fn create_dir(path: &Path) -> io::Result<()> {
    path.parent()
        .filter(|it| !it.exists())
        .map_or(Ok(()), create_dir)?;
    durably(path, |it| RealFiles.create_dir(it))
}

fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    durably(path, |it| write_atomically(&RealFiles, it, bytes))
}

/// Changes the entry at `path`, and fsyncs its folder. An error names the path.
fn durably(path: &Path, change: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    #[cfg(test)]
    tests::count_step()?;
    let changed = change(path)
        .and_then(|()| RealFiles.sync_dir(path.parent().expect("it was joined to one")));
    changed.map_err(|it| io::Error::new(it.kind(), format!("{}: {it}", path.display())))
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|it| {
        if it.kind() == ErrorKind::NotFound {
            Ok(())
        } else {
            Err(it)
        }
    })
}
