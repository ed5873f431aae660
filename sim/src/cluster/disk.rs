//! One member's disk. The server's own code (`shell/disk/`) creates, writes and recovers the data directory on it.
//!
//! That code takes no virtual time. A write is therefore first announced, and then executed once its simulated duration
//! has passed. If the process dies in between, the write is executed only up to a random file operation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use metastore_core::config::ValueConfig;
use metastore_core::member::Recovered;
use metastore_core::raft::Force;
use metastore_core::state::checkpoint::Checkpoint;
use metastore_core::storage::directories::Directories;
use metastore_core::storage::wal::{Record, SegmentHeader};
use metastore_disk::checkpoint_file::{Checkpoints, Pace};
use metastore_disk::data_dir::{DataDir, MemberIdentity, SNAP_DIR, WAL_DIR};
use metastore_disk::files::Files;
use metastore_disk::recovery::{self, Loading, OpenedData};
use metastore_disk::store::{StoreFiles, Written};
use metastore_disk::wal_error::WalError;
use metastore_disk::wal_file::WalOptions;
use metastore_disk::wal_recovery::read_chain;
use metastore_disk::wal_writer::{BatchLimits, WalWriter};

use crate::faults::schedule::DiskError;
use crate::runner::rng::Rng;
use files::SimulatedFiles;
use page_cache::PageCache;
use segment_queue::SegmentQueue;

mod at_once;
mod damage;
mod files;
mod forgery;
mod page_cache;
pub(crate) mod restarts;
mod segment_queue;
mod space;
mod tampering;
#[cfg(test)]
mod tests;
mod values;

pub(crate) use damage::{Damage, DamageKind};

/// A new member creates the directories above, too.
const DATA_DIR: &str = "/var/lib/data";
const SEPARATE_WAL_DIR: &str = "/fast/log";
const ERRORS: [DiskError; 3] = [DiskError::Io, DiskError::Full, DiskError::Sync];

/// One member's disk.
pub(crate) struct Disk {
    member_id: u64,
    /// The id of the data directory. 0 until it was opened.
    directory_id: u64,
    settings: Settings,
    files: Arc<SimulatedFiles>,
    rng: Rng,
    /// `None` while no process runs.
    open: Option<OpenFiles>,
    last_index: u64,
    /// The index of the last purge that was written, and of the last that is durable.
    written_purge: Option<u64>,
    durable_purge: Option<u64>,
    found: Found,
    damage: Option<Damage>,
    /// The budget of the last process that has started.
    pub(crate) values: ValueConfig,
}

/// What each disk draws for itself.
#[derive(Clone, Copy)]
struct Settings {
    wal: WalOptions,
    batch: BatchLimits,
    has_separate_wal_dir: bool,
    /// The chance that waiting work on segments is done after a write, in permille.
    background_permille: u64,
    /// Whether each process draws a small budget for values.
    evicts: bool,
}

/// What a process has open.
struct OpenFiles {
    writer: WalWriter<SimulatedFiles>,
    segments: SegmentQueue,
    store: StoreFiles<SimulatedFiles>,
    /// The damaged values that readers have found, until the member is told.
    reported: Arc<Mutex<Vec<metastore_core::mvcc::Record>>>,
    is_committing: bool,
    /// The checkpoint that is being written.
    checkpoint: Option<Box<Checkpoint>>,
}

/// What the last recovery found.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Found {
    /// Whether the disk has no trace of an earlier start. Only such a start is told the initial members.
    pub(crate) is_empty: bool,
    pub(crate) torn_tail: bool,
    pub(crate) closed: bool,
    pub(crate) checkpoint_ahead: bool,
    /// Whether the recovery read damaged data without noticing.
    pub(crate) missed_damage: bool,
    /// Whether it has failed in a way that lets a managed member replace itself.
    pub(crate) has_confirmed_damage: bool,
}

impl Disk {
    /// An empty disk.
    pub(crate) fn new(member_id: u64, segment_bytes: usize, mut rng: Rng) -> Self {
        let settings = Settings {
            wal: WalOptions {
                replay_bytes_max: u64::MAX,
                segment_bytes: segment_bytes as u64,
                segment_bytes_min: [512, u64::MAX][rng.index(2)],
                sync: true,
            },
            batch: BatchLimits {
                bytes_max: [300, usize::MAX, usize::MAX][rng.index(3)],
                ..BatchLimits::default()
            },
            has_separate_wal_dir: rng.permille(250),
            background_permille: [1000, 300, 20][rng.index(3)],
            evicts: false,
        };
        Self::with(member_id, settings, PageCache::default(), rng)
    }

