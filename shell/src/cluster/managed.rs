//! Runs the core's [`Joiner`] for a member with `--initial-cluster-state auto`, before the member itself starts.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use metastore_core::api::join::{ClusterDescription, Obstacle};
use metastore_core::joiner::{self, Decision, Joiner, Owner};
use metastore_disk::data_dir::{DataDir, MemberIdentity};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use crate::backup::location::Location;
use crate::config::Config;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::membership_log::explain;
use crate::peers::local_task::block_on;
use crate::peers::{Dialer, join};
use crate::transport::listeners;

/// The pause between rounds. It grows with the time that the process has waited for the same thing.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Shorter waits are part of every start, and are not reported.
const QUIET_WAIT: Duration = Duration::from_secs(2);
/// How long a member with `--force-new-cluster` keeps asking for proof that the quorum is lost.
const FORCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Listing a bucket costs money.
const BACKUP_CHECK_PAUSE: Duration = Duration::from_secs(10);

/// Waits until a cluster has this process as a new member, and returns its identity. Old files are moved aside by then.
pub(crate) fn join(
    config: &mut Config,
    data: &mut DataDir,
    dialer: &Dialer,
) -> Result<MemberIdentity> {
    let former = data.identity().map(|it| Owner {
        cluster_id: it.cluster_id,
        member_id: it.member_id,
    });
    tracing::info!(
        members = config.member_list(),
        "this process is not a member yet; asking the listed members for their cluster"
    );
    loop {
        let id = data.joining_id(&config.name)?;
        let joiner = Joiner::new(config.name.clone(), id, former);
        let Some(cluster) = block_on(run_rounds(config, dialer, joiner))?? else {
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

/// Whether `--force-new-cluster` takes effect on the member with this id. See [`joiner::may_force`].
pub(crate) async fn confirm_forcing(config: &Config, member_id: u64, dialer: &Dialer) -> bool {
    let (list, deadline) = (config.member_list(), Instant::now() + FORCE_TIMEOUT);
    let (request, urls) = joiner::ask_before_forcing(&config.name, !member_id, &list);
    while !request.peer_urls.is_empty() && Instant::now() < deadline {
        let round = join::ask_all(urls.clone(), &request, dialer, config.election_timeout).await;
        match joiner::may_force(&list, &round.responses) {
            Some(true) => return true,
            Some(false) => break,
            None => sleep(PAUSE_MAX).await,
        }
    }
    tracing::error!(
        "ignoring --force-new-cluster, because the listed members may still have a quorum; remove the flag. If they have \
         lost their data, start them on empty disks first, or list only this member"
    );
    false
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
) -> Result<Option<ClusterDescription>> {
    let joiner = Rc::new(RefCell::new(joiner));
    for listener in listeners::peer_listeners(config)? {
        spawn_local(join::serve_joiner(
            listener,
            config.clone(),
            dialer.clone(),
            Rc::clone(&joiner),
        ));
    }
    let (mut log_limit, mut next_backup_check) = (LogRateLimit::default(), Instant::now());
    let mut waiting: (Option<Obstacle>, Instant) = (None, Instant::now());
    loop {
        reload_list(config, &mut log_limit);
        let (mut request, urls) = joiner.borrow_mut().begin_round(&config.member_list());
        request.obstacle = waiting.0.filter(|_| waiting.1.elapsed() >= QUIET_WAIT);
        let round = join::ask_all(urls, &request, dialer, config.election_timeout).await;
        let checks = joiner.borrow().needs_backup_check(&round.responses)
            && next_backup_check <= Instant::now();
        let may_bootstrap = checks && has_no_backups(config).await;
        if checks && !may_bootstrap {
            next_backup_check = Instant::now() + BACKUP_CHECK_PAUSE;
        }
        let obstacle = match joiner
            .borrow_mut()
            .end_round(&round.responses, may_bootstrap)
        {
            Decision::Start(cluster) => return Ok(Some(cluster)),
            Decision::DrawNewId => return Ok(None),
            Decision::Continue => None,
            Decision::Wait(obstacle) => Some(obstacle),
        };
        if obstacle != waiting.0 {
            waiting = (obstacle, Instant::now());
        } else if let Some(reason) = request.obstacle.map(explain)
            && log_limit.allows(reason, Instant::now())
        {
            tracing::warn!(
                errors = round.errors.join("; "),
                "this member is waiting: {reason}"
            );
        }
        sleep((waiting.1.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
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
    match async { Location::create(&backup.url)?.catalog().await }.await {
        Ok(catalog) => catalog.series().is_empty(),
        Err(error) => {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot look for backups in --backup-url"
            );
            false
        }
    }
}
