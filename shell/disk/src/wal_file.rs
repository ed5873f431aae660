//! The write-ahead log (WAL). Records are written in batches to segment files that were zero-filled in advance, so each
//! batch costs one write and one fdatasync.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metastore_core::storage::wal::{
    Encoder, Record, Replay, Replayed, SEGMENT_END_BYTES, SegmentHeader, WalIdentity, segment_end,
};

pub use self::options::WalOptions;
use self::reopen::{interrupted_identity, reopen, sync_sealed, write_end};
use crate::files::Files;
use crate::segment_files::Filling;
use crate::segment_files::{
    Background, SPARE_NAME, SegmentFiles, SegmentWorker, Spare, ZEROS, remove_spare, segment_path,
};
use crate::wal_error::WalError;
use crate::wal_reader::{BatchIndex, WalReader};
pub use crate::wal_recovery::TornSegment;
use crate::wal_recovery::{SealedSegment, SegmentChain, read_chain, replay_chain};
use segment_head::SegmentHead;

mod options;
mod reopen;
mod segment_head;
#[cfg(test)]
mod tests;

/// The WAL of one member, open for writing.
///
/// `push` adds records, and `commit` writes them as one batch. After any error the WAL rejects all further writes,
/// because the state of the disk is unknown until the WAL is opened again.
///
/// *Invariant:* after every file operation, the files satisfy the rules for writers in `metastore_core::storage::wal`,
/// so the process may crash at any time.
pub struct Wal<F: Files> {
    files: Arc<F>,
    dir: PathBuf,
    identity: WalIdentity,
    options: WalOptions,
    segments: SegmentFiles<F>,
    /// Segments before the current one, ascending.
    sealed: VecDeque<SealedSegment>,
    current: CurrentSegment<F>,
    next_batch: u64,
    /// One more than the highest index of any entry that the WAL ever had.
    next_index: u64,
    batches: BatchIndex,
    encoder: Encoder,
    /// The state after all written batches, for the head of the next segment.
    head: SegmentHead,
    /// The changes of the records that are pushed but not written.
    pending: SegmentHead,
    observer: Option<Box<dyn Fn(WrittenBatch) + Send>>,
    /// The time of the latest write, and that of the first one that this process made to the current segment.
    now: Duration,
    segment_began: Option<Duration>,
    failed: bool,
}

/// A batch that has been written, as reported to the callback of [`Wal::observe`].
#[derive(Debug, Clone, Copy)]
pub struct WrittenBatch {
    /// The number of records.
    pub records: u32,
    /// The size in bytes, including framing and padding.
    pub bytes: usize,
    /// How long the write took.
    pub write: Duration,
    /// How long the fsync took; `None` if fsync is turned off.
    pub fsync: Option<Duration>,
}

/// The contents of a WAL that was just opened.
#[derive(Debug)]
pub struct WalContents {
    /// The entries and the raft state.
    pub replayed: Replayed,
    /// The torn write that was truncated from the end, if any.
    pub torn: Option<TornSegment>,
}

struct CurrentSegment<F: Files> {
    file: F::File,
    path: PathBuf,
    header: SegmentHeader,
    /// Where the next batch goes.
    end: u64,
    /// Where the second batch begins.
    body: u64,
    /// The length of the file that is durably filled with zeros or batches.
    prepared: u64,
    /// A batch that would end after this offset starts the next segment, as soon as there is one.
    full_at: u64,
    /// The length of the file when the WAL was opened; 0 for a later segment. An earlier start may have cut off a torn
    /// tail, and failed to sync that. Then the zeros up to here are only in the page cache.
    reopened_bytes: u64,
    /// The offset from which the file is known to be sparse, unless batches have reached beyond it.
    sparse_from: Option<u64>,
    /// The number of small batches since the last large one.
    small_batches: u64,
    last_index: Option<u64>,
}

/// The empty segment that an interrupted creation has left, if any. Any other WAL is an error.
pub(crate) fn interrupted_segment(
    files: &impl Files,
    dir: &Path,
    identity: WalIdentity,
) -> Result<Option<PathBuf>, WalError> {
    match read_chain(files, dir, interrupted_identity(files, dir, identity), None) {
        Ok(None) => Ok(None),
        Ok(Some(chain)) if chain.replayed == Replayed::default() && chain.sealed.is_empty() => {
            Ok(Some(chain.last.path))
        }
        Err(error @ WalError::Io { .. }) => Err(error),
        Ok(Some(_)) | Err(_) => Err(WalError::AlreadyThere {
            dir: dir.to_owned(),
        }),
    }
}

