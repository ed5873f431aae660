//! Scheduled backups: a snapshot at every interval and, optionally, the changes in between.
//!
//! Each member with `--backup-url` writes to its own folder there, so members do not need to coordinate. The backup
//! thread carries out the decisions of [`metastore_core::backup::Writer`].

pub(crate) mod bookmark;
pub mod encoding;
pub mod keys;
pub(crate) mod location;
pub(crate) mod marker;
pub mod names;
mod s3;

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use chrono::Utc;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::Command;
use metastore_core::api::history::Stamp;
use metastore_core::backup::{Clocks, MemberState, NewSeries, Plan, Policy, Step, Writer};
use metastore_core::etcd_snapshot::LeaseTime;
use metastore_core::mvcc::View;
use metastore_core::state::StateView;
use metastore_disk::data_dir::MemberIdentity;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use self::bookmark::BookmarkFile;
use self::encoding::Encoder;
use self::keys::Keys;
use self::location::Location;
use self::marker::Marker;
use crate::config::{BackupConfig, Config};
use crate::member::handle::MemberHandle;
use crate::memory::pressure;
use crate::snapshot::stream::{self, Selection};
use crate::sync::mpsc::{Receiver, SyncSender, sync_channel};
use crate::{background, metrics};

/// The pause after a failure. It doubles each time.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The pause while the cluster has no history id yet.
const WAIT_PAUSE: Duration = Duration::from_millis(100);

/// The longest pause. The metric follows a correction of the clock, and the keys follow their files, within this time.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The most views that wait in [`Backups::compactions`].
const COMPACTIONS_MAX: usize = 16;

/// A directory hangs if one operation on it takes this long.
const HANG_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads the files of the keys.
pub(crate) fn load_keys(config: &BackupConfig) -> Result<Keys> {
    let (recipients, hmac) = (&config.recipients_file, &config.hmac_key_file);
    Keys::load(recipients.as_deref(), hmac.as_deref(), "--backup-")
}

/// Resolves when one operation has occupied the runtime's only blocking thread for too long.
async fn hangs() {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if tokio::time::timeout(HANG_TIMEOUT, spawn_blocking(|| ()))
            .await
            .is_err()
        {
            return;
        }
    }
}

pub(crate) struct Backups {
    /// The folder of this member.
    url: String,
    location: Location,
    bookmark: BookmarkFile,
    /// The file that names an unfinished upload to S3.
    upload_record: PathBuf,
    writer: Writer,
    /// Whether the writer has seen the folder of its series since the start or the last failure.
    is_listed: bool,
    config: BackupConfig,
    keys: Keys,
    /// Why the files of the keys were last unusable, as long as they are.
    keys_error: Option<String>,
    cluster_id: u64,
    member_id: u64,
    started: Instant,
    /// The first view of each compaction. It still has the revisions that the next file of changes may need.
    compactions: Receiver<View>,
    /// Those that have been taken from `compactions` during a pause.
    views: Vec<View>,
    /// The sending end of `compactions`, if changes are backed up.
    pub(crate) compaction_sender: Option<SyncSender<View>>,
}

impl Backups {
    /// Prepares backups, and creates the member's folder if the location is a local directory. An S3 bucket is not
    /// contacted, because a member must be able to start without it.
    pub(crate) fn new(
        config: &Config,
        identity: &MemberIdentity,
        wal_dir: &Path,
    ) -> Result<Option<Self>> {
        let bookmark = BookmarkFile::in_dir(wal_dir);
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
        let policy = Policy {
            interval: config.interval,
            writes_changes: config.changes_interval.is_some(),
            retention: config.retention,
        };
        metrics::BACKUP_INTERVAL.set(config.interval.as_secs_f64());
        let (sender, compactions) = sync_channel(COMPACTIONS_MAX);
        Ok(Some(Self {
            location: Location::create(&url)?,
            url,
            writer: Writer::new(policy, bookmark.load()?),
            bookmark,
            upload_record: wal_dir.join("unfinished-upload"),
            is_listed: false,
            config: config.clone(),
            keys: load_keys(config)?,
            keys_error: None,
            cluster_id,
            member_id,
            started: Instant::now(),
            compactions,
            views: Vec::new(),
            compaction_sender: config.changes_interval.map(|_| sender),
        }))
    }

    /// Starts the backup thread, which runs until the process exits. `requests` is the runtime of a connection thread.
    pub(crate) fn spawn(self, member: MemberHandle, requests: Handle) -> io::Result<()> {
        // Files are handled on one other thread, so that this one can drop its views if they hang. An operation that was
        // abandoned thus also ends before the next begins.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .enable_all()
            .build()?;
        background::spawn("backup", move || {
            runtime.block_on(self.run(&member, &requests))
        })
        .map(drop)
    }

