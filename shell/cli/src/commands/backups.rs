//! Reads the backups that members have written, and explains to the operator why none of them can be selected.

use std::env;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail, ensure};
use chrono::TimeDelta;
use metastore_core::backup::{
    BackupFile, Catalog, Folder, Object, RecoveryPoint, SelectError, Selected, Series, Skipped,
};
use metastore_core::etcd_snapshot::Imported;
use metastore_server::tooling::backup_encoding::StoredHash;
use metastore_server::tooling::{Location, Marker, backup_names as names};

use crate::snapshot::conversion::{Conversion, Options};
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::keys::{RestoreKeys, is_encrypted};
use crate::snapshot::progress::{LOG_INTERVAL, Progress};
use crate::snapshot::scratch::Scratch;

/// A larger difference between the time in the name of a file and the time it was stored suggests a wrong clock.
const UPLOAD_TIME_MAX: TimeDelta = TimeDelta::minutes(15);

/// A location with at least one backup.
pub(super) struct BackupSource {
    url: String,
    keys: RestoreKeys,
    pub(super) location: Location,
    pub(super) folders: Vec<Folder>,
    pub(super) catalog: Catalog,
}

impl BackupSource {
    pub(super) async fn open(url: &str, keys: RestoreKeys) -> Result<Self> {
        let location = Location::open(url)?;
        let folders = location.folders().await?;
        let catalog = Catalog::new(&folders);
        ensure!(
            !catalog.series().is_empty(),
            "this is not a folder with backups; a backup is used only if its .verified file is next to it. \
             If it is a data directory or its folder `member`, give it to `metastore snapshot export` first"
        );
        Ok(Self {
            url: url.into(),
            keys,
            location,
            folders,
            catalog,
        })
    }

