//! Lets a data directory change its owner: stores the id of the next one, and moves the files of the last one aside.

use std::io;
use std::path::Path;

use super::layout::{self, IDENTITY, VERSION};
use super::{
    BACKUP_BOOKMARK, DataDir, DataDirError, MEMBER_DIR, SNAP_DIR, WAL_DIR, exists, failed,
    make_dir, read_owner,
};
use crate::files::{Files, RealFiles, read_whole, write_atomically};
use crate::peer_directories;

const JOINING: &str = "joining";
/// The name of the identity while the other files are being moved.
const RETIRED_IDENTITY: &str = "identity.replaced";

impl DataDir {
    /// Whether a process has used the directory, but no member is left in it: the process has waited for its cluster in
    /// vain, or the folder `member` was deleted.
    pub fn is_vacant(root: &Path) -> bool {
        let is_empty = |dir| match root.join(dir).read_dir() {
            Ok(mut files) => files.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let is_replacing = root.join(MEMBER_DIR).join(RETIRED_IDENTITY).exists();
        root.join("LOCK").exists()
            && is_empty(WAL_DIR)
            && is_empty(SNAP_DIR)
            && !is_replacing
            && matches!(read_owner(&RealFiles, root), Ok(None))
    }
}

impl<F: Files> DataDir<F> {
    /// The member id under which the process with this name asks to join. It is random, and survives a restart.
    pub fn joining_id(&self, name: &str) -> Result<u64, DataDirError> {
        let path = self.root.join(JOINING);
        let stored = match read_whole(&*self.files, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|error| failed("read", &path, error))?,
        };
        // The name tells copies of one empty volume apart.
        let parse =
            |text: &str| u64::from_str_radix(text.strip_suffix(name)?.strip_suffix(' ')?, 16).ok();
        let is_unused = |id: &u64| self.identity().is_none_or(|it| it.member_id != *id);
        let id = parse(&String::from_utf8_lossy(&stored))
            .filter(is_unused)
            .unwrap_or_else(|| self.files.nonce());
        write_atomically(&*self.files, &path, format!("{id:x} {name}").as_bytes())
            .map_err(|error| failed("write", &path, error))?;
        Ok(id)
    }

    /// Durably forgets that id. Call it before the member votes, so that the id is never used with other data.
    pub fn forget_joining_id(&self) -> Result<(), DataDirError> {
        let path = self.root.join(JOINING);
        if exists(&*self.files, &path)? {
            self.files
                .remove(&path)
                .map_err(|error| failed("remove", &path, error))?;
        }
        self.sync_dir(&self.root)
    }

    /// Moves the files of the owner into a folder `replaced-…`, and leaves a directory without an owner. A separate WAL
    /// directory gets such a folder of its own. Call it only after the owner's removal has committed.
    pub fn move_aside(&mut self) -> Result<(), DataDirError> {
        if self.identity.take().is_some() {
            let member = self.member_dir();
            self.rename(&member.join(IDENTITY), &member.join(RETIRED_IDENTITY))?;
        }
        self.finish_moving_aside()
    }

    /// Completes a [`DataDir::move_aside`] that a crash has interrupted, if there is one.
    pub fn finish_moving_aside(&self) -> Result<(), DataDirError> {
        let (files, member) = (&*self.files, self.member_dir());
        let retired = member.join(RETIRED_IDENTITY);
        if self.identity.is_some() || !exists(files, &retired)? {
            return Ok(());
        }
        self.sync_dir(&member)?;
        let number = self.first_incomplete_folder()?;
        let aside = self.root.join(format!("replaced-{number}"));
        let member_aside = aside.join(MEMBER_DIR);
        let wal_aside = match &self.wal {
            Some(wal) => {
                // This directory may outlive the other one, and with it the numbers.
                let identity =
                    read_whole(files, &retired).map_err(|error| failed("read", &retired, error))?;
                wal.path.join(format!(
                    "replaced-{number}-{:08x}",
                    crc32c::crc32c(&identity)
                ))
            }
            None => aside.join(WAL_DIR),
        };
        for dir in [&aside, &member_aside, &aside.join(SNAP_DIR), &wal_aside] {
            make_dir(files, dir)?;
            self.sync_dir(dir.parent().expect("it was joined to one"))?;
        }
        self.move_files(&self.snap_dir(), &aside.join(SNAP_DIR), |_| true)?;
        self.move_files(&self.wal_dir(), &wal_aside, |it| {
            it.ends_with(peer_directories::FILE_NAME)
                || it.ends_with(BACKUP_BOOKMARK)
                || it.extension() == Some("wal".as_ref())
        })?;
        let version = member_aside.join(VERSION);
        read_whole(files, &member.join(VERSION))
            .and_then(|text| write_atomically(files, &version, &text))
            .map_err(|error| failed("write", &version, error))?;
        self.rename(&retired, &member_aside.join(IDENTITY))?;
        self.sync_dir(&member_aside)?;
        tracing::warn!(folder = %aside.display(), wal = %wal_aside.display(), "moved the files of the former member aside; delete them when you no longer need them");
        self.sync_dir(&member)
    }

    /// The number of the first folder `replaced-…` without an identity, which is moved last.
    fn first_incomplete_folder(&self) -> Result<u64, DataDirError> {
        let mut number = 1;
        loop {
            let has = |name| {
                exists(
                    &*self.files,
                    &self.root.join(format!("replaced-{number}/{name}")),
                )
            };
            // The folders of releases before 0.4 stay if an operator replaces only `member`, and must not be overwritten.
            if !has("member/identity")? && !has("identity")? {
                return Ok(number);
            }
            number += 1;
        }
    }

    fn move_files(
        &self,
        from: &Path,
        to: &Path,
        is_moved: impl Fn(&Path) -> bool,
    ) -> Result<(), DataDirError> {
        for path in self
            .files
            .list(from)
            .map_err(|error| failed("list", from, error))?
        {
            if let Some(name) = path.file_name().filter(|_| is_moved(&path)) {
                self.rename(&path, &to.join(name))?;
            }
        }
        self.sync_dir(to)?;
        self.sync_dir(from)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DataDirError> {
        self.files
            .rename(from, to)
            .map_err(|error| failed("move", from, error))
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DataDirError> {
        layout::sync_dir(&*self.files, dir)
    }
}