impl<F: Files> Wal<F> {
    /// Creates the WAL of a new member in an empty directory. An empty WAL left by an interrupted creation is replaced.
    pub fn create(
        files: Arc<F>,
        dir: &Path,
        identity: WalIdentity,
        options: WalOptions,
    ) -> Result<Wal<F>, WalError> {
        if let Some(path) = interrupted_segment(&*files, dir, identity)? {
            files.remove(&path).map_err(WalError::io("remove", &path))?;
        }
        remove_spare(&*files, dir).map_err(WalError::io("clear", dir))?;
        let segments = SegmentFiles::new(Arc::clone(&files), dir.to_owned(), options);
        let spare = segments
            .prepare_now()
            .map_err(WalError::io("prepare a segment in", dir))?;
        let header = SegmentHeader {
            identity,
            segment: 1,
            first_batch: 1,
            nonce: files.nonce(),
        };
        let head = SegmentHead::default().encode(0);
        let current = name_segment(&*files, dir, spare, header, head, options.sync)?;
        Ok(Wal {
            files,
            dir: dir.to_owned(),
            identity,
            options,
            segments,
            sealed: VecDeque::new(),
            current,
            next_batch: 2,
            next_index: 0,
            batches: BatchIndex::default(),
            encoder: Encoder::new(),
            head: SegmentHead::default(),
            pending: SegmentHead::default(),
            observer: None,
            now: Duration::ZERO,
            segment_began: None,
            failed: false,
        })
    }

    /// Opens an existing WAL. `checkpoint` is the last index that the newest checkpoint covers; entries up to that
    /// index are not returned.
    ///
    /// # Errors
    /// Fails if the WAL is missing, damaged or inaccessible. A failed call changes nothing.
    pub fn open(
        files: Arc<F>,
        dir: &Path,
        identity: WalIdentity,
        checkpoint: Option<u64>,
        options: WalOptions,
    ) -> Result<(Wal<F>, WalContents), WalError> {
        let replay = Replay::new(checkpoint).within(options.replay_bytes_max);
        let chain =
            replay_chain(&*files, dir, identity, replay)?.ok_or_else(|| WalError::Missing {
                dir: dir.to_owned(),
            })?;
        let SegmentChain {
            replayed,
            sealed,
            unfinished,
            last,
            torn,
            next_index,
            batches,
        } = chain;
        remove_spare(&*files, dir).map_err(WalError::io("clear", dir))?;
        if options.sync {
            sync_sealed(&*files, dir, &sealed)?;
            // The last process may have ended after it renamed a segment, and before the new name was durable.
            files.sync_dir(dir).map_err(WalError::io("fsync", dir))?;
        }
        if let Some(end) = unfinished {
            write_end(&*files, dir, &end, options.sync)?;
        }
        let segments = SegmentFiles::new(Arc::clone(&files), dir.to_owned(), options);
        let next_batch = last.next_batch;
        let current = reopen(&*files, last, options)?;
        let head = SegmentHead {
            vote: replayed.vote.clone(),
            committed: replayed.committed.clone(),
            purged: replayed.purged.clone(),
            ..SegmentHead::default()
        };
        let mut wal = Wal {
            files,
            dir: dir.to_owned(),
            identity,
            options,
            segments,
            sealed: sealed.into(),
            current,
            next_batch,
            next_index,
            batches,
            encoder: Encoder::new(),
            head,
            pending: SegmentHead::default(),
            observer: None,
            now: Duration::ZERO,
            segment_began: None,
            failed: false,
        };
        // A start does not wait for a new segment.
        wal.push(Record::Opened)?;
        wal.write_to_current()?;
        Ok((wal, WalContents { replayed, torn }))
    }

