//! Files of a log that are truncated, missing, exchanged, or of another log. The error names them, and they stay as
//! they are.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use metastore_core::storage::wal::Record;
use tempfile::TempDir;

use super::*;
use crate::files::RealFiles;
use crate::wal_file::{Wal, WalOptions};

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: 7,
    member_id: 9,
    wal_id: 11,
};
const OPTIONS: WalOptions = WalOptions {
    replay_bytes_max: u64::MAX,
    segment_bytes: 2048,
    segment_bytes_min: 2048,
    sync: false,
};

/// Writes the entries, which fill a segment with five or so, and ends without closing the log.
fn write(wal: &mut Wal<RealFiles>, entries: std::ops::Range<u64>) {
    for index in entries {
        let payload = vec![7; 300];
        wal.push(Record::Entry { index, payload }).unwrap();
        wal.commit().unwrap();
    }
}

/// A log of five segments with 24 entries.
fn log(identity: WalIdentity) -> TempDir {
    let dir = TempDir::new().unwrap();
    let mut wal = Wal::create(Arc::new(RealFiles), dir.path(), identity, OPTIONS).unwrap();
    write(&mut wal, 0..24);
    assert_eq!(
        list_segments(&RealFiles, dir.path()).unwrap(),
        [1, 2, 3, 4, 5]
    );
    dir
}

fn open(dir: &Path) -> Result<usize, WalError> {
    let opened = Wal::open(Arc::new(RealFiles), dir, IDENTITY, None, OPTIONS);
    opened.map(|(_, recovered)| recovered.replayed.entries.len())
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    files
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// The error for a log. It must begin with the name of the file, and nothing may change.
fn error_for(dir: &Path, segment: u64) -> String {
    let before = contents(dir);
    let error = open(dir).expect_err("it is refused").to_string();
    assert!(contents(dir) == before, "a refused log is not changed");
    let named = format!("{}: ", segment_path(dir, segment).display());
    let rest = error.strip_prefix(&named);
    let rest = rest.unwrap_or_else(|| panic!("{named} is not named: {error}"));
    assert!(!rest.contains('\n'), "{error}");
    rest.to_owned()
}

#[test]
fn a_file_that_was_truncated_at_any_byte_is_an_error() {
    let dir = log(IDENTITY);
    for segment in 1..=5 {
        let path = segment_path(dir.path(), segment);
        let whole = fs::read(&path).unwrap();
        for left in (0..whole.len()).step_by(37) {
            fs::write(&path, &whole[..left]).unwrap();
            let text = error_for(dir.path(), segment);
            assert!(
                left < 128 || text.starts_with(&format!("offset {left}: ")),
                "{text}"
            );
        }
        fs::write(&path, &whole).unwrap();
    }
    assert_eq!(open(dir.path()).unwrap(), 24);
}

/// A copy of a log that differs from the fourth segment on.
fn branch_of(whole: &Path) -> TempDir {
    let branch = TempDir::new().unwrap();
    for (path, bytes) in contents(whole) {
        fs::write(branch.path().join(path.file_name().unwrap()), bytes).unwrap();
    }
    fs::remove_file(segment_path(branch.path(), 5)).unwrap();
    let fourth = segment_path(branch.path(), 4);
    let mut unfinished = fs::read(&fourth).unwrap();
    let end = {
        let mut chain = wal::Chain::new(IDENTITY);
        let contents = chain.read(4, &unfinished, false).unwrap();
        contents.batches.last().unwrap().offset
    };
    unfinished[end..].fill(0);
    fs::write(&fourth, unfinished).unwrap();
    let (mut wal, _) =
        Wal::open(Arc::new(RealFiles), branch.path(), IDENTITY, None, OPTIONS).unwrap();
    write(&mut wal, 20..24);
    drop(wal);
    branch
}

#[test]
fn a_missing_or_renamed_file_is_an_error() {
    let whole = log(IDENTITY);
    let anew = log(WalIdentity {
        wal_id: 12,
        ..IDENTITY
    });
    let branch = branch_of(whole.path());

    type Befall<'a> = &'a dyn Fn(&Path);
    let at = segment_path;
    let cases: &[(u64, &str, Befall<'_>)] = &[
        (2, "the earlier segments, with entries up to", &|dir| {
            fs::remove_file(at(dir, 1)).unwrap();
        }),
        (3, "this WAL segment is missing", &|dir| {
            fs::remove_file(at(dir, 3)).unwrap();
        }),
        (5, "this WAL segment is missing", &|dir| {
            fs::remove_file(at(dir, 5)).unwrap();
        }),
        (2, "this WAL segment is missing", &|dir| {
            (2..=5).for_each(|segment| fs::remove_file(at(dir, segment)).unwrap());
        }),
        (2, "offset 0: the file contains segment 4", &|dir| {
            fs::rename(at(dir, 2), dir.join("aside")).unwrap();
            fs::rename(at(dir, 4), at(dir, 2)).unwrap();
            fs::rename(dir.join("aside"), at(dir, 4)).unwrap();
        }),
        (5, "this WAL segment is missing", &|dir| {
            fs::rename(at(dir, 5), at(dir, 6)).unwrap();
        }),
        (
            5,
            "offset 0: the segment belongs to another log of this member",
            &|dir| {
                fs::copy(at(anew.path(), 5), at(dir, 5)).unwrap();
            },
        ),
        (
            1,
            "offset 0: the segment belongs to another log of this member",
            &|dir| {
                for segment in 1..=5 {
                    fs::copy(at(anew.path(), segment), at(dir, segment)).unwrap();
                }
            },
        ),
        (
            5,
            "offset 0: the previous segment has a different successor",
            &|dir| {
                fs::copy(at(branch.path(), 5), at(dir, 5)).unwrap();
            },
        ),
    ];
    for (segment, reason, befall) in cases {
        let dir = TempDir::new().unwrap();
        for (path, bytes) in contents(whole.path()) {
            fs::write(dir.path().join(path.file_name().unwrap()), bytes).unwrap();
        }
        befall(dir.path());
        let text = error_for(dir.path(), *segment);
        assert!(text.starts_with(reason), "{reason}: {text}");
    }
}

#[test]
fn no_byte_among_the_zeros_is_missed_even_if_the_length_has_changed() {
    let length = 3 * PIECE_BYTES + 7;
    for at in [
        0,
        PIECE_BYTES - 1,
        PIECE_BYTES,
        length - 513,
        length - 512,
        length - 1,
    ] {
        let mut file = vec![0; length];
        file[at] = 1;
        assert_eq!(wal::used_bytes(&file), at + 1);
        for expected in [0, length, 2 * length] {
            assert!(read_sparsely(&file[..], expected).unwrap() == file, "{at}");
        }
    }
}
