//! Opens the data of a starting member, after it has found out who it is.

use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_disk::files::RealFiles;
use metastore_disk::recovery::{self, Loading, OpenedData};
use metastore_disk::store::StoreOptions;

use super::{StartError, options};
use crate::cluster::bootstrap::{Bootstrap, bootstrap};
use crate::cluster::peer_urls::{DNS_TIMEOUT, check_advertised};
use crate::cluster::{discovery, managed};
use crate::config::{Config, Url};
use crate::memory::MemoryBudget;
use crate::peers::Dialer;
use crate::peers::local_task::block_on;
use crate::transport::connection_limits::ConnectionLimits;

/// In the state `auto`, joins the cluster if the directory is empty or its member is `retired`, and returns the identity.
/// It also clears a `--force-new-cluster` that must not take effect.
pub(super) fn join_if_needed(
    config: &mut Config,
    data: &mut DataDir,
    retired: Option<u64>,
    dialer: &Dialer,
) -> Result<Option<MemberIdentity>, StartError> {
    if let Some(path) = &config.wal_dir {
        data.set_wal_dir(path)?;
    }
    data.finish_moving_aside()?;
    let stored = data.identity().cloned();
    if config.is_managed() && config.force_new_cluster {
        config.force_new_cluster = match &stored {
            Some(it) => block_on(managed::confirm_forcing(config, it.member_id, dialer))?,
            None => {
                tracing::warn!("ignoring --force-new-cluster, because this member has no data");
                false
            }
        };
    }
    if !config.is_managed()
        || stored
            .as_ref()
            .is_some_and(|it| Some(it.member_id) != retired)
    {
        return Ok(stored);
    }
    if stored.is_none() {
        // A process must not call itself empty while it has files without an identity.
        recovery::check_empty(data)?;
        if config.initial_cluster_file.is_none() || config.listed_peer_urls().is_ok() {
            check_advertised(config, DNS_TIMEOUT).map_err(bootstrap_error)?;
        }
    }
    // These errors include their causes.
    managed::join(config, data, dialer)
        .map(Some)
        .map_err(|it| StartError::Bootstrap(it.to_string()))
}

/// Opens the data. A new directory gets the identity of this member last, when the log is there.
pub(super) fn open(
    config: &Config,
    (data, identity): (&mut DataDir, Option<MemberIdentity>),
    memory: MemoryBudget,
    limits: ConnectionLimits,
    dialer: &Dialer,
) -> Result<(Bootstrap, OpenedData<RealFiles>), StartError> {
    let (fresh, has_data) = (identity.is_none(), data.identity().is_some());
    let discover = || discovery::resolve(config).map_err(bootstrap_error);
    let config = if fresh { &discover()? } else { config };
    let mut bootstrap = bootstrap(config, identity.as_ref(), dialer).map_err(bootstrap_error)?;
    let identity = bootstrap.identity.clone();
    let store = StoreOptions {
        values: memory.values,
        index_bytes_max: memory.index_bytes_max,
        open_files_max: limits.value_files,
        ..StoreOptions::default()
    };
    let options = (options::wal_options(config, memory), store);
    let is_replaceable =
        config.is_managed() && config.initial_cluster.len() > 1 && !config.force_new_cluster;
    let mut opened = match recovery::open(data, &identity, options, Loading::Parallel) {
        Err(error) if is_replaceable && has_data && error.is_confirmed_damage() => {
            tracing::error!(%error, "the data of this member are damaged, so it replaces itself; check its disk");
            return Err(StartError::Rejoins(identity.member_id));
        }
        opened => opened?,
    };
    if config.is_managed() || identity.joined.is_some() {
        data.forget_joining_id()?;
    }
    if fresh {
        return Ok((bootstrap, opened));
    }
    if config.force_new_cluster && has_data {
        let urls = config.initial_advertise_peer_urls.iter();
        opened.force_new_cluster(identity.member_id, urls.map(Url::to_string).collect())?;
    } else if opened.has_empty_log() {
        bootstrap.repeat_first_start(&discover()?, dialer);
    } else if let Some(members) = opened.restored_members() {
        bootstrap
            .check_restored(members, dialer)
            .map_err(bootstrap_error)?;
    }
    Ok((bootstrap, opened))
}

fn bootstrap_error(error: impl std::fmt::Display) -> StartError {
    StartError::Bootstrap(format!("{error:#}"))
}