    /// Adds a record to the batch.
    ///
    /// # Errors
    /// If the batch would be too large.
    pub fn push(&mut self, record: Record) -> Result<(), WalError> {
        self.check_alive()?;
        if self.encoder.push(record.borrowed()).is_err() {
            self.failed = true;
            return Err(WalError::TooLarge {
                bytes: record.encoded_len(),
            });
        }
        match record {
            Record::Entry { index, .. } => {
                self.pending.first_index =
                    Some(self.pending.first_index.map_or(index, |it| it.min(index)));
                self.pending.last_index = self.pending.last_index.max(Some(index))
            }
            Record::Vote(payload) => self.pending.vote = Some(payload),
            Record::Committed(payload) => self.pending.committed = Some(payload),
            Record::Purge { payload, index } => self.pending.purged = Some((index, payload)),
            Record::TruncateFrom { .. } | Record::Opened | Record::Closed => {}
            Record::SegmentBegin { .. } | Record::SegmentEnd { .. } => {
                unreachable!("only this file begins and ends segments")
            }
        }
        Ok(())
    }

    /// Sets the time of the following writes, from any fixed origin. It affects only the size of segments.
    pub(crate) fn set_time(&mut self, now: Duration) {
        self.now = now;
        self.segment_began.get_or_insert(now);
    }

    /// The size of the pending batch in bytes. An empty batch has 32.
    pub fn pending_bytes(&self) -> usize {
        self.encoder.sealed_len()
    }

    /// Writes the batch and makes it durable. Does nothing if the batch has no records.
    pub fn commit(&mut self) -> Result<(), WalError> {
        self.check_alive()?;
        if self.encoder.is_empty() {
            return Ok(());
        }
        // Cleared only at the end, because any error is final.
        self.failed = true;
        if self.needed_bytes() > self.current.full_at {
            self.rotate().or_else(|it| self.segments.tolerate(it))?;
        }
        self.write_to_current()?;
        self.failed = false;
        Ok(())
    }

    /// Removes the oldest segments that contain no entry after `index`, but never the current one. A durable checkpoint
    /// must cover the raft log up to `index`.
    pub fn drop_covered(&mut self, index: u64) {
        let mut paths = Vec::new();
        while let Some(oldest) = self.sealed.front()
            && oldest.last_index.is_none_or(|last| last <= index)
        {
            paths.push(segment_path(&self.dir, oldest.segment));
            self.batches.forget(oldest.segment);
            self.sealed.pop_front();
        }
        if !paths.is_empty() && !self.failed {
            self.segments.remove(paths);
        }
    }

    /// A reader for the durable entries, which stays valid while this WAL is written.
    pub fn reader(&self) -> WalReader<F> {
        WalReader {
            files: Arc::clone(&self.files),
            dir: self.dir.clone(),
            batches: self.batches.clone(),
        }
    }

    pub(crate) fn files(&self) -> &F {
        &self.files
    }

    /// The WAL directory, and the id of the data directory that it belongs to.
    pub(crate) fn location(&self) -> (&Path, u64) {
        (&self.dir, self.identity.directory_id())
    }

    /// Writes the pending records and closes the WAL.
    pub fn close(mut self) -> Result<(), WalError> {
        self.commit()?;
        self.push(Record::Closed)?;
        self.commit()
    }

