//! Tests logs with missing, damaged or foreign parts.

use super::super::{Record, Replay, SEGMENT_HEADER_BYTES};
use super::*;

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: 1,
    member_id: 2,
    wal_id: 3,
};
const FILE_BYTES: usize = 700;

/// The segment files of a log: number and bytes.
type Files = Vec<(u64, Vec<u8>)>;

fn header(segment: u64, first_batch: u64) -> SegmentHeader {
    SegmentHeader {
        identity: IDENTITY,
        segment,
        first_batch,
        nonce: 1000 + segment,
    }
}

/// A segment with a first batch and one batch for each entry, without its end. Returns the end of the last batch too.
fn segment(header: SegmentHeader, entries: std::ops::Range<u64>) -> (Vec<u8>, usize) {
    let mut bytes = header.encode().to_vec();
    let begin = Record::SegmentBegin {
        next_index: entries.start,
    };
    let entries = entries.map(|index| Record::Entry {
        index,
        payload: vec![7; 60],
    });
    for (sequence, record) in (header.first_batch..).zip([begin].into_iter().chain(entries)) {
        let mut encoder = Encoder::new();
        encoder.push(record.borrowed()).unwrap();
        bytes.extend_from_slice(encoder.seal(sequence, &header, FILE_BYTES as u64));
    }
    let end = bytes.len();
    bytes.resize(FILE_BYTES, 0);
    (bytes, end)
}

/// Segments 4 to 7 with four entries each. The newest is in use.
fn log() -> Files {
    let mut files = Files::new();
    for number in 4..=7 {
        // Each segment has six batches: the first one, four entries and the end.
        let first = |segment: u64| 1 + (segment - 4) * 6;
        let (header, next) = (
            header(number, first(number)),
            header(number + 1, first(number + 1)),
        );
        let (mut bytes, end) = segment(header, (number - 4) * 4..(number - 3) * 4);
        if number < 7 {
            let last = segment_end(&header, next.first_batch - 1, FILE_BYTES as u64, &next);
            bytes[end..end + last.len()].copy_from_slice(&last);
        }
        files.push((number, bytes));
    }
    files
}

/// Reads a log. Returns the number of entries and the unfinished end, or the error.
fn read(files: &Files, checkpoint: Option<u64>) -> Result<(usize, Option<UnfinishedEnd>), String> {
    let (mut chain, mut replay) = (Chain::new(IDENTITY), Replay::new(checkpoint));
    for (place, (number, bytes)) in files.iter().enumerate() {
        let contents = chain.read(*number, bytes, place + 1 == files.len());
        let contents = contents.map_err(|error| error.to_string())?;
        for record in contents.batches.iter().flat_map(|batch| batch.records()) {
            let applied = replay.apply(record);
            applied.map_err(|error| format!("segment {number}: {error}"))?;
        }
    }
    let replayed = replay.finish().map_err(|error| error.to_string())?;
    Ok((replayed.entries.len(), chain.unfinished().cloned()))
}

/// The offset of the last batch of a segment. This may be its end.
fn last_batch(bytes: &[u8]) -> usize {
    let header = SegmentHeader::decode(bytes).unwrap();
    let expected = Expected {
        identity: IDENTITY,
        segment: header.segment,
        first_batch: None,
    };
    let contents = decode_segment(bytes, expected).unwrap();
    contents.batches.last().unwrap().offset
}

/// A description, a change to the log, and the beginning of the expected error.
type Case = (&'static str, fn(&mut Files), &'static str);

fn check_errors(cases: &[Case]) {
    assert_eq!(read(&log(), None), Ok((16, None)));
    for (description, change, expected) in cases {
        let mut files = log();
        change(&mut files);
        let error = read(&files, None).expect_err(description);
        assert!(error.starts_with(expected), "{description}: {error}");
        assert!(!error.contains('\n'), "{description}: {error}");
    }
}

#[test]
fn a_cut_file_or_one_with_a_hole_is_reported_with_its_offset() {
    check_errors(&[
        (
            "the newest file is cut within its last batch",
            |log| log[3].1.truncate(430),
            "segment 7: offset 430: the file ends here but had at least 700 bytes",
        ),
        (
            "the newest file is cut where a batch ends",
            |log| {
                let at = last_batch(&log[3].1);
                log[3].1.truncate(at);
            },
            "segment 7: offset 424: the file ends here but had at least 700 bytes",
        ),
        (
            "the newest file has lost only zeros",
            |log| log[3].1.truncate(FILE_BYTES - 1),
            "segment 7: offset 699: the file ends here",
        ),
        (
            "the newest file is empty",
            |log| log[3].1.clear(),
            "segment 7: offset 0: the file ends here but had at least 64 bytes",
        ),
        (
            "an older file is cut",
            |log| log[1].1.truncate(300),
            "segment 5: offset 300: the file ends here",
        ),
        (
            "an older file has a hole up to its end",
            |log| log[1].1[300..].fill(0),
            "segment 5: offset 216: batch 9 was acknowledged (a later segment is in use)",
        ),
        (
            "an older file has a hole",
            |log| log[1].1[300..400].fill(0),
            "segment 5: offset 216: batch 9 was acknowledged (a later batch exists at offset",
        ),
        (
            "an older file has data after its end",
            |log| log[1].1[600] = 1,
            "segment 5: offset 576: batch 13 was acknowledged (a later segment is in use)",
        ),
    ]);
}

