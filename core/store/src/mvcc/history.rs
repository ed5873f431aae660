//! History: all records of one key, from the oldest kept to the newest.

use std::sync::Arc;

use im::OrdMap;

use super::record::{Position, Record};
use crate::sizes::Size;

/// The records of one key, ordered by position. Never empty.
///
/// Example: `put a; put a; delete a; put a` at revisions 2 to 5 leaves `put@2 put@3 delete@4 put@5`. These are two
/// generations; the tombstone at 4 ends the first.
/// - Compacting at 3 removes `put@2`.
/// - Compacting at 4 removes everything before the tombstone. The tombstone stays for watchers that start at 4.
/// - Compacting at 5 removes the tombstone as well.
///
/// Most keys have one or two records, which need no further allocation. More records are kept in chunks in a persistent map.
/// So a put copies at most one chunk, a lookup is logarithmic, and dropping a history never recurses deeply.
#[derive(Clone, Debug)]
pub enum History {
    /// The newest record of the key, and the one before if there are two.
    Few(Record, Option<Record>),
    /// The key has three or more records.
    Many(Arc<Chunks>),
}

/// Three or more records: the closed chunks, indexed by their first position, and an open chunk with the newest records.
///
/// A transaction may change a key more than once, so one revision can span two chunks. Chunks are therefore indexed by
/// position, not by revision.
#[derive(Debug)]
pub struct Chunks {
    closed: OrdMap<Position, Arc<[Record]>>,
    /// Never empty, at most [`CHUNK_RECORDS`].
    open: Vec<Record>,
}

/// The result of [`History::trim`].
#[derive(Debug, PartialEq, Eq)]
pub enum Trim {
    /// Records of this many bytes were removed. Others remain.
    Freed(u64),
    /// All records, this many bytes in total, are removable. The caller must remove the key.
    AllRemovable(u64),
}

/// How much one call of [`History::trim`] removes.
enum Removal {
    Everything,
    Chunk,
}

impl History {
    /// The newest record. It may be a tombstone.
    pub fn newest(&self) -> &Record {
        match self {
            History::Few(newest, _) => newest,
            History::Many(chunks) => chunks.open.last().expect("the open chunk is never empty"),
        }
    }

    /// The key of all these records.
    pub fn key(&self) -> &[u8] {
        self.newest().key()
    }

    /// The last record at or before revision `at`. It may be a tombstone.
    pub fn last_at(&self, at: i64) -> Option<&Record> {
        self.last_before((at.checked_add(1)?, 0))
    }

    /// The record with the value of the key at revision `at`. `None` if the key did not exist then.
    pub fn live_at(&self, at: i64) -> Option<&Record> {
        let newest = self.newest();
        let record = if newest.mod_revision() <= at {
            newest
        } else {
            self.last_at(at)?
        };
        (!record.is_tombstone()).then_some(record)
    }

    /// The last record strictly before `position`.
    pub fn last_before(&self, position: Position) -> Option<&Record> {
        match self {
            History::Few(newest, older) => [newest]
                .into_iter()
                .chain(older)
                .find(|it| it.position() < position),
            History::Many(chunks) => chunks.last_before(position),
        }
    }

    /// Adds the newest record.
    pub fn push(&mut self, record: Record) {
        assert!(
            self.newest().position() < record.position(),
            "records are pushed in order"
        );
        match self {
            History::Few(newest, older @ None) => *older = Some(std::mem::replace(newest, record)),
            History::Few(newest, Some(older)) => {
                let mut open = Vec::with_capacity(4);
                open.extend([older.clone(), newest.clone(), record]);
                *self = History::Many(Arc::new(Chunks {
                    closed: OrdMap::new(),
                    open,
                }));
            }
            History::Many(chunks) => Arc::make_mut(chunks).push(record),
        }
    }

