//! Lists the available backups, and selects the ones that a restore reads.

use std::collections::BTreeSet;

use super::{BackupFile, Object, SeriesId, first_conflict, point_in_time, verified};

/// The listing of one folder of backups.
#[derive(Clone, Debug, Default)]
pub struct Folder {
    /// The location of the folder. The catalog does not interpret it.
    pub path: String,
    /// A key that is the same for all folders with the same cluster id.
    pub cluster: String,
    /// A key that is the same for all folders with the same member id.
    pub member: String,
    /// The series in the folder. `None` for a folder with an unrecognized name.
    pub series: Option<SeriesId>,
    /// The objects directly in the folder, in any order.
    pub objects: Vec<Object>,
    /// Their total size in bytes.
    pub bytes: u64,
}

/// The backups that one member wrote for one history.
#[derive(Clone, Debug)]
pub struct Series {
    /// The name that operators use for the series: 16 hexadecimal digits.
    pub name: String,
    /// See [`Folder::path`].
    pub path: String,
    /// The verified files, oldest first. The first is a snapshot.
    pub files: Vec<BackupFile>,
    member: (String, String),
}

impl Series {
    /// The chains of the series: each is a snapshot followed by its incremental files.
    pub fn chains(&self) -> impl DoubleEndedIterator<Item = &[BackupFile]> {
        self.files.chunk_by(|_, next| !next.is_snapshot())
    }

    /// The newest file.
    pub fn newest(&self) -> &BackupFile {
        &self.files[self.files.len() - 1]
    }

    /// The files needed to restore the file at index `end`.
    pub(super) fn up_to(&self, end: usize) -> Selected<'_> {
        let start = self.files[..=end].iter().rposition(BackupFile::is_snapshot);
        Selected {
            series: self,
            files: &self.files[start.expect("the first file is a snapshot")..=end],
        }
    }
}

/// The point up to which a restore goes.
#[derive(Clone, Copy, Debug)]
pub enum RecoveryPoint {
    /// The newest state in the backups.
    Newest,
    /// The end of this revision.
    Revision(i64),
    /// The last file that is not later than a given time.
    Time {
        /// The requested time, in milliseconds since the Unix epoch.
        time_ms: i64,
        /// The current time, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
}

/// The files that a restore reads.
#[derive(Clone, Copy, Debug)]
pub struct Selected<'a> {
    /// The series that the files belong to.
    pub series: &'a Series,
    /// A snapshot and the changes after it.
    pub files: &'a [BackupFile],
}

impl Selected<'_> {
    /// The last of the files.
    pub fn newest(&self) -> &BackupFile {
        &self.files[self.files.len() - 1]
    }

    /// A sort key for the states of one history.
    pub(super) fn progress(&self) -> (i64, u64, i64) {
        let BackupFile {
            position, time_ms, ..
        } = self.newest();
        (position.revision, position.index, *time_ms)
    }
}

/// Why no files could be selected for a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SelectError {
    /// The series may belong to different histories. The operator must name one.
    SeveralHistories,
    /// No series has the given name.
    UnknownSeries,
    /// No backup reaches the recovery point.
    NotReached,
    /// A clock was wrong, so the timestamps do not identify a state.
    WrongClock {
        /// A file whose timestamp contradicts that of `later`.
        earlier: Box<BackupFile>,
        /// A file with a later state but an earlier timestamp. `None` if `earlier` is dated in the future.
        later: Option<Box<BackupFile>>,
    },
}

/// A file after the last usable one of its folder.
#[derive(Clone, Debug)]
pub struct Skipped {
    /// See [`Folder::path`].
    pub path: String,
    /// The file, which may exist only as a marker.
    pub file: BackupFile,
    /// Whether it may be the file that its member was still writing. Any other one means that files were deleted or planted,
    /// or that two copies of a data directory wrote to the folder.
    pub is_unfinished: bool,
}

/// All series in a location.
pub struct Catalog {
    series: Vec<Series>,
    skipped: Vec<Skipped>,
}

impl Catalog {
    /// Builds the catalog. It omits files that cannot be restored: those without a marker, and incremental files
    /// without a snapshot.
    pub fn new(folders: &[Folder]) -> Self {
        let (mut series, mut skipped) = (Vec::new(), Vec::new());
        for folder in folders {
            let files = verified(&folder.objects);
            let end = first_conflict(&files).unwrap_or(files.len());
            // A name with an earlier state is not from this member, and must not make the series look old.
            let end = files[..end]
                .chunk_by(|a, b| {
                    a.position.index <= b.position.index
                        && a.position.revision <= b.position.revision
                })
                .next()
                .map_or(0, <[_]>::len);
            let start = files[..end].iter().position(BackupFile::is_snapshot);
            skipped.extend(files_after(
                folder,
                start.map_or(0, |_| files[end - 1].number),
                &files,
            ));
            let Some(start) = start else {
                continue;
            };
            series.push(Series {
                name: name(folder, &files[start]),
                path: folder.path.clone(),
                files: files[start..end].to_vec(),
                member: (folder.cluster.clone(), folder.member.clone()),
            });
        }
        Self { series, skipped }
    }

