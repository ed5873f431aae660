//! Stress-tests a disk outside any cluster, with processes that die after a few writes. In a cluster, an I/O error
//! rarely hits one of the few operations that start a segment, and is rarely followed by the crashes that would expose
//! a bug.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::raft::layout;
use metastore_core::raft::types::Vote;
use metastore_core::storage::wal::Record;
use metastore_disk::checkpoint_file::{Checkpoints, Pace};
use metastore_disk::data_dir::SNAP_DIR;
use metastore_disk::files::Files;

use super::{DATA_DIR, Disk, ERRORS};
use crate::runner::rng::Rng;

/// The number of restarts after which a new disk is used, so that first starts are frequent too.
const RESTARTS_OF_A_DISK: u64 = 25;

/// Runs about `restarts` processes, one after the other. Returns how often an unacknowledged last write survived.
///
/// # Errors
/// Fails if a start is refused, or if it finds less than was acknowledged or found before.
pub(crate) fn run(restarts: u64, rng: &mut Rng) -> Result<u64, String> {
    let mut kept = 0;
    for _ in 0..restarts.div_ceil(RESTARTS_OF_A_DISK) {
        let mut disk = Disk::new(1, 1024, Rng::new(rng.next_u64(), "disk"));
        let (mut durable, mut term) = (0, 0);
        for _ in 0..RESTARTS_OF_A_DISK {
            while rng.permille(400) {
                disk.crash_during_start()?;
            }
            let found = disk.open()?.log.vote.map_or(0, |vote| vote.leader_id.term);
            if found < durable {
                return Err(format!(
                    "a start finds the vote of term {found}, and that of {durable} was durable"
                ));
            }
            kept += u64::from(found > durable);
            durable = found;
            loop {
                term += 1;
                begin_batch(&mut disk, term);
                let error = rng.permille(400).then(|| ERRORS[rng.index(ERRORS.len())]);
                if rng.permille(150) || disk.commit(error).is_err() {
                    break;
                }
                durable = term;
                disk.check_segment_length()?;
                if rng.permille(50) {
                    disk.drop_covered(0);
                }
            }
            disk.crash();
        }
        replace_checkpoints(&mut disk, rng)?;
    }
    Ok(kept)
}

/// Writes checkpoints whose bytes are their index. The newest that has a name must be whole, and not older than any that was
/// acknowledged or found before.
fn replace_checkpoints(disk: &mut Disk, rng: &mut Rng) -> Result<(), String> {
    let (files, dir) = (Arc::clone(&disk.files), Path::new(DATA_DIR).join(SNAP_DIR));
    let newest = |checkpoints: &Checkpoints<_>, disk: &Disk| {
        let Some(file) = checkpoints
            .list()
            .map_err(|it| it.to_string())?
            .into_iter()
            .next()
        else {
            return Ok(0);
        };
        let bytes = files.open(&file.path, false).map(|it| disk.contents(it));
        match bytes.is_ok_and(|it| it == file.index.to_le_bytes().repeat(100)) {
            true => Ok(file.index),
            false => Err(format!("{} is not whole", file.path.display())),
        }
    };
    let mut durable = 0;
    for index in 1..=RESTARTS_OF_A_DISK {
        // `metastore check` lists them without opening their directory.
        newest(&Checkpoints::at(Arc::clone(&files), &dir), disk)?;
        let checkpoints =
            Checkpoints::open(Arc::clone(&files), &dir, true).map_err(|it| it.to_string())?;
        let found = newest(&checkpoints, disk)?;
        if found < durable {
            return Err(format!(
                "a start finds checkpoint {found}, and {durable} was durable"
            ));
        }
        durable = found;
        let write = || {
            checkpoints
                .replace(index, Pace::Slices, [index.to_le_bytes().repeat(100)])
                .is_ok()
        };
        if rng.permille(500) {
            files.interrupt(write);
        } else if files.fail(ERRORS[rng.index(ERRORS.len())], 300, write).0 {
            durable = index;
        }
        disk.end_process();
    }
    Ok(())
}

/// Starts a batch of up to three sectors that contains a vote for `term`.
pub(super) fn begin_batch(disk: &mut Disk, term: u64) {
    let copies_max = [1, 20, 120][(term % 3) as usize];
    let votes =
        vec![Record::Vote(layout::encode(&Vote::new(term, 1))); 1 + disk.rng.index(copies_max)];
    disk.write(Duration::ZERO, term, votes, true);
    disk.begin_commit();
}
