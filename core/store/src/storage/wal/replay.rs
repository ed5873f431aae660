//! Replays the records of a log in order, to restore the state of a member at start.

use std::collections::VecDeque;
use std::fmt;

use super::REPLACE;
use super::record::RecordRef;

/// Rebuilds the raft log from WAL records. Call `apply` with every record of every segment in order, then `finish`.
///
/// Entries that the checkpoint covers are checked but not copied.
#[derive(Debug)]
pub struct Replay {
    checkpoint: Option<u64>,
    /// Whether a [`Record::SegmentBegin`](super::Record::SegmentBegin) was applied. The checkpoint must cover
    /// everything before the first one.
    begun: bool,
    /// The index that the next entry must have. `None` until it is known.
    next_index: Option<u64>,
    /// The bytes of entries that may still be copied.
    bytes_left: u64,
    replayed: Replayed,
}

/// The result of replaying a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replayed {
    /// The last vote.
    pub vote: Option<Vec<u8>>,
    /// The last recorded committed position. It may be older than the actual one.
    pub committed: Option<Vec<u8>>,
    /// The last purged position: its index and its encoded form.
    pub purged: Option<(u64, Vec<u8>)>,
    /// The entries after the checkpoint: index and payload. The indexes are contiguous.
    pub entries: VecDeque<(u64, Vec<u8>)>,
    /// Whether the process stopped cleanly. Then nothing can be missing at the end.
    pub closed_cleanly: bool,
    /// Whether `entries` has only the first ones, because they exceed the limit of [`Replay::within`].
    pub is_too_long: bool,
}

/// An inconsistency between valid records. The log must not be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayError {
    /// An entry does not have the next index.
    EntryOutOfOrder {
        /// The expected index.
        expected: u64,
        /// The actual index.
        found: u64,
    },
    /// Entries are missing between the checkpoint and the log.
    EntriesMissing {
        /// The first index after the checkpoint.
        expected: u64,
        /// The first index in the log.
        found: u64,
    },
    /// The segments before the first one are missing, and the newest usable checkpoint does not cover them.
    BeginningMissing {
        /// The index of their last entry.
        last: u64,
        /// The index of the checkpoint, if there is one.
        checkpoint: Option<u64>,
    },
    /// Entries were purged that the newest usable checkpoint does not cover.
    CheckpointMissing {
        /// The last purged index.
        purged: u64,
        /// The index of the checkpoint, if there is one.
        checkpoint: Option<u64>,
    },
    /// A purge has a lower index than an earlier one.
    PurgeWentBack {
        /// The index of the earlier purge.
        purged: u64,
        /// The lower index.
        found: u64,
    },
    /// A truncation would delete entries that were already purged, and therefore committed.
    TruncatesPurged {
        /// The last purged index.
        purged: u64,
        /// The first index to delete.
        found: u64,
    },
    /// The index is the largest possible number. No valid log reaches it.
    IndexOutOfRange,
}

impl Replay {
    /// Starts a replay. `checkpoint` is the last index that the newest usable checkpoint covers; only later entries are
    /// kept. Without a checkpoint, the log must begin at index 0, the first raft index.
    pub fn new(checkpoint: Option<u64>) -> Replay {
        Replay {
            checkpoint,
            begun: false,
            next_index: None,
            bytes_left: u64::MAX,
            replayed: Replayed::default(),
        }
    }

    /// Copies entries only until their payloads have so many bytes.
    #[must_use]
    pub fn within(self, bytes_left: u64) -> Self {
        Self { bytes_left, ..self }
    }

    /// Applies the next record.
    pub fn apply(&mut self, record: RecordRef<'_>) -> Result<(), ReplayError> {
        self.replayed.closed_cleanly = record == RecordRef::Closed;
        match record {
            RecordRef::Entry { index, payload } => self.entry(index, payload)?,
            RecordRef::Vote(payload) => self.replayed.vote = Some(payload.to_vec()),
            RecordRef::Committed(payload) => self.replayed.committed = Some(payload.to_vec()),
            RecordRef::TruncateFrom { index } => self.truncate_from(index)?,
            RecordRef::Purge { payload, index } => self.purge(index, payload)?,
            RecordRef::SegmentBegin { next_index } => self.segment(next_index)?,
            RecordRef::Opened | RecordRef::Closed | RecordRef::SegmentEnd { .. } => {}
        }
        Ok(())
    }

    /// Checks and returns the result. The entries must begin right after the checkpoint, and the checkpoint must cover
    /// everything that was purged.
    pub fn finish(self) -> Result<Replayed, ReplayError> {
        let checkpoint = self.checkpoint;
        match self.replayed.purged {
            Some((purged, _)) if checkpoint.is_none_or(|checkpoint| purged > checkpoint) => {
                return Err(ReplayError::CheckpointMissing { purged, checkpoint });
            }
            _ => {}
        }
        let expected = checkpoint.map_or(Ok(0), after)?;
        match self.replayed.entries.front() {
            Some(&(found, _)) if found != expected => {
                Err(ReplayError::EntriesMissing { expected, found })
            }
            _ => Ok(self.replayed),
        }
    }