    async fn run(mut self, member: &MemberHandle, requests: &Handle) {
        let mut retry_pause = RETRY_PAUSE;
        loop {
            let needed = member.needs_memory_of(&member.published().view);
            let written = tokio::select! {
                written = self.write_due(member, requests) => written,
                () = needed => Err(anyhow!("the member needed the memory that the backup held")),
                () = hangs() => Err(anyhow!("the directory has not responded for {HANG_TIMEOUT:?}")),
            };
            let pause = match written {
                Ok(pause) => {
                    retry_pause = RETRY_PAUSE;
                    pause
                }
                Err(error) => {
                    self.is_listed = false;
                    metrics::BACKUP_FAILURES.inc();
                    tracing::error!(
                        url = self.url,
                        error = format!("{error:#}"),
                        "a backup failed; trying again"
                    );
                    retry_pause = (retry_pause * 2).min(RETRY_PAUSE_MAX);
                    retry_pause
                }
            };
            self.report();
            if !self.is_listed {
                self.wait_for_directory().await;
            }
            self.pause(member, pause.min(PAUSE_MAX)).await;
        }
    }

    /// Waits for an operation that was abandoned, and holds no view meanwhile.
    async fn wait_for_directory(&mut self) {
        let (mut idle, mut counted) = (spawn_blocking(|| ()), Instant::now());
        while tokio::time::timeout(pressure::INTERVAL, &mut idle)
            .await
            .is_err()
        {
            self.views.clear();
            self.compactions.try_iter().for_each(drop);
            // The status and the alert look only at recent failures.
            if counted.elapsed() >= RETRY_PAUSE_MAX {
                metrics::BACKUP_FAILURES.inc();
                counted = Instant::now();
            }
        }
    }

    /// Drops the views of compactions meanwhile if the member needs their memory. The next backup is then a whole snapshot.
    async fn pause(&mut self, member: &MemberHandle, time: Duration) {
        let end = Instant::now() + time;
        while self.config.changes_interval.is_some() && Instant::now() + pressure::INTERVAL < end {
            let released_bytes_min = member.published().released_bytes_min;
            self.views.extend(self.compactions.try_iter());
            self.views
                .retain(|it| it.released_bytes() >= released_bytes_min);
            self.views.truncate(COMPACTIONS_MAX);
            tokio::time::sleep(pressure::INTERVAL).await;
        }
        tokio::time::sleep_until(end.into()).await;
    }

    /// Returns the pause until the next call.
    async fn write_due(&mut self, member: &MemberHandle, requests: &Handle) -> Result<Duration> {
        let mut views = std::mem::take(&mut self.views);
        views.extend(self.compactions.try_iter());
        self.reload_keys();
        if !self.is_listed {
            self.read_folder().await?;
        }
        let state = self.current_state(member).await?;
        let now = self.clocks();
        views.extend(self.compactions.try_iter());
        if self.writer.is_due(&state, now) && !self.is_folder_as_left().await? {
            self.read_folder().await?;
        }
        loop {
            let data = MemberState {
                state: &state,
                earlier_views: &views,
            };
            match self.writer.plan(data, now) {
                Step::Idle => break,
                Step::Wait => return Ok(WAIT_PAUSE),
                Step::BeginSeries(reason) => self.begin_series(reason).await?,
                Step::Write(plan) => {
                    let is_snapshot = plan.file.is_snapshot();
                    let stamp = self.stamp(member, requests, &plan).await?;
                    self.write(*plan, stamp, &state, std::mem::take(&mut views), now)
                        .await?;
                    if is_snapshot {
                        self.remove_expired().await?;
                        break;
                    }
                }
            }
        }
        let left = self.writer.time_to_snapshot(self.clocks());
        Ok(self.config.changes_interval.unwrap_or(left).min(left))
    }

    /// A mistake in a file must neither end the backups nor their encryption. It counts as a failure, so that the alert fires.
    fn reload_keys(&mut self) {
        let loaded = load_keys(&self.config).map(|keys| self.keys = keys);
        let error = loaded.err().map(|it| format!("{it:#}"));
        metrics::BACKUP_FAILURES.inc_by(error.is_some().into());
        if error.is_some() && error != self.keys_error {
            tracing::error!(
                error,
                "cannot reload the keys for backups; using the previous ones until the file is fixed"
            );
        }
        self.keys_error = error;
        self.writer.set_keys(self.keys.fingerprint());
    }