    /// Hands the preparation and removal of segments to the background worker that `start` returns.
    pub fn start_background<B: Background<F> + 'static>(
        &mut self,
        start: impl FnOnce(SegmentWorker<F>) -> io::Result<B>,
    ) -> io::Result<()> {
        self.segments.start_background(start)
    }

    /// Calls `observer` after each batch from now on.
    pub fn observe(&mut self, observer: impl Fn(WrittenBatch) + Send + 'static) {
        self.observer = Some(Box::new(observer));
    }

    /// One more than the highest entry index that the WAL has ever held, or 0 if it has held none.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }

    /// The number of segments on the disk, without the spare.
    pub fn segment_count(&self) -> usize {
        self.sealed.len() + 1
    }

    fn check_alive(&self) -> Result<(), WalError> {
        if self.failed {
            Err(WalError::Stopped)
        } else {
            Ok(())
        }
    }

    /// Writes the batch into the current segment, however full that is.
    fn write_to_current(&mut self) -> Result<(), WalError> {
        if self.needed_bytes() > self.current.prepared {
            self.grow()?;
        }
        self.fill_ahead()?;
        self.write_batch()
    }

    /// Writes zeros ahead of small batches in a sparse segment, so that fsyncs are fast again when a burst has ended.
    fn fill_ahead(&mut self) -> Result<(), WalError> {
        let (from, large) = (self.needed_bytes(), self.large_batch_bytes());
        let current = &mut self.current;
        let is_small = from - current.end < large / 2;
        current.small_batches = if is_small {
            current.small_batches + 1
        } else {
            0
        };
        if current.sparse_from.is_some_and(|it| it < from) && current.small_batches >= QUIET_BATCHES
        {
            let to = current.prepared.min(from + large);
            current.sparse_from = Some(to);
            let written = self
                .files
                .write_at(&current.file, &ZEROS[..(from..to).count()], from);
            written.map_err(WalError::io("write zeros to", &current.path))?;
        }
        Ok(())
    }

    fn large_batch_bytes(&self) -> u64 {
        LARGE_BATCH_BYTES.min(self.options.segment_bytes / 4)
    }

    /// The length that the file needs for the batch, and later for the end of the segment.
    fn needed_bytes(&self) -> u64 {
        self.current.end + (self.encoder.sealed_len() + SEGMENT_END_BYTES) as u64
    }

    /// Makes the file longer. That is durable before a batch names the new length: a file that is shorter than its
    /// batches say was truncated.
    fn grow(&mut self) -> Result<(), WalError> {
        let step = self.options.segment_bytes.min(GROWTH_STEP_BYTES);
        let longer = self.needed_bytes().next_multiple_of(step);
        self.write_zeros(self.current.prepared..longer)?;
        self.current.prepared = longer;
        Ok(())
    }

    /// Writes zeros into the current segment, durably.
    fn write_zeros(&self, range: Range<u64>) -> Result<(), WalError> {
        let current = &self.current;
        for offset in range.clone().step_by(ZEROS.len()) {
            let left = usize::try_from(range.end - offset).unwrap_or(usize::MAX);
            self.files
                .write_at(&current.file, &ZEROS[..left.min(ZEROS.len())], offset)
                .map_err(WalError::io("write zeros to", &current.path))?;
        }
        if self.options.sync {
            self.files
                .sync(&current.file)
                .map_err(WalError::io("fdatasync", &current.path))?;
        }
        Ok(())
    }

    /// Starts the next segment, unless that would not help, or the spare is not ready and not needed yet.
    ///
    /// Recovery relies on the order of these steps, each of which is durable: the new segment gets its first batch,
    /// then its name; the old segment gets its end; only then batches go to the new segment.
    fn rotate(&mut self) -> Result<(), WalError> {
        if self.current.end == self.current.body {
            // The segment has only its head, so the batch is larger than a segment, and the file has to grow.
            return Ok(());
        }
        // A longer file makes one sync slower. Waiting for a spare would stop everything.
        let must = self.current.end > self.options.segment_bytes * GROWTH_MAX;
        let spare = self
            .segments
            .take(must)
            .map_err(WalError::io(WalError::PREPARE, &self.dir))?;
        let Some(spare) = spare else { return Ok(()) };
        // Only the last segment may have anything after its batches.
        if self.current.end < self.current.reopened_bytes {
            self.write_zeros(self.current.end..self.current.reopened_bytes)?;
        }
        let header = SegmentHeader {
            identity: self.identity,
            segment: self.current.header.segment + 1,
            first_batch: self.next_batch + 1,
            nonce: self.files.nonce(),
        };
        let (head, sync) = (self.head.encode(self.next_index), self.options.sync);
        let current = name_segment(&*self.files, &self.dir, spare, header, head, sync)?;
        let old = std::mem::replace(&mut self.current, current);
        let end = segment_end(&old.header, self.next_batch, old.prepared, &header);
        write_durably(&*self.files, &old.file, &old.path, &end, old.end, sync)?;
        self.sealed.push_back(SealedSegment {
            segment: old.header.segment,
            last_index: old.last_index,
        });
        let average_bytes = old.end / (self.next_batch - old.header.first_batch);
        self.next_batch += 2;
        let filling = match average_bytes < self.large_batch_bytes() {
            true => Filling::Written,
            false => Filling::Sparse,
        };
        let began = self.segment_began.replace(self.now).unwrap_or_default();
        let millis = self.now.saturating_sub(began).as_millis().max(1);
        let wanted = old.end * SEGMENT_MILLIS / u64::try_from(millis).unwrap_or(u64::MAX);
        // A much larger spare would not be ready by the time that the new segment is full.
        let bytes = wanted.min(2 * self.current.prepared);
        self.segments.next(self.options.spare_bytes(bytes), filling);
        Ok(())
    }

    fn write_batch(&mut self) -> Result<(), WalError> {
        let writing = self.observer.as_ref().map(|_| Instant::now());
        let current = &mut self.current;
        let bytes = self
            .encoder
            .seal(self.next_batch, &current.header, current.prepared);
        self.files
            .write_at(&current.file, bytes, current.end)
            .map_err(WalError::io("write", &current.path))?;
        let observed = self.observer.as_ref().map(|it| (it, Instant::now()));
        if self.options.sync {
            self.files
                .sync(&current.file)
                .map_err(WalError::io("fdatasync", &current.path))?;
        }
        if let Some(first) = self.pending.first_index {
            self.batches.add(
                first,
                current.header,
                current.end..current.end + bytes.len() as u64,
            );
        }
        current.end += bytes.len() as u64;
        current.last_index = current.last_index.max(self.pending.last_index);
        let next_index = self.pending.last_index.map_or(0, |last| last + 1);
        self.next_index = self.next_index.max(next_index);
        if let Some((observer, began)) = observed {
            observer(WrittenBatch {
                records: self.encoder.records(),
                bytes: self.encoder.sealed_len(),
                write: began - writing.unwrap_or(began),
                fsync: self.options.sync.then(|| began.elapsed()),
            });
        }
        self.next_batch += 1;
        self.encoder.clear();
        self.head.absorb(std::mem::take(&mut self.pending));
        Ok(())
    }
}