    /// Checks the beginning of the oldest segment. Earlier segments are removed only if a durable checkpoint covers
    /// their entries.
    fn segment(&mut self, next_index: u64) -> Result<(), ReplayError> {
        let checkpoint = self.checkpoint;
        let first = !std::mem::replace(&mut self.begun, true);
        match next_index.checked_sub(1).filter(|_| first) {
            Some(last) if checkpoint.is_none_or(|checkpoint| last > checkpoint) => {
                Err(ReplayError::BeginningMissing { last, checkpoint })
            }
            _ => Ok(()),
        }
    }

    fn entry(&mut self, index: u64, payload: &[u8]) -> Result<(), ReplayError> {
        match self.next_index {
            Some(expected) if expected != index => {
                return Err(ReplayError::EntryOutOfOrder {
                    expected,
                    found: index,
                });
            }
            _ => {}
        }
        self.next_index = Some(after(index)?);
        if self.replayed.is_too_long || self.checkpoint >= Some(index) {
            return Ok(());
        }
        match self.bytes_left.checked_sub(payload.len() as u64) {
            Some(left) => {
                self.bytes_left = left;
                self.replayed.entries.push_back((index, payload.to_vec()));
            }
            None => self.replayed.is_too_long = true,
        }
        Ok(())
    }

    fn truncate_from(&mut self, index: u64) -> Result<(), ReplayError> {
        match self.replayed.purged {
            Some((purged, _)) if index <= purged => {
                return Err(ReplayError::TruncatesPurged {
                    purged,
                    found: index,
                });
            }
            _ => {}
        }
        // This may delete entries of a segment that was removed. Then `next_index` is not known yet.
        self.next_index = Some(self.next_index.map_or(index, |known| known.min(index)));
        while self
            .replayed
            .entries
            .back()
            .is_some_and(|&(last, _)| last >= index)
        {
            self.replayed.entries.pop_back();
        }
        Ok(())
    }

    fn purge(&mut self, index: u64, payload: &[u8]) -> Result<(), ReplayError> {
        match self.replayed.purged {
            Some((purged, _)) if index < purged => {
                return Err(ReplayError::PurgeWentBack {
                    purged,
                    found: index,
                });
            }
            _ => {}
        }
        let next = after(index)?;
        // If the next index is unknown, it stays unknown. The first segment begins with a repeated purge, and removed
        // segments may have had entries after it.
        self.next_index = self.next_index.map(|known| known.max(next));
        self.replayed.purged = Some((index, payload.to_vec()));
        while self
            .replayed
            .entries
            .front()
            .is_some_and(|&(first, _)| first <= index)
        {
            self.replayed.entries.pop_front();
        }
        Ok(())
    }
}

fn after(index: u64) -> Result<u64, ReplayError> {
    index.checked_add(1).ok_or(ReplayError::IndexOutOfRange)
}

impl fmt::Display for ReplayError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReplayError::EntryOutOfOrder { expected, found } => {
                write!(
                    f,
                    "expected entry {expected} but found entry {found}; {REPLACE}"
                )
            }
            ReplayError::EntriesMissing { expected, found } => {
                write!(
                    f,
                    "the log begins at entry {found} but entry {expected} is needed; {REPLACE}"
                )
            }
            ReplayError::BeginningMissing { last, checkpoint } => {
                write!(
                    f,
                    "the earlier segments, with entries up to {last}, are missing, and "
                )?;
                write_checkpoint(f, *checkpoint)?;
                write!(
                    f,
                    "; put the missing segments or the checkpoint file back; otherwise {REPLACE}"
                )
            }
            ReplayError::CheckpointMissing { purged, checkpoint } => {
                write!(f, "the log was purged up to entry {purged} but ")?;
                write_checkpoint(f, *checkpoint)?;
                write!(
                    f,
                    "; put the missing checkpoint file back; otherwise {REPLACE}"
                )
            }
            ReplayError::PurgeWentBack { purged, found } => {
                write!(
                    f,
                    "the log was purged up to entry {purged} and then only up to entry {found}; {REPLACE}"
                )
            }
            ReplayError::TruncatesPurged { purged, found } => {
                write!(
                    f,
                    "the log is truncated from entry {found}, although entries up to {purged} are committed; {REPLACE}"
                )
            }
            ReplayError::IndexOutOfRange => {
                write!(f, "an entry's index is out of range; {REPLACE}")
            }
        }
    }
}

fn write_checkpoint(f: &mut fmt::Formatter<'_>, checkpoint: Option<u64>) -> fmt::Result {
    match checkpoint {
        Some(index) => write!(f, "the newest usable checkpoint ends at entry {index}"),
        None => f.write_str("there is no usable checkpoint"),
    }
}

impl std::error::Error for ReplayError {}
