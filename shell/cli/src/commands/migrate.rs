//! `metastore migrate`: copies a running cluster to another one, and preserves all revisions.
//!
//! The command uses only etcd's API, so either side can be etcd or MetaStore. The target is restored from a snapshot of
//! the source. Then the command watches the source and replays each revision on the target. The only thing that it
//! writes to the source is the alarm that stops writes during the cut-over.

mod auth;
mod comparison;
mod cut_over;
mod leases;
mod local_member;
mod preflight;
mod replay;
mod requests;
mod source_members;
mod watch;

use std::cell::Cell;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use metastore_client::Client;
use metastore_core::etcd_snapshot::{Contents, Database, Metadata};
use metastore_proto::etcdserverpb::{AlarmRequest, StatusRequest};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use self::leases::Leases;
use self::local_member::LocalMember;
pub(crate) use self::local_member::stop_with_parent;
use self::replay::Replay;
use self::source_members::SourceMembers;
use super::connection::Credentials;
use super::{POLL_INTERVAL, save, until_signal};
use crate::snapshot::file::SnapshotFile;

/// The cut-over begins only if the target lags by less than this.
const LAG_MAX: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The hashes are compared rarely, because HashKV reads the whole store.
const COMPARE_INTERVAL: Duration = Duration::from_secs(60);

const BEGIN_AGAIN: &str = "to start over, remove the --snapshot file and the data of the target";

/// Move a running etcd cluster to MetaStore, or back, and preserve all revisions
///
/// The command first saves a snapshot of the source. If you give MEMBER FLAGS, it restores the snapshot and runs the
/// new member itself. Otherwise it waits until you have restored and started the target at --to. Then it replays every
/// write of the source on the target. No client may write to the target during this time.
///
/// Send SIGUSR1 to cut over. The command then stops writes on the source, copies users, roles and leases, and compares
/// both sides. After that, stop the source. Members with --take-over-client-urls then serve its addresses; otherwise
/// point the clients at the target. Until the cut-over is complete, Ctrl-C leaves the source unchanged.
#[derive(clap::Args)]
pub(super) struct Migrate {
    /// Client URLs of the source
    #[arg(long, value_name = "ENDPOINTS")]
    from: String,
    /// Client URLs of the target [default: those that the new member advertises]
    #[arg(long, value_name = "ENDPOINTS", required_unless_present = "member")]
    to: Option<String>,
    /// Where to save the snapshot. If the file exists, an interrupted migration resumes from it
    #[arg(long, value_name = "FILE", default_value = "migrate.db")]
    snapshot: PathBuf,
    /// Cut over as soon as the target has caught up
    #[arg(long)]
    cut_over: bool,
    /// A shell command that stops the source. It runs as soon as the cut-over is recorded
    #[arg(long, value_name = "COMMAND")]
    after_cut_over: Option<String>,
    /// Check that the target accepts this client's certificate. It can be repeated
    #[arg(long, num_args = 2, value_names = ["CERT", "KEY"])]
    client_cert: Vec<PathBuf>,
    /// Cut over even if these checks of the target find problems
    #[arg(long, value_delimiter = ',', value_name = "CHECKS")]
    ignore: Vec<preflight::Check>,
    #[command(flatten)]
    credentials: Credentials,
    /// --cacert for the target, if it differs
    #[arg(long, value_name = "FILE")]
    to_cacert: Option<PathBuf>,
    /// --cert for the target, if it differs
    #[arg(long, value_name = "FILE", requires = "to_key")]
    to_cert: Option<PathBuf>,
    /// --key for the target, if it differs
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    to_key: Option<PathBuf>,
    /// The flags of the new member, such as --data-dir and its URLs
    #[arg(last = true, value_name = "MEMBER FLAGS")]
    member: Vec<String>,
}

/// The clients of both clusters.
#[derive(Clone)]
struct Sides {
    source: Rc<Client>,
    target: Rc<Client>,
}

/// What the migration needs to know about the initial snapshot.
struct Beginning {
    revision: i64,
    metadata: Metadata,
    /// See [`Database::records`].
    is_bumped: bool,
}