    fn with(member_id: u64, settings: Settings, cache: PageCache, mut rng: Rng) -> Self {
        let files = SimulatedFiles::new(cache, Rng::new(rng.next_u64(), "files"));
        Self {
            member_id,
            directory_id: 0,
            settings,
            files: Arc::new(files),
            rng,
            open: None,
            last_index: 0,
            written_purge: None,
            durable_purge: None,
            found: Found::default(),
            damage: None,
            values: ValueConfig::with_budget(1 << 30),
        }
    }

    pub(crate) fn directory_id(&self) -> u64 {
        self.directory_id
    }

    /// Creates or recovers the data directory, as a starting server does.
    ///
    /// # Errors
    /// Returns the reason if the disk is refused. That must never happen to a disk that has only suffered crashes.
    pub(crate) fn open(&mut self) -> Result<Recovered, String> {
        let opened = self.recover()?;
        self.keep_open(opened)
    }

    /// Like [`Disk::open`], but with `--force-new-cluster`.
    pub(crate) fn open_forced(&mut self, force: &Force) -> Result<Recovered, String> {
        let mut opened = self.recover()?;
        let forced = opened.force_new_cluster(force);
        forced.map_err(|it| it.to_string())?;
        self.keep_open(opened)
    }

    /// The initial members that a restore recorded, if no member has run on this disk since.
    pub(crate) fn restored_members(
        &mut self,
    ) -> Result<Option<BTreeMap<u64, Vec<String>>>, String> {
        Ok(self.recover()?.restored_members())
    }

    /// Returns a copy of this disk as a power loss would leave it at this moment.
    pub(crate) fn copy(&self, rng: Rng) -> Self {
        let cache = self.files.with_cache(|it| it.clone());
        let mut copy = Self::with(self.member_id, self.settings, cache, rng);
        copy.lose_power();
        copy
    }

    /// Simulates a start during which the process dies or a file operation fails. Returns a description of how far it
    /// got.
    ///
    /// # Errors
    /// Fails like [`Disk::open`].
    pub(crate) fn crash_during_start(&mut self) -> Result<String, String> {
        let files = Arc::clone(&self.files);
        let how = if self.rng.permille(300) {
            let error = ERRORS[self.rng.index(ERRORS.len())];
            let permille = [30, 100, 300][self.rng.index(3)];
            match files.fail(error, permille, || self.recover()) {
                (Err(error), false) => return Err(error),
                (Err(error), true) => error,
                (Ok(_), _) => "it was just ready".to_owned(),
            }
        } else {
            let (opened, done, all) = files.interrupt(|| self.recover());
            opened?;
            format!("{done} of its {all} operations are done")
        };
        Ok(format!("{how}, and {}", self.end_process()))
    }

    /// What the last recovery found.
    pub(crate) fn found(&self) -> Found {
        self.found
    }

    /// The last log index that is certainly durable, in the WAL or in a checkpoint, or 0 if there is none.
    pub(crate) fn last_index(&self) -> u64 {
        self.last_index
    }

    /// The log of the running process.
    pub(crate) fn writer(&self) -> &WalWriter<SimulatedFiles> {
        &self.open.as_ref().expect("a process runs").writer
    }

    /// See [`WalWriter::write`].
    pub(crate) fn write(&mut self, now: Duration, ticket: u64, records: Vec<Record>, sync: bool) {
        for record in &records {
            if let Record::Purge { index, .. } = record {
                self.written_purge = Some(*index);
            }
        }
        let last = records.last().map(Record::encoded_len);
        let written = self.open_files().writer.write(now, ticket, records, sync);
        written.expect("only commits fail");
        // A batch is padded to eight bytes.
        let before_last = last.map_or(0, |it| self.writer().wal().pending_bytes() - it - 8);
        assert!(
            before_last < self.settings.batch.bytes_max,
            "a full batch takes no more records"
        );
    }

    /// See [`WalWriter::set_directories`].
    pub(crate) fn set_directories(&mut self, directories: Directories) {
        self.open_files().writer.set_directories(directories);
    }

    /// Announces [`Disk::commit`].
    pub(crate) fn begin_commit(&mut self) {
        self.open_files().is_committing = true;
    }