#[test]
fn missing_and_misnamed_files_are_rejected() {
    check_errors(&[
        (
            "the oldest segment is missing",
            |log| drop(log.remove(0)),
            "segment 5: the earlier segments, with entries up to 3, are missing, and there is no usable checkpoint",
        ),
        (
            "a segment in the middle is missing",
            |log| drop(log.remove(2)),
            "segment 6: it is missing",
        ),
        (
            "the newest segment is missing",
            |log| drop(log.pop()),
            "segment 7: it is missing",
        ),
        (
            "the two newest segments are missing",
            |log| log.truncate(2),
            "segment 6: it is missing",
        ),
        (
            "two files are swapped",
            |log| {
                let (front, back) = log.split_at_mut(3);
                std::mem::swap(&mut front[1].1, &mut back[0].1);
            },
            "segment 5: offset 0: the file contains segment 7, which does not match its name",
        ),
        (
            "the newest file has the next name",
            |log| log[3].0 = 8,
            "segment 7: it is missing",
        ),
        (
            "the newest file is duplicated",
            |log| log.push((8, log[3].1.clone())),
            "segment 8: offset 0: the file contains segment 7, which does not match its name",
        ),
    ]);
}

#[test]
fn a_segment_of_another_log_is_rejected() {
    let other = |change: fn(&mut SegmentHeader)| {
        let mut files = log();
        let mut header = header(7, 19);
        change(&mut header);
        files[3].1 = segment(header, 12..16).0;
        read(&files, None)
    };
    assert_eq!(other(|_| {}), Ok((16, None)));
    type Change = fn(&mut SegmentHeader);
    let cases: &[(Change, &str)] = &[
        (|it| it.identity.cluster_id = 9, "belongs to cluster 9"),
        (|it| it.identity.member_id = 9, "belongs to member 9"),
        (
            |it| it.identity.wal_id = 9,
            "belongs to another log of this member",
        ),
        (|it| it.nonce = 9, "is from another copy of the log"),
        (|it| it.first_batch = 18, "part of the log is missing"),
    ];
    for (change, expected) in cases {
        let error = other(*change).expect_err(expected);
        assert!(error.starts_with("segment 7: offset 0: "), "{error}");
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_oldest_segments_may_be_missing_if_a_checkpoint_covers_them() {
    let mut files = log();
    files.remove(0);
    for (checkpoint, left) in [
        (None, None),
        (Some(2), None),
        (Some(3), Some(12)),
        (Some(20), Some(0)),
    ] {
        let entries = read(&files, checkpoint).ok().map(|(entries, _)| entries);
        assert_eq!(entries, left, "{checkpoint:?}");
    }
    // The newest segment has no entries that could be out of order.
    let newest = segment(header(8, 25), 16..16).0;
    let error = read(&vec![(8, newest)], Some(14)).expect_err("entry 15 is missing");
    assert!(error.contains("entries up to 15"), "{error}");
}

#[test]
fn a_torn_segment_end_is_written_again() {
    let mut whole = log();
    let next = header(8, 25);
    let (newest, end) = segment(header(7, 19), 12..16);
    let last = segment_end(&header(7, 19), 24, FILE_BYTES as u64, &next);
    // After the last byte that is not zero, a cut has no effect.
    let used = last.iter().rposition(|&byte| byte != 0).unwrap();
    for kept in 0..=used {
        let mut files = whole.clone();
        files[3].1.clone_from(&newest);
        files[3].1[end..end + kept].copy_from_slice(&last[..kept]);
        files.push((8, segment(next, 16..16).0));
        let (entries, unfinished) = read(&files, None).expect("a crash can cause this");
        let unfinished = unfinished.expect("an incomplete end");
        assert_eq!(
            (entries, unfinished.segment, unfinished.offset),
            (16, 7, end)
        );
        assert_eq!(unfinished.bytes, last);
        // If the next segment is in use, a crash cannot have caused this.
        files[4].1 = segment(next, 16..17).0;
        let error = read(&files, None).expect_err("a durable end");
        assert!(
            error.starts_with(&format!("segment 7: offset {end}: ")),
            "{error}"
        );
    }
    whole[3].1 = newest;
    whole[3].1[end..end + last.len()].copy_from_slice(&last);
    whole.push((8, segment(next, 16..16).0));
    assert_eq!(read(&whole, None), Ok((16, None)));
}

#[test]
fn a_cut_in_a_file_that_grew_is_always_detected() {
    let header = header(4, 1);
    let (mut bytes, end) = segment(header, 0..4);
    let grown = 3 * FILE_BYTES;
    bytes.resize(grown, 0);
    // The file grows, and the next batch crosses its old end. Two more batches follow.
    let mut at = end;
    for (index, length) in [(4, FILE_BYTES), (5, 100), (6, 100)] {
        let mut encoder = Encoder::new();
        let payload = vec![7; length];
        encoder
            .push(RecordRef::Entry {
                index,
                payload: &payload,
            })
            .unwrap();
        let batch = encoder.seal(index + 2, &header, grown as u64);
        bytes[at..at + batch.len()].copy_from_slice(batch);
        at += batch.len();
    }
    assert_eq!(read(&vec![(4, bytes.clone())], None), Ok((7, None)));
    for cut in (SEGMENT_HEADER_BYTES + BATCH_HEADER_BYTES)..grown {
        let error = read(&vec![(4, bytes[..cut].to_vec())], None).expect_err("a cut file");
        let expected = format!("segment 4: offset {cut}: the file ends here but had at least ");
        assert!(error.starts_with(&expected), "{error}");
    }
    // The file grew, but no batch has the new length yet.
    let mut longer = segment(header, 0..4).0;
    longer.resize(grown, 0);
    assert_eq!(read(&vec![(4, longer)], None), Ok((4, None)));
}
