//! Backups that run themselves: a snapshot at each interval, and if wanted the changes in between.
//!
//! Each member with `--backup-url` has a folder of its own there. So members need no agreement, and none removes the
//! files of another. The names of the files are all the state there is: a restart goes on where they end.

pub(crate) mod catalog;
pub(crate) mod location;

use std::io;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chrono::{SubsecRound, TimeDelta, Utc};
use metastore_core::backend::{Contents, LeaseTime};
use metastore_core::mvcc::{Record, View};
use metastore_core::state::{Digest, StateView};
use metastore_disk::data_dir::MemberIdentity;

use self::catalog::BackupFile;
use self::location::Location;
use crate::config::{BackupConfig, Config};
use crate::member::handle::MemberHandle;
use crate::snapshot::stream::{self, Selection};
use crate::sync::mpsc::{Receiver, SyncSender, sync_channel};
use crate::{background, metrics};

/// The pause after a failure. It doubles each time.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The most views that wait in [`Backups::compactions`].
const COMPACTIONS_MAX: usize = 16;

pub(crate) struct Backups {
    /// Its URL is the folder of this member.
    config: BackupConfig,
    location: Location,
    member_id: u64,
    /// The first view of each compaction. It still has the revisions that the next file of changes may need.
    compactions: Receiver<View>,
    /// The other end, if changes are written.
    pub(crate) compaction_sender: Option<SyncSender<View>>,
}

/// What is in the folder.
struct Written {
    /// The oldest first.
    files: Vec<BackupFile>,
    /// That of the state in the last file, if this process wrote it.
    digest: Option<Digest>,
    next_snapshot: Instant,
}

impl Backups {
    /// Makes the folder, if it is in a directory. A bucket is not asked: a member must start without it.
    pub(crate) fn new(config: &Config, identity: &MemberIdentity) -> Result<Option<Self>> {
        let Some(config) = &config.backup else {
            return Ok(None);
        };
        let MemberIdentity {
            cluster_id,
            member_id,
            ..
        } = *identity;
        let url = format!(
            "{}/{cluster_id:x}/{member_id:x}",
            config.url.trim_end_matches('/')
        );
        let location = Location::create(&url)?;
        let (sender, compactions) = sync_channel(COMPACTIONS_MAX);
        Ok(Some(Self {
            config: BackupConfig {
                url,
                ..config.clone()
            },
            location,
            member_id,
            compactions,
            compaction_sender: config.changes_interval.map(|_| sender),
        }))
    }

