//! What the simulated disk keeps, and what it may lose.

use metastore_core::storage::wal::Record;

use super::{Damage, Disk};
use crate::faults::schedule::DiskError;
use crate::runner::rng::Rng;

fn vote(number: u8) -> Vec<Record> {
    // An encoded vote is opaque to the log. These tests call `read_log` directly.
    vec![Record::Vote(vec![number; 700])]
}

fn disk(seed: u64) -> Disk {
    Disk::new(1, 4096, Rng::new(seed, "disk"))
}

fn last_vote(disk: &mut Disk) -> Option<u8> {
    let replayed = disk.read_log().expect("what a crash leaves is readable");
    disk.zero_torn_tails(|_| true);
    disk.write_end();
    replayed.vote.map(|vote| vote[0])
}

#[test]
fn a_synced_write_survives_every_crash() {
    for seed in 0..200 {
        let mut disk = disk(seed);
        disk.begin_write(&vote(1));
        disk.complete_write();
        disk.begin_write(&vote(2));
        disk.crash();
        assert!(last_vote(&mut disk) >= Some(1), "seed {seed}");
    }
}

#[test]
fn an_unsynced_write_is_kept_or_lost_as_a_whole() {
    let mut kept = 0;
    for seed in 0..200 {
        let mut disk = disk(seed);
        disk.begin_write(&vote(1));
        disk.complete_write();
        disk.begin_write(&vote(2));
        disk.crash();
        kept += u64::from(last_vote(&mut disk) == Some(2));
    }
    assert!((20..180).contains(&kept), "{kept} of 200");
}

#[test]
fn a_log_over_many_segments_is_read_back_after_each_crash() {
    for seed in 0..50 {
        let mut disk = disk(seed);
        for number in 1..30 {
            if disk.is_full(&vote(number)) {
                disk.begin_segment();
                disk.complete_write();
            }
            disk.begin_write(&vote(number));
            disk.complete_write();
            if number % 7 == 0 {
                disk.begin_segment();
                disk.crash();
                assert_eq!(last_vote(&mut disk), Some(number), "seed {seed}");
            }
        }
        assert!(disk.segments.len() > 3);
    }
}

#[test]
fn crashes_during_several_starts_lose_no_synced_data() {
    let mut how = std::collections::BTreeSet::new();
    let mut kept = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let mut disk = disk(seed);
        disk.begin_write(&vote(1));
        disk.complete_write();
        disk.begin_write(&vote(2));
        disk.crash();
        let mut min = 1;
        for _ in 0..4 {
            // The votes of this test cannot be decoded, so starts never complete here.
            how.extend(disk.crash_during_start().ok());
            let left = last_vote(&mut disk).unwrap_or(0);
            assert!(left >= min, "seed {seed}");
            min = left;
            kept.insert(left);
        }
    }
    assert!(how.len() > 4 && kept.len() == 2, "{how:?} {kept:?}");
}

#[test]
fn a_forgotten_batch_is_gone() {
    let mut disk = disk(1);
    for number in [1, 2] {
        disk.begin_write(&vote(number));
        disk.complete_write();
    }
    disk.forget_last_batch();
    assert_eq!(last_vote(&mut disk), Some(1));
}

#[test]
fn a_failed_write_leaves_synced_data() {
    for error in [DiskError::Io, DiskError::Full, DiskError::Sync] {
        let mut left = std::collections::BTreeSet::new();
        for seed in 0..60 {
            let mut disk = disk(seed);
            disk.begin_write(&vote(1));
            disk.complete_write();
            disk.fail_write(&vote(2), error);
            disk.crash();
            left.insert(last_vote(&mut disk));
        }
        assert!(left.contains(&Some(1)) && !left.contains(&None), "{left:?}");
        // Only a write whose sync failed may be there as a whole.
        assert_eq!(left.contains(&Some(2)), error == DiskError::Sync);
    }
}

/// A disk with several log segments and many votes.
fn long_written(seed: u64) -> Disk {
    let mut disk = disk(seed);
    for number in 1..20 {
        if disk.is_full(&vote(number)) {
            disk.begin_segment();
            disk.complete_write();
        }
        disk.begin_write(&vote(number));
        disk.complete_write();
    }
    disk
}

#[test]
fn a_flipped_bit_in_old_data_is_refused_by_name() {
    for seed in 0..300 {
        let mut disk = long_written(seed);
        let what = disk.flip_bit(&mut Rng::new(seed, "rot")).expect("old data");
        let damage = disk.remaining_damage().expect("it is still there");
        let refused = disk.read_log().expect_err(&what);
        assert!(
            refused.starts_with(&damage.to_string()),
            "{what}: {refused}"
        );
        assert!(!disk.found().missed_damage, "{what}");
    }
}

#[test]
fn unnoticed_damage_is_reported() {
    let mut disk = long_written(1);
    disk.damage = Some(Damage::Segment(2));
    disk.read_log().expect("no bit has flipped");
    assert!(disk.found().missed_damage);
    disk.damage = Some(Damage::Segment(200));
    disk.read_log().expect("no bit has flipped");
    assert!(!disk.found().missed_damage && !disk.is_damaged());
}

#[test]
fn a_new_checkpoint_replaces_a_damaged_one() {
    let mut disk = disk(1);
    disk.begin_checkpoint(7, vec![0; 100]);
    disk.complete_checkpoint();
    disk.damage = Some(Damage::Checkpoint(7));
    assert!(disk.is_damaged());
    disk.begin_checkpoint(7, vec![0; 100]);
    disk.complete_checkpoint();
    assert!(!disk.is_damaged());
}

#[test]
fn a_gracefully_closed_log_is_recognized() {
    let mut disk = disk(1);
    disk.begin_write(&vote(1));
    disk.close();
    assert_eq!(last_vote(&mut disk), Some(1));
    assert!(disk.found().closed && !disk.found().torn_tail);
}

#[test]
fn truncated_lost_and_swapped_files_are_refused_by_name() {
    let mut how = std::collections::BTreeSet::new();
    for seed in 0..300 {
        let mut disk = long_written(seed);
        if seed % 3 == 0 {
            disk.begin_segment();
            disk.crash();
        }
        let what = disk.lose_files(&mut Rng::new(seed, "files"));
        how.extend(
            ["is lost", "are swapped", "is truncated"].map(|it| what.contains(it).then_some(it)),
        );
        let damage = disk.remaining_damage().expect("it stays");
        let refused = disk.read_log().expect_err(&what);
        assert!(
            refused.starts_with(&damage.to_string()),
            "{what}: {refused}"
        );
        assert!(!disk.found().missed_damage, "{what}");
    }
    assert_eq!(how.len(), 4, "each happened: {how:?}");
}

#[test]
fn a_truncated_file_with_padding_is_read_without_an_error() {
    let mut disk = disk(1);
    for number in [1, 2] {
        disk.begin_write(&vote(number));
        disk.complete_write();
    }
    let newest = disk.segments[0].end - 400;
    disk.segments[0].bytes.truncate(newest);
    disk.damage = Some(Damage::Files(1));
    disk.pad_files();
    assert_eq!(last_vote(&mut disk), Some(1));
    assert!(disk.found().missed_damage);
}
