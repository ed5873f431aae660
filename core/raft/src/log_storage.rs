//! The log storage for openraft. Recent entries are kept in memory, and every change is also written to the WAL, in
//! order.
//!
//! The WAL and the in-memory log are compacted independently. openraft purges the entries before its in-memory
//! snapshot. The WAL keeps all entries after the last *checkpoint*, because a restart replays them.
//!
//! When the entries take too much memory, the older ones keep only their ids and are read back from the WAL for a follower.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::rc::Rc;

use openraft::LogIdOptionExt;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};

use self::unloaded::Unloaded;
use super::layout::{self, Layout};
use super::outbox::SharedOutbox;
use super::types::{Entry, LogId, TypeConfig, Vote};
use metastore_store::api::command::Command;
use metastore_store::mvcc::missing_values::for_each_put;
use metastore_store::mvcc::{Store, View};
use metastore_store::storage::codec;
use metastore_store::storage::wal::Record;

mod unloaded;

/// The log. It has one writer (openraft) and any number of readers (replication), all on the member's thread.
#[derive(Clone)]
pub struct LogStorage {
    log: Rc<RefCell<Log>>,
    outbox: SharedOutbox,
    /// The maximum size of one read for a peer. A read always returns at least one entry.
    read_bytes: usize,
}

/// The raft log as recovered from the WAL at startup.
#[derive(Debug, Default)]
pub struct RecoveredLog {
    /// The last durable vote.
    pub vote: Option<Vote>,
    /// The last recorded commit position. It may lag.
    pub committed: Option<LogId>,
    /// The position of the checkpoint. The entries begin after it.
    pub purged: Option<LogId>,
    /// The entries after the checkpoint, without gaps.
    pub entries: Vec<Entry>,
}

impl LogStorage {
    /// The approximate size of the entries in bytes, including unloaded ones.
    pub(crate) fn bytes(&self) -> usize {
        self.log.borrow().bytes
    }

    /// The term of the newest vote that openraft has sent to the disk, or 0. A vote is sent to peers only after it is
    /// durable, so no peer holds a vote from this member for a later term.
    pub fn voted_term(&self) -> u64 {
        self.log.borrow().vote.map_or(0, |vote| vote.leader_id.term)
    }

    /// Whether that vote names an elected leader.
    pub fn knows_leader(&self) -> bool {
        self.log.borrow().vote.is_some_and(|it| it.committed)
    }

    /// The position of the last entry.
    pub fn last_id(&self) -> Option<LogId> {
        self.log.borrow().last_log_id()
    }

    /// The entries in memory from this index on.
    pub fn entries_from(&self, index: u64) -> Vec<Entry> {
        let log = self.log.borrow();
        let stored = log.range(index, u64::MAX);
        stored.map(|stored| stored.entry.clone()).collect()
    }

    /// Whether all entries from this index on are in memory.
    pub fn holds(&self, index: u64) -> bool {
        self.log.borrow().first_index() <= index
    }

    /// Whether the entry at this position is in memory.
    pub fn contains(&self, id: LogId) -> bool {
        self.log.borrow().entry_with(id).is_some()
    }

    /// Whether the entry at this position is in memory, and its fsync has yet to complete.
    pub(crate) fn is_unsynced(&self, id: LogId) -> bool {
        let (log, outbox) = (self.log.borrow(), self.outbox.borrow());
        log.entry_with(id)
            .is_some_and(|it| !outbox.is_confirmed(it.ticket))
    }

    /// Whether this process has appended the entry at this position as the leader with the id `own`, and still has that vote.
    pub(super) fn has_led(&self, own: u64, id: LogId) -> bool {
        let log = self.log.borrow();
        log.vote == Some(Vote::new_committed(id.committed_leader_id().term, own))
            && log.entry_with(id).is_some_and(|it| it.ticket != 0)
    }

    /// The log id at `index`, if that entry is in memory or was the last one purged.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        let log = self.log.borrow();
        let mut at = log.range(index, index.saturating_add(1));
        let stored = at.next().filter(|stored| stored.entry.index() == index);
        let purged = || log.purged.filter(|id| id.index() == index);
        stored.map(|it| it.entry.log_id()).or_else(purged)
    }

    /// The index of the newest entry that does not fit when `bytes` are filled from the end of the log backwards.
    /// `None` if all entries fit.
    pub fn last_over_size(&self, bytes: usize) -> Option<u64> {
        let log = self.log.borrow();
        let mut bytes_left = bytes;
        for stored in log.entries.iter().rev() {
            if stored.bytes > bytes_left {
                return Some(stored.entry.index());
            }
            bytes_left -= stored.bytes;
        }
        None
    }
}

