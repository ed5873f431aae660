//! Models files and directory entries twice: as a process sees them in the page cache, and as they are on disk.
//!
//! The model promises more than POSIX in two places. A successful fsync of a directory makes up for an earlier failed
//! one, and a page whose fsync failed stays in the cache until the power fails.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf, is_separator};
use std::sync::Arc;

use crate::runner::rng::Rng;

/// Sector writes are atomic, except for one at a power loss.
const SECTOR_BYTES: usize = 512;

/// A file system. Clones share the files that neither has changed.
#[derive(Clone, Default)]
pub(super) struct PageCache {
    inodes: BTreeMap<u64, Arc<Inode>>,
    names: Names,
    durable_names: Names,
    /// What the next sync of its directory makes durable, in order.
    unsynced_names: Vec<NameChange>,
}

/// Directory entries, keyed by the bytes of their paths, which compare many times faster than path components. Each
/// path must therefore always be written the same way.
type Names = BTreeMap<OsString, Node>;

/// What a directory entry refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    Dir,
    File(u64),
}

/// One file operation. A process can die between any two.
#[derive(Debug, Clone)]
pub(super) enum Operation {
    Name(NameChange),
    Truncate(u64),
    Write(u64, usize, Vec<u8>),
    Sync(u64),
    SyncDir(PathBuf),
}

/// The creation, removal or renaming of a directory entry. A rename stays within one directory.
#[derive(Debug, Clone)]
pub(super) struct NameChange {
    pub(super) node: Node,
    pub(super) from: Option<PathBuf>,
    pub(super) to: Option<PathBuf>,
}

#[derive(Clone, Default)]
struct Inode {
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// The numbers of the sectors that the next sync writes.
    dirty: Vec<Range<usize>>,
    is_truncated: bool,
}

impl PageCache {
    pub(super) fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Name(change) => {
                if let Node::File(inode) = change.node {
                    self.inodes.entry(inode).or_default();
                }
                change.apply(&mut self.names);
                self.unsynced_names.push(change.clone());
            }
            Operation::Truncate(inode) => {
                let inode = self.inode_mut(*inode);
                inode.cached.clear();
                inode.dirty.clear();
                inode.is_truncated = true;
            }
            Operation::Write(inode, offset, bytes) => self.write(*inode, *offset, bytes),
            Operation::Sync(inode) => self.inode_mut(*inode).sync(),
            Operation::SyncDir(dir) => self.sync_names(|change| change.dir() == Some(dir)),
        }
    }

    pub(super) fn write(&mut self, inode: u64, offset: usize, bytes: &[u8]) {
        let (inode, end) = (self.inode_mut(inode), offset + bytes.len());
        if inode.cached.len() < end {
            inode.cached.resize(end, 0);
        }
        inode.cached[offset..end].copy_from_slice(bytes);
        inode
            .dirty
            .push(offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES));
    }

    /// Fails an fsync. As in Linux, the unwritten data remains readable, but no later fsync writes it.
    pub(super) fn fail_sync(&mut self, inode: u64, rng: &mut Rng) {
        self.inode_mut(inode).write_some(rng);
    }

    /// Simulates a power loss, which keeps a random subset of the unsynced directory entries and sectors.
    pub(super) fn lose_power(&mut self, rng: &mut Rng) {
        let kept_permille = [0, 500, 1000][rng.index(3)];
        self.unsynced_names.retain(|_| rng.permille(kept_permille));
        self.sync_names(|_| true);
        // A directory comes before what is in it.
        self.names.clear();
        for (path, node) in &self.durable_names {
            if Path::new(path)
                .parent()
                .and_then(|dir| self.node(dir))
                .is_some()
            {
                self.names.insert(path.clone(), *node);
            }
        }
        self.durable_names = self.names.clone();
        self.free_inodes();
        for inode in self.inodes.values_mut() {
            if !inode.dirty.is_empty() || inode.is_truncated || inode.cached != inode.durable {
                let inode = Arc::make_mut(inode);
                inode.write_some(rng);
                inode.cached.clone_from(&inode.durable);
            }
        }
    }

    /// Changes a file directly, both in the cache and on disk.
    pub(super) fn damage(&mut self, inode: u64, change: impl Fn(&mut Vec<u8>)) {
        let inode = self.inode_mut(inode);
        change(&mut inode.cached);
        change(&mut inode.durable);
    }

    /// Makes everything durable, as the kernel's writeback eventually does.
    pub(super) fn write_back(&mut self) {
        self.sync_names(|_| true);
        for inode in self.inodes.values_mut().map(Arc::make_mut) {
            inode.sync();
            inode.cached.clone_from(&inode.durable);
        }
    }

    pub(super) fn node(&self, path: &Path) -> Option<Node> {
        let named = self.names.get(path.as_os_str()).copied();
        named.or_else(|| path.parent().is_none().then_some(Node::Dir))
    }

    /// The entries of a directory, sorted by name.
    pub(super) fn children(&self, dir: &Path) -> Vec<(PathBuf, Node)> {
        let start = dir.join("").into_os_string().into_encoded_bytes();
        let inside = self.names.iter().filter(|(path, _)| {
            let name = path.as_encoded_bytes().strip_prefix(start.as_slice());
            name.is_some_and(|name| !name.iter().any(|it| is_separator(char::from(*it))))
        });
        inside.map(|(path, node)| (path.into(), *node)).collect()
    }

    pub(super) fn contents(&self, inode: u64) -> &[u8] {
        &self.inodes[&inode].cached
    }

    /// The contents of a file as they are now, which later changes do not affect.
    pub(super) fn freeze(&self, inode: u64) -> Frozen {
        Frozen(Arc::clone(&self.inodes[&inode]))
    }

    fn inode_mut(&mut self, inode: u64) -> &mut Inode {
        let inode = self.inodes.get_mut(&inode);
        Arc::make_mut(inode.expect("nobody writes to a removed file"))
    }

    fn sync_names(&mut self, is_synced: impl Fn(&NameChange) -> bool) {
        for change in self.unsynced_names.extract_if(.., |it| is_synced(it)) {
            change.apply(&mut self.durable_names);
        }
        self.free_inodes();
    }

    fn free_inodes(&mut self) {
        let unsynced = self.unsynced_names.iter().map(|it| &it.node);
        let nodes = self.names.values().chain(self.durable_names.values());
        let named: BTreeSet<u64> = nodes.chain(unsynced).filter_map(|it| it.inode()).collect();
        self.inodes.retain(|inode, _| named.contains(inode));
    }
}