    /// All records, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Record> {
        let (few, many) = self.parts();
        let closed = many.into_iter().flat_map(|chunks| chunks.closed.values());
        let open = many.into_iter().flat_map(|chunks| chunks.open.iter());
        few.chain(closed.flat_map(|chunk| chunk.iter())).chain(open)
    }

    /// The records at or after `revision`, oldest first. Older chunks are skipped without reading them.
    pub fn since(&self, revision: i64) -> impl Iterator<Item = &Record> {
        let (few, many) = self.parts();
        let recent = many.into_iter().flat_map(move |chunks| {
            let begin = (revision, 0);
            let first = chunks.closed.get_prev(&begin);
            let first = first.map_or(begin, |(first, _)| *first);
            let closed = chunks
                .closed
                .range(first..)
                .flat_map(|(_, chunk)| chunk.iter());
            closed.chain(chunks.open.iter())
        });
        few.chain(recent)
            .skip_while(move |record| record.mod_revision() < revision)
    }

    /// The records that are not in chunks, oldest first, and the chunks.
    fn parts(&self) -> (impl Iterator<Item = &Record>, Option<&Chunks>) {
        let (older, newest, chunks) = match self {
            History::Few(newest, older) => (older.as_ref(), Some(newest), None),
            History::Many(chunks) => (None, None, Some(&**chunks)),
        };
        (older.into_iter().chain(newest), chunks)
    }

    /// The records that a compaction at `compact` keeps, oldest first.
    pub fn retained(&self, compact: i64) -> impl Iterator<Item = &Record> {
        let retained_from = self.retained_from(compact);
        self.iter().skip_while(move |record| {
            retained_from.is_some_and(|retained_from| record.position() < retained_from)
        })
    }

    /// Removes records that a compaction at `compact` does not keep. Background compaction calls this for every change
    /// of the key, with the revision of that change in `passing`.
    ///
    /// Only the call for the last change at or below the compact revision removes everything. Each earlier call removes
    /// at most one chunk, so that removing a million versions is spread over many calls.
    pub fn trim(&mut self, compact: i64, passing: i64) -> Trim {
        let Some((retained_from, removal)) = self.removable(compact, passing) else {
            return Trim::Freed(0);
        };
        match self {
            History::Few(newest, older) => {
                let freed = older.take().map_or(0, |it| it.size());
                match newest.position() < retained_from {
                    true => Trim::AllRemovable(freed + newest.size()),
                    false => Trim::Freed(freed),
                }
            }
            History::Many(chunks) => {
                let chunks = Arc::make_mut(chunks);
                let freed = match removal {
                    Removal::Everything => chunks.trim(retained_from),
                    Removal::Chunk => chunks.drop_oldest_chunk(),
                };
                assert!(
                    chunks.closed.is_empty() || !chunks.open.is_empty(),
                    "the open chunk holds the newest record"
                );
                if self.iter().nth(2).is_none() {
                    match Self::from_records(&mut self.iter().cloned().collect()) {
                        Some(few) => *self = few,
                        None => return Trim::AllRemovable(freed),
                    }
                }
                Trim::Freed(freed)
            }
        }
    }

    /// The records that [`History::trim`] would remove.
    pub(super) fn trimmed(&self, compact: i64, passing: i64) -> impl Iterator<Item = &Record> {
        let (end, count) = match (self.removable(compact, passing), self) {
            (Some((end, Removal::Chunk)), History::Many(chunks)) => {
                (end, chunks.closed.get_min().map_or(0, |it| it.1.len()))
            }
            (removable, _) => (removable.map_or((0, 0), |it| it.0), usize::MAX),
        };
        self.iter()
            .take(count)
            .take_while(move |it| it.position() < end)
    }

    /// The record at `position`, if a compaction at `compact` keeps it.
    pub(super) fn retained_at(&self, position: Position, compact: i64) -> Option<&Record> {
        let found = self.last_before((position.0, position.1.checked_add(1)?))?;
        (found.position() == position && self.retained_from(compact) <= Some(position))
            .then_some(found)
    }

    /// Replaces the record that has the same position, which must exist.
    pub(super) fn replace(&mut self, record: Record) {
        let position = record.position();
        let chunk = match self {
            History::Few(_, Some(older)) if older.position() == position => {
                std::slice::from_mut(older)
            }
            History::Few(newest, _) => std::slice::from_mut(newest),
            History::Many(chunks) => match Arc::make_mut(chunks) {
                Chunks { open, .. } if open[0].position() <= position => open,
                Chunks { closed, .. } => {
                    Arc::make_mut(closed.get_prev_mut(&position).expect("the record exists").1)
                }
            },
        };
        chunk[chunk.partition_point(|it| it.position() < position)] = record;
    }

    /// Whether [`History::trim`] would remove anything.
    pub fn can_trim(&self, compact: i64, passing: i64) -> bool {
        self.removable(compact, passing).is_some()
    }

    /// Builds a history from ordered records, and empties the vector. `None` if there are no records.
    pub fn from_records(records: &mut Vec<Record>) -> Option<History> {
        if records.len() <= 2 {
            return Some(History::Few(records.pop()?, records.pop()));
        }
        let mut records = std::mem::take(records);
        let chunk_records = Size::ChunkRecords.or(CHUNK_RECORDS);
        let open = records.split_off((records.len() - 1) / chunk_records * chunk_records);
        let closed = records
            .chunks(chunk_records)
            .map(|chunk| (chunk[0].position(), Arc::from(chunk)));
        Some(History::Many(Arc::new(Chunks {
            closed: closed.collect(),
            open,
        })))
    }

    /// What [`History::trim`] may remove: the records before the position, all of them or one chunk.
    fn removable(&self, compact: i64, passing: i64) -> Option<(Position, Removal)> {
        let retained_from = self.retained_from(compact)?;
        let last = self.last_at(compact)?;
        let removal = if last.mod_revision() <= passing {
            Removal::Everything
        } else {
            Removal::Chunk
        };
        let begins_below = match self {
            History::Few(newest, older) => {
                older.as_ref().unwrap_or(newest).position() < retained_from
            }
            History::Many(chunks) => {
                chunks.begins_below(retained_from, matches!(removal, Removal::Chunk))
            }
        };
        begins_below.then_some((retained_from, removal))
    }

    /// The position of the first record that a compaction at `compact` keeps. `None` if all records are newer.
    ///
    /// Below the compact revision, only the last record is kept, and only if it is not a tombstone. At the compact
    /// revision all records are kept, because a watcher may start there.
    fn retained_from(&self, compact: i64) -> Option<Position> {
        let last = self.last_at(compact)?;
        let keeps_whole_revision = last.mod_revision() == compact || last.is_tombstone();
        Some(if keeps_whole_revision {
            (compact, 0)
        } else {
            last.position()
        })
    }
}