impl RecoveredLog {
    /// Aligns the log with its checkpoint. Returns the records that must be written to the WAL before anything is
    /// appended.
    ///
    /// A checkpoint becomes durable independently of the WAL, so after a crash it may be ahead of the synced log. It
    /// may include entries that only other members had synced, or it may have arrived as a snapshot. The log then
    /// restarts right after the checkpoint. Calling this again does not change the log.
    pub fn follow_checkpoint(&mut self) -> Vec<Record> {
        let Some(purged) = self.purged else {
            return Vec::new();
        };
        let mut records = Vec::new();
        // Terms never decrease along a log. So entries of an earlier term than the checkpoint do not belong after it:
        // they were truncated when the snapshot was installed, and the truncation was not synced.
        let conflict = |entry: &Entry| {
            entry.log_id().committed_leader_id().term < purged.committed_leader_id().term
        };
        if self.entries.first().is_some_and(conflict) {
            self.entries.clear();
            let index = purged.index() + 1;
            records.push(Record::TruncateFrom { index });
        }
        if self.entries.is_empty() {
            records.push(purge_record(purged));
        }
        records
    }

    /// Loads the evicted values that the entries may need, up to `bytes_max`. It waits for the disk.
    pub fn preload(&self, store: &mut Store, mut bytes_max: u64) {
        for (_, command) in self.commands() {
            let needed = store
                .view
                .possible_inputs(command.request())
                .unwrap_or_default();
            let mut records = Vec::from_iter(needed.into_iter().cloned());
            let Some(left) = bytes_max.checked_sub(records.iter().map(|it| it.size()).sum()) else {
                return;
            };
            bytes_max = left;
            store.view.files.load_intact(&mut records);
            records.into_iter().for_each(|it| store.replace(it));
        }
    }

    /// Lowers the commit position, which may lag anyway, to before the first entry that may have to wait. That is one that
    /// needs an evicted value, or with which `ignore_value` may have added more than `bytes_max`. A member that is starting
    /// cannot wait for its disk or its peers, so it applies that entry later.
    pub fn defer_waits(&mut self, view: &View, bytes_max: u64) {
        let (mut longest, mut added) = (0, 0);
        let mut adds_too_much = |command: &Command| {
            for_each_put(command.request(), &mut |put| match put.ignore_value {
                true => {
                    added += view
                        .history(&put.key)
                        .map_or(0, |it| it.newest().value_len())
                        .max(longest) as u64
                }
                false => longest = put.value.len().max(longest),
            });
            added > bytes_max
        };
        let reads = |command: &Command| {
            view.possible_inputs(command.request())
                .is_none_or(|it| !it.is_empty())
        };
        let first = self
            .commands()
            .find(|(_, command)| reads(command) || adds_too_much(command))
            .map(|(at, _)| at);
        if let Some(at) = first {
            self.committed = self.committed.min(
                self.entries[..at]
                    .last()
                    .map(RaftEntry::log_id)
                    .or(self.purged),
            );
        }
    }

    fn commands(&self) -> impl Iterator<Item = (usize, &Command)> {
        self.entries
            .iter()
            .enumerate()
            .filter_map(|(at, entry)| match &entry.payload {
                openraft::EntryPayload::Normal(command) => Some((at, command)),
                _ => None,
            })
    }

    /// The approximate size of the entries, in bytes.
    pub fn bytes(&self) -> u64 {
        self.entries
            .iter()
            .map(|entry| entry_bytes(entry) as u64)
            .sum()
    }
}

struct Log {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// Without gaps. The first one follows `purged`.
    entries: VecDeque<StoredEntry>,
    /// The size of all entries.
    bytes: usize,
    unloaded: Unloaded,
}

struct StoredEntry {
    entry: Entry,
    bytes: usize,
    /// The ticket of its write, or 0 if it was recovered.
    ticket: u64,
}

