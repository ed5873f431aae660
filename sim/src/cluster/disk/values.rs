//! The value files of a disk: their budget, their readers and their rot.

use std::path::Path;

use metastore_core::config::ValueConfig;
use metastore_core::mvcc::{Record, View};
use metastore_core::raft::disk_op::{DiskReply, Read, Stage};
use metastore_disk::checkpoint_file::Pace;
use metastore_disk::data_dir::SNAP_DIR;
use metastore_disk::store::StoreOptions;

use super::{DATA_DIR, Disk, DiskError, ERRORS};

impl Disk {
    /// Says whether each process on this disk draws a small budget for values.
    pub(crate) fn evicting(mut self, evicts: bool) -> Self {
        self.settings.evicts = evicts;
        self
    }

    pub(super) fn draw_store_options(&mut self) -> StoreOptions {
        let rng = &mut self.rng;
        if self.settings.evicts && (self.values.budget_bytes == 1 << 30 || rng.permille(300)) {
            self.values = ValueConfig {
                budget_bytes: [0, 0, 300, 3000, 30_000][rng.index(5)],
                slack_bytes: [3000, 1 << 20][rng.index(2)],
                inline_bytes: [0, 0, 0, 5, 256][rng.index(5)],
                file_bytes: [2000, 8000, 32_000][rng.index(3)],
            };
        }
        StoreOptions {
            values: self.values,
            index_bytes_max: u64::MAX,
            open_files_max: usize::MAX / 2,
            background_pace: Pace::Slices,
        }
    }

    /// Performs a read of the member. Each file operation fails with a chance of `error_permille`.
    pub(crate) fn read(&self, read: Read, error_permille: u64) -> DiskReply {
        let reader = self.writer().wal().reader();
        self.files
            .fail(DiskError::Io, error_permille, || {
                self.exposed(|| reader.perform(read))
            })
            .0
    }

    /// Stores values of an incoming snapshot. With `fails`, an error is likely.
    pub(crate) fn stage(&mut self, stage: &Stage, fails: bool) -> DiskReply {
        let store = &mut self.open.as_mut().expect("a process runs").store;
        self.files
            .fail(
                ERRORS[self.rng.index(ERRORS.len())],
                if fails { 300 } else { 0 },
                || store.stage(stage),
            )
            .0
    }

    /// Runs a reader that sees the rot, as all readers of a server do.
    pub(crate) fn exposed<T>(&self, read: impl FnOnce() -> T) -> T {
        self.files.exposed(read)
    }

    /// Runs a step of the member, which must not read any file.
    pub(crate) fn without_reads(&self, step: impl FnOnce()) {
        self.files.with_reads(|it| it.is_forbidden = true);
        step();
        self.files.with_reads(|it| it.is_forbidden = false);
    }

    /// Deletes unused files, and returns the damaged values that readers have found since the last call.
    pub(crate) fn tend(&mut self) -> Vec<Record> {
        let open = self.open_files();
        open.store.remove_unused();
        std::mem::take(&mut open.reported.lock().expect("a panic ends the run"))
    }

    /// Damages the value of a record of `view` in its file. Returns whether a file has it.
    pub(crate) fn rot(&mut self, view: &View, record: &Record) -> bool {
        let Some(location) = view.files().table.get(record.position()) else {
            return false;
        };
        let path = view.files().value_files[location.file as usize]
            .file
            .to_string();
        let inode = self.inode_of(&path);
        let offset = u64::from(location.offset) + self.rng.between(1, location.len.into()) - 1;
        self.files.with_reads(|it| it.rot.insert((inode, offset)));
        true
    }

    /// Has the scrub find damage at the end of one file of `view`. Returns whether there is a file.
    pub(crate) fn break_file(&mut self, view: &View) -> bool {
        let values = view
            .files()
            .value_files
            .iter()
            .map(|(_, it)| (it.id, &it.file));
        let all = Vec::from_iter(
            values.chain(view.files().index_files.iter().map(|it| (it.id, &it.file))),
        );
        let Some((id, file)) = all.get(self.rng.index(all.len().max(1))) else {
            return false;
        };
        let place = (self.inode_of(&file.to_string()), id.bytes - 1);
        self.files.with_reads(|it| it.rot.insert(place));
        let broken = self.exposed(|| view.files().verify());
        assert!(
            broken.len() == 1 && file.is_broken(),
            "exactly {file} is broken: {broken:?}"
        );
        // Otherwise a crash before the next checkpoint would leave a member that cannot start.
        self.files.with_reads(|it| it.rot.remove(&place))
    }

    fn inode_of(&self, path: &str) -> u64 {
        self.files
            .with_cache(|it| it.node(path.as_ref())?.inode())
            .expect("no file is deleted under a view")
    }

    /// Undoes all rot, as an operator does who puts back intact copies of the files.
    pub(crate) fn undo_rot(&self) {
        self.files.with_reads(|it| it.rot.clear());
    }

    /// The total length of all index files and value files.
    pub(crate) fn store_bytes(&self) -> u64 {
        let files = ["index", "values"]
            .into_iter()
            .flat_map(|it| self.files_in(&Path::new(DATA_DIR).join(SNAP_DIR), it));
        files
            .map(|(_, inode)| self.contents(inode).len() as u64)
            .sum()
    }
}