impl Chunks {
    fn push(&mut self, record: Record) {
        if Size::ChunkRecords.is_reached(self.open.len(), CHUNK_RECORDS) {
            let full: Arc<[Record]> = Arc::from(self.open.as_slice());
            self.close(full);
            self.open.clear();
        }
        self.open.push(record);
    }

    fn close(&mut self, chunk: Arc<[Record]>) {
        let replaced = self.closed.insert(chunk[0].position(), chunk);
        assert!(replaced.is_none(), "chunks begin at different positions");
    }

    fn last_before(&self, position: Position) -> Option<&Record> {
        let last_in = |chunk: &[Record]| {
            chunk
                .partition_point(|record| record.position() < position)
                .checked_sub(1)
        };
        if let Some(index) = last_in(&self.open) {
            return Some(&self.open[index]);
        }
        let (_, chunk) = self.closed.get_prev(&before(position)?)?;
        last_in(chunk).map(|index| &chunk[index])
    }

    /// Whether the oldest record is before `position`. With `whole_chunk`: whether all records of the oldest closed
    /// chunk are.
    fn begins_below(&self, position: Position, whole_chunk: bool) -> bool {
        match self.closed.get_min() {
            Some((_, chunk)) => {
                chunk[if whole_chunk { chunk.len() - 1 } else { 0 }].position() < position
            }
            None => !whole_chunk && self.open[0].position() < position,
        }
    }

    fn drop_oldest_chunk(&mut self) -> u64 {
        let first = self.closed.get_min().expect("there is a closed chunk").0;
        let chunk = self
            .closed
            .remove(&first)
            .expect("the first key is present");
        chunk.iter().map(Record::size).sum()
    }

    fn trim(&mut self, position: Position) -> u64 {
        let mut freed = 0;
        while let Some(&(first, ref chunk)) = self.closed.get_min() {
            let below = chunk.partition_point(|record| record.position() < position);
            if below == chunk.len() {
                freed += self.drop_oldest_chunk();
                continue;
            }
            if below > 0 {
                freed += chunk[..below].iter().map(Record::size).sum::<u64>();
                let rest: Arc<[Record]> = Arc::from(&chunk[below..]);
                self.closed.remove(&first);
                self.close(rest);
            }
            return freed;
        }
        let below = self
            .open
            .partition_point(|record| record.position() < position);
        freed
            + self
                .open
                .drain(..below)
                .map(|record| record.size())
                .sum::<u64>()
    }
}

