//! `metastore snapshot list`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use indicatif::BinaryBytes;
use metastore_core::backup::{BackupFile, Catalog, Folder, Selected, Series};
use metastore_server::tooling::{Marker, backup_names as names};

use super::backups::{BackupSource, is_of};
use crate::snapshot::keys::KeyFlags;
use crate::snapshot::progress::check_signals;

/// List the backups that members have written
#[derive(clap::Args)]
pub(super) struct List {
    /// The --backup-url of the members
    url: String,
    /// Also read every backup as a restore would. This needs twice the unpacked size of one in TMPDIR
    #[arg(long)]
    verify: bool,
    #[command(flatten)]
    keys: KeyFlags,
}

impl List {
    pub(super) async fn run(self) -> Result<()> {
        let backups = BackupSource::open(&self.url, self.keys.load()?).await;
        let backups = backups.context(self.url.clone())?;
        for series in backups.catalog.series() {
            for chain in series.chains() {
                let (first, last) = (&chain[0], &chain[chain.len() - 1]);
                say!(
                    "{}{}  revision {} to {}  {:?} to {:?}  {}",
                    series.path,
                    names::of_file(first),
                    first.position.revision,
                    last.position.revision,
                    names::time(first),
                    names::time(last),
                    describe(&backups, series, first).await
                );
            }
        }
        report_former_members(&backups).await;
        if !backups.catalog.has_one_history() {
            say!("note: {}", backups.several_histories());
        }
        match self.verify {
            true => self.verify_all(&backups).await,
            false => Ok(()),
        }
    }

    async fn verify_all(&self, backups: &BackupSource) -> Result<()> {
        let (mut errors, mut restored) = (String::new(), 0);
        for series in backups.catalog.series() {
            let url = format!("{}/{}", self.url.trim_end_matches('/'), series.path);
            if let Err(error) = backups.check_skipped(series.newest(), |it| is_of(it, series)) {
                errors += &format!("\n{error:#}");
            }
            for [before, after] in series
                .files
                .array_windows()
                .filter(|[a, b]| b.number - a.number > 1)
            {
                say!(
                    "note: {url} has no files between the numbers {} and {}",
                    before.number,
                    after.number
                );
            }
            for (age, files) in series.chains().rev().enumerate() {
                let selected = Selected { series, files };
                let result = backups.verify(selected).await;
                check_signals()?;
                match result {
                    Ok(imported) => {
                        say!("{url} restores to revision {}", imported.revision);
                        restored += 1;
                    }
                    Err(_) if age > 0 && is_deleted(backups, selected).await? => {
                        say!("note: these files have expired in the meantime");
                    }
                    Err(error) => errors += &format!("\n{url}: {error:#}"),
                }
            }
        }
        let has_series = |path: &str| backups.catalog.series().iter().any(|it| it.path == path);
        for folder in backups.folders.iter().filter(|it| !has_series(&it.path)) {
            say!("warning: nothing in ./{} can be restored", folder.path);
        }
        let newest = backups
            .catalog
            .series()
            .iter()
            .map(Series::newest)
            .max_by_key(|it| it.time_ms);
        if let Err(error) = backups.check_skipped(newest.expect("there is a series"), |it| {
            !has_series(&it.path)
        }) {
            errors += &format!("\n{error:#}");
        }
        ensure!(
            errors.is_empty(),
            "{restored} backups can be restored, but these cannot:{errors}"
        );
        say!("all {restored} snapshots can be restored with their changes");
        Ok(())
    }
}

/// A member deletes the last file of a chain first.
async fn is_deleted(backups: &BackupSource, chain: Selected<'_>) -> Result<bool> {
    let catalog = Catalog::new(&backups.location.folders().await?);
    let mut all = catalog.series().iter();
    Ok(!all.any(|it| it.path == chain.series.path && it.files.contains(chain.newest())))
}

/// What the marker of a snapshot says about it. Only `--verify` checks that.
async fn describe(backups: &BackupSource, series: &Series, snapshot: &BackupFile) -> String {
    let marker = backups.location.read_marker(&series.path, snapshot).await;
    let Marker { stored, keys, .. } = match marker.and_then(|it| Marker::decode(&it, None)) {
        Ok(Some(marker)) => marker,
        Ok(None) => return "of release 0.2.0, not encrypted".into(),
        Err(error) => return format!("{error:#}"),
    };
    let compressed = if stored.compressed {
        ", compressed"
    } else {
        ""
    };
    let not = if stored.encrypted { "" } else { "not " };
    let keys = String::from_iter(keys.iter().map(|it| format!(", {}", it.escape_debug())));
    format!(
        "{}{compressed}, {not}encrypted{keys}",
        BinaryBytes(stored.bytes)
    )
}

/// The members of a cluster are taken from its latest backup. That is good enough for a report, but not for pruning.
async fn report_former_members(backups: &BackupSource) {
    let with_member = || backups.folders.iter().filter(|it| !it.member.is_empty());
    let mut former = Vec::<&Folder>::new();
    for cluster in BTreeSet::from_iter(with_member().map(|it| &it.cluster)) {
        let folders = || with_member().filter(|it| it.cluster == *cluster);
        let all = backups.catalog.series().iter();
        let latest = all
            .filter(|series| folders().any(|it| it.path == series.path))
            .max_by_key(|it| it.newest().time_ms);
        if let Some(series) = latest
            && let Ok(Some(marker)) = backups.marker(&series.path, series.newest()).await
        {
            former.extend(folders().filter(|it| !marker.members.contains(&it.member)));
        }
    }
    if !former.is_empty() {
        say!(
            "former members take {} of {}, in {} series; see `metastore snapshot prune`",
            BinaryBytes(former.iter().map(|it| it.bytes).sum()),
            BinaryBytes(backups.folders.iter().map(|it| it.bytes).sum()),
            former.len()
        );
    }
}
