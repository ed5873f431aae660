//! Checks that backups stay trustworthy when a history forks or is rolled back, a clock is wrong, or the bucket damages
//! files.
//!
//! The checker has information that the product cannot have: the events that led to each file, the true time at which
//! the file was written, and whether it was verified.

use std::collections::BTreeMap;

use metastore_core::backup::{BackupFile, Catalog, RecoveryPoint, SelectError, Selected};

use super::Failure;

/// The events that led to a state, oldest first. One history continues another if it begins with the same events.
pub type Lineage = Vec<String>;

/// What the checker knows to be true about one backup file.
#[derive(Clone, Debug)]
pub struct Truth {
    /// The events that led to the state in the file.
    pub lineage: Lineage,
    /// When the backup was really taken, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// How far the member's clock was ahead at that time, in milliseconds. Negative if it was behind.
    pub clock_error_ms: i64,
}

/// The verified backup files in a bucket, grouped by folder. Each folder holds one series.
#[derive(Default)]
pub struct BackupHistories {
    folders: BTreeMap<String, BTreeMap<BackupFile, Truth>>,
    /// How often the data directory was wiped, rolled back or forced into a new cluster.
    forks: usize,
}

fn check(holds: bool, details: impl FnOnce() -> String) -> Result<(), Failure> {
    match holds {
        true => Ok(()),
        false => Err(Failure::new("backup-histories", details())),
    }
}

impl BackupHistories {
    /// Records an event that may have forked the history or rolled it back.
    pub fn forked(&mut self) {
        self.forks += 1;
    }

    fn files(&self, folder: &str) -> impl DoubleEndedIterator<Item = (&BackupFile, &Truth)> {
        self.folders.get(folder).into_iter().flatten()
    }

    /// Records that a file was read back intact and marked as verified.
    ///
    /// # Errors
    /// Fails if the file does not continue the previous one, or if there are more series than the forks explain.
    pub fn verified(
        &mut self,
        folder: &str,
        file: BackupFile,
        truth: Truth,
    ) -> Result<(), Failure> {
        let continues = match self.files(folder).next_back() {
            Some((_, before)) => truth.lineage.starts_with(&before.lineage),
            None => file.is_snapshot(),
        };
        check(continues, || {
            format!("{file:?} does not continue the backup before it")
        })?;
        self.folders
            .entry(folder.into())
            .or_default()
            .insert(file, truth);
        check(self.folders.len() <= self.forks + 1, || {
            format!(
                "there are {} series after {} forks",
                self.folders.len(),
                self.forks
            )
        })
    }

    /// Records that a member with the history `by` deleted a file or its marker.
    ///
    /// # Errors
    /// Fails if `by` does not continue the file's history, or if fewer than `retention` verified snapshots remain.
    pub fn deleted(
        &mut self,
        folder: &str,
        file: &BackupFile,
        by: &Lineage,
        retention: usize,
    ) -> Result<(), Failure> {
        let Some(truth) = self.folders.get_mut(folder).and_then(|it| it.remove(file)) else {
            return Ok(());
        };
        check(by.starts_with(&truth.lineage), || {
            format!("a member of another history deletes {file:?}")
        })?;
        check(self.snapshots(folder) >= retention, || {
            format!("too few snapshots are left without {file:?}")
        })
    }

    /// Records that a whole folder was deleted, because the folder `successor` is said to continue it.
    ///
    /// # Errors
    /// Fails unless the newest snapshot there descends from every deleted file.
    pub fn pruned(&mut self, folder: &str, successor: &str) -> Result<(), Failure> {
        let deleted = self.folders.remove(folder).unwrap_or_default();
        let snapshot = self.files(successor).rfind(|(it, _)| it.is_snapshot());
        deleted.iter().try_for_each(|(file, truth)| {
            check(
                snapshot.is_some_and(|(_, it)| it.lineage.starts_with(&truth.lineage)),
                || format!("{file:?} is pruned, but {successor} does not descend from it"),
            )
        })
    }

    fn snapshots(&self, folder: &str) -> usize {
        self.files(folder)
            .filter(|(it, _)| it.is_snapshot())
            .count()
    }

    /// Checks a folder after the member has deleted every backup that it considers expired.
    ///
    /// # Errors
    /// Fails if more than `retention` snapshots remain.
    pub fn check_retention(&self, folder: &str, retention: usize) -> Result<(), Failure> {
        let left = self.snapshots(folder);
        check(left <= retention, || {
            format!("{left} snapshots are kept, not {retention}")
        })
    }

    /// Checks a member's belief that it has a snapshot that is at most `age_ms` old. `now_ms` is the true time, and
    /// `by` is the member's history.
    ///
    /// # Errors
    /// Fails if the folder has no such verified snapshot of that history.
    pub fn check_age(
        &self,
        folder: &str,
        by: &Lineage,
        age_ms: i64,
        now_ms: i64,
    ) -> Result<(), Failure> {
        let exists = self.files(folder).any(|(file, truth)| {
            file.is_snapshot() && by.starts_with(&truth.lineage) && now_ms - truth.time_ms <= age_ms
        });
        check(exists, || {
            format!(
                "the member has no good snapshot of the last {age_ms} ms, but acts as if it had"
            )
        })
    }

