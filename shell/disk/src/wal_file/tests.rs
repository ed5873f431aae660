use std::fs;

use metastore_core::storage::wal::CorruptionKind;
use tempfile::TempDir;

use super::*;
use crate::files::RealFiles;
use crate::files::faulty::{Fault, FaultyFiles};
use crate::segment_files::list_segments;

mod sizes;

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: 7,
    member_id: 9,
    wal_id: 11,
};
const SMALL: WalOptions = WalOptions {
    replay_bytes_max: u64::MAX,
    segment_bytes: 2048,
    segment_bytes_min: 2048,
    sync: true,
};

/// For reading back. It does not sync, since no crash of the machine is tested.
const UNSYNCED: WalOptions = WalOptions {
    replay_bytes_max: u64::MAX,
    sync: false,
    ..SMALL
};

fn entry(index: u64) -> Record {
    Record::Entry {
        index,
        payload: payload(index),
    }
}

/// Payloads of different lengths, from a few bytes to several sectors.
fn payload(index: u64) -> Vec<u8> {
    let length = usize::try_from(index * 397 % 1500).unwrap();
    index
        .to_le_bytes()
        .iter()
        .copied()
        .cycle()
        .take(8 + length)
        .collect()
}

fn write<F: Files>(wal: &mut Wal<F>, records: impl IntoIterator<Item = Record>) {
    for record in records {
        wal.push(record).unwrap();
    }
    wal.commit().unwrap();
}

fn vote(number: u64) -> Record {
    Record::Vote(number.to_le_bytes().to_vec())
}

fn vote_of(replayed: &Replayed) -> u64 {
    replayed
        .vote
        .as_ref()
        .map_or(0, |vote| u64::from_le_bytes(vote[..].try_into().unwrap()))
}

fn create(dir: &Path, options: WalOptions) -> Wal<RealFiles> {
    Wal::create(Arc::new(RealFiles), dir, IDENTITY, options).unwrap()
}

fn reopen(dir: &Path, checkpoint: Option<u64>) -> Result<(Wal<RealFiles>, WalContents), WalError> {
    Wal::open(Arc::new(RealFiles), dir, IDENTITY, checkpoint, UNSYNCED)
}

#[test]
fn opening_makes_every_segment_durable_even_if_the_last_process_did_not() {
    let dir = TempDir::new().unwrap();
    let mut wal = create(dir.path(), UNSYNCED);
    for index in 0..40 {
        write(&mut wal, [entry(index)]);
    }
    let segments = list_segments(&RealFiles, dir.path()).unwrap();
    assert!(segments.len() > 3);
    wal.close().unwrap();
    let files = Arc::new(FaultyFiles::default());
    Wal::open(Arc::clone(&files), dir.path(), IDENTITY, None, SMALL).unwrap();
    let synced = files.synced_files();
    for segment in segments {
        let path = segment_path(dir.path(), segment);
        assert!(synced.contains(&path), "{path:?} in {synced:?}");
    }
    files.inject(Fault::FailSync);
    assert!(Wal::open(Arc::clone(&files), dir.path(), IDENTITY, None, SMALL).is_err());
}

fn indexes(recovered: &WalContents) -> Vec<u64> {
    recovered
        .replayed
        .entries
        .iter()
        .map(|(index, _)| *index)
        .collect()
}

#[test]
fn committed_records_are_there_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let mut wal = create(dir.path(), SMALL);
    write(&mut wal, [vote(1), entry(0)]);
    for index in 1..40 {
        write(&mut wal, [entry(index)]);
    }
    assert!(wal.segment_count() > 3);
    wal.close().unwrap();
    let (wal, recovered) = reopen(dir.path(), None).unwrap();
    assert_eq!(indexes(&recovered), (0..40).collect::<Vec<_>>());
    assert!(
        recovered
            .replayed
            .entries
            .iter()
            .all(|(index, bytes)| *bytes == payload(*index))
    );
    assert!(recovered.replayed.closed_cleanly && recovered.torn.is_none());
    drop(wal);
    let (_, recovered) = reopen(dir.path(), Some(38)).unwrap();
    assert!(!recovered.replayed.closed_cleanly);
    assert_eq!(indexes(&recovered), [39]);
}

#[test]
fn a_batch_larger_than_a_segment_has_its_own_segment() {
    let dir = TempDir::new().unwrap();
    let mut wal = create(dir.path(), SMALL);
    write(&mut wal, [entry(0)]);
    write(
        &mut wal,
        [Record::Entry {
            index: 1,
            payload: vec![1; 9000],
        }],
    );
    write(&mut wal, [entry(2)]);
    assert_eq!(wal.segment_count(), 3);
    drop(wal);
    assert_eq!(indexes(&reopen(dir.path(), None).unwrap().1), [0, 1, 2]);
}

