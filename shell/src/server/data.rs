//! Opens the data of a starting member, after it has found out who it is.

use metastore_core::api::history::Address;
use metastore_core::raft::Force;
use metastore_core::survey::joiner::Owner;
use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_disk::files::RealFiles;
use metastore_disk::recovery::{self, Loading, OpenedData};
use metastore_disk::store::StoreOptions;

use super::{StartError, options};
use crate::cluster::bootstrap::{Bootstrap, bootstrap};
use crate::cluster::peer_urls::{DNS_TIMEOUT, check_advertised, own_urls};
use crate::cluster::{discovery, managed};
use crate::config::{Config, Url};
use crate::memory::MemoryBudget;
use crate::peers::Dialer;
use crate::peers::local_task::block_on;
use crate::transport::connection_limits::ConnectionLimits;

/// In the state `auto`, joins the cluster if the directory is empty or its member is `retired`, and returns the identity.
pub(super) fn join_if_needed(
    config: &mut Config,
    data: &mut DataDir,
    retired: Option<Owner>,
    dialer: &Dialer,
) -> Result<Option<MemberIdentity>, StartError> {
    data.finish_moving_aside()?;
    let stored = data.identity().cloned();
    let retired = retired.filter(|it| {
        stored
            .as_ref()
            .is_some_and(|own| own.member_id == it.member_id)
    });
    if !config.is_managed() || stored.is_some() && retired.is_none() {
        return Ok(stored);
    }
    if std::mem::take(&mut config.force_new_cluster) {
        // It would bootstrap an empty store in place of the one that the operator means to recover.
        if stored.is_none() && !config.is_managed_with_others() {
            return Err(StartError::Bootstrap(
                "--force-new-cluster: this member has no data to go on with; force a member that has data, or remove the flag to \
                 begin with an empty store"
                    .into(),
            ));
        }
        tracing::warn!("ignoring --force-new-cluster, because this member has no usable data");
    }
    if stored.is_none() {
        // A process must not call itself empty while it has files without an identity.
        recovery::check_empty(data)?;
        if config.initial_cluster_file.is_none() || config.listed_peer_urls().is_ok() {
            check_advertised(config, DNS_TIMEOUT).map_err(bootstrap_error)?;
        }
    }
    // These errors include their causes.
    managed::join(config, data, retired, dialer)
        .map(Some)
        .map_err(|it| StartError::Bootstrap(it.to_string()))
}

/// Opens the data. A new directory gets the identity of this member last, when the log is there. This also clears a
/// `--force-new-cluster` that must not take effect.
pub(super) fn open(
    config: &mut Config,
    (data, identity): (&mut DataDir, Option<MemberIdentity>),
    memory: MemoryBudget,
    limits: ConnectionLimits,
    dialer: &Dialer,
) -> Result<(Bootstrap, OpenedData<RealFiles>), StartError> {
    let (fresh, has_data) = (identity.is_none(), data.identity().is_some());
    let discover = || discovery::resolve(config).map_err(bootstrap_error);
    let discovered = fresh.then(discover).transpose()?;
    let flags = discovered.as_ref().unwrap_or(config);
    let mut bootstrap = bootstrap(flags, identity.as_ref(), dialer).map_err(bootstrap_error)?;
    bootstrap.peer_urls = own_urls(flags);
    let identity = bootstrap.identity.clone();
    let store = StoreOptions {
        values: memory.values,
        index_bytes_max: memory.index_bytes_max,
        open_files_max: limits.value_files,
        ..StoreOptions::default()
    };
    let options = (options::wal_options(config, memory), store);
    let is_replaceable = config.is_managed_with_others();
    check_after_wait(data)?;
    let mut opened = match recovery::open(data, &identity, options, Loading::Parallel) {
        Err(error) if data.yielded()?.is_some_and(|it| it.may_have_writes) => {
            return Err(StartError::Data(format!(
                "{error}. This member has yielded to another cluster, and may have acknowledged writes that the other lacks. \
                 So it does not replace itself: save those writes from another member that has yielded, and keep these files"
            )));
        }
        Err(error) if is_replaceable && has_data && error.is_confirmed_damage() => {
            tracing::error!(%error, "the data of this member are damaged, so it replaces itself; check its disk");
            return Err(StartError::Rejoins(Owner {
                cluster_id: identity.cluster_id,
                member_id: identity.member_id,
                is_removed: false,
            }));
        }
        opened => opened?,
    };
    if config.is_managed() || identity.joined.is_some() {
        data.forget_joining_id()?;
    }
    if fresh {
        return Ok((bootstrap, opened));
    }
    bootstrap.has_force_flag = config.force_new_cluster && has_data;
    if bootstrap.has_force_flag {
        config.force_new_cluster =
            !config.has_resumed && force(config, (data, &mut opened), &bootstrap, dialer)?;
    }
    if opened.has_empty_log() {
        let discovered = discovery::resolve(config).map_err(bootstrap_error)?;
        bootstrap.repeat_first_start(&discovered, dialer);
    } else if let Some(members) = opened.restored_members() {
        bootstrap
            .check_restored(members, dialer)
            .map_err(bootstrap_error)?;
    }
    bootstrap.recovered_members = opened.standing()?.members;
    bootstrap.yielded = data.yielded()?;
    Ok((bootstrap, opened))
}

/// Forces a new cluster, unless the flag is left over or the other listed members object. Returns whether it did.
fn force(
    config: &Config,
    (data, opened): (&DataDir, &mut OpenedData<RealFiles>),
    bootstrap: &Bootstrap,
    dialer: &Dialer,
) -> Result<bool, StartError> {
    let yielded = data.yielded()?;
    if yielded.as_ref().is_some_and(|it| it.ignores_force) {
        tracing::error!(
            "ignoring --force-new-cluster, because this member already had that flag when it yielded. To force it again, \
             first start it once without the flag"
        );
        return Ok(false);
    }
    let mut own = opened.standing()?;
    own.member = Address {
        id: bootstrap.identity.member_id,
        name: config.name.clone(),
        peer_urls: bootstrap.peer_urls.clone(),
    };
    (own.history.cluster_id, own.list) = (bootstrap.identity.cluster_id, config.member_list());
    own.has_yielded = yielded.is_some();
    let given_up = match config.is_managed() {
        true => block_on(managed::confirm_forcing(config, own.clone(), dialer))??,
        false => Some(Vec::new()),
    };
    check_after_wait(data)?;
    let Some(given_up) = given_up else {
        return Ok(false);
    };
    let advertised = config.initial_advertise_peer_urls.iter();
    own.member.peer_urls = advertised.map(Url::to_string).collect();
    let overrides = yielded.map_or(0, |it| it.to.history.id);
    data.forget_yielded()?;
    opened.force_new_cluster(&Force {
        own,
        overrides,
        given_up,
    })?;
    Ok(true)
}

/// Ends the start if an operator has replaced a directory meanwhile.
pub(super) fn check_after_wait(data: &DataDir) -> Result<(), StartError> {
    data.check_after_wait()
        .map_err(|it| StartError::Data(it.to_string()))
}

fn bootstrap_error(error: impl std::fmt::Display) -> StartError {
    StartError::Bootstrap(format!("{error:#}"))
}