    /// Checks which files a restore to `point` selects, both from the whole bucket and from each series by name.
    ///
    /// # Errors
    /// Fails if a restore guesses between histories, asks the operator to choose although there was no fork, or selects
    /// the wrong files.
    pub fn check_restores(&self, catalog: &Catalog, point: RecoveryPoint) -> Result<(), Failure> {
        let lineages = || {
            self.folders
                .values()
                .filter_map(|it| Some(&it.values().next_back()?.lineage))
        };
        let longest = lineages().max_by_key(|it| it.len());
        let is_forked =
            longest.is_some_and(|longest| lineages().any(|it| !longest.starts_with(it)));
        match catalog.select(point, None) {
            Err(SelectError::SeveralHistories) => {
                check(self.forks > 0, || "a restore asks without a fork".into())
            }
            other => check(!is_forked, || {
                format!(
                    "a restore does not ask which history is meant: {:?}",
                    other.map(|it| it.files)
                )
            }),
        }?;
        check(catalog.series().len() == self.folders.len(), || {
            format!(
                "a restore finds {} series, not {}",
                catalog.series().len(),
                self.folders.len()
            )
        })?;
        catalog.series().iter().try_for_each(|series| {
            let selected = catalog.select(point, Some(&series.name));
            check(self.is_right(&series.path, point, &selected), || {
                format!(
                    "a restore to {point:?} selects {:?}",
                    selected.map(|it| it.files)
                )
            })
        })
    }

    fn is_right(
        &self,
        folder: &str,
        point: RecoveryPoint,
        selected: &Result<Selected<'_>, SelectError>,
    ) -> bool {
        let files = || self.files(folder);
        let expected = match point {
            RecoveryPoint::Newest => files().next_back(),
            RecoveryPoint::Revision(revision) => files()
                .rfind(|(it, _)| it.position.revision == revision)
                .or_else(|| files().find(|(it, _)| it.position.revision > revision)),
            RecoveryPoint::Time { time_ms, .. } => files().rfind(|(_, it)| it.time_ms <= time_ms),
        };
        let is_by_time = matches!(point, RecoveryPoint::Time { .. });
        match selected {
            Ok(selected) => {
                // Nothing can show that a clock was behind, unless an earlier file has the right time.
                let is_undetectable = files()
                    .take_while(|(it, _)| *it <= selected.newest())
                    .all(|(_, it)| it.clock_error_ms != 0)
                    && files()
                        .any(|(it, truth)| it == selected.newest() && truth.clock_error_ms < 0);
                selected
                    .files
                    .iter()
                    .all(|file| files().any(|(it, _)| it == file))
                    && (expected.map(|(it, _)| it) == Some(selected.newest())
                        || (is_by_time && is_undetectable))
            }
            Err(SelectError::NotReached) => expected.is_none(),
            Err(SelectError::WrongClock { .. }) => {
                is_by_time && files().any(|(_, it)| it.clock_error_ms != 0)
            }
            Err(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::backup::Position;
    use metastore_core::etcd_snapshot::Contents;

    use super::*;

    fn lineage(events: &str) -> Lineage {
        events.chars().map(String::from).collect()
    }

    fn snapshot(number: u64) -> BackupFile {
        BackupFile {
            number,
            time_ms: 0,
            position: Position::default(),
            contents: Contents::Snapshot,
        }
    }

    /// One snapshot after each of these histories, all at the time 0.
    fn with(histories: &[&str]) -> Result<BackupHistories, Failure> {
        let mut checker = BackupHistories::default();
        for (events, number) in histories.iter().zip(1..) {
            let truth = Truth {
                lineage: lineage(events),
                time_ms: 0,
                clock_error_ms: 0,
            };
            checker.verified("f", snapshot(number), truth)?;
        }
        Ok(checker)
    }

    #[test]
    fn chaining_to_or_deleting_another_history_is_noticed() {
        assert!(with(&["ab", "ac"]).is_err());
        for (by, retention, is_right) in [("abc", 1, true), ("x", 1, false), ("abc", 2, false)] {
            let mut checker = with(&["a", "ab"]).expect("one history");
            let deleted = checker.deleted("f", &snapshot(1), &lineage(by), retention);
            assert_eq!(deleted.is_ok(), is_right);
        }
    }

    #[test]
    fn too_many_snapshots_and_a_wrong_age_are_noticed() {
        let checker = with(&["a", "ab"]).expect("one history");
        assert!(
            checker.check_retention("f", 2).is_ok() && checker.check_retention("f", 1).is_err()
        );
        let is_right = |by, age_ms| checker.check_age("f", &lineage(by), age_ms, 10).is_ok();
        assert!(is_right("ab", 10) && !is_right("ab", 9) && !is_right("x", 10));
    }
}
