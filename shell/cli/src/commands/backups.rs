//! Reads the backups that members have written, and explains to the operator why the catalog chooses none.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use chrono::TimeDelta;
use metastore_core::backup::{BackupFile, Catalog, RecoveryPoint, SelectError, Selected};

use crate::backup::location::Location;
use crate::backup::names;
use crate::snapshot::conversion::Conversion;
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::temporary_file;

/// An upload is expected to take less than this.
const UPLOAD_TIME_MAX: TimeDelta = TimeDelta::minutes(15);

/// A location with at least one backup.
pub(super) struct BackupSource {
    location: Location,
    pub(super) catalog: Catalog,
}

impl BackupSource {
    pub(super) async fn open(url: &str) -> Result<Self> {
        let location = Location::open(url)?;
        let catalog = location.catalog().await?;
        ensure!(
            !catalog.series().is_empty(),
            "it is not a folder with backups; a backup counts only with its .verified file beside it"
        );
        Ok(Self { location, catalog })
    }

    /// See [`Catalog::select`].
    pub(super) async fn select(
        &self,
        point: RecoveryPoint,
        series: Option<&str>,
    ) -> Result<Selected<'_>> {
        let selected = self.catalog.select(point, series);
        let selected = selected.map_err(|error| anyhow!(self.explain(error)))?;
        if selected.series.conflicting_files > 0 {
            say!(
                "note: the last {} files of this series are left out, because two copies of a data directory wrote them",
                selected.series.conflicting_files
            );
        }
        if selected.series.unverified_files > 0 {
            say!(
                "note: the last {} files of this series are left out, because they have no .verified file beside them",
                selected.series.unverified_files
            );
        }
        if let RecoveryPoint::Time { .. } = point {
            self.compare_clocks(selected).await?;
        }
        Ok(selected)
    }

    /// A clock that was always wrong leaves the files in order. The storage has a clock of its own, but a copy of the
    /// files changes those times too, so a difference is only worth a warning.
    async fn compare_clocks(&self, selected: Selected<'_>) -> Result<()> {
        let (series, file) = (selected.series, selected.newest());
        for file in series.files.iter().skip_while(|it| *it != file).take(2) {
            let (named, stored) = (
                names::time(file),
                self.location.stored_at(&series.path, file).await?,
            );
            if let Some(stored) = stored.filter(|it| (*it - named).abs() > UPLOAD_TIME_MAX) {
                say!(
                    "warning: the member dated its backup of revision {} at {named:?}, but it was stored at {stored:?}. Unless the files were copied then, a clock was wrong and this may not be the state of --to-time; use --to-revision",
                    file.position.revision
                );
                break;
            }
        }
        Ok(())
    }

    fn explain(&self, error: SelectError) -> String {
        const ADVICE: &str = "so --to-time cannot tell which backup is meant. Use --to-revision, or the --series of a member whose clock was right; `metastore snapshot list` shows what there is";
        let describe = |file: &BackupFile| {
            let (revision, time) = (file.position.revision, names::time(file));
            format!("backup of revision {revision} is dated {time:?}")
        };
        match error {
            SelectError::SeveralHistories => self.several_histories(),
            SelectError::UnknownSeries => {
                format!("it has no such series, only these:{}", self.choices())
            }
            SelectError::NotReached => {
                "no backup reaches that point; `metastore snapshot list` shows what there is".into()
            }
            SelectError::WrongClock {
                earlier,
                later: None,
            } => format!(
                "the {}, which is in the future. A clock is or was wrong, {ADVICE}",
                describe(&earlier)
            ),
            SelectError::WrongClock {
                earlier,
                later: Some(later),
            } => format!(
                "the {}, but the newer {}. A clock was wrong or a member lagged, {ADVICE}",
                describe(&earlier),
                describe(&later)
            ),
        }
    }

    pub(super) fn several_histories(&self) -> String {
        format!(
            "the backups are of several histories, for example from before and after a data directory was wiped, restored or rolled back. Give the restore one of these arguments:{}",
            self.choices()
        )
    }

    /// One line for each series, in the order of their first files.
    fn choices(&self) -> String {
        let mut all = Vec::from_iter(self.catalog.series());
        all.sort_by_key(|series| series.files[0].time_ms);
        let lines = all.into_iter().map(|series| {
            let (first, last) = (&series.files[0], series.newest());
            let history = match last.position.history_id {
                0 => "unknown".into(),
                id => format!("{id:x}"),
            };
            format!(
                "\n  --series {:<16}  revision {} to {}  {:?} to {:?}  history {history}  in ./{}",
                series.name,
                first.position.revision,
                last.position.revision,
                names::time(first),
                names::time(last),
                series.path
            )
        });
        lines.collect()
    }

    /// Gives the files to a conversion. `folder` takes one at a time.
    pub(super) async fn read(
        &self,
        selected: Selected<'_>,
        conversion: &mut Conversion,
        folder: &Path,
    ) -> Result<()> {
        let Selected { series, files } = selected;
        let name = |file| format!("{}{}", series.path, names::of_file(file));
        say!(
            "reading {} and {} files of changes, up to {:?}",
            name(&files[0]),
            files.len() - 1,
            names::time(selected.newest())
        );
        let mut others = self.catalog.series().iter();
        let other = others
            .rfind(|it| it.name != series.name && self.catalog.has_one_history())
            .map_or(String::new(), |it| format!("--series {} or ", it.name));
        for file in files {
            let mut copy = temporary_file(folder)?;
            self.location
                .read(&series.path, file, |piece| copy.write_all(piece))
                .await?;
            let advice = || {
                format!(
                    "cannot use the backup of {:?} (try {other}an earlier --to-time)",
                    names::time(file)
                )
            };
            conversion
                .add(&SnapshotFile::new(copy, name(file))?)
                .with_context(advice)?;
            ensure!(
                conversion.files().revision() == file.position.revision,
                "{}: a file before it is missing",
                advice()
            );
        }
        Ok(())
    }
}