    /// All series, in the order of their folders.
    pub fn series(&self) -> &[Series] {
        &self.series
    }

    /// The unusable files of all folders that may have writes which `restored` lacks.
    pub fn skipped_after(&self, restored: BackupFile) -> impl Iterator<Item = &Skipped> {
        self.skipped.iter().filter(move |Skipped { file, .. }| {
            let (theirs, ours) = (file.position, restored.position);
            theirs.digest != ours.digest && file.time_ms > restored.time_ms
                || theirs.revision > ours.revision
        })
    }

    /// Whether all series appear to belong to one history, so that a restore can choose among them without asking.
    pub fn has_one_history(&self) -> bool {
        let all = || self.series.iter();
        // A member begins a second series only if it cannot show that it continues the first.
        let mut members = BTreeSet::new();
        let one_series_each = all().all(|it| members.insert(&it.member));
        let clusters: BTreeSet<_> = all().map(|it| &it.member.0).collect();
        let id = |series: &Series| series.newest().position.history_id;
        let ids: BTreeSet<_> = all().map(id).collect();
        // Release 0.2.0 may write the first backups of a new cluster before that has an id.
        let has_got_id = || all().any(|it| id(it) != 0 && it.files[0].position.history_id == 0);
        let ids_agree = ids.len() <= 1 || (ids.len() == 2 && ids.contains(&0) && has_got_id());
        one_series_each && clusters.len() <= 1 && ids_agree && self.positions_agree()
    }

    /// In one history an index has one state, and revisions do not fall. This can show a fork that no member has noticed,
    /// because the one that wrote the abandoned backups never ran again.
    fn positions_agree(&self) -> bool {
        let files = self.series.iter().flat_map(|it| &it.files);
        let positions = files.map(|it| it.position);
        let positions: BTreeSet<_> = positions
            .map(|it| (it.index, it.digest, it.revision))
            .collect();
        let mut pairs = positions.iter().zip(positions.iter().skip(1));
        pairs.all(|(earlier, later)| earlier.0 < later.0 && earlier.2 <= later.2)
    }

    /// Selects the files needed to restore `point`, from the series called `name`, or from any series if there is no
    /// name.
    ///
    /// # Errors
    /// If there are no such files, or if the choice would be a guess.
    pub fn select(
        &self,
        point: RecoveryPoint,
        name: Option<&str>,
    ) -> Result<Selected<'_>, SelectError> {
        let is_named = |it: &&Series| name.is_none_or(|name| it.name == name);
        let series: Vec<&Series> = self.series.iter().filter(is_named).collect();
        if name.is_some() && series.is_empty() {
            return Err(SelectError::UnknownSeries);
        }
        if series.len() > 1 && !self.has_one_history() {
            return Err(SelectError::SeveralHistories);
        }
        let selected = match point {
            RecoveryPoint::Newest => {
                let newest = series.iter().map(|it| it.up_to(it.files.len() - 1));
                newest.max_by_key(Selected::progress)
            }
            RecoveryPoint::Revision(revision) => self.at_revision(&series, revision),
            RecoveryPoint::Time { time_ms, now_ms } => {
                point_in_time::select(&series, time_ms, now_ms)?
            }
        };
        selected.ok_or(SelectError::NotReached)
    }

    fn at_revision<'a>(&self, series: &[&'a Series], revision: i64) -> Option<Selected<'a>> {
        let (mut exact, mut beyond) = (Vec::new(), Vec::new());
        for &series in series {
            let files = &series.files;
            let first = files.partition_point(|it| it.position.revision < revision);
            let end = files.partition_point(|it| it.position.revision <= revision);
            if first < end {
                // Users and leases change without a revision, so several files can have it.
                exact.push(series.up_to(end - 1));
            } else if end < files.len() {
                beyond.push(series.up_to(end));
            }
        }
        // Changes have the revision for sure. A later snapshot has it in its history, unless that is compacted.
        let nearest = |it: &Selected<'_>| (it.newest().is_snapshot(), it.progress());
        let exact = exact.into_iter().max_by_key(Selected::progress);
        exact.or_else(|| beyond.into_iter().min_by_key(nearest))
    }
}

fn files_after(folder: &Folder, number: u64, verified: &[BackupFile]) -> Vec<Skipped> {
    let later = folder
        .objects
        .iter()
        .map(Object::file)
        .filter(|it| it.number > number);
    let skip = |file: &BackupFile| Skipped {
        path: folder.path.clone(),
        file: *file,
        is_unfinished: file.number - 1 == number && verified.binary_search(file).is_err(),
    };
    BTreeSet::from_iter(later).into_iter().map(skip).collect()
}

fn name(folder: &Folder, first: &BackupFile) -> String {
    let hash = crc32c::crc32c_append(
        crc32c::crc32c(folder.path.as_bytes()),
        &first.time_ms.to_le_bytes(),
    );
    match folder.series {
        Some(series) => format!("{:016x}", series.random),
        None => format!("{hash:016x}"),
    }
}
