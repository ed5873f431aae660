//! The simulated file system as the server's code sees it. Operations can fail, and the process can die between any two
//! of them.

use std::collections::BTreeSet;
use std::io::{self, Cursor, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::{Mutex, MutexGuard};

use metastore_core::mvcc::Wait;
use metastore_disk::files::ReadAt;
use metastore_disk::files::{Files, Lock, Metadata};

use super::page_cache::Frozen;
use super::page_cache::{NameChange, Node, Operation, PageCache};
use crate::faults::schedule::DiskError;
use crate::runner::rng::Rng;

/// The files of one node. The lock is there only because the server shares its files between threads.
pub(crate) struct SimulatedFiles(Arc<Mutex<State>>);

struct State {
    cache: PageCache,
    rng: Rng,
    /// The operations of work that is to be interrupted.
    journal: Option<Vec<Operation>>,
    /// The error that is to come, and the chance of each operation to have it, in permille.
    error: Option<(DiskError, u64)>,
    reads: Reads,
}

/// What happens to reads at an offset, which are those of values and of old entries.
#[derive(Default)]
pub(super) struct Reads {
    /// The inodes and offsets of rotten bytes. One in four fails the read, and the others have a bit flipped.
    pub(super) rot: BTreeSet<(u64, u64)>,
    /// Whether reads see the rot. Those of the checkers do not, so that they can compare every view with the model.
    pub(super) is_exposed: bool,
    /// Set while the member handles an input, when nothing may read.
    pub(super) is_forbidden: bool,
    /// The number of processes that have ended. Checkers may keep the views of those.
    pub(super) ended_processes: u64,
}

struct Reader {
    files: SimulatedFiles,
    path: PathBuf,
    inode: u64,
    contents: Frozen,
    process: u64,
}

impl ReadAt for Reader {
    fn fill(&self, bytes: &mut [u8], offset: u64, _: Wait) -> io::Result<()> {
        let mut state = self.files.state();
        assert!(!state.reads.is_forbidden, "a member reads no file");
        let exists =
            state.reads.ended_processes != self.process || state.cache.node(&self.path).is_some();
        assert!(
            exists,
            "no file is deleted under a view: {}",
            self.path.display()
        );
        state.draw_error(&[DiskError::Io])?;
        let small = |number| usize::try_from(number).expect("files are small");
        let end = offset + bytes.len() as u64;
        bytes.copy_from_slice(
            self.contents
                .bytes()
                .get(small(offset)..small(end))
                .ok_or(ErrorKind::UnexpectedEof)?,
        );
        for (_, at) in state
            .reads
            .rot
            .range((self.inode, offset)..(self.inode, end))
            .filter(|_| state.reads.is_exposed)
        {
            if at % 4 == 0 {
                return Err(io::Error::other("input/output error"));
            }
            bytes[small(at - offset)] ^= 1 << (at % 8);
        }
        Ok(())
    }
}

impl SimulatedFiles {
    pub(super) fn new(cache: PageCache, rng: Rng) -> Self {
        Self(Arc::new(Mutex::new(State {
            cache,
            rng,
            journal: None,
            error: None,
            reads: Reads::default(),
        })))
    }

    pub(super) fn with_reads<T>(&self, work: impl FnOnce(&mut Reads) -> T) -> T {
        work(&mut self.state().reads)
    }

    /// Runs the server's code, which sees the rot.
    pub(super) fn exposed<T>(&self, work: impl FnOnce() -> T) -> T {
        self.state().reads.is_exposed = true;
        let result = work();
        self.state().reads.is_exposed = false;
        result
    }

    pub(super) fn with_cache<T>(&self, work: impl FnOnce(&mut PageCache) -> T) -> T {
        work(&mut self.state().cache)
    }

    /// Runs `work`, then undoes its file operations from a random one onwards. Half of the time the cut is at an fsync,
    /// because fsyncs take longest. Returns the result of `work`, the number of operations kept, and the total number.
    pub(super) fn interrupt<T>(&self, work: impl FnOnce() -> T) -> (T, usize, usize) {
        let before = self.state().cache.clone();
        self.state().journal = Some(Vec::new());
        let result = work();
        let state = &mut *self.state();
        let journal = state.journal.take().expect("it was begun");
        let is_sync =
            |at: &usize| matches!(journal[*at], Operation::Sync(_) | Operation::SyncDir(_));
        let syncs: Vec<usize> = (0..journal.len()).filter(is_sync).collect();
        let done = match !syncs.is_empty() && state.rng.permille(500) {
            true => syncs[state.rng.index(syncs.len())],
            false => state.rng.index(journal.len() + 1),
        };
        state.cache = before;
        journal[..done].iter().for_each(|it| state.cache.apply(it));
        (result, done, journal.len())
    }

    /// Runs `work`, letting at most one of its file operations fail with `error`. Each has a chance of `permille` in
    /// 1,000. Returns the result of `work` and whether an operation failed.
    pub(super) fn fail<T>(
        &self,
        error: DiskError,
        permille: u64,
        work: impl FnOnce() -> T,
    ) -> (T, bool) {
        self.state().error = Some((error, permille));
        let result = work();
        (result, self.state().error.take().is_none())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a panic ends the run")
    }
}

impl State {
    fn perform(&mut self, operation: Operation) {
        self.cache.apply(&operation);
        if let Some(journal) = &mut self.journal {
            journal.push(operation);
        }
    }

    fn name(&mut self, node: Node, from: Option<&Path>, to: Option<&Path>) -> io::Result<()> {
        if let Some(dir) = to.and_then(Path::parent) {
            self.node(dir)?;
        }
        let (from, to) = (from.map(Path::to_owned), to.map(Path::to_owned));
        self.perform(Operation::Name(NameChange { node, from, to }));
        Ok(())
    }

    fn node(&self, path: &Path) -> io::Result<Node> {
        self.cache.node(path).ok_or(ErrorKind::NotFound.into())
    }

    fn inode(&self, path: &Path) -> io::Result<u64> {
        self.node(path)?
            .inode()
            .ok_or(ErrorKind::IsADirectory.into())
    }

    /// Fails if one of these errors is to come now.
    fn draw_error(&mut self, possible: &[DiskError]) -> io::Result<()> {
        let rng = &mut self.rng;
        let comes = |it: &mut (DiskError, u64)| possible.contains(&it.0) && rng.permille(it.1);
        match self.error.take_if(comes) {
            None => Ok(()),
            Some((DiskError::Full, _)) => Err(ErrorKind::StorageFull.into()),
            Some(_) => Err(io::Error::other("input/output error")),
        }
    }
}

/// What follows the readable part of a file: its end, or an error.
struct End(Option<io::Error>);

impl Read for End {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), Err)
    }
}

