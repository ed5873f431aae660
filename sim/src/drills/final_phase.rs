//! The final phase, which runs after the last client history has been checked. Its steps cannot be expressed in a
//! client history.

use std::rc::Rc;

use metastore_checkers::Failure;

use super::{corruption, costs, full_store, managed, routine, wiped_member};
use crate::cluster::Cluster;
use crate::runner::constants;
use crate::runner::run::agreement;

/// Runs the steps that are enabled in this world.
pub(crate) async fn run(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    if let Err(failure) = steps(cluster).await {
        cluster.fail(failure);
    }
    let first = cluster.failures.take_all().into_iter().next();
    first.map_or(Ok(()), Err)
}

async fn steps(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    constants::check_collections()?;
    let has_quota = cluster.world.quota_bytes.is_some();
    if has_quota {
        full_store::empty(cluster).await;
    }
    // The command line may have made the links slower than they were drawn.
    if cluster.world.measures_costs > 0 && cluster.world.message_ms_max == 1 {
        costs::are_bounded(cluster).await?;
    }
    if cluster.world.drills > 0
        && cluster.world.message_ms_max == 1
        && cluster.world.skips_reference == 0
    {
        routine::succeed(cluster).await?;
    }
    if cluster.world.values_seed > 0 && cluster.world.skips_reference == 0 {
        routine::values::succeed(cluster).await?;
    }
    if cluster.world.network_seed > 0 && cluster.world.message_ms_max == 1 {
        routine::network::succeed(cluster).await?;
    }
    if cluster.world.machine_faults > 0 && !has_quota && cluster.world.message_ms_max == 1 {
        routine::machine::succeed(cluster).await?;
    }
    if cluster.world.sick_members > 0 && !has_quota && cluster.world.message_ms_max == 1 {
        routine::sick_member::succeed(cluster).await?;
    }
    if has_quota && cluster.world.message_ms_max == 1 {
        full_store::stays_within_quotas(cluster).await?;
    }
    if cluster.world.wiped_members > 0 {
        agreement(cluster).await?;
        wiped_member::is_refused(cluster).await?;
        wiped_member::loses_no_write_silently(cluster).await?;
    }
    if cluster.world.corrupt_members > 0 {
        agreement(cluster).await?;
        corruption::is_contained(cluster).await?;
    }
    if cluster.world.managed_changes > 0 {
        managed::runs_itself(cluster).await?;
    }
    Ok(())
}
