//! What a starting member waits for before it opens its client ports.

use std::time::Duration;

use metastore_core::api::error::RequestError;
use metastore_core::api::response::MemberInfo;
use metastore_core::state::published::Published;
use metastore_disk::data_dir::MemberIdentity;

use super::connections::ThreadQueues;
use super::root_user::RootUser;
use super::{Shared, StartError, Stopped, membership_monitor};
use crate::config::Config;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::driver::Readiness;
use crate::member::handle::MemberHandle;
use crate::member::pending_calls::dispatch_responses;
use crate::peers::local_task::block_on;
use crate::sync::Instant;
use crate::sync::mpsc::{Receiver, RecvTimeoutError};

/// How long a start waits until a leader has committed this member's attributes, and this member votes if it is to
/// vote.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// In the state `auto`, starts the monitor and waits until the member votes. A learner would answer clients with errors,
/// whereas a closed port sends them to another member.
pub(super) fn wait_until_voting(
    config: &Config,
    identity: &MemberIdentity,
    member: &MemberHandle,
    shared: &Shared,
    stopped: &Receiver<Stopped>,
) -> Result<(), StartError> {
    if !config.is_managed() {
        return Ok(());
    }
    let (member_id, log) = (identity.member_id, shared.membership_log.clone());
    membership_monitor::spawn(config.clone(), member_id, member.clone(), log)?;
    let lists = |members: &[MemberInfo]| {
        members
            .iter()
            .any(|it| it.id == member_id && !it.is_learner)
    };
    let votes = |it: &Published| {
        it.condition.is_fenced
            || lists(&it.members) && (it.leader.is_none() || lists(&it.committed_members))
    };
    let mut next_report = Instant::now() + READY_TIMEOUT;
    while !votes(&member.published()) {
        if let Ok(stopped) = stopped.recv_timeout(config.heartbeat_interval) {
            return Err(stopped.into());
        }
        if Instant::now() >= next_report {
            next_report = Instant::now() + READY_TIMEOUT;
            let has_leader = member.published().leader.is_some();
            tracing::info!(
                has_leader,
                "this member is catching up, and serves clients once it votes"
            );
        }
    }
    Ok(())
}

/// With `--root-password-env`, waits until auth is enabled, however long that takes. Only enabling it needs a quorum.
fn wait_for_auth(
    config: &Config,
    member: &MemberHandle,
    queues: &[ThreadQueues],
    stopped: &Receiver<Stopped>,
) -> Result<(), StartError> {
    let is_enabled = || member.published().auth.is_enabled();
    let root = RootUser::of(&config.auth).map_err(StartError::Security)?;
    let Some(root) = root.filter(|_| !is_enabled()) else {
        return Ok(());
    };
    let (user, mut log_limit) = (root.hashed(), LogRateLimit::default());
    while !is_enabled() {
        let enabled = block_on(async {
            // Responses go only to connection threads. None runs yet, so this thread stands in until it has all of its own.
            tokio::task::spawn_local(dispatch_responses(0, queues[0].responses.clone()));
            RootUser::enable_auth(&user, member).await
        });
        match enabled? {
            Ok(()) => tracing::info!("enabled authentication, because of --root-password-env"),
            Err(error)
                if !is_enabled() && log_limit.allows("root", tokio::time::Instant::now()) =>
            {
                let need = match error {
                    RequestError::NoSpace(_) => {
                        "room for the user root; start it without --root-password-env, and delete some users, roles or prefix quotas; it then serves every client, so first close its client port to others"
                    }
                    _ => "a quorum",
                };
                tracing::warn!(%error, "this member serves no clients until it has enabled authentication, which needs {need}");
            }
            Err(_) => {}
        }
        if let Ok(stopped) = stopped.recv_timeout(config.heartbeat_interval) {
            return Err(stopped.into());
        }
    }
    Ok(())
}

/// Waits for auth, and then for a while until the member is ready.
pub(super) fn wait_until_ready(
    config: &Config,
    member: &MemberHandle,
    readiness: &Receiver<Readiness>,
    queues: &[ThreadQueues],
    stopped: &Receiver<Stopped>,
) -> Result<(), StartError> {
    wait_for_auth(config, member, queues, stopped)?;
    match readiness.recv_timeout(READY_TIMEOUT) {
        Ok(_) => {}
        // Its findings say why.
        Err(RecvTimeoutError::Timeout) if member.published().condition.awaits_majority => {}
        Err(RecvTimeoutError::Timeout) => {
            tracing::warn!(
                waited = ?READY_TIMEOUT,
                "this member has not joined a leader yet; serving only requests that need no leader"
            );
        }
        Err(RecvTimeoutError::Disconnected) => return Err(first_failure(stopped)),
    }
    if let Some(warning) = config.exposure(member.published().auth.is_enabled()) {
        tracing::warn!("{warning}");
    }
    Ok(())
}

pub(super) fn first_failure(stopped: &Receiver<Stopped>) -> StartError {
    stopped
        .recv()
        .expect("the signals thread has a sender")
        .into()
}
