//! Opens the data of a starting member, after it has found out who it is.

use metastore_core::member::joiner::Owner;
use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_disk::files::RealFiles;
use metastore_disk::recovery::{self, OpenedData};

use super::StartError;
use crate::cluster::bootstrap::{Bootstrap, bootstrap};
use crate::cluster::peer_urls::{DNS_TIMEOUT, check_advertised, own_urls};
use crate::cluster::recovery::{force, recover};
use crate::cluster::{discovery, managed};
use crate::config::Config;
use crate::memory::MemoryBudget;
use crate::peers::Dialer;
use crate::transport::connection_limits::ConnectionLimits;

/// Opens the data. In the state `auto`, a process without usable data first joins its cluster. A new directory gets the identity
/// of this member last, when the log is there.
pub(super) fn open(
    config: &mut Config,
    data: &mut DataDir,
    (memory, limits): (MemoryBudget, ConnectionLimits),
    dialer: &Dialer,
) -> Result<(Bootstrap, OpenedData<RealFiles>), StartError> {
    data.finish_moving_aside()?;
    let mut must_join = config.is_managed() && (data.identity().is_none() || data.is_retired()?);
    loop {
        let identity = match must_join {
            true => Some(join(config, data, dialer)?),
            false => data.identity().cloned(),
        };
        let (fresh, has_data) = (identity.is_none(), data.identity().is_some());
        let discover = || discovery::resolve(config).map_err(bootstrap_error);
        let discovered = fresh.then(discover).transpose()?;
        let flags = discovered.as_ref().unwrap_or(config);
        let mut bootstrap = bootstrap(flags, identity.as_ref(), dialer).map_err(bootstrap_error)?;
        bootstrap.peer_urls = own_urls(flags);
        check_after_wait(data)?;
        let mut opened = match recover(config, data, &bootstrap.identity, (memory, limits)) {
            Err(error) if data.fence()?.is_some() => {
                return Err(StartError::Data(format!(
                    "{error}. This member is fenced, and may have acknowledged writes that the other cluster lacks. So it does \
                     not replace itself: save those writes from another fenced member, and keep these files"
                )));
            }
            Err(error)
                if config.is_managed_with_others() && has_data && error.is_confirmed_damage() =>
            {
                tracing::error!(%error, "the data of this member are damaged, so it replaces itself; check its disk");
                must_join = true;
                continue;
            }
            opened => opened?,
        };
        data.forget_retirement()?;
        if config.is_managed() || bootstrap.identity.joined.is_some() {
            data.forget_joining_id()?;
        }
        if !fresh {
            prepare_restart(config, (data, &mut opened), &mut bootstrap, dialer)?;
        }
        return Ok((bootstrap, opened));
    }
}

/// Waits until the cluster has this process as a new member, and returns its identity.
fn join(
    config: &mut Config,
    data: &mut DataDir,
    dialer: &Dialer,
) -> Result<MemberIdentity, StartError> {
    let former = data.identity().map(|it| Owner {
        cluster_id: it.cluster_id,
        member_id: it.member_id,
    });
    if let Some(former) = former {
        tracing::warn!(
            member_id = format!("{:x}", former.member_id),
            "giving up this member id, to rejoin under a new one once this member is listed"
        );
    } else {
        // A process must not call itself empty while it has files without an identity.
        recovery::check_empty(data)?;
        if config.initial_cluster_file.is_none() || config.listed_peer_urls().is_ok() {
            check_advertised(config, DNS_TIMEOUT).map_err(bootstrap_error)?;
        }
    }
    // These errors include their causes.
    managed::join(config, data, former, dialer).map_err(|it| StartError::Bootstrap(it.to_string()))
}

/// Completes what a member that already had its identity needs to know.
fn prepare_restart(
    config: &Config,
    (data, opened): (&DataDir, &mut OpenedData<RealFiles>),
    bootstrap: &mut Bootstrap,
    dialer: &Dialer,
) -> Result<(), StartError> {
    if config.force_new_cluster {
        force(config, (data, opened), bootstrap.identity.member_id)
            .map_err(|it| StartError::Data(it.to_string()))?;
        tracing::warn!(
            member_id = format!("{:x}", bootstrap.identity.member_id),
            "forced a new cluster with this member as its only member; remove --force-new-cluster before the next start"
        );
    }
    if opened.has_empty_log() {
        let discovered = discovery::resolve(config).map_err(bootstrap_error)?;
        bootstrap.repeat_first_start(&discovered, dialer);
    } else if let Some(members) = opened.restored_members() {
        bootstrap
            .check_restored(members, dialer)
            .map_err(bootstrap_error)?;
    }
    bootstrap.recovered_members = opened.lineage()?.members;
    bootstrap.fence = data.fence()?;
    Ok(())
}

/// Ends the start if an operator has replaced a directory meanwhile.
pub(super) fn check_after_wait(data: &DataDir) -> Result<(), StartError> {
    data.check_after_wait()
        .map_err(|it| StartError::Data(it.to_string()))
}

fn bootstrap_error(error: impl std::fmt::Display) -> StartError {
    StartError::Bootstrap(format!("{error:#}"))
}