#[test]
fn the_vote_survives_the_removal_of_the_segment_it_was_written_to() {
    let dir = TempDir::new().unwrap();
    let mut wal = create(dir.path(), SMALL);
    write(&mut wal, [vote(5), Record::Committed(b"c".to_vec())]);
    for index in 0..30 {
        write(&mut wal, [entry(index)]);
    }
    write(
        &mut wal,
        [Record::Purge {
            payload: b"p".to_vec(),
            index: 20,
        }],
    );
    let before = list_segments(&RealFiles, dir.path()).unwrap();
    wal.drop_covered(20);
    let after = list_segments(&RealFiles, dir.path()).unwrap();
    assert!(after.len() < before.len() && before.ends_with(&after));
    assert_eq!(after.len(), wal.segment_count());
    drop(wal);
    let (_, recovered) = reopen(dir.path(), Some(20)).unwrap();
    assert_eq!(vote_of(&recovered.replayed), 5);
    assert_eq!(recovered.replayed.committed.as_deref(), Some(&b"c"[..]));
    assert_eq!(recovered.replayed.purged, Some((20, b"p".to_vec())));
    assert_eq!(indexes(&recovered), (21..30).collect::<Vec<_>>());
}

#[test]
fn a_segment_that_could_not_be_removed_is_removed_first_the_next_time() {
    let dir = TempDir::new().unwrap();
    let files = Arc::new(FaultyFiles::default());
    let mut wal = Wal::create(Arc::clone(&files), dir.path(), IDENTITY, SMALL).unwrap();
    for index in 0..30 {
        write(&mut wal, [entry(index)]);
    }
    let before = list_segments(&RealFiles, dir.path()).unwrap();
    files.inject(Fault::FailSyncDir);
    wal.drop_covered(10);
    let held_up = list_segments(&RealFiles, dir.path()).unwrap();
    assert_eq!(held_up, before[1..], "the first is not durably gone");
    wal.drop_covered(20);
    let after = list_segments(&RealFiles, dir.path()).unwrap();
    assert!(after.len() < held_up.len() && held_up.ends_with(&after));
    assert_eq!(after.len(), wal.segment_count());
}

#[test]
fn a_flipped_byte_before_the_last_batch_is_an_error_with_file_and_offset() {
    let dir = TempDir::new().unwrap();
    let mut wal = create(dir.path(), SMALL);
    for index in 0..12 {
        write(&mut wal, [entry(index)]);
    }
    drop(wal);
    let last = *list_segments(&RealFiles, dir.path())
        .unwrap()
        .last()
        .unwrap();
    assert!(last > 2);
    for segment in 1..last {
        let path = segment_path(dir.path(), segment);
        let good = fs::read(&path).unwrap();
        for at in (0..good.len()).step_by(11) {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            fs::write(&path, &bad).unwrap();
            let Err(WalError::Corrupt {
                path: named,
                corruption,
            }) = reopen(dir.path(), None)
            else {
                panic!("a flipped byte at {at} of segment {segment} was not refused");
            };
            assert!(named == path && corruption.offset <= at);
            assert_eq!(
                fs::read(&path).unwrap(),
                bad,
                "a refused log is not changed"
            );
        }
        fs::write(&path, &good).unwrap();
    }
    let text = {
        fs::write(segment_path(dir.path(), 1), b"rubbish").unwrap();
        reopen(dir.path(), None).err().unwrap().to_string()
    };
    assert!(
        text.contains("0000000000000001.wal: offset 0: the segment's header is damaged;"),
        "{text}"
    );
    assert!(!text.contains('\n'));
}

#[test]
fn a_missing_segment_is_an_error() {
    let dir = TempDir::new().unwrap();
    assert!(matches!(
        reopen(dir.path(), None),
        Err(WalError::Missing { .. })
    ));
    let mut wal = create(dir.path(), SMALL);
    for index in 0..12 {
        write(&mut wal, [entry(index)]);
    }
    drop(wal);
    let second = segment_path(dir.path(), 2);
    fs::remove_file(&second).unwrap();
    assert!(
        matches!(reopen(dir.path(), None), Err(WalError::SegmentMissing { path }) if path == second)
    );
}