impl Migrate {
    pub(super) async fn run(self) -> Result<()> {
        let is_told = Arc::new(AtomicBool::new(self.cut_over));
        signal_hook::flag::register(signal_hook::consts::SIGUSR1, Arc::clone(&is_told))?;
        // Ignore SIGHUP, so that closing the terminal cannot leave the alarm raised on the source.
        signal_hook::flag::register(signal_hook::consts::SIGHUP, Arc::default())?;
        let mut member = (!self.member.is_empty())
            .then(|| LocalMember::new(&self.member, &self.snapshot))
            .transpose()?;
        let sides = self.connect(member.as_ref())?;
        let following = async {
            let (mut replay, is_bumped) = self.begin(&sides, member.as_mut()).await?;
            let lag = report_lag(Rc::clone(&sides.source), Rc::clone(&replay.revision));
            let report = spawn_local(lag);
            if !self.cut_over {
                preflight::passes(&self, &sides).await?;
            }
            loop {
                follow(&mut replay, member.as_mut(), &is_told, is_bumped).await?;
                if preflight::passes(&self, &sides).await? {
                    break;
                }
                ensure!(
                    !self.cut_over,
                    "the cut-over is refused until the problems above are fixed"
                );
                is_told.store(false, Ordering::Relaxed);
                say!("the cut-over is refused until the problems above are fixed");
            }
            report.abort();
            let members = SourceMembers::list(&sides.source, &self.from, &self.credentials).await?;
            Ok((replay, is_bumped, members))
        };
        let (mut replay, is_bumped, source_members) = until_signal(following)
            .await
            .context("the migration has stopped, and the source is unchanged")?;
        cut_over::run(&mut replay, &save::folder_of(&self.snapshot)?, is_bumped).await?;
        // Dropping the replay closes the watch, which would delay the shutdown of an etcd source.
        let leases = Rc::clone(&replay.leases);
        drop(replay);
        if let Some(command) = self.after_cut_over.clone() {
            let run = move || Command::new("sh").args(["-c", &command]).status();
            match tokio::task::spawn_blocking(run).await? {
                Ok(status) if status.success() => {}
                _ => say!("--after-cut-over has failed; stop the source yourself"),
            }
        }
        // The migration is complete, so a signal is not a failure.
        let _ = until_signal(leases.keep_while_source_runs(&source_members)).await;
        drop(leases);
        match member {
            Some(member) => member.wait().await,
            None => Ok(()),
        }
    }

    fn target_credentials(&self) -> Credentials {
        let mut credentials = self.credentials.clone();
        credentials.cacert = self.to_cacert.clone().or(credentials.cacert);
        credentials.cert = self.to_cert.clone().or(credentials.cert);
        credentials.key = self.to_key.clone().or(credentials.key);
        credentials
    }

    fn connect(&self, member: Option<&LocalMember>) -> Result<Sides> {
        let to = self.to.clone().or(member.map(LocalMember::endpoints));
        let to = to.expect("clap requires --to or the flags of a member");
        Ok(Sides {
            source: self.credentials.client(&self.from)?,
            target: self.target_credentials().client(&to)?,
        })
    }

