//! A client that backs up random members in etcd's format, either in full or incrementally, and restores each backup
//! immediately. It sometimes also rehearses the loss of the cluster or a fork of its history.

mod continuity;
mod forks;
mod partial;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor};
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::backups::{self, Restored};
use metastore_checkers::revision_history::RevisionHistory;
use metastore_core::etcd_snapshot::{Export, FileChain, Import, LeaseTime, Metadata};
use metastore_core::mvcc::Record;
use metastore_core::raft::{self, RecoveredLog};
use metastore_core::state::StateView;
use metastore_core::storage::checkpoint;

use self::continuity::Continuity;
use crate::clients::client::Client;
use crate::clients::disaster_recovery;
use crate::cluster::Cluster;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    // A snapshot, the files with the changes after it, and the revision that each of them reaches.
    let (mut files, mut revisions) = (Vec::new(), Vec::new());
    let (mut turn, mut continuity) = (0, Continuity::default());
    let mut fork_rng = Rng::new(client.cluster.world.seed, "forked backups");
    while client.is_active() {
        sleep(Duration::from_millis(client.rng.between(100, 4000))).await;
        client.pick_member();
        let (cluster, answer) = (&client.cluster, Channel::new());
        let Some(process) = cluster.process(client.member) else {
            continue;
        };
        process.inbox.push(Call::State(answer.clone()));
        let Some(state) = answer
            .recv_until(Some(now() + Duration::from_secs(1)))
            .await
        else {
            continue;
        };
        let (revision, compacted) = (state.kv.revision(), state.kv.compact_revision());
        let reached = revisions.last().copied().unwrap_or(0);
        let continues = !files.is_empty() && (compacted..revision).contains(&reached);
        if continues && client.rng.permille(800) {
            let records: Vec<Record> = (reached + 1..=revision)
                .flat_map(|it| state.kv.records(it))
                .cloned()
                .collect();
            files.push(bytes_of(Export::changes(&state, &records)));
        } else {
            files = vec![bytes_of(Export::snapshot(&state, LeaseTime::Remaining))];
            revisions.clear();
        }
        revisions.push(revision);
        let some = &cluster.sometimes;
        some.saw_if(compacted > 0, Situation::RestoredCompacted);
        some.saw_if(files.len() > 1, Situation::RestoredChanges);
        let history = &cluster.checkers.borrow().revision_history;
        turn += 1;
        let checked = check(&files, &state, history, turn).and_then(|checkpoint| {
            continuity.back_up(process.id, &state)?;
            if turn % 4 == 1 {
                forks::run(cluster, state.clone(), &mut fork_rng)?;
            }
            let rng = &mut client.rng;
            if turn % 3 == 0 {
                partial::check(&files, &revisions, history, rng)
                    .and_then(|()| partial::check_full_disk(&state, checkpoint.len(), rng))
                    .map_err(|it| Failure::new("backups", it))?;
            }
            if turn % 3 == 1 {
                tamper_with_disk(cluster, process.id, rng)?;
            }
            let rehearsed = match rng.index(6) {
                0 => disaster_recovery::start_restored(cluster, checkpoint, state.kv, rng),
                1 | 2 => disaster_recovery::force(cluster, process.id, rng),
                _ => Ok(()),
            };
            rehearsed.map_err(|details| Failure::new("disaster-recovery", details))
        });
        if let Err(mut failure) = checked {
            failure.details = format!(
                "{} files, the last of m{}: {}",
                files.len(),
                process.id,
                failure.details
            );
            return cluster.fail(failure);
        }
    }
}

fn tamper_with_disk(cluster: &Cluster, id: u64, rng: &mut Rng) -> Result<(), Failure> {
    let disk = cluster.disk(id);
    if !disk.borrow_mut().is_damaged() {
        let refused = disk
            .borrow()
            .check_tampering(rng)
            .map_err(|it| Failure::new("disk-damage", it))?;
        cluster
            .sometimes
            .saw_times(Situation::TamperingRefused, refused);
    }
    Ok(())
}