impl Files for SimulatedFiles {
    type File = u64;

    fn open(&self, path: &Path, create: bool) -> io::Result<u64> {
        let mut state = self.state();
        state.draw_error(&[DiskError::Io])?;
        match state.inode(path) {
            Ok(inode) if create => state.perform(Operation::Truncate(inode)),
            Err(_) if create => {
                let inode = state.rng.next_u64();
                state.name(Node::File(inode), None, Some(path))?;
            }
            _ => {}
        }
        state.inode(path)
    }

    fn write_at(&self, file: &u64, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.state();
        let offset = usize::try_from(offset).expect("files are small");
        let result = state.draw_error(&[DiskError::Io, DiskError::Full]);
        let bytes = match result {
            Ok(()) => bytes,
            Err(_) => &bytes[..state.rng.index(bytes.len().max(1))],
        };
        match state.journal {
            Some(_) => state.perform(Operation::Write(*file, offset, bytes.to_vec())),
            None => state.cache.write(*file, offset, bytes),
        }
        result
    }

    fn sync(&self, file: &u64) -> io::Result<()> {
        let state = &mut *self.state();
        let result = state.draw_error(&[DiskError::Sync]);
        match result {
            Ok(()) => state.perform(Operation::Sync(*file)),
            Err(_) => state.cache.fail_sync(*file, &mut state.rng),
        }
        result
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_eq!(from.parent(), to.parent(), "a file stays in its directory");
        let mut state = self.state();
        state.draw_error(&[DiskError::Io])?;
        let node = state.node(from)?;
        state.name(node, Some(from), Some(to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        let inode = state.inode(path)?;
        state.draw_error(&[DiskError::Io])?;
        state.name(Node::File(inode), Some(path), None)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.node(dir)?;
        state.draw_error(&[DiskError::Sync])?;
        state.perform(Operation::SyncDir(dir.to_owned()));
        Ok(())
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if self.state().node(dir).is_ok() {
            return Ok(());
        }
        self.create_dir(dir.parent().expect("the root exists"))?;
        self.state().draw_error(&[DiskError::Io, DiskError::Full])?;
        self.state().name(Node::Dir, None, Some(dir))
    }

    /// A node has one process at a time.
    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        self.state().draw_error(&[DiskError::Io])?;
        self.state().node(path.parent().unwrap_or(path))?;
        Ok(Some(Box::new(())))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut state = self.state();
        state.draw_error(&[DiskError::Io])?;
        state.node(dir)?;
        let mut children = state.cache.children(dir);
        // Inodes are random, so nothing can rely on this order.
        children.sort_by_key(|(_, node)| node.inode());
        Ok(children.into_iter().map(|(path, _)| path).collect())
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let mut state = self.state();
        state.draw_error(&[DiskError::Io])?;
        let inode = state.node(path)?.inode();
        Ok(Metadata {
            is_dir: inode.is_none(),
            bytes: inode.map_or(0, |it| state.cache.contents(it).len() as u64),
            device: 1,
        })
    }

    fn read(&self, path: &Path) -> io::Result<Box<dyn Read>> {
        let mut state = self.state();
        state.draw_error(&[DiskError::Io])?;
        let mut bytes = state.cache.contents(state.inode(path)?).to_vec();
        let error = state.draw_error(&[DiskError::Io]).err();
        if error.is_some() {
            bytes.truncate(state.rng.index(bytes.len() + 1));
        }
        Ok(Box::new(Cursor::new(bytes).chain(End(error))))
    }

    fn open_reader(&self, path: &Path) -> io::Result<Box<dyn ReadAt>> {
        let mut state = self.state();
        state.draw_error(&[DiskError::Io])?;
        let (inode, process) = (state.inode(path)?, state.reads.ended_processes);
        Ok(Box::new(Reader {
            files: Self(Arc::clone(&self.0)),
            path: path.to_owned(),
            inode,
            contents: state.cache.freeze(inode),
            process,
        }))
    }

    fn nonce(&self) -> u64 {
        self.state().rng.next_u64()
    }
}