    /// Saves the snapshot, waits until the target is running, and verifies that it is a copy of the source.
    async fn begin(
        &self,
        sides: &Sides,
        mut member: Option<&mut LocalMember>,
    ) -> Result<(Replay, bool)> {
        sides.source.call_any(&StatusRequest {}).await?;
        cut_over::check_no_alarm(&sides.source).await?;
        let (name, goes_on) = (self.snapshot.display(), self.snapshot.exists());
        if !goes_on {
            save::save(&sides.source, &self.snapshot, true, Default::default()).await?;
        }
        let file = SnapshotFile::open(
            &self.snapshot,
            &save::folder_of(&self.snapshot)?,
            &Default::default(),
        )?;
        let beginning = Beginning::read(&file).context(name.to_string())?;
        let action = if goes_on { "resuming from" } else { "saved" };
        say!("{action} {name} at revision {}", beginning.revision);
        // Start the watch now, because the source may compact this revision before the target is running.
        let mut revisions = watch::spawn(Rc::clone(&sides.source), beginning.revision);
        match &mut member {
            Some(member) => member.start(&self.snapshot).await?,
            None if goes_on => {}
            None => say!("restore the snapshot on each member of the target, and start them"),
        }
        wait_for_target(&sides.target, member).await?;
        let (target, source) = (sides.target.header().await?, sides.source.header().await?);
        ensure!(
            target.cluster_id != source.cluster_id,
            "both sides are cluster {:x}; give the target other URLs, or restore it with another --initial-cluster-token",
            source.cluster_id
        );
        preflight::check_endpoints(self, sides).await?;
        let leases = Leases::keep(sides.clone(), &beginning.metadata).await?;
        ensure!(
            (beginning.revision..=source.revision).contains(&target.revision)
                && comparison::is_copy(sides, target.revision, beginning.revision).await?,
            "the target at revision {} is not a copy of the source: it was not restored from {name}, a client wrote to it, or a lease \
             expired there; {BEGIN_AGAIN}",
            target.revision
        );
        if target.revision > beginning.revision {
            revisions = watch::spawn(Rc::clone(&sides.source), target.revision);
        }
        let replay = Replay::new(sides.clone(), revisions, leases, target.revision);
        Ok((replay, beginning.is_bumped))
    }
}

impl Beginning {
    fn read(file: &SnapshotFile) -> Result<Self> {
        let (database, metadata) = Database::open(file, Contents::Snapshot)?;
        let mut revision = metadata.compact_revision.max(1);
        let is_bumped = database.records(|record| {
            revision = revision.max(record.mod_revision());
            Ok(())
        })?;
        Ok(Self {
            revision,
            metadata,
            is_bumped,
        })
    }
}

async fn wait_for_target(target: &Client, mut member: Option<&mut LocalMember>) -> Result<()> {
    let mut report_at = Instant::now() + 5 * REPORT_INTERVAL;
    loop {
        match target.call_once(&AlarmRequest::default()).await {
            Err(error) if error.is_transient() && report_at < Instant::now() => {
                say!("waiting for the target: {error}");
                report_at += 15 * REPORT_INTERVAL;
            }
            Err(error) if error.is_transient() => sleep(POLL_INTERVAL).await,
            result => return Ok(result.map(drop)?),
        }
        member.iter_mut().try_for_each(|it| it.check_running())?;
    }
}

/// Replays revisions until the cut-over has been requested and the target has caught up.
async fn follow(
    replay: &mut Replay,
    mut member: Option<&mut LocalMember>,
    is_told: &AtomicBool,
    is_bumped: bool,
) -> Result<()> {
    match is_told.load(Ordering::Relaxed) {
        true => say!("following the source until the lag is below a second"),
        false => say!(
            "following the source; to cut over once the lag is below a second: kill -USR1 {}",
            std::process::id()
        ),
    }
    let mut compare_at = Instant::now();
    loop {
        member.iter_mut().try_for_each(|it| it.check_running())?;
        if compare_at <= Instant::now() {
            comparison::compare_hashes(replay, is_bumped).await?;
            replay.leases.revoke_ended().await?;
            compare_at = Instant::now() + COMPARE_INTERVAL;
        }
        let began = Instant::now();
        replay.catch_up().await?;
        if is_told.load(Ordering::Relaxed) && began.elapsed() < LAG_MAX {
            return Ok(());
        }
        tokio::time::sleep_until(began + POLL_INTERVAL).await;
    }
}

async fn report_lag(source: Rc<Client>, target: Rc<Cell<i64>>) {
    let (mut last, mut grown) = (None, 0);
    while let Ok(header) = source.header().await {
        let now @ (revision, lag) = (target.get(), (header.revision - target.get()).max(0));
        let has_grown = last.is_some_and(|(_, before)| lag > before);
        grown = if has_grown { grown + 1 } else { 0 };
        if grown == 5 {
            say!("the lag keeps growing; the cut-over has to wait until clients write less");
        }
        if last.replace(now) != Some(now) {
            say!("revision {revision}, lag {lag} revisions");
        }
        sleep(REPORT_INTERVAL).await;
    }
}
