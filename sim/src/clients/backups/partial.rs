//! Backups and restores that are incomplete: up to a revision, with a file that is missing or damaged, or to a full disk.

use std::io::{self, Cursor};

use metastore_checkers::revision_history::RevisionHistory;
use metastore_core::etcd_snapshot::{Database, Export, FileChain, LeaseTime};
use metastore_core::raft;
use metastore_core::state::StateView;
use metastore_proto::etcdserverpb::RangeRequest;

use super::{bytes_of, import, restore};
use crate::reference::difference::same;
use crate::runner::rng::Rng;

/// `revisions` holds the revision at the end of each file.
///
/// # Errors
/// Describes what is wrong with a restore.
pub(super) fn check(
    files: &[Vec<u8>],
    revisions: &[i64],
    history: &RevisionHistory,
    rng: &mut Rng,
) -> Result<(), String> {
    let (first, last) = (
        revisions[0].unsigned_abs(),
        revisions[revisions.len() - 1].unsigned_abs(),
    );
    let wanted = rng.between(first, last).cast_signed();
    // As a restore does, it reads no file after the one that has the revision.
    let needed = &files[..=revisions.partition_point(|it| *it < wanted)];
    let restored = restore(needed, Some(wanted), |it| {
        it.compact_revision = it.compact_revision.min(wanted)
    });
    let state = restored
        .map_err(|it| format!("a restore to revision {wanted} fails: {it}"))?
        .0
        .state;
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    };
    if let Some(keys) = history.keys(wanted) {
        let expected = keys.values().map(|it| (**it).clone()).collect();
        let found = state.kv.range(&all).map(|it| it.kvs);
        same("keys", &found, &Ok(expected))
            .map_err(|why| format!("after a restore to revision {wanted}:\n{why}"))?;
    }
    flip_bits(&files[0], rng);
    let (mut damaged, place) = (files.to_vec(), rng.index(files.len()));
    let what = if place + 1 < files.len() && rng.permille(700) {
        damaged.remove(place);
        "missing"
    } else {
        let status = Database::hash_and_size(&files[place]).map_err(|it| it.to_string())?;
        same(
            "the size in the status",
            &status.1,
            &(files[place].len() as u64),
        )?;
        damaged[place].truncate(rng.index(files[place].len()));
        "cut short"
    };
    let mut chain = FileChain::new(None, true);
    match damaged.iter().try_for_each(|it| chain.read(it, |_| Ok(()))) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(()),
        other => Err(format!(
            "with file {place} {what}, a restore up to revision {} yields {other:?}",
            chain.revision()
        )),
    }
}

/// etcd's format has no checksums inside, so a flipped bit may go unnoticed here. But it must not cause a panic.
fn flip_bits(file: &[u8], rng: &mut Rng) {
    let mut file = file.to_vec();
    for _ in 0..8 {
        // Most of a page is padding, and what describes it is at its beginning.
        let at = rng.index(file.len() / PAGE_BYTES) * PAGE_BYTES + rng.index(200);
        file[at] ^= 1 << rng.index(8);
        if FileChain::new(None, true).read(&file, |_| Ok(())).is_err() {
            return;
        }
    }
}

/// Checks that a backup and a restore fail if their disk fills up. `checkpoint_bytes` is the size of a restored state.
pub(super) fn check_full_disk(
    state: &StateView,
    checkpoint_bytes: usize,
    rng: &mut Rng,
) -> Result<(), String> {
    let export = || Export::snapshot(state, LeaseTime::Remaining);
    let file = bytes_of(export());
    let mut disk = vec![0; rng.index(file.len())];
    if export().write(&mut &mut disk[..]).is_ok() {
        return Err(format!(
            "a backup of {} bytes fits into {}",
            file.len(),
            disk.len()
        ));
    }
    let mut disk = vec![0; rng.index(checkpoint_bytes * 9 / 10)];
    let import = import(&[file], None, |_| (), Cursor::new(&mut disk[..]));
    match import.and_then(|it| it.finish(raft::placeholder_metadata())) {
        Err(error) if error.kind() == io::ErrorKind::WriteZero => Ok(()),
        other => Err(format!(
            "a restore to a full disk yields {:?}",
            other.map(drop)
        )),
    }
}

const PAGE_BYTES: usize = 4096;