/// Writes the head of a segment into a spare, makes that durable, and then renames the spare.
fn name_segment<F: Files>(
    files: &F,
    dir: &Path,
    spare: Spare<F>,
    header: SegmentHeader,
    mut head: Encoder,
    sync: bool,
) -> Result<CurrentSegment<F>, WalError> {
    let path = segment_path(dir, header.segment);
    let mut bytes = header.encode().to_vec();
    bytes.extend_from_slice(head.seal(header.first_batch, &header, spare.bytes));
    write_durably(files, &spare.file, &path, &bytes, 0, sync)?;
    files
        .rename(&dir.join(SPARE_NAME), &path)
        .map_err(WalError::io(WalError::NAME, &path))?;
    if sync {
        files.sync_dir(dir).map_err(WalError::io("fsync", dir))?;
    }
    let end = bytes.len() as u64;
    assert!(
        end + SEGMENT_END_BYTES as u64 <= spare.bytes,
        "a segment has room for its first batch and its end"
    );
    Ok(CurrentSegment {
        file: spare.file,
        path,
        header,
        end,
        body: end,
        prepared: spare.bytes,
        full_at: spare.bytes,
        reopened_bytes: 0,
        sparse_from: (spare.filling == Filling::Sparse).then_some(0),
        small_batches: 0,
        last_index: None,
    })
}

/// Writes, and syncs if `sync` is set.
fn write_durably<F: Files>(
    files: &F,
    file: &F::File,
    path: &Path,
    bytes: &[u8],
    offset: u64,
    sync: bool,
) -> Result<(), WalError> {
    files
        .write_at(file, bytes, offset)
        .map_err(WalError::io("write", path))?;
    match sync {
        true => files.sync(file).map_err(WalError::io("fdatasync", path)),
        false => Ok(()),
    }
}

/// For how long a segment should last at the rate at which the last one was filled. A rotation costs three more fsyncs.
const SEGMENT_MILLIS: u64 = 60_000;
/// From this average size of a batch on, the next segment is sparse.
const LARGE_BATCH_BYTES: u64 = 128 << 10;
/// This many small batches in a row end a burst. Single ones are common during it.
const QUIET_BATCHES: u64 = 3;
/// To how many times the largest size a segment may grow while the next one is prepared.
const GROWTH_MAX: u64 = 4;
/// By how much it grows at a time, so that not every batch costs another sync.
const GROWTH_STEP_BYTES: u64 = 1 << 20;