    /// Makes all writes durable, and returns the last ticket. If `error` is set, one of the file operations may fail
    /// with it.
    pub(crate) fn commit(&mut self, error: Option<DiskError>) -> Result<Option<u64>, WalError> {
        let open = self.open.as_mut().expect("a process runs");
        open.is_committing = false;
        let ticket = match error {
            None => open.writer.commit(),
            Some(error) => self.files.fail(error, 350, || open.writer.commit()).0,
        }?;
        self.durable_purge = self.written_purge;
        self.last_index = self
            .last_index
            .max(open.writer.wal().next_index().saturating_sub(1));
        if !open.segments.is_empty() && self.rng.permille(self.settings.background_permille) {
            // No error of this work may stop the log.
            let error = ERRORS[self.rng.index(ERRORS.len())];
            self.files.fail(error, 50, || open.segments.work());
        }
        Ok(ticket)
    }

    /// Requests the removal of the segments that have no entries after `index`. Returns their number.
    pub(crate) fn drop_covered(&mut self, index: u64) -> usize {
        let writer = &mut self.open_files().writer;
        let before = writer.wal().segment_count();
        writer.drop_covered(index);
        before - writer.wal().segment_count()
    }

    /// Puts a checkpoint with these bytes into the directory, as a restore does.
    pub(crate) fn place_checkpoint(&mut self, index: u64, bytes: Vec<u8>) {
        let checkpoints =
            Checkpoints::at(Arc::clone(&self.files), &Path::new(DATA_DIR).join(SNAP_DIR));
        checkpoints
            .replace(index, Pace::Slices, [bytes])
            .expect("no error is due");
    }

    /// Announces [`Disk::write_checkpoint`].
    pub(crate) fn begin_checkpoint(&mut self, checkpoint: Box<Checkpoint>) {
        let before = self.open_files().checkpoint.replace(checkpoint);
        assert!(before.is_none(), "one checkpoint at a time");
    }

    /// Writes the checkpoint and removes the older ones. With `fails`, an I/O error is
    /// likely, but not certain.
    pub(crate) fn write_checkpoint(&mut self, fails: bool) -> Result<Written, String> {
        let open = self.open.as_mut().expect("a process runs");
        let checkpoint = open.checkpoint.take().expect("a checkpoint was begun");
        let mut write = || self.files.exposed(|| open.store.write(&checkpoint));
        let written = match fails {
            true => {
                self.files
                    .fail(
                        ERRORS[self.rng.index(ERRORS.len())],
                        [100, 700][self.rng.index(2)],
                        write,
                    )
                    .0
            }
            false => write(),
        };
        open.store.remove_unused();
        let written = written.map_err(|error| error.to_string())?;
        self.last_index = self.last_index.max(checkpoint.index);
        Ok(written)
    }

    /// Kills the process in the middle of its pending writes. Returns a description of what happened to the WAL write.
    pub(crate) fn crash(&mut self) -> String {
        let mut open = self.open.take().expect("a process runs");
        if let Some(checkpoint) = open.checkpoint.take() {
            self.files.interrupt(|| {
                let _written = self.files.exposed(|| open.store.write(&checkpoint));
                open.store.remove_unused();
            });
        }
        if !open.segments.is_empty() {
            open.segments.interrupt(&self.files);
        }
        let mut how = String::new();
        if open.is_committing {
            let (_, done, all) = self.files.interrupt(|| open.writer.commit().is_ok());
            how = format!("{done} of the {all} operations of its batch are done, and ");
        }
        how + self.end_process()
    }

    /// Closes the WAL, as in a graceful stop. An unfinished checkpoint is dropped.
    pub(crate) fn close(&mut self) {
        let open = self.open.take().expect("a process runs");
        open.writer.close().expect("only commits fail");
        open.segments.interrupt(&self.files);
        self.end_process();
    }

