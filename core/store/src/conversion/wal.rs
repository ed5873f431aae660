//! Reads etcd's WAL.
//!
//! A segment is a sequence of frames: a length of 8 bytes, a protobuf record, and padding to a multiple of 8 bytes. The
//! CRC-32C in a record covers the data of all records so far. The unused rest of the last segment is zero.

use std::io::{self, BufRead, Read};

use prost::Message;
use prost::encoding::decode_varint;
use serde::{Deserialize, Serialize};

use super::entry::{self, CONF_CHANGE, Change, Entry};
use crate::etcd_snapshot::invalid;

const SECTOR_BYTES: u64 = 512;
/// The type, the checksum and the length of the data take at most this much of a record.
const RECORD_HEAD_BYTES: usize = 16;

pub(super) const METADATA: i64 = 1;
pub(super) const ENTRY: i64 = 2;
pub(super) const HARD_STATE: i64 = 3;
pub(super) const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The term and index of a raft entry. The greater of two positions belongs to the more up-to-date log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term.
    pub term: u64,
    /// The index.
    pub index: u64,
}

/// The part of a member's raft log that its database lacks.
pub struct Log {
    /// etcd's id of the cluster.
    pub cluster_id: u64,
    /// The id of the member.
    pub member_id: u64,
    /// The last entry, whether or not it is committed.
    pub last: LogPosition,
    /// What the entries after the database do, each with its index. Earlier changes of the membership may precede them.
    pub(super) changes: Vec<(u64, Change)>,
    /// The number of entries after the database that may change it.
    pub unapplied: usize,
}

/// Reads consecutive segments, and keeps the entries that follow the database.
pub struct WalReader {
    applied: LogPosition,
    entries: Vec<Entry>,
    /// The changes of the membership that are wanted although the database has applied them: those after `members_index`.
    conf_changes: Vec<Entry>,
    members_index: u64,
    /// The WAL has every entry after `members_index` up to this one.
    members_read_to: u64,
    /// The term that the WAL has at the applied index. It differs if a snapshot has replaced the log.
    applied_term: Option<u64>,
    committed: u64,
    ids: Option<(u64, u64)>,
    /// `None` before the first record.
    crc: Option<u32>,
}

#[derive(Message)]
pub(super) struct WalRecord {
    #[prost(int64, required, tag = "1")]
    pub(super) kind: i64,
    #[prost(uint32, required, tag = "2")]
    pub(super) crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) data: Vec<u8>,
}

/// The member id and cluster id of a metadata record, or the index and term of a snapshot record.
#[derive(Message)]
pub(super) struct Pair(
    #[prost(uint64, tag = "1")] pub(super) u64,
    #[prost(uint64, tag = "2")] pub(super) u64,
);

#[derive(Message)]
pub(super) struct HardState {
    /// Never set. The checksum does not cover the type of a record, and this shows an entry with a damaged one.
    #[prost(uint64, tag = "4")]
    pub(super) entry_data: u64,
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

impl WalReader {
    /// `applied` is the last entry that the database has applied. Changes of the membership are kept from the entry after
    /// `members_index` on, which must not be higher.
    pub fn new(applied: LogPosition, members_index: u64) -> Self {
        Self {
            applied,
            entries: Vec::new(),
            conf_changes: Vec::new(),
            members_index,
            members_read_to: members_index,
            applied_term: None,
            committed: 0,
            ids: None,
            crc: None,
        }
    }

    /// Reads the next segment. The first one must not begin after the entry that follows `members_index`.
    ///
    /// # Errors
    /// `InvalidData`, with the offset, for any damage but a torn write at the end of the last segment.
    pub fn read(&mut self, mut segment: impl BufRead, is_last: bool) -> io::Result<()> {
        let (mut offset, mut frame) = (0, Vec::new());
        loop {
            let damaged = move |what: &str| invalid(format!("{what} at byte {offset}"));
            frame.clear();
            segment.by_ref().take(8).read_to_end(&mut frame)?;
            let word = frame.first_chunk().map_or(0, |it| u64::from_le_bytes(*it));
            let length = word & ((1 << 56) - 1);
            if word != 0 {
                frame.clear();
                segment
                    .by_ref()
                    .take(length.next_multiple_of(8))
                    .read_to_end(&mut frame)?;
                if let Some(record) = self.verify(&frame, length) {
                    self.take(&record).map_err(|it| damaged(&it.to_string()))?;
                    offset += 8 + frame.len() as u64;
                    continue;
                }
                if !is_last || !is_torn(&frame, offset + 8, length) {
                    return Err(damaged("a record is damaged"));
                }
            }
            // Records behind a hole may have been acknowledged.
            return match is_zero(segment)? {
                true => Ok(()),
                false => Err(damaged("records follow a hole")),
            };
        }
    }

