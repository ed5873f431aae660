//! Tests what the simulated disk keeps and may lose, and how the server's code handles it outside a cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::raft::layout;
use metastore_core::raft::types::Vote;
use metastore_core::storage::wal::Record;
use metastore_disk::data_dir::{DataDir, DataDirError, MemberIdentity};
use metastore_disk::files::{Files, write_atomically};

use super::page_cache::PageCache;
use super::restarts::{self, begin_batch};
use super::{DATA_DIR, Damage, DamageKind, Disk};
use crate::faults::schedule::DiskError;
use crate::runner::rng::Rng;

fn disk(seed: u64) -> Disk {
    Disk::new(1, 1024, Rng::new(seed, "disk"))
}

fn open<F: Files>(files: &Arc<F>) -> Result<DataDir<F>, DataDirError> {
    DataDir::open_in(Arc::clone(files), Path::new(DATA_DIR))
}

/// Starts a process. Returns the term of the last vote.
fn start(disk: &mut Disk) -> u64 {
    let recovered = disk.open().expect("what a crash leaves is readable");
    recovered.log.vote.map_or(0, |vote| vote.leader_id.term)
}

fn commit(disk: &mut Disk, term: u64) {
    begin_batch(disk, term);
    assert_eq!(disk.commit(None).expect("nothing fails"), Some(term));
}

/// A stopped disk with several segments.
fn long_written(seed: u64) -> Disk {
    let mut disk = disk(seed);
    start(&mut disk);
    (1..60).for_each(|term| commit(&mut disk, term));
    begin_batch(&mut disk, 60);
    disk.crash();
    assert!(disk.segments().len() > 1);
    disk
}

/// The contents of `/file` that power losses leave after this work.
fn outcomes(work: impl Fn(&Disk, &Path)) -> BTreeSet<Option<Vec<u8>>> {
    let path = Path::new("/file");
    let outcome = |seed| {
        let mut disk = disk(seed);
        work(&disk, path);
        disk.lose_power();
        let inode = disk.files.open(path, false).ok();
        inode.map(|it| disk.contents(it))
    };
    (0..200).map(outcome).collect()
}

#[test]
fn a_file_is_durable_only_after_syncs_of_itself_and_its_directory() {
    let written = |syncs_file: bool, syncs_dir: bool| {
        outcomes(|Disk { files, .. }, path| {
            let file = files.open(path, true).expect("a file");
            files.write_at(&file, &[7; 1000], 0).expect("written");
            syncs_file.then(|| files.sync(&file).expect("synced"));
            syncs_dir.then(|| files.sync_dir(Path::new("/")).expect("synced"));
        })
    };
    let whole = Some(vec![7; 1000]);
    assert_eq!(written(true, true), [whole.clone()].into());
    assert_eq!(written(true, false), [None, whole.clone()].into());
    let torn = written(false, true);
    assert!(torn.len() > 10 && torn.contains(&whole) && !torn.contains(&None));
}

#[test]
fn a_sync_after_a_failed_one_proves_nothing() {
    let left = outcomes(|disk, path| {
        let files = &disk.files;
        write_atomically(&**files, path, b"old").expect("written");
        let file = files.open(path, false).expect("a file");
        files.write_at(&file, b"new", 0).expect("written");
        assert!(
            files
                .fail(DiskError::Sync, 1000, || files.sync(&file))
                .0
                .is_err()
        );
        files.sync(&file).expect("synced");
        assert_eq!(disk.contents(file), b"new");
    });
    assert!(left.contains(&Some(b"old".to_vec())) && left.contains(&Some(b"new".to_vec())));
}

#[test]
fn an_interrupted_replacement_leaves_the_old_or_the_new_file() {
    let left = outcomes(|Disk { files, .. }, path| {
        write_atomically(&**files, path, b"old").expect("written");
        files.interrupt(|| write_atomically(&**files, path, b"new").is_ok());
    });
    assert_eq!(left, [Some(b"old".to_vec()), Some(b"new".to_vec())].into());
}

#[test]
fn no_sequence_of_crashes_and_errors_loses_what_was_acknowledged_or_read() {
    let kept = restarts::run(20_000, &mut Rng::new(1, "test")).expect("all is there");
    assert!(
        (2_000..18_000).contains(&kept),
        "{kept} last writes were kept"
    );
}

#[test]
fn a_gracefully_closed_log_is_recognized() {
    let mut disk = disk(1);
    start(&mut disk);
    begin_batch(&mut disk, 1);
    disk.close();
    assert_eq!(start(&mut disk), 1);
    assert!(disk.found().closed && !disk.found().torn_tail);
}

fn assert_refused_by_name(disk: &mut Disk, what: &str) {
    let damage = disk.readable_damage().expect("it is still there");
    let refused = disk.open().err().expect(what);
    assert!(refused.contains(&damage.named), "{what}: {refused}");
}

#[test]
fn a_flipped_bit_in_old_data_is_refused_by_name() {
    for seed in 0..300 {
        let mut disk = long_written(seed);
        let what = disk.flip_bit(&mut Rng::new(seed, "rot")).expect("old data");
        assert_refused_by_name(&mut disk, &what);
    }
}