    /// After the end of a process the power may fail, too. Otherwise the next one reads what is not durable yet.
    fn end_process(&mut self) -> &'static str {
        self.files.with_reads(|it| it.ended_processes += 1);
        if self.rng.permille(350) {
            return "the page cache stays";
        }
        self.lose_power();
        "the power fails"
    }

    fn lose_power(&mut self) {
        self.files.with_cache(|it| it.lose_power(&mut self.rng));
    }

    fn recover(&mut self) -> Result<OpenedData<SimulatedFiles>, String> {
        assert!(self.open.is_none(), "a node has one process at a time");
        let is_damaged = self.readable_damage().is_some();
        let data = DataDir::open_in(Arc::clone(&self.files), Path::new(DATA_DIR));
        let mut data = data.map_err(|it| it.to_string())?;
        if self.settings.has_separate_wal_dir {
            data.set_wal_dir(&self.wal_dir())
                .map_err(|it| it.to_string())?;
        }
        let new = MemberIdentity {
            cluster_id: 1,
            member_id: self.member_id,
            name: format!("m{}", self.member_id),
            log_id: (self.files.nonce() >> 32) as u32,
            joined: None,
        };
        data.expect(&new).map_err(|it| it.to_string())?;
        let identity = data.identity().cloned().unwrap_or(new);
        self.directory_id = identity.directory_id();
        let options = (self.settings.wal, self.draw_store_options());
        let opened = self
            .files
            .exposed(|| recovery::open(&mut data, &identity, options, Loading::Sequential));
        self.found.has_confirmed_damage = opened.as_ref().is_err_and(|it| it.is_confirmed_damage());
        let opened = opened.map_err(|it| it.to_string())?;
        assert!(
            opened.torn.as_ref().is_none_or(|it| it.dropped_bytes > 0),
            "a torn write has bytes"
        );
        let covered = opened.recovered.log.purged.map(|at| at.index());
        self.found = Found {
            is_empty: opened.has_empty_log(),
            torn_tail: opened.torn.is_some(),
            closed: opened.closed_cleanly,
            checkpoint_ahead: covered >= Some(opened.wal.next_index()),
            missed_damage: is_damaged,
            has_confirmed_damage: false,
        };
        Ok(opened)
    }

    fn keep_open(&mut self, opened: OpenedData<SimulatedFiles>) -> Result<Recovered, String> {
        let OpenedData {
            recovered,
            mut wal,
            mut store,
            ..
        } = opened;
        let covered = recovered.log.purged.map_or(0, |at| at.index());
        self.check_purged(recovered.log.purged.map(|at| at.index()))?;
        self.last_index = wal.next_index().saturating_sub(1).max(covered);
        let mut segments = None;
        wal.start_background(|worker| Ok(segments.insert(SegmentQueue::new(worker)).clone()))
            .map_err(|it| it.to_string())?;
        let reported = Arc::<Mutex<Vec<_>>>::default();
        let list = Arc::clone(&reported);
        store.observe_damage(move |it, _| {
            list.lock()
                .expect("a panic ends the run")
                .push(it.record.clone())
        });
        store.remove_unused();
        self.open = Some(OpenFiles {
            writer: WalWriter::new(wal, self.settings.batch),
            segments: segments.expect("it has started"),
            store,
            reported,
            is_committing: false,
            checkpoint: None,
        });
        Ok(recovered)
    }

    /// A start takes its position from the checkpoint. That of the log only shows when a checkpoint is lost.
    fn check_purged(&mut self, checkpoint: Option<u64>) -> Result<(), String> {
        self.written_purge = self.durable_purge;
        if self.durable_purge.is_none() || !self.rng.permille(200) {
            return Ok(());
        }
        let header = SegmentHeader::decode(&self.contents(self.segments()[0].1));
        let identity = header.expect("it was just read").identity;
        let chain = read_chain(&*self.files, &self.wal_dir(), identity, checkpoint);
        let found = chain
            .ok()
            .flatten()
            .and_then(|it| Some(it.replayed.purged?.0));
        match found >= self.durable_purge {
            true => Ok(()),
            false => Err(format!(
                "the log is purged up to {found:?}, and was up to {:?}",
                self.durable_purge
            )),
        }
    }

    fn open_files(&mut self) -> &mut OpenFiles {
        self.open.as_mut().expect("a process runs")
    }

    fn wal_dir(&self) -> PathBuf {
        match self.settings.has_separate_wal_dir {
            true => SEPARATE_WAL_DIR.into(),
            false => Path::new(DATA_DIR).join(WAL_DIR),
        }
    }

    fn segments(&self) -> Vec<(PathBuf, u64)> {
        self.files_in(&self.wal_dir(), "wal")
    }

    fn checkpoints(&self) -> Vec<(PathBuf, u64)> {
        self.files_in(&Path::new(DATA_DIR).join(SNAP_DIR), "checkpoint")
    }

    /// The paths with this extension and their inodes, oldest first.
    fn files_in(&self, dir: &Path, extension: &str) -> Vec<(PathBuf, u64)> {
        let children = self.files.with_cache(|it| it.children(dir)).into_iter();
        children
            .filter(|(path, _)| path.extension().is_some_and(|it| it == extension))
            .filter_map(|(path, node)| Some((path, node.inode()?)))
            .collect()
    }

    fn contents(&self, inode: u64) -> Vec<u8> {
        self.files.with_cache(|it| it.contents(inode).to_vec())
    }
}

/// The number in the name of a segment, or the index in that of a checkpoint.
fn number_of(path: &Path) -> u64 {
    let stem = path.file_stem().and_then(|it| it.to_str());
    stem.and_then(|it| u64::from_str_radix(it, 16).ok())
        .expect("a number")
}
