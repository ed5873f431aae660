//! The backup logic, without IO. [`Writer`] decides what a member writes next and what it may delete. [`Catalog`]
//! decides which files a restore reads, and [`Pruning`] which backups of former members may go. The caller lists, reads,
//! writes and deletes the files.
//!
//! A member writes a *series*: numbered files that hold successive states of one history. Each series has a random id
//! and its own folder. The member stores a [`Bookmark`] for its newest file next to its WAL, so the bookmark is wiped,
//! copied and rolled back together with the data. A member continues a series only if the bookmark matches the newest
//! file in it. Otherwise it starts a new series and never touches the old one.
//!
//! Flags and member ids cannot identify a history, because a wiped member has the same ones. Neither can the clock:
//! timestamps are used only for point-in-time restores, and only if they agree with the order of the files.

mod catalog;
mod point_in_time;
mod pruning;
mod writer;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub use catalog::{Catalog, Folder, RecoveryPoint, SelectError, Selected, Series, Skipped};
pub use pruning::{Kept, Pruning};
pub use writer::{Bookmark, Clocks, MemberState, NewSeries, Plan, Policy, Step, Writer};

use crate::etcd_snapshot::Contents;
use crate::state::StateView;

/// A point in the history of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Position {
    /// The index of the last applied entry of the raft log. Unlike the revision, it also advances with changes to users
    /// and leases.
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

/// The digest of the state counts the changes of users and roles, but does not cover what they were.
fn digest_of(state: &StateView) -> u32 {
    let auth = prost::Message::encode_to_vec(&state.auth.encode().unwrap_or_default());
    let quotas = prost::Message::encode_to_vec(&*state.quotas);
    crc32c::crc32c_append(state.digest.value(), &[auth, quotas].concat())
}

/// The information in the name of a backup file. Files of one folder sort in the order in which they were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupFile {
    /// The file's number in its series, starting at 1.
    pub number: u64,
    /// When the state was taken, in milliseconds since the Unix epoch by the member's clock, which may be wrong. The
    /// file contains no later writes.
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
}

/// A file in a folder of backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// A backup. It may be damaged or incomplete.
    Data(BackupFile),
    /// A small file that is written after the backup has been read back and found intact. Good backups are marked
    /// because bad ones cannot reliably be removed: the bucket may forbid deletes, or the process may die first.
    Marker(BackupFile),
}

impl Object {
    /// The backup that this object is, or marks as verified.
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
}

/// The backups among the objects of one folder that count, oldest first.
fn verified(objects: &[Object]) -> Vec<BackupFile> {
    let all: BTreeSet<&Object> = objects.iter().collect();
    let counts = |file: &BackupFile| all.contains(&Object::Marker(*file));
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
        .position(|pair| pair[0].number == pair[1].number)
}