    /// The thread ends with the process.
    pub(crate) fn spawn(self, member: MemberHandle) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        metrics::BACKUP_INTERVAL.set(self.config.interval.as_secs_f64());
        background::spawn("backup", move || runtime.block_on(self.run(&member))).map(drop)
    }

    async fn run(self, member: &MemberHandle) {
        let (mut written, mut retry_pause) = (None, RETRY_PAUSE);
        loop {
            let pause = match self.write_due(member, written.take()).await {
                Ok(now) => {
                    retry_pause = RETRY_PAUSE;
                    let left = written
                        .insert(now)
                        .next_snapshot
                        .saturating_duration_since(Instant::now());
                    self.config.changes_interval.unwrap_or(left).min(left)
                }
                Err(error) => {
                    metrics::BACKUP_FAILURES.inc();
                    tracing::error!(
                        url = self.config.url,
                        error = format!("{error:#}"),
                        "a backup failed; trying again"
                    );
                    retry_pause = (retry_pause * 2).min(RETRY_PAUSE_MAX);
                    retry_pause
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn read_folder(&self) -> Result<Written> {
        Location::prepare(&self.config.url)?;
        let mut written = Written {
            files: self.location.list().await?,
            digest: None,
            next_snapshot: Instant::now(),
        };
        if let Some(Ok(age)) = written
            .last_snapshot()
            .map(|it| (Utc::now() - it.time).to_std())
        {
            written.next_snapshot += self.config.interval.saturating_sub(age);
        }
        Ok(written)
    }

    async fn write_due(&self, member: &MemberHandle, written: Option<Written>) -> Result<Written> {
        let mut views: Vec<_> = self.compactions.try_iter().collect();
        let mut written = match written {
            Some(written) => written,
            None => self.read_folder().await?,
        };
        written.report();
        let state = self.current_state(member).await?;
        views.extend(self.compactions.try_iter().chain([state.kv.clone()]));
        let mut is_due = written.next_snapshot <= Instant::now();
        if self.config.changes_interval.is_some() && written.digest != Some(state.digest) {
            match written
                .files
                .last()
                .and_then(|last| records_after(last, &views))
            {
                Some(records) => {
                    self.write(&mut written, &state, Selection::Changes(records))
                        .await?
                }
                None => is_due = true,
            }
        }
        drop(views);
        if is_due {
            self.write(
                &mut written,
                &state,
                Selection::Snapshot(LeaseTime::Remaining),
            )
            .await?;
            written.report();
            tracing::info!(
                url = self.config.url,
                revision = state.kv.revision(),
                "wrote a backup and checked it"
            );
            written.next_snapshot = Instant::now() + self.config.interval;
            // Somebody may have removed files.
            written.files = self.location.list().await?;
            let expired = catalog::expired(&written.files, self.config.retention);
            // Backwards, so that what is left at any time can be restored.
            for file in written.files.drain(..expired).rev() {
                self.location.remove(&file).await?;
            }
        }
        Ok(written)
    }

    /// A stale state must neither count as a backup nor replace one.
    async fn current_state(&self, member: &MemberHandle) -> Result<StateView> {
        let state = member.state_view().await?;
        let published = member.published();
        ensure!(
            published.leader.is_some() && state.members.contains_key(&self.member_id),
            "this member has no leader"
        );
        published
            .rejection
            .clone()
            .map_or(Ok(state), |error| Err(error.into()))
    }

    async fn write(
        &self,
        written: &mut Written,
        state: &StateView,
        selection: Selection,
    ) -> Result<()> {
        // Changes are useless without the files before them. After this error the folder is read anew.
        for earlier in written
            .last_snapshot()
            .into_iter()
            .chain(written.files.last())
        {
            self.location.check_exists(earlier).await?;
        }
        // Names ascend even if the clock is set back.
        let earliest = written
            .files
            .last()
            .map(|it| it.time + TimeDelta::milliseconds(1));
        let file = BackupFile {
            folder: String::new(),
            time: Utc::now()
                .trunc_subsecs(3)
                .max(earliest.unwrap_or_default()),
            revision: state.kv.revision(),
            checksum: state.kv.revision_hash(state.kv.revision()),
            contents: match selection {
                Selection::Snapshot(_) => Contents::Snapshot,
                Selection::Changes(_) => Contents::Changes,
            },
        };
        self.location
            .write(&file, stream::spawn(state.clone(), selection, ())?)
            .await?;
        written.files.push(file);
        written.digest = Some(state.digest);
        Ok(())
    }
}

impl Written {
    fn last_snapshot(&self) -> Option<&BackupFile> {
        self.files.iter().rfind(|it| it.is_snapshot())
    }

    fn report(&self) {
        metrics::BACKUP_TIME.set(self.last_snapshot().map_or(0, |it| it.time.timestamp()));
    }
}

/// The records after a file, up to the last view. `None` if some are compacted, or if the file is of another history.
fn records_after(file: &BackupFile, views: &[View]) -> Option<Vec<Record>> {
    let end = views.last()?.revision();
    if end < file.revision
        || views
            .iter()
            .all(|it| it.revision_hash(file.revision) != file.checksum)
    {
        return None;
    }
    let mut records = Vec::new();
    for revision in file.revision + 1..=end {
        records.extend_from_slice(
            views
                .iter()
                .map(|it| it.records(revision))
                .find(|it| !it.is_empty())?,
        );
    }
    Some(records)
}