fn bytes_of(export: Export<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    export.write(&mut bytes).expect("memory takes all bytes");
    bytes
}

/// Restores the files, compares the result with `state`, and returns the checkpoint of that restore.
///
/// It then runs one of three further restores, in rotation: of a full snapshot of the same state, with a different
/// compact revision, or without the leases, which a snapshot from etcd may lack.
fn check(
    files: &[Vec<u8>],
    state: &StateView,
    history: &RevisionHistory,
    turn: u64,
) -> Result<Vec<u8>, Failure> {
    let failed = |error| Failure::new("backups", format!("a restore fails: {error}"));
    let (restored, checkpoint) = restore(files, None, |_| ()).map_err(failed)?;
    backups::check(&restored.state, state, history)?;
    let other = match turn % 3 {
        0 => {
            let snapshot = bytes_of(Export::snapshot(state, LeaseTime::Remaining));
            restore(&[snapshot], None, |_| ())
        }
        1 => restore(files, None, |it| {
            it.compact_revision = (it.compact_revision.max(0) + 1).min(state.kv.revision());
        }),
        _ => restore(files, None, |it| it.leases.clear()),
    };
    let (other, _) = other.map_err(failed)?;
    if turn % 3 == 2 {
        backups::check_missing_leases(&other, state)?;
    }
    backups::check_fingerprints(&restored, &other)?;
    Ok(checkpoint)
}

/// The checkpoint with which these members restore a snapshot of `state`.
pub(crate) fn restored_checkpoint(
    state: &StateView,
    members: &BTreeMap<u64, Vec<String>>,
) -> io::Result<Vec<u8>> {
    let (file, mut checkpoint) = (
        bytes_of(Export::snapshot(state, LeaseTime::Remaining)),
        Cursor::default(),
    );
    import(&[file], None, |_| (), &mut checkpoint)?
        .finish(raft::restored_metadata(members, &BTreeSet::new()))?;
    Ok(checkpoint.into_inner())
}

/// Writes the records of these files to `disk`. The caller must finish the import.
fn import<W: io::Write + io::Seek>(
    files: &[Vec<u8>],
    to_revision: Option<i64>,
    change: impl FnOnce(&mut Metadata),
    disk: W,
) -> io::Result<Import<W>> {
    let (mut records, mut chain) = (Vec::new(), FileChain::new(to_revision, true));
    for file in files {
        chain.read(file, |record| {
            records.push(record);
            Ok(())
        })?;
    }
    records.sort_by(|one, other| one.key().cmp(other.key()));
    let mut metadata = chain.into_metadata().expect("there is a snapshot");
    change(&mut metadata);
    let mut import = Import::new(disk, metadata, 1)?;
    records
        .into_iter()
        .try_for_each(|record| import.push(record))?;
    Ok(import)
}

/// Restores these files after applying `change` to their newest metadata. Returns the restored state and its
/// checkpoint.
fn restore(
    files: &[Vec<u8>],
    to_revision: Option<i64>,
    change: impl FnOnce(&mut Metadata),
) -> io::Result<(Restored, Vec<u8>)> {
    let mut checkpoint = Cursor::new(Vec::new());
    let mut import = import(files, to_revision, change, &mut checkpoint)?;
    let fingerprint = import.fingerprint()?;
    let imported = import.finish(raft::placeholder_metadata())?;
    // A server reads a large checkpoint in pieces that end anywhere.
    let mut decoder = checkpoint::Decoder::new();
    let mut pieces = checkpoint
        .get_ref()
        .chunks(3 + checkpoint.get_ref().len() % 500);
    let decoded = pieces
        .try_for_each(|it| decoder.push(it))
        .and_then(|()| decoder.finish())
        .map_err(io::Error::other)?;
    let state = raft::replay(Some(decoded), RecoveredLog::default()).map_err(io::Error::other)?;
    state.validate();
    let restored = Restored {
        state: state.view(),
        fingerprint,
        missing_leases: imported.missing_leases,
    };
    Ok((restored, checkpoint.into_inner()))
}
