//! Runs the core's [`Joiner`] for a member with `--initial-cluster-state auto`, before the member itself starts.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use metastore_core::api::join::{Answer, ClusterDescription, JoinVerdict, Obstacle, Question};
use metastore_core::member::joiner::{Decision, Joiner, Owner};
use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_disk::files::{Files, RealFiles};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::peer_urls::own_urls;
use crate::backup::location::Location;
use crate::config::Config;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::conflicts::rival;
use crate::member::membership_log::explain;
use crate::peers::local_task::block_on;
use crate::peers::{Dialer, join};
use crate::transport::listeners;

/// The pause between rounds. It grows with the time that the process has waited for the same thing.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Shorter waits are part of every start, and are not reported.
const QUIET_WAIT: Duration = Duration::from_secs(2);
/// Listing a bucket costs money.
const BACKUP_CHECK_PAUSE: Duration = Duration::from_secs(10);

/// Waits until a cluster has this process as a new member, and returns its identity. Old files are moved aside by then.
/// `former` is their owner, if there are any.
pub(crate) fn join(
    config: &mut Config,
    data: &mut DataDir,
    former: Option<Owner>,
    dialer: &Dialer,
) -> Result<MemberIdentity> {
    tracing::info!(
        members = config.member_list(),
        "this process is not a member yet; asking the listed members for their cluster"
    );
    loop {
        let id = data.joining_id(&config.name)?;
        let joiner = Joiner::new(
            (config.name.clone(), id),
            former,
            Duration::ZERO,
            config.election_timeout,
        );
        let Some(cluster) = block_on(run_rounds(config, dialer, joiner, data))?? else {
            data.forget_joining_id()?;
            continue;
        };
        let step = if cluster.is_initial {
            "bootstrapping a new cluster, because all listed members were empty"
        } else {
            "joining the cluster"
        };
        tracing::info!(
            member_id = format!("{id:x}"),
            cluster_id = format!("{:x}", cluster.id),
            "{step}"
        );
        data.move_aside()?;
        let mut identity = MemberIdentity::new(cluster.id, id, config.name.clone());
        identity.joined = Some(cluster);
        return Ok(identity);
    }
}

/// Reads `--initial-cluster-file` again. Returns whether it is valid.
pub(crate) fn reload_list(config: &mut Config, log_limit: &mut LogRateLimit) -> bool {
    let result = config.read_member_list();
    if let Err(error) = &result
        && log_limit.allows("list", Instant::now())
    {
        tracing::warn!(%error, "cannot use --initial-cluster-file; keeping the previous list");
    }
    result.is_ok()
}

/// Returns `None` if the joiner needs a new id.
async fn run_rounds(
    config: &mut Config,
    dialer: &Dialer,
    joiner: Joiner,
    data: &DataDir,
) -> Result<Option<ClusterDescription>> {
    let (joiner, began) = (Rc::new(RefCell::new(joiner)), Instant::now());
    let answering = Rc::clone(&joiner);
    let answer = move |question: &Question| answering.borrow_mut().answer(question);
    for listener in listeners::peer_listeners(config)? {
        let (config, dialer) = (config.clone(), dialer.clone());
        spawn_local(join::serve_answers(
            listener,
            config,
            dialer,
            answer.clone(),
        ));
    }
    let (mut log_limit, mut next_backup_check) = (LogRateLimit::default(), Instant::now());
    let mut waiting: (Option<Obstacle>, Instant) = (None, Instant::now());
    let files = data_files(data);
    loop {
        reload_list(config, &mut log_limit);
        let (mut question, urls) = joiner.borrow_mut().begin_round(
            began.elapsed(),
            &config.member_list(),
            &own_urls(config),
        );
        let reported = waiting.0.filter(|_| waiting.1.elapsed() >= QUIET_WAIT);
        question.obstacle = reported;
        let round = join::ask_all(
            (question, urls),
            dialer,
            (join::ROUND_TIMEOUT, config.election_timeout),
            ends_round,
        )
        .await;
        let checks = joiner.borrow().needs_backup_check(&round.answers)
            && next_backup_check <= Instant::now();
        let may_bootstrap = checks && has_no_backups(config).await;
        if checks && !may_bootstrap {
            next_backup_check = Instant::now() + BACKUP_CHECK_PAUSE;
        }
        // It would go on calling itself empty beside a restore, and the others would bootstrap an empty store.
        data.check_after_wait()?;
        ensure!(
            data_files(data).is_subset(&files),
            "data were copied into {} while this member was waiting, so start it again",
            config.data_dir.display()
        );
        let obstacle = match joiner.borrow_mut().end_round(&round.answers, may_bootstrap) {
            Decision::Start(cluster) => return Ok(Some(cluster)),
            Decision::DrawNewId => return Ok(None),
            Decision::Continue => None,
            Decision::Wait(obstacle) => Some(obstacle),
        };
        if obstacle != waiting.0 {
            waiting = (obstacle, Instant::now());
        } else if let Some(reason) = reported.map(explain)
            && log_limit.allows(reason, Instant::now())
        {
            report_wait(reason, &round);
        }
        sleep((waiting.1.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Names the members that have answered, so that an operator can choose between their clusters.
fn report_wait(reason: &str, round: &join::Round) {
    let answers = round.answers.iter();
    let members = answers.filter_map(|(url, it)| Some(rival(&it.standing()?.to_rival(url))));
    tracing::warn!(
        members = Vec::from_iter(members).join("; "),
        errors = round.errors.join("; "),
        "this member is waiting: {reason}"
    );
}

/// The checkpoints and the WAL segments, of this server or of etcd.
fn data_files(data: &DataDir) -> BTreeSet<PathBuf> {
    let folders = [data.snap_dir(), data.wal_dir()];
    folders
        .iter()
        .flat_map(|it| RealFiles.list(it).unwrap_or_default())
        .filter(|it| {
            it.extension()
                .is_some_and(|it| it == "wal" || it == "checkpoint")
        })
        .collect()
}

/// Whether the other answers are not worth a long wait. Only the leader can admit this process, however long its name takes to
/// resolve.
fn ends_round(answer: &Answer) -> bool {
    matches!(answer, Answer::Member { verdict, .. } if *verdict != JoinVerdict::Wait(Obstacle::LeaderIsSilent))
}

/// A location that cannot be listed may have backups.
async fn has_no_backups(config: &Config) -> bool {
    let Some(backup) = config
        .backup
        .as_ref()
        .filter(|_| !config.bootstrap_despite_backups)
    else {
        return true;
    };
    match async { Location::create(&backup.url)?.has_backups().await }.await {
        Ok(has_backups) => !has_backups,
        Err(error) => {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot look for backups in --backup-url"
            );
            false
        }
    }
}
