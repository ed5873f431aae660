//! Decides which series of former members may be deleted.
//!
//! A series may go if a snapshot of a current member has the [`Stamp`] of its last file. That snapshot then descends from
//! everything in the series. The age of a series only ever speaks for keeping it.

use std::collections::BTreeSet;
use std::fmt;

use super::{BackupFile, Folder, Object, first_conflict};
use crate::api::history::Stamp;

/// What a quorum of the cluster and the operator have said.
pub struct Pruning {
    /// The cluster, as in [`Folder::cluster`].
    pub cluster: String,
    /// Its members, as in [`Folder::member`]. They must have been read after the folders were listed.
    pub members: BTreeSet<String>,
    /// A series with a later file stays. In milliseconds since the Unix epoch.
    pub before_ms: i64,
}

/// Why a series stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// It is not in the folder of this cluster.
    OtherCluster,
    /// Its member is still in the cluster.
    CurrentMember,
    /// It is not old enough.
    Recent,
    /// Its last file has no marker, so nothing is known about it.
    Unverified,
    /// Two of its files have the same number.
    Conflict,
    /// Its last file has no stamp.
    NoStamp,
    /// No snapshot of a current member has that stamp.
    NotContinued,
}

impl fmt::Display for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OtherCluster => "it is not in the folder of this cluster",
            Self::CurrentMember => "its member is in the cluster",
            Self::Recent => "its last file is not old enough for --older-than",
            Self::Unverified => "the file with the highest number has no .verified file; if the member died while writing that file, delete it and run this again",
            Self::Conflict => "two copies of a data directory wrote to it",
            Self::NoStamp => "its last file left no stamp in the raft log, so nothing can prove that it is continued",
            Self::NotContinued => "no snapshot of a current member descends from it; unless their next snapshots do, it may have writes that the cluster has lost",
        })
    }
}

impl std::error::Error for Kept {}

impl Pruning {
    /// Whether the series in this folder can stand in for others.
    pub fn is_current(&self, folder: &Folder) -> bool {
        folder.cluster == self.cluster && self.members.contains(&folder.member)
    }

    /// The file whose stamp decides about a folder.
    ///
    /// # Errors
    /// If the listing alone shows that the folder stays.
    pub fn last_file(&self, folder: &Folder) -> Result<BackupFile, Kept> {
        let files = BTreeSet::from_iter(folder.objects.iter().map(|it| *it.file()));
        let objects = BTreeSet::from_iter(&folder.objects);
        let is_marked = |file: &BackupFile| objects.contains(&Object::Marker(*file));
        let marked = Vec::from_iter(files.iter().copied().filter(is_marked));
        if folder.cluster != self.cluster {
            Err(Kept::OtherCluster)
        } else if self.is_current(folder) {
            Err(Kept::CurrentMember)
        } else if files.iter().any(|it| it.time_ms > self.before_ms) {
            Err(Kept::Recent)
        } else if first_conflict(&marked).is_some() {
            Err(Kept::Conflict)
        } else {
            files
                .last()
                .copied()
                .filter(is_marked)
                .ok_or(Kept::Unverified)
        }
    }

    /// Returns the objects of a folder in batches, which are to be deleted one after the other. After an interruption, a
    /// restore then sees only complete chains, and another run finds the stamp again.
    ///
    /// `stamp` is from the marker of [`Pruning::last_file`]. `continued` are the stamps in the snapshot of a current member,
    /// which the caller must restore successfully before it deletes anything.
    ///
    /// # Errors
    /// If the folder stays.
    pub fn plan(
        &self,
        folder: &Folder,
        stamp: Option<Stamp>,
        continued: &[Stamp],
    ) -> Result<Vec<Vec<Object>>, Kept> {
        let last = self.last_file(folder)?;
        let series = folder.series.map(|it| it.random);
        let stamp = stamp.filter(|it| Some(it.series) == series && it.number == last.number);
        if !continued.contains(&stamp.ok_or(Kept::NoStamp)?) {
            return Err(Kept::NotContinued);
        }
        let mut objects = BTreeSet::from_iter(folder.objects.iter().copied());
        objects.remove(&Object::Marker(last));
        let is_snapshot = |it: &Object| matches!(it, Object::Data(file) if file.is_snapshot());
        let (snapshots, others): (Vec<_>, _) = objects.into_iter().partition(is_snapshot);
        let snapshots = snapshots.into_iter().map(|it| vec![it]);
        Ok(snapshots
            .chain([others, vec![Object::Marker(last)]])
            .collect())
    }
}