/// See [`PageCache::freeze`].
pub(super) struct Frozen(Arc<Inode>);

impl Frozen {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.0.cached
    }
}

impl Node {
    pub(super) fn inode(self) -> Option<u64> {
        match self {
            Node::Dir => None,
            Node::File(inode) => Some(inode),
        }
    }
}

impl NameChange {
    fn dir(&self) -> Option<&Path> {
        self.from.as_ref().or(self.to.as_ref())?.parent()
    }

    /// An earlier change may be lost. A file still has one name at most.
    fn apply(&self, names: &mut Names) {
        if self.node != Node::Dir {
            names.retain(|_, node| *node != self.node);
        }
        names.extend(self.to.clone().map(|to| (to.into(), self.node)));
    }
}

impl Inode {
    fn sync(&mut self) {
        if std::mem::take(&mut self.is_truncated) {
            self.durable.clear();
        }
        self.durable.resize(self.cached.len(), 0);
        while let Some(sectors) = self.dirty.pop() {
            self.copy(sectors.start * SECTOR_BYTES..sectors.end * SECTOR_BYTES);
        }
    }

    /// Writes no dirty sector, all, the first ones or any, and tears one of them. Afterwards none is dirty.
    fn write_some(&mut self, rng: &mut Rng) {
        let sectors: BTreeSet<usize> = self.dirty.drain(..).flatten().collect();
        let mode = rng.index(4);
        if mode == 0 {
            return;
        }
        if std::mem::take(&mut self.is_truncated) {
            self.durable.clear();
        }
        // The length may be durable without the contents.
        if rng.permille(500) && self.durable.len() < self.cached.len() {
            self.durable.resize(self.cached.len(), 0);
        }
        let (first, torn) = (rng.index(sectors.len() + 1), rng.index(sectors.len() + 1));
        for (place, sector) in sectors.into_iter().enumerate() {
            let bytes = match mode {
                1 => SECTOR_BYTES,
                2 if place >= first => continue,
                3 if rng.permille(500) => continue,
                _ if place == torn => rng.index(SECTOR_BYTES),
                _ => SECTOR_BYTES,
            };
            self.copy(sector * SECTOR_BYTES..sector * SECTOR_BYTES + bytes);
        }
    }

    fn copy(&mut self, bytes: Range<usize>) {
        let bytes = bytes.start..bytes.end.min(self.cached.len());
        if self.durable.len() < bytes.end {
            self.durable.resize(bytes.end, 0);
        }
        self.durable[bytes.clone()].copy_from_slice(&self.cached[bytes]);
    }
}
