//! The checks of one member's directories. Any of them may wait for a disk without a limit.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metastore_core::api::trouble::{Disk, Trouble};
use metastore_core::member::Input;
use metastore_core::storage::checkpoint::manifest::Manifest;
use metastore_disk::data_dir::MEMBER_DIR;
use metastore_disk::data_dir::layout::{IDENTITY, VERSION};
use metastore_disk::files::{PinnedPath, RealFiles};
use metastore_disk::wal_reader::WalReader;
use rustix::io::Errno;

use crate::config::Config;
use crate::disk::troubles::Troubles;
use crate::member::handle::MemberHandle;
use crate::server::disk_monitor::{report_broken_file, space};

/// How often a disk has to take a write.
const WRITE_INTERVAL: Duration = Duration::from_secs(10);

/// A checkpoint hangs if it changes no file for so long.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// The files of a directory, by name.
type Listing = BTreeMap<OsString, fs::DirEntry>;

/// What the checks remember.
pub(in crate::server) struct Probe {
    /// The directory of the checkpoints.
    data: Directory,
    wal: Directory,
    /// The folder `member`.
    member: PathBuf,
    segments: WalReader<RealFiles>,
    segment_bytes: u64,
    troubles: Troubles,
    /// The last results, by [`Disk`].
    faults: [Option<Trouble>; 2],
    had_checkpoint: bool,
    /// The inode, the length and the time of the last manifest that was read, if it was intact.
    intact_manifest: Option<(u64, u64, i64, i64)>,
    /// The running checkpoint with the number and the size of the files, and when any of these last changed.
    progress: Option<((u64, usize, u64), Instant)>,
}

struct Directory {
    pin: Arc<PinnedPath>,
    syncs: bool,
    /// When it last took a write.
    written_at: Option<Instant>,
}

impl Probe {
    /// `pins` are the directories of the checkpoints and of the WAL. `segment_bytes` is the size of a WAL segment.
    pub(in crate::server) fn new(
        config: &Config,
        pins: [Arc<PinnedPath>; 2],
        (segments, segment_bytes): (WalReader<RealFiles>, u64),
        troubles: Troubles,
    ) -> Self {
        let [data, wal] = pins.map(|pin| Directory {
            pin,
            syncs: !config.unsafe_no_fsync,
            written_at: None,
        });
        Self {
            data,
            wal,
            member: config.data_dir.join(MEMBER_DIR),
            segments,
            segment_bytes,
            troubles,
            faults: [None; 2],
            had_checkpoint: false,
            intact_manifest: None,
            progress: None,
        }
    }