impl LogStorage {
    /// Creates the storage from the recovered log. If the WAL has to restart after the checkpoint, the necessary
    /// records are queued in the outbox.
    pub fn new(mut recovered: RecoveredLog, outbox: SharedOutbox, read_bytes: usize) -> Self {
        let records = recovered.follow_checkpoint();
        if !records.is_empty() {
            outbox.borrow_mut().write_without_sync(records);
        }
        let first = recovered.purged.as_ref().map_or(0, |id| id.index() + 1);
        let contiguous = (first..)
            .zip(&recovered.entries)
            .all(|(index, entry)| entry.index() == index);
        assert!(
            contiguous,
            "recovered entries are contiguous and follow the checkpoint"
        );
        let bytes = recovered.entries.iter().map(entry_bytes).sum();
        let entries = recovered.entries.into_iter().map(|entry| StoredEntry {
            bytes: entry_bytes(&entry),
            entry,
            ticket: 0,
        });
        let log = Log {
            vote: recovered.vote,
            committed: recovered.committed,
            purged: recovered.purged,
            entries: entries.collect(),
            bytes,
            unloaded: Unloaded::default(),
        };
        Self {
            log: Rc::new(RefCell::new(log)),
            outbox,
            read_bytes,
        }
    }
}

/// The capacity that the log always keeps, in entries. A few megabytes.
const CAPACITY_MIN: usize = 1 << 16;

impl Log {
    /// A replay of many entries or a slow follower needs a large capacity, which is then rarely needed again.
    fn shrink(&mut self) {
        let (used, there) = (self.entries.len(), self.entries.capacity());
        if there > CAPACITY_MIN && used < there / 4 {
            self.entries.shrink_to(CAPACITY_MIN.max(2 * used));
        }
    }

    fn first_index(&self) -> u64 {
        let after_purged = || self.purged.as_ref().map_or(0, |id| id.index() + 1);
        self.entries
            .front()
            .map_or_else(after_purged, |stored| stored.entry.index())
    }

    fn last_log_id(&self) -> Option<LogId> {
        self.entries
            .back()
            .map(|stored| stored.entry.log_id())
            .or(self.purged)
    }

    /// The first entries of `[start, end)` that fit into `bytes_left`, but at least one.
    fn limited(&self, start: u64, end: u64, mut bytes_left: usize) -> Vec<Entry> {
        let mut entries = Vec::new();
        for stored in self.range(start, end) {
            if !entries.is_empty() && stored.bytes > bytes_left {
                break;
            }
            bytes_left = bytes_left.saturating_sub(stored.bytes);
            entries.push(stored.entry.clone());
        }
        entries
    }

    /// The entry in memory that has the index and the term of `id`.
    fn entry_with(&self, id: LogId) -> Option<&StoredEntry> {
        let mut at = self.range(id.index(), id.index().saturating_add(1));
        at.next().filter(|stored| stored.entry.log_id() == id)
    }

    /// The entries in memory with indexes in `[start, end)`.
    fn range(&self, start: u64, end: u64) -> impl Iterator<Item = &StoredEntry> {
        let first = self.first_index();
        let skip = usize::try_from(start.saturating_sub(first)).unwrap_or(usize::MAX);
        let take = usize::try_from(end.saturating_sub(start.max(first))).unwrap_or(usize::MAX);
        self.entries.iter().skip(skip).take(take)
    }
}

fn purge_record(log_id: LogId) -> Record {
    Record::Purge {
        index: log_id.index(),
        payload: layout::encode(&log_id),
    }
}