#[test]
fn a_wal_is_not_created_over_one_with_contents() {
    let dir = TempDir::new().unwrap();
    drop(create(dir.path(), SMALL));
    let mut wal = create(dir.path(), SMALL);
    write(&mut wal, [vote(1)]);
    drop(wal);
    let again = Wal::create(Arc::new(RealFiles), dir.path(), IDENTITY, SMALL);
    assert!(matches!(again, Err(WalError::AlreadyThere { .. })));
    let other_identity = WalIdentity {
        cluster_id: 8,
        ..IDENTITY
    };
    let other = Wal::open(Arc::new(RealFiles), dir.path(), other_identity, None, SMALL);
    let Err(WalError::Corrupt { corruption, .. }) = other else {
        panic!("another cluster's log was opened")
    };
    assert_eq!(corruption.kind, CorruptionKind::WrongCluster { found: 7 });
}

#[test]
fn a_torn_tail_is_cut_and_overwritten() {
    let dir = TempDir::new().unwrap();
    let mut wal = create(
        dir.path(),
        WalOptions {
            segment_bytes: 8192,
            segment_bytes_min: 8192,
            ..SMALL
        },
    );
    write(&mut wal, [entry(0)]);
    write(&mut wal, [entry(1)]);
    drop(wal);
    let path = segment_path(dir.path(), 1);
    let mut bytes = fs::read(&path).unwrap();
    let last = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    bytes[last] = 0;
    fs::write(&path, &bytes).unwrap();
    let (mut wal, recovered) = reopen(dir.path(), None).unwrap();
    let torn = recovered.torn.as_ref().unwrap();
    assert!(torn.path == path && torn.offset > 64 && torn.dropped_bytes > 24);
    assert_eq!(indexes(&recovered), [0]);
    write(&mut wal, [entry(1)]);
    drop(wal);
    let (_, recovered) = reopen(dir.path(), None).unwrap();
    assert_eq!(indexes(&recovered), [0, 1]);
    assert_eq!(recovered.torn, None);
}

/// What was acknowledged after so many file operations.
#[derive(Debug, Clone, Copy)]
struct Acknowledged {
    ops: usize,
    created: bool,
    vote: u64,
    entries: u64,
    covered: Option<u64>,
}

/// Two processes with one log, with rotations, votes, truncations and removals, and what was acknowledged when.
fn two_lives(files: &Arc<FaultyFiles>, dir: &Path) -> Vec<Acknowledged> {
    let mut now = Acknowledged {
        ops: 0,
        created: false,
        vote: 0,
        entries: 0,
        covered: None,
    };
    let mut history = vec![now];
    let mut wal = Wal::create(Arc::clone(files), dir, IDENTITY, SMALL).unwrap();
    now = Acknowledged {
        ops: files.ops(),
        created: true,
        ..now
    };
    history.push(now);
    for step in 1..=24u64 {
        if step == 13 {
            drop(wal);
            let (again, recovered) =
                Wal::open(Arc::clone(files), dir, IDENTITY, now.covered, SMALL).unwrap();
            assert_eq!(vote_of(&recovered.replayed), now.vote);
            wal = again;
        }
        write(
            &mut wal,
            [vote(step), entry(now.entries), entry(now.entries + 1)],
        );
        now = Acknowledged {
            ops: files.ops(),
            vote: step,
            entries: now.entries + 2,
            ..now
        };
        history.push(now);
        if step % 8 == 0 {
            // The checkpoint is durable before the log drops segments.
            let index = now.entries - 6;
            now.covered = Some(index);
            history.push(now);
            write(
                &mut wal,
                [Record::Purge {
                    payload: b"p".to_vec(),
                    index,
                }],
            );
            wal.drop_covered(index);
        }
    }
    assert!(
        list_segments(&RealFiles, dir).unwrap()[0] > 3,
        "segments were removed"
    );
    history
}

#[test]
fn after_any_crash_every_acknowledged_record_is_recovered() {
    let dir = TempDir::new().unwrap();
    let files = Arc::new(FaultyFiles::default());
    let history = two_lives(&files, dir.path());
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut draw = |below: usize| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        usize::try_from(random % below as u64).unwrap()
    };
    let (mut refused_unfinished, mut torn, mut images) = (0, 0, 0);
    for prefix in 0..=files.ops() {
        let now = *history.iter().rfind(|now| now.ops <= prefix).unwrap();
        for _ in 0..6 {
            images += 1;
            let image = TempDir::new().unwrap();
            files.draw_crash(prefix, image.path(), &mut draw);
            match reopen(image.path(), now.covered) {
                Ok((mut wal, recovered)) => {
                    check_recovered(&recovered, now);
                    torn += u32::from(recovered.torn.is_some());
                    // The log can be written again.
                    let next = recovered
                        .replayed
                        .entries
                        .back()
                        .map_or(0, |(index, _)| index + 1);
                    write(&mut wal, [entry(next)]);
                    drop(wal);
                    let (_, again) = reopen(image.path(), now.covered).unwrap();
                    assert_eq!(again.replayed.entries.back().unwrap().0, next);
                }
                Err(WalError::Missing { .. }) if !now.created => {
                    refused_unfinished += 1;
                    create(image.path(), UNSYNCED);
                }
                Err(error) => panic!("after {prefix} operations, {now:?}: {error}"),
            }
        }
    }
    assert!(
        images > 500 && torn > 20 && refused_unfinished > 5,
        "{images} {torn} {refused_unfinished}"
    );
}