    /// Returns the log.
    ///
    /// # Errors
    /// `InvalidData` if committed entries are missing, or if an entry cannot be applied exactly as etcd would.
    pub fn finish(mut self) -> io::Result<Log> {
        let (member_id, cluster_id) = self.ids.ok_or_else(|| invalid("it names no member"))?;
        if self.applied.term != 0 {
            self.follow_snapshot(self.applied.term);
        }
        let applied = LogPosition {
            term: self.applied_term.unwrap_or(0),
            ..self.applied
        };
        let last = self.entries.last().map_or(applied, |it| LogPosition {
            term: it.term,
            index: it.index,
        });
        if self.committed > last.index {
            return Err(invalid(format!(
                "entry {} was committed, but the database and the WAL reach only entry {}",
                self.committed, last.index
            )));
        }
        if self.members_read_to < self.applied.index {
            return Err(invalid(format!(
                "entry {} is missing, and no intact .snap file has the members after it",
                self.members_read_to + 1
            )));
        }
        let (mut changes, earlier) = (Vec::new(), self.conf_changes.len());
        for it in self.conf_changes.into_iter().chain(self.entries) {
            let change = entry::decode(&it)
                .map_err(|error| invalid(format!("entry {}: {error}", it.index)))?;
            changes.extend(change.map(|change| (it.index, change)));
        }
        Ok(Log {
            cluster_id,
            member_id,
            last,
            unapplied: changes.len() - earlier,
            changes,
        })
    }

    fn verify(&mut self, frame: &[u8], length: u64) -> Option<WalRecord> {
        let record = WalRecord::decode(frame.get(..length.try_into().ok()?)?).ok()?;
        let before = self.crc.or((record.kind == CRC).then_some(record.crc))?;
        (crc32c::crc32c_append(before, &record.data) == record.crc).then(|| {
            self.crc = Some(record.crc);
            record
        })
    }

    fn take(&mut self, record: &WalRecord) -> io::Result<()> {
        let data = &record.data[..];
        match record.kind {
            CRC if data.is_empty() => {}
            METADATA => {
                let Pair(member, cluster) = Pair::decode(data)?;
                if *self.ids.get_or_insert((member, cluster)) != (member, cluster) {
                    return Err(invalid("a record belongs to another member"));
                }
            }
            HARD_STATE => self.committed = HardState::decode(data)?.commit,
            SNAPSHOT => match Pair::decode(data)? {
                Pair(index, term) if index == self.applied.index => self.follow_snapshot(term),
                _ => {}
            },
            ENTRY => self.append(Entry::decode(data)?)?,
            kind => return Err(invalid(format!("a record has the unknown type {kind}"))),
        }
        Ok(())
    }

    /// An entry replaces those with the same or a higher index.
    fn append(&mut self, entry: Entry) -> io::Result<()> {
        self.entries
            .truncate(self.entries.partition_point(|it| it.index < entry.index));
        let last = self
            .entries
            .last()
            .map_or(self.applied.index, |it| it.index);
        if entry.index <= self.applied.index {
            self.applied_term = (entry.index == self.applied.index).then_some(entry.term);
            self.append_applied(entry);
        } else if entry.index - 1 == last {
            self.entries.push(entry);
        } else {
            return Err(invalid(format!(
                "the entries between {last} and {} are missing",
                entry.index
            )));
        }
        Ok(())
    }

    fn append_applied(&mut self, entry: Entry) {
        self.conf_changes.retain(|it| it.index < entry.index);
        if entry.index <= self.members_read_to.saturating_add(1) {
            self.members_read_to = entry.index.max(self.members_index);
        }
        if entry.kind == CONF_CHANGE && entry.index > self.members_index {
            self.conf_changes.push(entry);
        }
    }

    /// Drops the entries if they do not continue the committed entry of this term at the applied index.
    fn follow_snapshot(&mut self, term: u64) {
        if self.applied_term.replace(term).is_some_and(|it| it != term) {
            self.entries.clear();
        }
    }
}

/// Whether a record at `offset` was written only in part: its file ends early, or its last sector is still zero.
fn is_torn(frame: &[u8], offset: u64, length: u64) -> bool {
    let written = frame.iter().rposition(|it| *it != 0).map_or(0, |at| at + 1);
    let is_short = (frame.len() as u64) < length
        || (offset + written as u64).next_multiple_of(SECTOR_BYTES) < offset + length;
    // A damaged length would look the same, and hide the records that it covers.
    is_short && (written < RECORD_HEAD_BYTES || declared_length(frame) == Some(length))
}

/// The length of a record according to its own fields: three tags, each followed by a number.
fn declared_length(frame: &[u8]) -> Option<u64> {
    let mut rest = frame;
    let data_bytes = (0..6).try_fold(0, |_, _| decode_varint(&mut rest).ok())?;
    data_bytes.checked_add((frame.len() - rest.len()) as u64)
}

fn is_zero(mut rest: impl BufRead) -> io::Result<bool> {
    const ZEROS: [u8; 4096] = [0; 4096];
    loop {
        let bytes = rest.fill_buf()?;
        let count = bytes.len().min(ZEROS.len());
        if count == 0 || bytes[..count] != ZEROS[..count] {
            return Ok(count == 0);
        }
        rest.consume(count);
    }
}