    /// A cluster that commits nothing is still backed up, without stamps. A member that turns out to be cut off writes no
    /// file, because that would be the last of its series if the member is replaced.
    async fn stamp(
        &mut self,
        member: &MemberHandle,
        requests: &Handle,
        plan: &Plan,
    ) -> Result<Option<Stamp>> {
        let nonce = RandomState::new().hash_one(());
        let request = plan.stamp_request(nonce);
        let (handle, command) = (member.clone(), Command::new(request, Caller::Server));
        let proposal = requests.spawn(async move { handle.propose(None, command).await });
        if proposal.await.context("the member is stopping")?.is_err() {
            self.current_state(member).await?;
        }
        Ok(plan.stamp(nonce, &member.published().cluster))
    }

    /// A stale state must neither count as a backup nor replace one.
    async fn current_state(&mut self, member: &MemberHandle) -> Result<StateView> {
        let is_current = !member.published().condition.is_catching_up;
        let state = member.state_view().await?;
        let published = member.published();
        ensure!(
            published.leader.is_some() && state.members.contains_key(&self.member_id),
            "this member has no leader"
        );
        ensure!(is_current, "this member has not caught up with its cluster");
        match &published.condition.rejection() {
            Some(error) => Err(error.clone().into()),
            None => Ok(state),
        }
    }

    async fn read_folder(&mut self) -> Result<()> {
        if let Some(folder) = self.folder() {
            self.location.prepare(&folder).await?;
            let objects = self.location.list(&folder).await?;
            self.writer.observe(&objects, self.clocks());
        }
        self.is_listed = true;
        self.report();
        Ok(())
    }

    /// Whether nobody else has added a file, or deleted one that the next changes need. A series can have too many
    /// files to list all of them before each write.
    async fn is_folder_as_left(&self) -> Result<bool> {
        let (Some(folder), Some(newest), Some(snapshot)) = (
            self.folder(),
            self.writer.newest(),
            self.writer.newest_snapshot(),
        ) else {
            return Ok(false);
        };
        Ok(self.location.ends_with(&folder, newest).await?
            && self.location.stored_at(&folder, snapshot).await?.is_some())
    }

    async fn begin_series(&mut self, reason: NewSeries) -> Result<()> {
        self.writer.begin_series(RandomState::new().hash_one(()));
        let url = format!("{}/{}", self.url, self.folder().unwrap_or_default());
        let text =
            "starting a new series of backups; earlier series are kept until you delete them";
        match reason {
            NewSeries::NoBookmark => tracing::info!(url, %reason, "{text}"),
            _ => tracing::warn!(url, %reason, "{text}"),
        }
        self.read_folder().await
    }

    async fn write(
        &mut self,
        plan: Plan,
        stamp: Option<Stamp>,
        state: &StateView,
        views: Vec<View>,
        planned: Clocks,
    ) -> Result<()> {
        self.bookmark.store(&plan.bookmark)?;
        let selection = plan
            .changes
            .map_or(Selection::Snapshot(LeaseTime::Remaining), |records| {
                Selection::Changes(records, views)
            });
        let chunks = stream::spawn(state.clone(), selection, |_| None)?;
        let recipients = self.keys.recipients.as_ref();
        let encoder = Encoder::new(self.config.compresses, recipients)?;
        let (folder, name) = (names::of_series(plan.series), names::of_file(&plan.file));
        let marker = |stored| {
            let marker = Marker {
                path: format!("{:x}/{:x}/{folder}{name}", self.cluster_id, self.member_id),
                stored,
                keys: self.keys.names(),
                members: state.members.keys().map(|id| format!("{id:x}")).collect(),
                stamp,
                continues: match plan.file.is_snapshot() {
                    true => state.cluster.stamps(),
                    false => Vec::new(),
                },
            };
            marker.encode(self.keys.hmac.as_ref())
        };
        let stored = self
            .location
            .write(
                &folder,
                &plan.file,
                (chunks, encoder),
                marker,
                &self.upload_record,
            )
            .await?;
        self.writer.confirm(plan.file, planned, self.clocks());
        if plan.file.is_snapshot() {
            tracing::info!(
                url = self.url,
                revision = state.kv.revision(),
                bytes = stored.bytes,
                encrypted = stored.encrypted,
                keys = self.keys.names().join(" "),
                "wrote a backup and checked it"
            );
        }
        Ok(())
    }

    async fn remove_expired(&mut self) -> Result<()> {
        self.read_folder().await?;
        if let Some(folder) = self.folder() {
            for object in self.writer.take_expired() {
                self.location.remove(&folder, &object).await?;
            }
        }
        Ok(())
    }

    /// The folder of the series within that of the member.
    fn folder(&self) -> Option<String> {
        self.writer.series().map(names::of_series)
    }

    fn clocks(&self) -> Clocks {
        Clocks {
            wall_ms: Utc::now().timestamp_millis(),
            monotonic_ms: i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX),
        }
    }

    fn report(&self) {
        let time_ms = self.writer.snapshot_time_ms(self.clocks());
        metrics::BACKUP_TIME.set(time_ms.unwrap_or(0) / 1000);
    }
}
