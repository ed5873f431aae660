//! A file system for crash tests. Every operation is performed on the real file system and recorded in a journal, from
//! which a test can derive the states that a crash could leave on disk. A test can also make an operation fail.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use super::{Files, RealFiles};

/// The real files with a journal.
#[derive(Default)]
pub struct FaultyFiles {
    state: Mutex<JournalState>,
}

/// An open file, with a number that identifies it across renames.
pub struct FaultyFile {
    file: std::fs::File,
    id: usize,
}

/// How an operation fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The next fsync of a file fails, as on a broken disk.
    FailSync,
    /// The next write stops partway, as on a full disk.
    NoSpace {
        /// The bytes that are written.
        written: usize,
    },
    /// The next fsync of a directory fails.
    FailSyncDir,
}

#[derive(Default)]
struct JournalState {
    ops: Vec<Op>,
    names: BTreeMap<PathBuf, usize>,
    ids: usize,
    fault: Option<Fault>,
    /// Operations after the fault. A WAL that has stopped only removes files.
    after_fault: Option<usize>,
}

enum Op {
    Create {
        id: usize,
        path: PathBuf,
    },
    Write {
        id: usize,
        offset: u64,
        bytes: Vec<u8>,
    },
    Sync {
        id: usize,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
    SyncDir {
        path: PathBuf,
    },
}

#[derive(Default)]
struct DiskImage {
    contents: BTreeMap<usize, Vec<u8>>,
    pending: BTreeMap<usize, Vec<(u64, Vec<u8>)>>,
    names: BTreeMap<PathBuf, usize>,
    pending_names: Vec<NameChange>,
}

#[derive(Clone)]
enum NameChange {
    Create(PathBuf, usize),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

impl FaultyFiles {
    /// The number of operations so far.
    pub fn ops(&self) -> usize {
        self.state().ops.len()
    }

    /// The directories that were synced, in order.
    pub fn synced_dirs(&self) -> Vec<PathBuf> {
        let state = self.state();
        let synced = state.ops.iter().filter_map(|op| match op {
            Op::SyncDir { path } => Some(path.clone()),
            _ => None,
        });
        synced.collect()
    }

    /// The files that were synced, in order, with their present names.
    pub fn synced_files(&self) -> Vec<PathBuf> {
        let state = self.state();
        let name = |synced| state.names.iter().find(|(_, id)| **id == synced);
        let synced = state.ops.iter().filter_map(|op| match op {
            Op::Sync { id } => Some(name(*id)?.0.clone()),
            _ => None,
        });
        synced.collect()
    }

    /// Makes the next operation of this kind fail.
    pub fn inject(&self, fault: Fault) {
        self.state().fault = Some(fault);
    }

    /// The number of writes and fsyncs attempted after the fault, or `None` if the fault has not happened yet.
    pub fn tried_after_fault(&self) -> Option<usize> {
        self.state().after_fault
    }

    /// Writes into the empty directory `into` a state that a crash after the first `prefix` operations could leave. It
    /// contains everything that was fsynced, a random subset of the other sectors, and the directory changes up to a
    /// random point after the last fsync of the directory. `draw(n)` must return a random number below `n`.
    pub fn draw_crash(&self, prefix: usize, into: &Path, mut draw: impl FnMut(usize) -> usize) {
        let state = self.state();
        let mut image = DiskImage::default();
        for op in &state.ops[..prefix] {
            image.take(op);
        }
        let named = draw(image.pending_names.len() + 1);
        for change in image.pending_names.drain(..).take(named) {
            rename_in(&mut image.names, change);
        }
        for (path, id) in &image.names {
            let mut contents = image.contents.remove(id).unwrap_or_default();
            for (offset, bytes) in image.pending.remove(id).unwrap_or_default() {
                let mode = draw(3);
                let end = offset + bytes.len() as u64;
                let mut at = offset;
                while at < end {
                    let sector_end = (at / SECTOR_BYTES + 1) * SECTOR_BYTES;
                    let stop = sector_end.min(end);
                    // Nothing of the write, all of it, or random sectors.
                    if mode == 1 || (mode == 2 && draw(2) == 1) {
                        put(
                            &mut contents,
                            at,
                            &bytes[index(at - offset)..index(stop - offset)],
                        );
                    }
                    at = stop;
                }
            }
            std::fs::write(into.join(path.file_name().unwrap()), contents).unwrap();
        }
    }