#[test]
fn truncated_lost_and_swapped_files_are_refused_by_name() {
    let mut how = BTreeSet::new();
    for seed in 0..300 {
        let mut disk = long_written(seed);
        let what = disk
            .lose_files(&mut Rng::new(seed, "files"))
            .expect("files");
        let kinds = ["is lost", "are lost", "are swapped", "is truncated"];
        how.extend(kinds.into_iter().filter(|it| what.contains(it)));
        assert_refused_by_name(&mut disk, &what);
    }
    assert_eq!(how.len(), 4, "each happened: {how:?}");
}

#[test]
fn unnoticed_damage_is_reported() {
    for (inode, is_read) in [(long_written(1).segments()[0].1, true), (0, false)] {
        let mut disk = long_written(1);
        disk.damage = Some(Damage {
            kind: DamageKind::Segment(inode),
            named: String::new(),
        });
        start(&mut disk);
        assert_eq!(disk.found().missed_damage, is_read);
    }
}

#[test]
fn a_new_checkpoint_replaces_a_damaged_one() {
    let mut disk = disk(1);
    start(&mut disk);
    let write_checkpoint = |disk: &mut Disk| {
        disk.place_checkpoint(7, vec![0; 100]);
    };
    write_checkpoint(&mut disk);
    disk.damage = Some(Damage {
        kind: DamageKind::Checkpoint(disk.checkpoints()[0].1),
        named: String::new(),
    });
    assert!(disk.is_damaged());
    write_checkpoint(&mut disk);
    assert!(!disk.is_damaged());
}

/// After a failed sync the next start read zeros from the page cache, where the disk still had a torn tail. Once the
/// segment had an end and the power failed, the log was refused.
#[test]
fn a_torn_tail_whose_removal_was_not_synced_does_not_come_back() {
    let vote = Record::Vote(layout::encode(&Vote::new(1, 1)));
    let votes = |bytes: usize| vec![vote.clone(); bytes / vote.encoded_len()];
    for seed in 0..3000 {
        let mut disk = Disk::new(1, 4096, Rng::new(seed, "disk"));
        disk.settings.wal.segment_bytes_min = 4096;
        disk.settings.batch.bytes_max = usize::MAX;
        start(&mut disk);
        disk.write(Duration::ZERO, 1, votes(3000), true);
        disk.begin_commit();
        disk.crash();
        disk.lose_power();
        let files = Arc::clone(&disk.files);
        files.fail(DiskError::Sync, 200, || disk.recover().is_ok());
        start(&mut disk);
        disk.open_files().segments.work();
        disk.write(Duration::ZERO, 1, votes(5000), true);
        disk.commit(None).expect("nothing fails");
        disk.crash();
        disk.lose_power();
        assert_eq!(start(&mut disk), 1, "seed {seed}");
    }
}

/// The name of the file `version` was lost and the folder `member` was not, so the directory looked like another program's.
#[test]
fn no_crashes_during_the_first_start_leave_a_directory_that_is_refused() {
    for seed in 0..20_000 {
        let mut disk = disk(seed);
        disk.files
            .create_dir(Path::new(DATA_DIR))
            .expect("a folder");
        disk.files.with_cache(PageCache::write_back);
        for _ in 0..2 {
            disk.files.interrupt(|| open(&disk.files).is_ok());
        }
        disk.lose_power();
        assert_eq!(
            open(&disk.files).err().map(|it| it.to_string()),
            None,
            "seed {seed}"
        );
    }
}

#[test]
fn no_crashes_after_a_wipe_bring_the_former_identity_back_or_lose_the_next() {
    let [former, next] = [2, 3].map(|it| MemberIdentity::new(1, it, "m2".into()));
    let (member, whole) = (Path::new(DATA_DIR).join("member"), disk(0));
    open(&whole.files)
        .and_then(|mut it| it.claim(former))
        .expect("nothing fails");
    for seed in 0..3_000 {
        let mut disk = disk(seed);
        for folder in [Path::new(DATA_DIR), &member] {
            disk.files.create_dir(folder).expect("a folder");
        }
        for path in ["identity", "version"].map(|it| member.join(it)) {
            let text = whole.contents(whole.files.open(&path, false).expect("a file"));
            write_atomically(&*disk.files, &path, &text).expect("written");
        }
        disk.files.with_cache(PageCache::write_back);
        let claim = || open(&disk.files).and_then(|mut it| it.claim(next.clone()));
        let (_, done, all) = disk.files.interrupt(|| claim().expect("nothing fails"));
        disk.lose_power();
        let found = open(&disk.files).expect("it opens").identity().cloned();
        assert!(found.map_or(done < all, |it| it == next), "seed {seed}");
    }
}

#[test]
fn a_fence_or_a_joining_id_that_was_forgotten_does_not_come_back() {
    for seed in 0..100 {
        let (mut disk, fenced) = (disk(seed), Path::new(DATA_DIR).join("fenced"));
        let mut data = open(&disk.files).expect("it opens");
        data.claim(MemberIdentity::new(1, 2, "m2".into()))
            .expect("nothing fails");
        let id = data.joining_id("m2").expect("an id");
        data.forget_joining_id().expect("nothing fails");
        disk.lose_power();
        assert_ne!(data.joining_id("m2").expect("an id"), id, "seed {seed}");
        write_atomically(&*disk.files, &fenced, b"").expect("written");
        data.forget_withdrawal().expect("nothing fails");
        disk.lose_power();
        assert!(disk.files.metadata(&fenced).is_err(), "seed {seed}");
    }
}