    /// See [`Catalog::select`].
    pub(super) async fn select(
        &self,
        point: RecoveryPoint,
        series: Option<&str>,
    ) -> Result<Selected<'_>> {
        let selected = self.catalog.select(point, series);
        let selected = selected.map_err(|error| anyhow!(self.explain(error)))?;
        self.check_skipped(selected.newest(), |it| {
            let is_wanted = match point {
                RecoveryPoint::Newest => true,
                RecoveryPoint::Time { time_ms, .. } => it.file.time_ms <= time_ms,
                RecoveryPoint::Revision(_) => false,
            };
            is_wanted && (series.is_none() || is_of(it, selected.series))
        })?;
        self.check_gap(selected, point, series.is_some()).await?;
        if let RecoveryPoint::Time { time_ms, .. } = point {
            if series.is_none() {
                self.warn_of_other_gaps(selected, time_ms).await;
            }
            self.compare_clocks(selected).await?;
        }
        Ok(selected)
    }

    /// Fails if unusable files show that there was a later state than `restored`. Names are not authenticated, so two empty
    /// files would otherwise be enough to turn a restore back.
    pub(super) fn check_skipped(
        &self,
        restored: &BackupFile,
        counts: impl Fn(&Skipped) -> bool,
    ) -> Result<()> {
        for skipped in self
            .catalog
            .skipped_after(*restored)
            .filter(|it| counts(it))
        {
            let name = format!("{}{}", skipped.path, names::of_file(&skipped.file));
            ensure!(
                skipped.is_unfinished,
                "{name} is newer than what can be restored, but its folder lacks a snapshot or .verified files, or has two files with one number. Put back what is missing and remove what does not belong there, or give up the later writes with --to-revision {}",
                restored.position.revision
            );
            say!("note: {name} is skipped, because it or its .verified file is missing");
        }
        Ok(())
    }

    /// Only the next file of a series shows that the selected one was the last before the recovery point.
    async fn check_gap(
        &self,
        selected: Selected<'_>,
        point: RecoveryPoint,
        is_named: bool,
    ) -> Result<()> {
        let (last, path) = (selected.newest(), &selected.series.path);
        let (time, revision) = (names::time(last), last.position.revision);
        let next = selected
            .series
            .files
            .iter()
            .find(|it| it.number > last.number);
        if let Some(next) = next.filter(|it| it.number - 1 == last.number)
            && self.are_neighbours(path, last, next).await?
        {
            return Ok(());
        }
        let all = self
            .catalog
            .series()
            .iter()
            .filter(|it| !is_named || it.path == *path);
        let went_on = all.flat_map(|it| &it.files).any(|it| {
            it.position.index > last.position.index && it.position.digest != last.position.digest
        }) || self
            .catalog
            .skipped_after(*last)
            .any(|it| !it.is_unfinished && (!is_named || is_of(it, selected.series)));
        match point {
            RecoveryPoint::Time { .. } if went_on && next.is_some() => bail!(
                "the files after number {} are missing or not authentic in ./{path}, so the state at --to-time is unknown. Put them back, or take the state of {time:?} with --to-revision {revision}",
                last.number
            ),
            RecoveryPoint::Time { .. } if went_on => say!(
                "warning: this series ends at {time:?}, and no other has a later state before --to-time; any writes in between are lost"
            ),
            RecoveryPoint::Revision(wanted) if went_on && wanted == revision => say!(
                "warning: no usable file follows that of {time:?}, so users, leases and the authentication setting are as of that time"
            ),
            _ => {}
        }
        Ok(())
    }

    /// The selected series may have paused while another one, which has lost its files, had a later state.
    async fn warn_of_other_gaps(&self, selected: Selected<'_>, time_ms: i64) {
        for Series { path, files, .. } in self.catalog.series() {
            let around = |[before, after]: &&[BackupFile; 2]| {
                (before.time_ms..after.time_ms).contains(&time_ms)
            };
            if let Some([before, after]) = files.array_windows().rfind(around)
                && *path != selected.series.path
                && (after.number - before.number > 1
                    || !self
                        .are_neighbours(path, before, after)
                        .await
                        .unwrap_or(false))
            {
                say!(
                    "warning: the files around --to-time are missing or not authentic in ./{path}, and may have had a later state"
                );
            }
        }
    }

    /// With a key, a name counts only if its marker proves it.
    async fn are_neighbours(
        &self,
        series: &str,
        one: &BackupFile,
        other: &BackupFile,
    ) -> Result<bool> {
        if self.keys.hmac.is_none() {
            return Ok(true);
        }
        let name = format!("{series}{}", names::of_file(one));
        let one = self.marker(series, one).await.context(name)?;
        let other = self.marker(series, other).await.unwrap_or(None);
        Ok(one
            .zip(other)
            .is_some_and(|(one, other)| one.folder() == other.folder()))
    }

    /// The catalog cannot detect a clock that was always wrong, because the files are still in order. The storage has
    /// its own clock, but copying the files also changes their times there, so a difference is only a warning.
    async fn compare_clocks(&self, selected: Selected<'_>) -> Result<()> {
        let (series, file) = (selected.series, selected.newest());
        for file in series.files.iter().skip_while(|it| *it != file).take(2) {
            let named = names::time(file);
            let stored = self.location.stored_at(&series.path, file).await?;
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
        const ADVICE: &str = "so --to-time cannot identify a backup. Use --to-revision, or the --series of a member whose clock was correct; `metastore snapshot list` shows the backups";
        let describe = |file: &BackupFile| {
            let (revision, time) = (file.position.revision, names::time(file));
            format!("backup of revision {revision} is dated {time:?}")
        };
        match error {
            SelectError::SeveralHistories => self.several_histories(),
            SelectError::UnknownSeries => {
                format!(
                    "there is no such series; choose one of these:{}",
                    self.choices()
                )
            }
            SelectError::NotReached => {
                "no backup reaches that point; `metastore snapshot list` shows the backups".into()
            }
            SelectError::WrongClock { earlier, later } => {
                let problem = match later.map(|it| describe(&it)) {
                    None => "which is in the future. A clock is or was wrong".into(),
                    Some(it) => format!("but the newer {it}. A clock was wrong or a member lagged"),
                };
                format!("the {}, {problem}, {ADVICE}", describe(&earlier))
            }
        }
    }

    pub(super) fn several_histories(&self) -> String {
        format!(
            "the backups belong to several histories, for example from before and after a data directory was wiped, restored or rolled back. Choose one with an argument to `snapshot restore`:{}",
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

    /// Downloads the selected files into `folder`, one at a time, and adds them to the conversion.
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
        let reaches =
            |it: &&Series| it.newest().position.revision >= selected.newest().position.revision;
        let other = (self.catalog.series().iter().filter(reaches))
            .rfind(|it| it.name != series.name && self.catalog.has_one_history())
            .map_or(String::new(), |it| format!("--series {}, or ", it.name));
        let (mut origin, mut encrypted, mut with_hmac) = (None, 0, 0);
        let mut reported = Instant::now();
        for (file, count) in files.iter().zip(1..) {
            let time = names::time(file);
            let advise = |error| {
                anyhow!(
                    "{error:#}. If that cannot be fixed, try {other}a --to-time before {time:?}, which loses the later writes"
                )
            };
            let download = self.download(&series.path, file, folder).await;
            let Download {
                copy,
                marker,
                has_hmac,
            } = download.context(name(file)).map_err(advise)?;
            if let Some(written_in) = marker.as_ref().map(Marker::folder) {
                ensure!(
                    origin.get_or_insert_with(|| written_in.to_owned()) == written_in,
                    "{} is from another series than the files before it",
                    name(file)
                );
            }
            encrypted += usize::from(is_encrypted(&copy));
            with_hmac += usize::from(has_hmac);
            conversion
                .add(&SnapshotFile::decode(copy, name(file), folder, &self.keys)?)
                .map_err(advise)?;
            ensure!(
                conversion.files().revision() == file.position.revision,
                advise(anyhow!("a file before {} is missing", name(file)))
            );
            if reported.elapsed() > LOG_INTERVAL && count < files.len() {
                say!("read {count} of {} files", files.len());
                reported = Instant::now();
            }
        }
        if (1..files.len()).contains(&encrypted) {
            say!(
                "note: only {encrypted} of these {} files are encrypted",
                files.len()
            );
        }
        match origin.filter(|_| self.keys.hmac.is_some()) {
            Some(origin) => say!("the files are authentic, and were written in {origin}"),
            None if with_hmac > 0 => {
                say!("note: the HMACs of these files were not checked; --hmac-key-file does that")
            }
            None => {}
        }
        Ok(())
    }

    /// Does all that a restore of these files does, in TMPDIR, and discards the output.
    pub(super) async fn verify(&self, selected: Selected<'_>) -> Result<Imported> {
        let mut conversion = Conversion::new(&env::temp_dir(), Options::default())?;
        self.read(selected, &mut conversion, &env::temp_dir())
            .await?;
        conversion.check()
    }

    /// Reads and checks the marker of a file in the folder `series`. It is `None` for release 0.2.0.
    pub(super) async fn marker(&self, series: &str, file: &BackupFile) -> Result<Option<Marker>> {
        self.check_marker(
            &self.location.read_marker(series, file).await?,
            series,
            file,
        )
    }

    fn check_marker(
        &self,
        bytes: &[u8],
        series: &str,
        file: &BackupFile,
    ) -> Result<Option<Marker>> {
        let marker = Marker::decode(bytes, self.keys.hmac.as_ref())?;
        match (&marker, &self.keys.hmac, names::of_file(file)) {
            (Some(marker), Some(_), name) => {
                marker.check_path(&self.url, &format!("{series}{name}"))?
            }
            // Without a key this only finds mistakes, and to rename a folder is none.
            (Some(marker), None, name) => marker.check_path("", &name)?,
            (None, ..) => {}
        }
        Ok(marker)
    }

    async fn download(&self, series: &str, file: &BackupFile, folder: &Path) -> Result<Download> {
        let (mut copy, mut hash) = (Scratch::new(folder)?, StoredHash::default());
        let (object, mut progress) = (Object::Data(*file), None);
        let data = self.location.read(series, &object, |piece, size| {
            progress
                .get_or_insert_with(|| Progress::new("downloading", size))
                .add(piece.len())?;
            hash.push(piece);
            Ok(copy.write_all(piece)?)
        });
        let marker = async {
            let bytes = self.location.read_marker(series, file).await?;
            Ok((
                self.check_marker(&bytes, series, file)?,
                Marker::has_hmac(&bytes),
            ))
        };
        let ((marker, has_hmac), ()) = tokio::try_join!(marker, data)?;
        marker
            .as_ref()
            .map_or(Ok(()), |it| hash.check(&it.stored))?;
        Ok(Download {
            copy: copy.finish()?,
            marker,
            has_hmac,
        })
    }
}

/// A series may be in several folders, because anybody can copy its beginning.
pub(super) fn is_of(skipped: &Skipped, series: &Series) -> bool {
    skipped.path == series.path || skipped.path.contains(&series.name) || skipped.path.is_empty()
}

/// A stored file that agrees with its marker.
struct Download {
    copy: File,
    marker: Option<Marker>,
    has_hmac: bool,
}