impl Clone for Chunks {
    /// Reserves capacity for one more record: a push causes this copy.
    fn clone(&self) -> Self {
        let mut open =
            Vec::with_capacity((self.open.len() + 2).next_multiple_of(2).min(CHUNK_RECORDS));
        open.extend_from_slice(&self.open);
        Chunks {
            closed: self.closed.clone(),
            open,
        }
    }
}

/// The greatest position before this one. `None` for the first.
fn before((revision, sub): Position) -> Option<Position> {
    match sub.checked_sub(1) {
        Some(sub) => Some((revision, sub)),
        None => Some((revision.checked_sub(1)?, u32::MAX)),
    }
}

/// Records in a closed chunk. A put copies the open chunk and increments a reference count for each record in it.
/// Smaller chunks make puts faster, larger ones need less memory.
const CHUNK_RECORDS: usize = 8;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::record::{PutNumbers, RecordPacker};
    use super::*;

    fn put(main: i64, sub: u32) -> Record {
        let numbers = PutNumbers {
            position: (main, sub),
            create_revision: 2,
            version: 1,
            lease: 0,
        };
        RecordPacker::default().put(b"k", b"", numbers)
    }

    fn history(revisions: impl Iterator<Item = i64>) -> History {
        let mut records = revisions.map(|revision| put(revision, 0));
        let mut history = History::Few(records.next().expect("at least one"), None);
        records.for_each(|record| history.push(record));
        history
    }

    fn revisions(history: &History) -> Vec<i64> {
        history.iter().map(Record::mod_revision).collect()
    }

    #[test]
    fn a_history_is_two_words() {
        assert_eq!(size_of::<History>(), 16);
    }

    #[test]
    fn every_revision_finds_its_record_at_any_depth() {
        for depth in [1, 2, 7, 8, 9, 16, 17, 200] {
            let history = history((1..=depth).map(|n| n * 10));
            assert_eq!(
                revisions(&history),
                (1..=depth).map(|n| n * 10).collect::<Vec<_>>()
            );
            for at in 0..=depth * 10 + 5 {
                let found = history.last_at(at).map(Record::mod_revision);
                assert_eq!(
                    found,
                    Some(at.min(depth * 10) / 10 * 10).filter(|&at| at > 0),
                    "{depth} {at}"
                );
            }
        }
    }

    #[test]
    fn changes_of_one_revision_are_distinguished_across_chunks() {
        let mut history = history(2..=8);
        history.push(put(9, 0));
        history.push(put(9, 1));
        let last_before = |place, sub| history.last_before((place, sub)).map(Record::position);
        assert_eq!(last_before(9, 1), Some((9, 0)));
        assert_eq!(last_before(9, 0), Some((8, 0)));
        assert_eq!(history.last_at(9).map(Record::position), Some((9, 1)));
    }

    #[test]
    fn compacting_at_a_revision_that_spans_two_chunks_keeps_all_of_it() {
        for before in 1..=20 {
            for subs in 2..=3 {
                let mut history = history(1..=before);
                (0..subs).for_each(|sub| history.push(put(before + 1, sub)));
                (before + 2..before + 12).for_each(|at| history.push(put(at, 0)));
                let compact = before + 1;
                let expected: Vec<Position> =
                    history.retained(compact).map(Record::position).collect();
                assert_eq!(expected.len(), 10 + subs as usize);
                history.trim(compact, compact);
                let left: Vec<Position> = history.iter().map(Record::position).collect();
                assert_eq!(
                    left, expected,
                    "{before} records before, {subs} at the compact revision"
                );
            }
        }
    }

    #[test]
    fn passing_a_change_that_is_not_the_last_frees_at_most_one_chunk() {
        let mut history = history(1..=100);
        let chunk = CHUNK_RECORDS as u64 * put(1, 0).size();
        let chunks_below = 69 / CHUNK_RECORDS as i64;
        for freed in 1..=chunks_below {
            assert_eq!(history.trim(70, 2 + freed), Trim::Freed(chunk));
            let first = freed * CHUNK_RECORDS as i64 + 1;
            assert_eq!(revisions(&history), (first..=100).collect::<Vec<_>>());
        }
        assert_eq!(
            history.trim(70, 60),
            Trim::Freed(0),
            "part of the next chunk is retained"
        );
        history.trim(70, 70);
        assert_eq!(revisions(&history), (70..=100).collect::<Vec<_>>());
        history.trim(100, 100);
        assert!(matches!(history, History::Few(_, None)));
    }

    #[test]
    fn a_tombstone_is_removed_by_a_compaction_above_it() {
        let mut ended = history(2..=3);
        ended.push(RecordPacker::default().tombstone(b"k", (4, 0)));
        ended.trim(4, 4);
        assert_eq!(revisions(&ended), [4]);
        assert!(matches!(ended.trim(5, 4), Trim::AllRemovable(_)));
    }

    #[test]
    fn from_records_equals_pushing_each_record() {
        for depth in [1, 2, 8, 9, 16, 17, 100] {
            let grown = history(1..=depth);
            let built = History::from_records(&mut (1..=depth).map(|n| put(n, 0)).collect())
                .expect("not empty");
            assert_eq!(revisions(&built), revisions(&grown));
            assert_eq!(built.newest(), grown.newest());
        }
        assert!(History::from_records(&mut Vec::new()).is_none());
    }

    /// A step of the test: the key changes, or background compaction passes a revision. Both revisions of a pass count
    /// back from the newest.
    #[derive(Debug, Clone)]
    enum Event {
        Change {
            skip: i64,
            subs: u32,
        },
        Pass {
            compact_back: i64,
            passing_back: i64,
        },
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            3 => (1i64..3, 1u32..4).prop_map(|(skip, subs)| Event::Change { skip, subs }),
            1 => (0i64..20, 0i64..10).prop_map(|(compact_back, passing_back)| Event::Pass {
                compact_back,
                passing_back
            }),
        ]
    }

    fn positions<'h>(records: impl Iterator<Item = &'h Record>) -> Vec<Position> {
        records.map(Record::position).collect()
    }

    proptest! {
        #[test]
        fn trimming_removes_only_the_oldest_records(
            events in prop::collection::vec(event(), 1..80)
        ) {
            let mut history = History::Few(put(1, 0), None);
            let mut list: Vec<Position> = vec![(1, 0)];
            let (mut revision, mut compact) = (1, 0);
            for event in events {
                match event {
                    Event::Change { skip, subs } => {
                        revision += skip;
                        for sub in 0..subs {
                            history.push(put(revision, sub));
                            list.push((revision, sub));
                        }
                    }
                    Event::Pass { compact_back, passing_back } => {
                        compact = compact.max(revision - compact_back);
                        let kept = list.iter().rposition(|at| at.0 <= compact);
                        // Below the compact revision only the last record is kept, at it all of them.
                        let kept = kept.map_or(0, |last| match list[last].0 == compact {
                            true => list.partition_point(|at| at.0 < compact),
                            false => last,
                        });
                        let retained = list.split_off(kept);
                        prop_assert_eq!(positions(history.retained(compact)), retained.clone());
                        history.trim(compact, compact - passing_back);
                        let left = positions(history.iter());
                        prop_assert!(left.ends_with(&retained), "{:?} of {:?}", left, retained);
                        if passing_back == 0 {
                            prop_assert_eq!(left.len(), retained.len());
                        }
                        list = left;
                    }
                }
                prop_assert_eq!(positions(history.iter()), list.clone());
                for at in list[0].0..=revision {
                    let last = list.iter().rfind(|it| it.0 <= at).copied();
                    prop_assert_eq!(history.last_at(at).map(Record::position), last);
                    let since: Vec<Position> = list.iter().copied().filter(|it| it.0 >= at).collect();
                    prop_assert_eq!(positions(history.since(at)), since);
                }
                for (place, at) in list.iter().enumerate().skip(1) {
                    let before = history.last_before(*at).map(Record::position);
                    prop_assert_eq!(before, Some(list[place - 1]));
                }
            }
        }
    }
}