/// The approximate size of an entry in a message, without encoding it.
pub(super) fn entry_bytes(entry: &Entry) -> usize {
    const FRAME: usize = 32;
    match &entry.payload {
        openraft::EntryPayload::Normal(command) => command.encoded_len() + FRAME,
        _ => FRAME,
    }
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(&start) => start,
            Bound::Excluded(&before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&last) => last + 1,
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        let unloaded = self.log.borrow().unloaded.indexes.clone();
        assert!(
            unloaded.is_empty() || start >= unloaded.end,
            "only applied entries are unloaded"
        );
        Ok(self
            .log
            .borrow()
            .range(start, end)
            .map(|stored| stored.entry.clone())
            .collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.borrow().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let unloaded = self.log.borrow().unloaded.indexes.clone();
        // One read is either in memory or on disk.
        let border = [unloaded.start, unloaded.end]
            .into_iter()
            .find(|it| *it > start);
        let end = border
            .filter(|_| !unloaded.is_empty())
            .map_or(end, |it| it.min(end));
        let entries = self.log.borrow().limited(start, end, self.read_bytes);
        Ok(match unloaded.contains(&start) {
            true => self.read_back(entries).await,
            false => entries,
        })
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let log = self.log.borrow();
        Ok(LogState {
            last_purged_log_id: log.purged,
            last_log_id: log.last_log_id(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        assert!(
            vote.leader_id.term >= self.voted_term(),
            "the term never goes back"
        );
        let before = self.log.borrow_mut().vote.replace(*vote);
        // A committed vote is no vote of this member. It names the candidate that has won.
        let is_second =
            |it: Vote| it.leader_id.term == vote.leader_id.term && it.leader_id != vote.leader_id;
        assert!(
            vote.committed || !before.is_some_and(|it| it.leader_id.term > 0 && is_second(it)),
            "a member votes for one candidate in a term"
        );
        let durable = self
            .outbox
            .borrow_mut()
            .write_synced(vec![Record::Vote(layout::encode(vote))]);
        durable.await.unwrap_or_else(|_| {
            Err(io::Error::other(
                "the member stopped before its vote was durable",
            ))
        })
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let before = std::mem::replace(&mut self.log.borrow_mut().committed, committed);
        assert!(
            committed.next_index() >= before.next_index(),
            "the commit index never goes back"
        );
        if let Some(committed) = committed {
            self.outbox
                .borrow_mut()
                .write_without_sync(vec![Record::Committed(layout::encode(&committed))]);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.borrow().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut log = self.log.borrow_mut();
        let (entries, ticket) = (entries.into_iter(), self.outbox.borrow().next_ticket());
        let mut records = Vec::with_capacity(entries.size_hint().0);
        for entry in entries {
            if let Some(last) = log.last_log_id() {
                assert_eq!(
                    entry.index(),
                    last.index() + 1,
                    "entries are appended without gaps"
                );
            }
            let mut payload = Vec::with_capacity(entry_bytes(&entry));
            codec::encode_into(&entry.fields(), &mut payload);
            let bytes = payload.len();
            records.push(Record::Entry {
                index: entry.index(),
                payload,
            });
            log.bytes += bytes;
            log.entries.push_back(StoredEntry {
                entry,
                bytes,
                ticket,
            });
        }
        self.outbox
            .borrow_mut()
            .write_with_callback(records, callback);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let mut log = self.log.borrow_mut();
        let first = log.first_index();
        let keep = last_log_id.map_or(first, |id| id.index() + 1);
        assert!(
            keep >= first,
            "entries below the checkpoint are committed and never truncated"
        );
        // `member/integrity/divergence.rs` has refused a leader that lacks one of them.
        assert!(
            keep >= log.committed.next_index(),
            "no committed entry is truncated"
        );
        let keep_entries = usize::try_from(keep - first).unwrap_or(usize::MAX);
        while log.entries.len() > keep_entries {
            log.bytes -= log.entries.pop_back().map_or(0, |stored| stored.bytes);
        }
        self.outbox
            .borrow_mut()
            .write_without_sync(vec![Record::TruncateFrom { index: keep }]);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let mut log = self.log.borrow_mut();
        if log
            .purged
            .as_ref()
            .is_some_and(|purged| purged.index() >= log_id.index())
        {
            return Ok(());
        }
        let beyond_the_end = log
            .last_log_id()
            .is_none_or(|last| last.index() < log_id.index());
        while log
            .entries
            .front()
            .is_some_and(|stored| stored.entry.index() <= log_id.index())
        {
            let stored = log.entries.pop_front().expect("it was just found");
            log.bytes -= stored.bytes;
            log.unloaded.forget(&stored);
        }
        log.shrink();
        log.purged = Some(log_id);
        // A purge is written to the disk only if the log starts again after an installed snapshot. Otherwise a restart
        // may need the purged entries: only a snapshot in memory has them, and a crash loses it.
        if beyond_the_end {
            let record = purge_record(log_id);
            self.outbox.borrow_mut().write_without_sync(vec![record]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
