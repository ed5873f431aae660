//! Reads a segment of etcd's WAL and replays it. The input is used twice: as raw bytes, and as entries that get valid
//! checksums, so that it reaches the decoder of requests and the replay.

#![no_main]

use std::io;

use libfuzzer_sys::fuzz_target;
use metastore_core::conversion::{LogPosition, Membership, Replay, WalReader};
use metastore_core::etcd_snapshot::{Metadata, RaftMetadata, RevisionCheck};
use prost::encoding::{bytes, uint64};

fuzz_target!(|input: &[u8]| {
    let _ = convert(&[&segment(&[])[..], input].concat());
    let _ = convert(&segment(input));
});

fn segment(input: &[u8]) -> Vec<u8> {
    let entries = (1..)
        .zip(input.split(|it| *it == 0xff))
        .map(|(index, data)| {
            let (kind, data) = data.strip_prefix(&[0xfe]).map_or((0, data), |it| (1, it));
            (2, message(&[kind, 1, index], data))
        });
    let (mut segment, mut crc) = (Vec::new(), 0);
    for (kind, data) in [(4, Vec::new()), (1, message(&[1, 1], &[]))]
        .into_iter()
        .chain(entries)
    {
        crc = crc32c::crc32c_append(crc, &data);
        let record = message(&[kind, crc.into()], &data);
        segment.extend((record.len() as u64).to_le_bytes().iter().chain(&record));
        segment.resize(segment.len().next_multiple_of(8), 0);
    }
    segment
}

/// Records and entries both consist of numbers that are followed by bytes.
fn message(numbers: &[u64], data: &[u8]) -> Vec<u8> {
    let (mut encoded, mut tag) = (Vec::new(), 1);
    for number in numbers {
        uint64::encode(tag, number, &mut encoded);
        tag += 1;
    }
    bytes::encode(tag, &data.to_vec(), &mut encoded);
    encoded
}

fn convert(segment: &[u8]) -> io::Result<()> {
    let (mut reader, database) = (
        WalReader::new(LogPosition::default(), 0),
        RaftMetadata::default(),
    );
    reader.read(segment, true)?;
    let log = reader.finish()?;
    Membership::of(&database, [Ok(segment.to_vec())].into_iter())?.after(&database, &log)?;
    let mut metadata = Metadata {
        storage_version: String::new(),
        compact_revision: -1,
        leases: Default::default(),
        auth: Default::default(),
        quotas: Default::default(),
    };
    let mut check = RevisionCheck::new(-1);
    for record in Replay::new(&database, &log).apply(1, &mut metadata)? {
        check.push(&record).expect("no revision is missing");
    }
    assert!(metadata.compact_revision <= check.revision());
    Ok(())
}