    fn state(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock().unwrap()
    }

    fn count_after_fault(&self) {
        if let Some(count) = &mut self.state().after_fault {
            *count += 1;
        }
    }
}

impl DiskImage {
    fn take(&mut self, op: &Op) {
        match op {
            Op::Create { id, path } => self
                .pending_names
                .push(NameChange::Create(path.clone(), *id)),
            Op::Write { id, offset, bytes } => {
                self.pending
                    .entry(*id)
                    .or_default()
                    .push((*offset, bytes.clone()));
            }
            Op::Sync { id } => {
                let contents = self.contents.entry(*id).or_default();
                for (offset, bytes) in self.pending.remove(id).unwrap_or_default() {
                    put(contents, offset, &bytes);
                }
            }
            Op::Rename { from, to } => {
                self.pending_names
                    .push(NameChange::Rename(from.clone(), to.clone()));
            }
            Op::Remove { path } => self.pending_names.push(NameChange::Remove(path.clone())),
            Op::SyncDir { .. } => {
                for change in self.pending_names.drain(..) {
                    rename_in(&mut self.names, change);
                }
            }
        }
    }
}

impl Files for FaultyFiles {
    type File = FaultyFile;

    fn open(&self, path: &Path, create: bool) -> io::Result<FaultyFile> {
        let file = RealFiles.open(path, create)?;
        let mut state = self.state();
        let is_known = state.names.contains_key(path);
        if create || !is_known {
            state.ids += 1;
            let id = state.ids;
            state.names.insert(path.to_owned(), id);
            // A file from before the journal is in no state that it yields.
            if create {
                state.ops.push(Op::Create {
                    id,
                    path: path.to_owned(),
                });
            }
        }
        Ok(FaultyFile {
            file,
            id: state.names[path],
        })
    }

    fn write_at(&self, file: &FaultyFile, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.count_after_fault();
        let mut state = self.state();
        let written = match state.fault {
            Some(Fault::NoSpace { written }) => written.min(bytes.len()),
            _ => bytes.len(),
        };
        RealFiles.write_at(&file.file, &bytes[..written], offset)?;
        state.ops.push(Op::Write {
            id: file.id,
            offset,
            bytes: bytes[..written].to_vec(),
        });
        if let Some(Fault::NoSpace { .. }) = state.fault {
            state.fault = None;
            state.after_fault = Some(0);
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn sync(&self, file: &FaultyFile) -> io::Result<()> {
        self.count_after_fault();
        let mut state = self.state();
        if state.fault == Some(Fault::FailSync) {
            state.fault = None;
            state.after_fault = Some(0);
            return Err(io::Error::other("the disk has failed"));
        }
        state.ops.push(Op::Sync { id: file.id });
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealFiles.rename(from, to)?;
        let mut state = self.state();
        let id = state.names.remove(from).unwrap();
        state.names.insert(to.to_owned(), id);
        state.ops.push(Op::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
        });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealFiles.remove(path)?;
        let mut state = self.state();
        state.names.remove(path);
        state.ops.push(Op::Remove {
            path: path.to_owned(),
        });
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        if state.fault == Some(Fault::FailSyncDir) {
            state.fault = None;
            state.after_fault = Some(0);
            return Err(io::Error::other("the disk has failed"));
        }
        state.ops.push(Op::SyncDir {
            path: path.to_owned(),
        });
        Ok(())
    }
}

fn rename_in(names: &mut BTreeMap<PathBuf, usize>, change: NameChange) {
    match change {
        NameChange::Create(path, id) => {
            names.insert(path, id);
        }
        NameChange::Rename(from, to) => {
            let id = names.remove(&from).unwrap();
            names.insert(to, id);
        }
        NameChange::Remove(path) => {
            names.remove(&path).unwrap();
        }
    }
}

fn put(contents: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let (start, end) = (index(offset), index(offset) + bytes.len());
    if contents.len() < end {
        contents.resize(end, 0);
    }
    contents[start..end].copy_from_slice(bytes);
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap()
}

const SECTOR_BYTES: u64 = 512;