    /// Returns the fault of a disk.
    pub(super) fn check(&mut self, disk: Disk, member: &MemberHandle) -> Option<Trouble> {
        let result = match disk {
            Disk::Data => self.check_data(member),
            Disk::Wal => self.check_wal(),
        };
        let before = self.faults[disk as usize];
        let fault = match result.as_ref().map_err(io::Error::kind) {
            Ok(found) => *found,
            // A lack of descriptors or memory says nothing about the disk.
            Err(ErrorKind::OutOfMemory) => return before,
            Err(ErrorKind::NotFound | ErrorKind::NotADirectory) => Some(Trouble::Missing(disk)),
            Err(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Some(Trouble::Full(disk)),
            Err(_) => Some(Trouble::Fails(disk)),
        };
        self.troubles
            .note_check(disk, result.err().map(|it| it.to_string()));
        self.faults[disk as usize] = fault;
        fault
    }

    fn check_data(&mut self, member: &MemberHandle) -> io::Result<Option<Trouble>> {
        self.data.check_same()?;
        self.check_small_files()?;
        // A restore leaves a checkpoint with all data. It is gone before the first index file is published.
        let published = Arc::clone(&member.published());
        let files = Arc::clone(published.view.files());
        drop(published);
        let listing = self.data.list()?;
        // The listing only selects the files, because it may be out of date.
        let is_listed = |path: &Path| path.file_name().is_some_and(|it| listing.contains_key(it));
        for error in files.verify_if(|it| !it.is_broken() && !is_listed(it.to_string().as_ref())) {
            report_broken_file(member, &error);
        }
        // A listing can miss a file that is renamed meanwhile.
        let newest = match newest_checkpoint(&listing) {
            None => newest_checkpoint(&self.data.list()?),
            found => found,
        };
        let has_manifest = !files.index_files.is_empty();
        self.had_checkpoint |= has_manifest || newest.is_some();
        let is_lost = match newest {
            Some(path) => has_manifest && !self.is_manifest_intact(&path).map_err(at(&path))?,
            None => self.had_checkpoint,
        };
        drop(files);
        if is_lost {
            member.report(Input::BrokenFile);
            return Err(at(&self.data.pin.path)(gone(
                "its checkpoint is gone or damaged",
            )));
        }
        self.data.write_if_due()?;
        Ok(self
            .is_checkpoint_silent(&listing)
            .then_some(Trouble::Hangs(Disk::Data)))
    }

    /// Looks for the files without which the member does not start.
    fn check_small_files(&self) -> io::Result<()> {
        for path in [IDENTITY, VERSION].map(|it| self.member.join(it)) {
            if fs::metadata(&path).map_err(at(&path))?.len() == 0 {
                return Err(at(&path)(gone("it is empty")));
            }
        }
        Ok(())
    }

    /// Reads a manifest whenever it has changed.
    fn is_manifest_intact(&mut self, path: &Path) -> io::Result<bool> {
        let mut file = match File::open(path) {
            // A later one has replaced it.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
            file => file?,
        };
        let found = file.metadata()?;
        let version = Some((found.ino(), found.len(), found.mtime(), found.mtime_nsec()));
        if self.intact_manifest != version {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            self.intact_manifest = version.filter(|_| Manifest::from_bytes(&bytes).is_ok());
        }
        Ok(self.intact_manifest.is_some())
    }

    fn is_checkpoint_silent(&mut self, listing: &Listing) -> bool {
        let progress = self.troubles.running_job().map(|job| {
            let files = listing.values().flat_map(fs::DirEntry::metadata);
            (job, listing.len(), files.map(|it| it.len()).sum())
        });
        let same = self.progress.filter(|it| Some(it.0) == progress);
        self.progress = same.or(progress.zip(Some(Instant::now())));
        self.progress
            .is_some_and(|it| it.1.elapsed() >= SILENCE_MAX)
    }

    fn check_wal(&mut self) -> io::Result<Option<Trouble>> {
        self.wal.check_same()?;
        self.segments
            .check_segments()
            .map_err(at(&self.wal.pin.path))?;
        // The quota of the data disk covers a WAL that is on it.
        if self.wal.pin.device == self.data.pin.device {
            return Ok(None);
        }
        self.wal.write_if_due()?;
        // The margin keeps a member from coming and going with each segment.
        let full = Some(Trouble::Full(Disk::Wal));
        let margin = if self.faults[Disk::Wal as usize] == full {
            self.segment_bytes / 2
        } else {
            0
        };
        let needed = 2 * self.segment_bytes + margin;
        Ok(full.filter(|_| space(&self.wal.pin.path).is_some_and(|it| it.free_bytes < needed)))
    }
}

impl Directory {
    fn check_same(&self) -> io::Result<()> {
        self.pin.check_same().map_err(at(&self.pin.path))
    }

    fn list(&self) -> io::Result<Listing> {
        let files = fs::read_dir(&self.pin.path).map_err(at(&self.pin.path))?;
        let listing = files.map(|file| file.map(|it| (it.file_name(), it)));
        listing
            .collect::<io::Result<_>>()
            .map_err(at(&self.pin.path))
    }

    /// Writes a file without a name. After a failure, the next check tries again.
    fn write_if_due(&mut self) -> io::Result<()> {
        if self
            .written_at
            .is_none_or(|it| it.elapsed() >= WRITE_INTERVAL)
        {
            let written = tempfile::tempfile_in(&self.pin.path).and_then(|mut file| {
                file.write_all(b"probe")?;
                if self.syncs { file.sync_data() } else { Ok(()) }
            });
            written.map_err(at(&self.pin.path))?;
            self.written_at = Some(Instant::now());
        }
        Ok(())
    }
}

fn newest_checkpoint(listing: &Listing) -> Option<PathBuf> {
    let mut files = listing.iter();
    let newest = files.rfind(|(name, _)| name.as_encoded_bytes().ends_with(b".checkpoint"));
    newest.map(|(_, it)| it.path())
}

fn gone(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, reason)
}

/// Adds a path to an error. A lack of descriptors has no kind of its own, and gets that of a lack of memory.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        let kind = match Errno::from_io_error(&error) {
            Some(Errno::MFILE | Errno::NFILE) => ErrorKind::OutOfMemory,
            _ => error.kind(),
        };
        io::Error::new(kind, format!("{}: {error}", path.display()))
    }
}
