//! The decisions about backups. [`Writer`] decides what a member writes next and what it may delete. [`Catalog`] decides
//! which files a restore reads. The caller lists, reads, writes and deletes.
//!
//! A member writes a *series*: numbered files, each a later state of one history. A series has a random id and a folder
//! of its own. The member keeps a [`Bookmark`] of its newest file beside its WAL, so the bookmark is wiped, copied and
//! rolled back with the data. A member continues a series only if the bookmark names the newest file in it. Otherwise it
//! begins a new series and never touches the old one.
//!
//! Flags and member ids are no evidence, because a wiped member has the same ones. Neither is the clock: a time only
//! answers the question for a time, and only if the times around it agree with the order of the files.

mod catalog;
mod point_in_time;
mod writer;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub use catalog::{Catalog, Folder, RecoveryPoint, SelectError, Selected, Series};
pub use writer::{Bookmark, Clocks, MemberState, NewSeries, Plan, Policy, Step, Writer};

use crate::etcd_snapshot::Contents;
use crate::failpoint::{Failpoint, Failpoints};
use crate::state::StateView;

/// A point in the history of a cluster. A legacy file has only the revision and the checksum; the rest is 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Position {
    /// The index of the last applied entry of the raft log. Unlike the revision, it also counts changes of users and
    /// leases.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// A checksum of the effects of all entries up to that index, and of the users and roles.
    #[prost(fixed32, tag = "2")]
    pub digest: u32,
    /// The revision of the store.
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// The checksum of the records of that revision.
    #[prost(fixed32, tag = "4")]
    pub checksum: u32,
    /// See [`crate::state::cluster::ClusterState::history_id`]. It may be 0.
    #[prost(fixed64, tag = "5")]
    pub history_id: u64,
}

impl Position {
    /// The position of a state.
    pub fn of(state: &StateView) -> Self {
        let revision = state.kv.revision();
        Self {
            index: state.applied,
            digest: digest_of(state),
            revision,
            checksum: state.kv.revision_hash(revision),
            history_id: state.cluster.history_id,
        }
    }
}

/// In older cluster versions the digest counts the changes of users and roles, but does not cover what they were.
fn digest_of(state: &StateView) -> u32 {
    let auth = prost::Message::encode_to_vec(&state.auth.encode().unwrap_or_default());
    crc32c::crc32c_append(state.digest.value(), &auth)
}

/// What the name of a backup says. The order is that in which the files of one folder were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupFile {
    /// Its number in the series, from 1. 0 in a legacy file.
    pub number: u64,
    /// Milliseconds since 1970 by the member's clock, which may be wrong. The file has no write that was made later.
    pub time_ms: i64,
    /// The state that a restore of this file gives.
    pub position: Position,
    /// A snapshot, or the changes since the file before it.
    pub contents: Contents,
}

impl BackupFile {
    /// Whether it can be restored without another file.
    pub fn is_snapshot(&self) -> bool {
        self.contents == Contents::Snapshot
    }

    /// Whether it was written by a release that had no series and no markers. Such names ascend by time.
    pub fn is_legacy(&self) -> bool {
        self.number == 0
    }
}

/// A file in a folder of backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// A backup. It may be damaged or incomplete.
    Data(BackupFile),
    /// An empty file that is written after the backup was read back and found intact. A bucket may forbid deletes, and
    /// the process may die, so a bad file cannot be taken back: a good one is marked instead.
    Marker(BackupFile),
}

impl Object {
    /// The backup that it is or marks.
    pub fn file(&self) -> &BackupFile {
        let (Self::Data(file) | Self::Marker(file)) = self;
        file
    }
}

/// The identity of a series.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct SeriesId {
    /// A random number.
    #[prost(fixed64, tag = "1")]
    pub random: u64,
    /// The revision and checksum of the member's newest legacy file, if the member had those records when it began the
    /// series. That is enough for a restore to prefer the series, but not to chain to legacy files or to delete them.
    #[prost(message, optional, tag = "2")]
    pub after_legacy: Option<Position>,
}

/// The backups among the objects of one folder that count, oldest first.
fn verified(objects: &[Object], failpoints: Failpoints) -> Vec<BackupFile> {
    let all: BTreeSet<&Object> = objects.iter().collect();
    let counts = |file: &BackupFile| {
        file.is_legacy()
            || all.contains(&Object::Marker(*file))
            || failpoints.is(Failpoint::CountsUnverifiedBackups)
    };
    all.iter()
        .filter_map(|object| match object {
            Object::Data(file) if counts(file) => Some(*file),
            _ => None,
        })
        .collect()
}

/// Where two files of a series first have the same number. Two copies of a data directory then wrote at the same moment,
/// and it is unknown which of them wrote the files from there on.
fn first_conflict(files: &[BackupFile]) -> Option<usize> {
    files
        .windows(2)
        .position(|pair| pair[0].number == pair[1].number && !pair[0].is_legacy())
}
