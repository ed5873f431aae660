//! The names of backups, and which of them a restore needs.
//!
//! ```text
//! CLUSTER/MEMBER/20261225T080000.000Z-1200-5f1c09aa.db         a snapshot: time, revision, checksum
//! CLUSTER/MEMBER/20261225T080010.000Z-1260-90b3e1d4.changes    the revisions since the file before it
//! ```

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, NaiveDateTime, Utc};
use metastore_core::backend::Contents;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackupFile {
    /// Within the location. Empty, or with a slash at its end.
    pub(crate) folder: String,
    /// The file has no write that was made later.
    pub(crate) time: DateTime<Utc>,
    pub(crate) revision: i64,
    /// Of the records of that revision. It tells whether a member's history goes on from this file.
    pub(crate) checksum: u32,
    pub(crate) contents: Contents,
}

/// How far a restore goes.
#[derive(Clone, Copy)]
pub(crate) enum RecoveryPoint {
    Revision(i64),
    Time(DateTime<Utc>),
}

impl RecoveryPoint {
    pub(crate) const NEWEST: Self = Self::Time(DateTime::<Utc>::MAX_UTC);
}

impl BackupFile {
    /// `None` for any other file.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        let (folder, name) = path.split_at(path.rfind('/').map_or(0, |at| at + 1));
        let (stem, extension) = name.rsplit_once('.')?;
        let mut parts = stem.split('-');
        let file = Self {
            folder: folder.into(),
            time: NaiveDateTime::parse_from_str(parts.next()?, TIME_FORMAT)
                .ok()?
                .and_utc(),
            revision: parts.next()?.parse().ok()?,
            checksum: u32::from_str_radix(parts.next()?, 16).ok()?,
            contents: if extension == "db" {
                Contents::Snapshot
            } else {
                Contents::Changes
            },
        };
        (file.to_string() == path).then_some(file)
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        self.contents == Contents::Snapshot
    }
}

impl fmt::Display for BackupFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            folder,
            revision,
            checksum,
            ..
        } = self;
        let extension = if self.is_snapshot() { "db" } else { "changes" };
        write!(
            f,
            "{folder}{}-{revision}-{checksum:08x}.{extension}",
            self.time.format(TIME_FORMAT)
        )
    }
}

/// How many of the oldest files of a folder can go, if so many snapshots stay.
pub(super) fn expired(files: &[BackupFile], retention: u32) -> usize {
    let mut snapshots = (0..files.len()).filter(|index| files[*index].is_snapshot());
    snapshots.nth_back(retention as usize - 1).unwrap_or(0)
}

/// Each snapshot with the changes after it. `files` are sorted by name.
pub(crate) fn chains(files: &[BackupFile]) -> impl Iterator<Item = &[BackupFile]> {
    files
        .chunk_by(|a, b| a.folder == b.folder && !b.is_snapshot())
        .filter(|it| it[0].is_snapshot())
}

/// A snapshot and the changes after it that reach the point.
pub(crate) fn select(files: &[BackupFile], point: RecoveryPoint) -> Result<&[BackupFile]> {
    let clusters: BTreeSet<_> = files
        .iter()
        .map(|it| it.folder.rsplitn(3, '/').nth(2).unwrap_or("."))
        .collect();
    ensure!(
        clusters.len() <= 1,
        "it has backups of several clusters, which `metastore snapshot list` shows; add one of these folders to it: {clusters:?}"
    );
    let selected = match point {
        RecoveryPoint::Time(time) => {
            let newest = |folder| {
                chains(folder)
                    .map(|chain| &chain[..chain.partition_point(|it| it.time <= time)])
                    .filter(|it| !it.is_empty())
                    .last()
            };
            // A member may be behind, and its clock ahead.
            files
                .chunk_by(|a, b| a.folder == b.folder)
                .filter_map(newest)
                .max_by_key(|chain| chain.last().map(|it| (it.revision, it.time)))
        }
        RecoveryPoint::Revision(revision) => {
            let reaching = || {
                chains(files).filter_map(|chain| {
                    chain.get(..=chain.partition_point(|it| it.revision < revision))
                })
            };
            let from_before = reaching()
                .filter(|chain| chain[0].revision <= revision)
                .max_by_key(|chain| chain[0].time);
            // A later snapshot has the revision in its history, unless that is compacted.
            from_before.or_else(|| reaching().min_by_key(|chain| chain[0].revision))
        }
    };
    selected.context("no backup reaches that point; `metastore snapshot list` shows what there is")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of folder, second, revision and extension.
    fn files(all: &str) -> Vec<BackupFile> {
        let file = |text: &str| {
            let parts: Vec<_> = text.split(' ').collect();
            let path = format!(
                "{}/19700101T00000{}.000Z-{}-00000000.{}",
                parts[0], parts[1], parts[2], parts[3]
            );
            BackupFile::parse(&path).expect("a name")
        };
        all.split(", ").map(file).collect()
    }

    const ONE_MEMBER: &str = "c/a 0 5 changes, c/a 1 10 db, c/a 2 20 changes, c/a 3 30 changes, c/a 5 50 db, c/a 6 60 changes";

    #[test]
    fn a_restore_takes_one_snapshot_and_the_changes_of_the_same_member() {
        let all = files(&format!("{ONE_MEMBER}, c/b 7 70 changes, c/b 8 80 db"));
        let revisions = |point| {
            select(&all, point)
                .unwrap_or(&[])
                .iter()
                .map(|it| it.revision)
                .collect::<Vec<_>>()
        };
        for (revision, expected) in [
            (3, &[10][..]),
            (10, &[10]),
            (20, &[10, 20]),
            (21, &[10, 20, 30]),
            (40, &[50]),
            (65, &[80]),
            (81, &[]),
        ] {
            assert_eq!(revisions(RecoveryPoint::Revision(revision)), expected);
        }
        for (second, expected) in [(0, &[][..]), (2, &[10, 20]), (7, &[50, 60]), (9, &[80])] {
            assert_eq!(
                revisions(RecoveryPoint::Time(
                    DateTime::from_timestamp(second, 0).unwrap()
                )),
                expected
            );
        }
    }

    #[test]
    fn a_restore_does_not_choose_between_clusters() {
        let error = select(
            &files("c/a 1 10 db, d/b 2 10 db"),
            RecoveryPoint::Revision(10),
        )
        .unwrap_err();
        assert!(error.to_string().ends_with(r#"{"c", "d"}"#), "{error}");
    }

    #[test]
    fn changes_expire_with_their_snapshot_and_other_files_never() {
        assert_eq!(
            [1, 2, 3].map(|kept| expired(&files(ONE_MEMBER), kept)),
            [4, 1, 0]
        );
        assert_eq!(
            BackupFile::parse("19700101T000001.000Z-1-00000000-keep.db"),
            None
        );
    }
}