#[test]
fn opening_makes_the_name_of_a_segment_durable_before_anything_is_written_to_it() {
    let dir = TempDir::new().unwrap();
    let files = Arc::new(FaultyFiles::default());
    let mut wal = Wal::create(Arc::clone(&files), dir.path(), IDENTITY, SMALL).unwrap();
    files.inject(Fault::FailSyncDir);
    let failed_at = (0..100)
        .find(|&index| {
            wal.push(entry(index)).unwrap();
            wal.commit().is_err()
        })
        .expect("a segment is full at some time");
    drop(wal);
    assert_eq!(list_segments(&RealFiles, dir.path()).unwrap().len(), 2);

    // The process is started again, and later the machine crashes.
    let (mut wal, recovered) =
        Wal::open(Arc::clone(&files), dir.path(), IDENTITY, None, SMALL).unwrap();
    assert_eq!(indexes(&recovered), (0..failed_at).collect::<Vec<_>>());
    write(&mut wal, [entry(failed_at)]);
    let image = TempDir::new().unwrap();
    files.draw_crash(files.ops(), image.path(), |_| 0);
    let (_, recovered) = reopen(image.path(), None).unwrap();
    assert_eq!(indexes(&recovered), (0..=failed_at).collect::<Vec<_>>());
}

fn check_recovered(recovered: &WalContents, now: Acknowledged) {
    let replayed = &recovered.replayed;
    assert!(vote_of(replayed) >= now.vote, "a vote was lost: {now:?}");
    let first = now.covered.map_or(0, |covered| covered + 1);
    let found: Vec<_> = replayed.entries.iter().map(|(index, _)| *index).collect();
    let expected: Vec<_> = (first..now.entries).collect();
    assert!(
        found.starts_with(&expected),
        "entries {expected:?} were acknowledged, {found:?} are there"
    );
    assert!(
        replayed
            .entries
            .iter()
            .all(|(index, bytes)| *bytes == payload(*index))
    );
}

#[test]
fn a_failed_fsync_or_a_full_disk_is_final() {
    for fault in [Fault::FailSync, Fault::NoSpace { written: 100 }] {
        let dir = TempDir::new().unwrap();
        let files = Arc::new(FaultyFiles::default());
        let mut wal = Wal::create(Arc::clone(&files), dir.path(), IDENTITY, SMALL).unwrap();
        write(&mut wal, [vote(1), entry(0)]);
        files.inject(fault);
        wal.push(entry(1)).unwrap();
        let error = wal.commit().unwrap_err();
        assert_eq!(error.is_out_of_space(), fault != Fault::FailSync);
        let text = error.to_string();
        assert!(
            text.contains("0000000000000001.wal: cannot ") && !text.contains('\n'),
            "{text}"
        );
        assert!(matches!(wal.push(entry(2)), Err(WalError::Stopped)));
        assert!(matches!(wal.commit(), Err(WalError::Stopped)));
        assert!(matches!(wal.close(), Err(WalError::Stopped)));
        assert_eq!(files.tried_after_fault(), Some(0));
        let (_, recovered) = reopen(dir.path(), None).unwrap();
        assert_eq!(
            (
                vote_of(&recovered.replayed),
                recovered.replayed.entries[0].0
            ),
            (1, 0)
        );
    }
}

#[test]
fn a_wal_whose_directory_is_moved_away_stays_in_its_segment_until_it_is_back() {
    let root = TempDir::new().unwrap();
    let [dir, moved] = ["wal", "moved"].map(|it| root.path().join(it));
    fs::create_dir(&dir).unwrap();
    let mut wal = create(&dir, SMALL);
    for (from, to, indexes) in [(&dir, &moved, 0..30), (&moved, &dir, 30..60)] {
        fs::rename(from, to).unwrap();
        indexes.for_each(|index| write(&mut wal, [entry(index)]));
    }
    drop(wal);
    assert!(list_segments(&RealFiles, &dir).unwrap().len() > 1);
    assert_eq!(reopen(&dir, None).unwrap().1.replayed.entries.len(), 60);
}
