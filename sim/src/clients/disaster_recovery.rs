//! Rehearses the loss of the cluster, with `--force-new-cluster` on a copy of a disk or with a start from a restore.
//! The new cluster must have all the data on its disk, accept a write, and keep both through a power loss.

use metastore_core::api::command::Request;
use metastore_core::api::error::RequestError;
use metastore_core::member::Recovered;
use metastore_core::mvcc::View;
use metastore_core::raft::{self, Force, RESTORED_INDEX, RecoveredLog};
use metastore_proto::etcdserverpb::PutRequest;

use crate::cluster::Cluster;
use crate::cluster::disk::Disk;
use crate::cluster::lone_member::LoneMember;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;

/// Forces a new cluster on a copy of a member's disk, as a power loss would leave it at this moment.
///
/// # Errors
/// Describes what is wrong with the new cluster.
pub(crate) fn force(cluster: &Cluster, id: u64, rng: &mut Rng) -> Result<(), String> {
    if cluster.disk(id).borrow_mut().is_damaged() {
        return Ok(());
    }
    let mut disk = cluster
        .disk(id)
        .borrow()
        .copy(Rng::new(rng.next_u64(), "copy"));
    let Recovered {
        checkpoint, log, ..
    } = disk.open()?;
    let has_uncommitted = log.entries.last().map(|it| it.log_id) > log.committed;
    let expected = raft::replay(checkpoint, log).map_err(|it| it.to_string())?;
    disk.crash();
    let mut recovered = disk.open_forced(&Force {
        member_id: id,
        peer_urls: vec!["http://alone".into()],
        has_given_urls: true,
    })?;
    if rng.permille(500) {
        // The flag is needed only once, also if the member did not get to run.
        disk.crash();
        let end = |it: &Recovered| (it.log.committed, it.log.entries.last().map(|it| it.log_id));
        let (forced, again) = (end(&recovered), disk.open()?);
        if end(&again) != forced {
            return Err(format!(
                "the committed and the last entry of the forced log are {forced:?}, but after a crash {:?}",
                end(&again)
            ));
        }
        recovered = again;
    }
    check_new_history(&recovered, expected.cluster().history_id)?;
    cluster.sometimes.saw(Situation::ForcedNewCluster);
    cluster
        .sometimes
        .saw_if(has_uncommitted, Situation::ForcedUncommitted);
    serve(cluster, id, rng, &mut disk, recovered, expected.view().kv)
}

/// Backups must be able to tell the forced cluster from the one that it has left.
fn check_new_history(forced: &Recovered, before: u64) -> Result<(), String> {
    let log = RecoveredLog {
        entries: forced.log.entries.clone(),
        ..forced.log
    };
    let state = raft::replay(forced.checkpoint.clone(), log).map_err(|it| it.to_string())?;
    match state.cluster().history_id {
        id if id == 0 || id == before => Err(format!("its history has the id {id:x}")),
        _ => Ok(()),
    }
}

/// Starts member 1 from a restored checkpoint that should contain `keys`.
///
/// # Errors
/// Describes what is wrong with the new cluster.
pub(crate) fn start_restored(
    cluster: &Cluster,
    checkpoint: Vec<u8>,
    keys: View,
    rng: &mut Rng,
) -> Result<(), String> {
    let mut disk = Disk::new(
        1,
        cluster.world.segment_bytes,
        Rng::new(rng.next_u64(), "restore"),
    )
    .evicting(cluster.world.values_seed > 0);
    disk.open()?;
    disk.place_checkpoint(RESTORED_INDEX, checkpoint);
    disk.crash();
    // A start may convert the checkpoint.
    disk.crash_during_start()?;
    // A server compares these members with those that it reaches, but only at its first start.
    let before = disk.restored_members()?;
    let recovered = disk.open()?;
    serve(cluster, 1, rng, &mut disk, recovered, keys)?;
    cluster.sometimes.saw(Situation::StartedFromRestore);
    match (before, disk.restored_members()?) {
        (Some(members), None) if members.keys().eq(&[1]) => Ok(()),
        members => Err(format!(
            "the restored members before and after its run are {members:?}"
        )),
    }
}

/// Runs the member twice, with a write and a crash each time.
fn serve(
    cluster: &Cluster,
    id: u64,
    rng: &mut Rng,
    disk: &mut Disk,
    recovered: Recovered,
    mut expected: View,
) -> Result<(), String> {
    let mut first = Some(recovered);
    for _ in 0..2 {
        let recovered = first.take().map_or_else(|| disk.open(), Ok)?;
        let mut lone = LoneMember::start(cluster, id, rng.next_u64(), disk, recovered)?;
        let published = lone.member.published().clone();
        let members: Vec<u64> = published.committed_members.iter().map(|it| it.id).collect();
        if members != [id] {
            return Err(format!("its members are {members:?}"));
        }
        // Leases may have expired since.
        let hash = |it: &View| it.hash_kv(expected.revision()).ok().map(|it| it.hash);
        if published.view.revision() < expected.revision()
            || hash(&published.view) != hash(&expected)
        {
            return Err(format!(
                "its keys at revision {} differ",
                expected.revision()
            ));
        }
        let put = PutRequest {
            key: b"alone".to_vec(),
            ..PutRequest::default()
        };
        let put = Request::Put(put);
        let response = lone.propose(put.clone())?;
        // This process publishes no attributes, so the quotas of the last one stay.
        let is_full = matches!(response, Err(RequestError::NoSpace(_)))
            && (cluster.world.quota_bytes.is_some()
                || cluster.world.machine_faults > 0
                || published.limits.broken_disk.is_some());
        if let (Err(error), None, false) = (response, published.alarms().next(), is_full) {
            return Err(format!("it rejects a write: {error:?}"));
        }
        if published.alarms().next().is_none() && rng.permille(200) {
            lone.check_auto_compaction(&put)?;
        }
        lone.member.inspect().validate();
        expected = lone.member.published().view.clone();
        disk.crash();
    }
    Ok(())
}
