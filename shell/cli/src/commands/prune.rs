//! `metastore snapshot prune`: carries out the decisions of [`Pruning`].

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use chrono::Utc;
use indicatif::BinaryBytes;
use metastore_core::api::history::Stamp;
use metastore_core::backup::{Folder, Kept, Object, Pruning, Selected};
use metastore_proto::etcdserverpb::MemberListRequest;
use metastore_server::tooling::backup_names as names;

use super::backups::{BackupSource, is_of};
use super::connection::ClusterFlags;
use crate::snapshot::keys::KeyFlags;

/// Delete the backups of former members, where those of a current member provably continue them
///
/// The cluster must have a quorum. The continuing backup is first read as a restore would, which needs its keys, and twice
/// its unpacked size in TMPDIR.
#[derive(clap::Args)]
pub(super) struct Prune {
    /// The --backup-url of the members
    url: String,
    /// Keep every series that has a file younger than this, such as 168h for a week
    #[arg(long, value_name = "DURATION", value_parser = super::positive_duration)]
    older_than: Duration,
    /// Really delete. Without this, the command only shows what it would do
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    keys: KeyFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// The newest chain in a series of a current member.
struct Successor<'a> {
    chain: Selected<'a>,
    /// The stamps in its snapshot, or why the chain is unusable.
    continues: Result<Vec<Stamp>>,
    is_restored: bool,
}

impl Prune {
    pub(super) async fn run(self) -> Result<()> {
        let backups = BackupSource::open(&self.url, self.keys.load()?).await;
        let backups = backups.context(self.url.clone())?;
        let pruning = self
            .ask_quorum()
            .await
            .context("pruning needs the member list of a quorum; check --endpoints")?;
        let mut successors = successors(&backups, &pruning).await;
        ensure!(
            !successors.is_empty(),
            "{} has no backups of the current members of cluster {}; give their exact --backup-url, and check --endpoints",
            self.url,
            pruning.cluster
        );
        let verb = if self.yes { "deleted" } else { "would delete" };
        let (mut count, mut bytes, mut failures) = (0, 0, 0);
        for folder in backups.folders.iter().filter(|it| !pruning.is_current(it)) {
            match plan(&backups, &pruning, folder, &mut successors).await {
                Ok((batches, successor)) => {
                    let name = self.delete(&backups, folder, &batches).await?;
                    say!("{verb} {name}: {successor} continues it");
                    (count, bytes) = (count + 1, bytes + folder.bytes);
                }
                Err(reason) => {
                    say!("keeping {}: {reason:#}", name_of(folder));
                    failures += usize::from(!reason.is::<Kept>());
                }
            }
        }
        for (folder, changed_ms) in backups.location.unfinished_series(&pruning.cluster) {
            if pruning.last_file(&folder) == Err(Kept::Unverified)
                && changed_ms <= pruning.before_ms
            {
                let name = self.delete(&backups, &folder, &[]).await?;
                say!("{verb} {name}: its member never finished a file");
                (count, bytes) = (count + 1, bytes + folder.bytes);
            }
        }
        let hint = if self.yes || count == 0 {
            ""
        } else {
            "; add --yes to do it"
        };
        say!("{verb} {count} series with {}{hint}", BinaryBytes(bytes));
        for Successor {
            chain, continues, ..
        } in successors
        {
            continues.with_context(|| {
                format!(
                    "the newest backup in {} cannot be restored",
                    chain.series.path
                )
            })?;
        }
        ensure!(
            failures == 0,
            "{failures} series could not be checked, and were kept"
        );
        Ok(())
    }

    /// Deletes only with `--yes`. Returns the name of the folder.
    async fn delete(
        &self,
        backups: &BackupSource,
        folder: &Folder,
        batches: &[Vec<Object>],
    ) -> Result<String> {
        let name = name_of(folder);
        if self.yes {
            let removed = backups.location.remove_series(&folder.path, batches).await;
            removed.with_context(|| format!("cannot delete {name}"))?;
        }
        Ok(name)
    }

    async fn ask_quorum(&self) -> Result<Pruning> {
        // The time is read first, so all files of a member that joins after the list are too young.
        let before_ms = Utc::now().timestamp_millis() - i64::try_from(self.older_than.as_millis())?;
        let client = self.cluster.connect().await?;
        let list = client
            .call(&MemberListRequest { linearizable: true })
            .await?;
        Ok(Pruning {
            cluster: format!("{:x}", list.header.unwrap_or_default().cluster_id),
            members: list
                .members
                .iter()
                .map(|it| format!("{:x}", it.id))
                .collect(),
            before_ms,
        })
    }
}

fn name_of(folder: &Folder) -> String {
    format!("{} ({})", folder.path, BinaryBytes(folder.bytes))
}

/// The latest series of each member, and those that were written last first. A member has left its earlier series, for
/// example in a rollback, and the operator may delete them.
async fn successors<'a>(backups: &'a BackupSource, pruning: &Pruning) -> Vec<Successor<'a>> {
    let mut successors = Vec::new();
    for series in backups.catalog.series() {
        let mut folders = backups.folders.iter();
        if folders.any(|it| it.path == series.path && pruning.is_current(it)) {
            let files = series
                .chains()
                .next_back()
                .expect("a series has a snapshot");
            let marker = backups.marker(&series.path, &files[0]).await;
            let is_whole = backups.check_skipped(series.newest(), |it| is_of(it, series));
            successors.push(Successor {
                chain: Selected { series, files },
                continues: is_whole
                    .and(marker)
                    .map(|it| it.unwrap_or_default().continues),
                is_restored: false,
            });
        }
    }
    successors.sort_by_key(|it| -it.chain.newest().time_ms);
    let mut members = BTreeSet::new();
    successors.retain(|it| members.insert(it.chain.series.path.split('/').nth(1)));
    successors
}

/// Returns what to delete, and the folder that continues it. An error that is no [`Kept`] means that a check failed.
async fn plan<'a>(
    backups: &BackupSource,
    pruning: &Pruning,
    folder: &Folder,
    successors: &mut [Successor<'a>],
) -> Result<(Vec<Vec<Object>>, &'a str)> {
    let last = pruning.last_file(folder)?;
    // The member's clock may have been behind.
    let stored = backups.location.stored_at(&folder.path, &last).await?;
    ensure!(
        stored.is_none_or(|it| it.timestamp_millis() <= pruning.before_ms),
        Kept::Recent
    );
    let marker = backups.marker(&folder.path, &last).await?;
    let marker = marker.ok_or(Kept::NoStamp)?;
    // Somebody who has copied or renamed a folder wants to keep it.
    marker.check_path("", &(folder.path.clone() + &names::of_file(&last)))?;
    for successor in &mut *successors {
        let continues = successor.continues.as_deref().unwrap_or_default();
        let batches = match pruning.plan(folder, marker.stamp, continues) {
            Err(Kept::NotContinued) => continue,
            other => other?,
        };
        if !successor.is_restored
            && let Err(error) = backups.verify(successor.chain).await
        {
            successor.continues = Err(error);
            continue;
        }
        successor.is_restored = true;
        return Ok((batches, &successor.chain.series.path));
    }
    match successors.iter().any(|it| it.continues.is_err()) {
        true => bail!("the backups that may continue it cannot be restored"),
        false => bail!(Kept::NotContinued),
    }
}
