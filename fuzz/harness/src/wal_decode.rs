//! Decodes chains of WAL segments, which are either arbitrary bytes or were written correctly and then damaged.

mod damage;
pub mod log;
mod replay;

use arbitrary::Arbitrary;
use metastore_core::storage::wal::{
    Chain, Expected, Record, Replay, Replayed, SegmentContents, SegmentHeader, WalIdentity,
    decode_segment,
};

pub use damage::Damage;
pub use log::Item;
use log::Segment;

/// An input.
#[derive(Arbitrary, Debug, Clone)]
pub struct Input<'a> {
    /// The last index that a checkpoint covers.
    pub checkpoint: Option<u8>,
    /// The bytes to read.
    pub shape: Shape<'a>,
}

/// The bytes to read.
#[derive(Arbitrary, Debug, Clone)]
pub enum Shape<'a> {
    /// A log and its damage.
    Written {
        segments: Vec<Vec<Vec<Item>>>,
        damage: Vec<Damage>,
        reader: Reader,
    },
    /// A batch of arbitrary bytes with valid checksums.
    Sealed { records: u8, payload: &'a [u8] },
    /// A valid header, then arbitrary bytes.
    Headed(&'a [u8]),
    /// Arbitrary bytes.
    Raw(&'a [u8]),
}

/// What the reader expects of a chain.
#[derive(Arbitrary, Debug, Clone, Copy)]
pub enum Reader {
    /// It expects the right chain.
    Right,
    /// It skips the oldest segments, so it does not know the sequence number of its first batch.
    Without { oldest: u8 },
    /// It expects another segment.
    WrongSegment(u8),
    /// It expects another cluster.
    WrongCluster(u8),
    /// It expects another member.
    WrongMember(u8),
    /// It expects another first batch.
    WrongBatch(u8),
}

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: 1,
    member_id: 2,
    wal_id: 3,
};

/// The header of the segment at this place in the chain.
fn header(place: usize, first_batch: u64) -> SegmentHeader {
    SegmentHeader {
        identity: IDENTITY,
        segment: FIRST_SEGMENT + place as u64,
        first_batch,
        nonce: 0x5eed ^ ((place as u64) << 32),
    }
}

fn expected(place: usize, first_batch: Option<u64>) -> Expected {
    Expected {
        identity: IDENTITY,
        segment: FIRST_SEGMENT + place as u64,
        first_batch,
    }
}

fn records(contents: &SegmentContents<'_>) -> Vec<Vec<Record>> {
    let batches = contents.batches.iter();
    let records = batches.map(|batch| batch.records().map(|record| record.to_record()).collect());
    records.collect()
}

/// Replays the records, and compares the result with the model.
fn replay<'r>(
    records: impl Iterator<Item = &'r Record> + Clone,
    checkpoint: Option<u64>,
) -> Option<Replayed> {
    let fold = || {
        let mut replay = Replay::new(checkpoint);
        for record in records.clone() {
            replay.apply(record.borrowed())?;
        }
        replay.finish()
    };
    let replayed = fold();
    assert_eq!(replayed, replay::replay(records.clone(), checkpoint));
    replayed.ok()
}

/// Reads a chain as recovery does, and checks the outcome of each segment. Returns the records if all segments are
/// accepted.
fn read_chain(segments: &[Segment], oldest: usize) -> Option<Vec<Record>> {
    let (mut all, mut chain) = (Vec::new(), Chain::new(IDENTITY));
    for (place, segment) in segments.iter().enumerate().skip(oldest) {
        let last = place + 1 == segments.len();
        let decoded = chain.read(FIRST_SEGMENT + place as u64, &segment.bytes, last);
        let outcome = segment.outcome();
        let before = (place > oldest).then(|| &segments[place - 1]);
        let follows = before.is_none_or(|before| before.may_come_before(segment, last));
        let Some(outcome) = outcome.filter(|_| follows) else {
            assert!(decoded.is_err(), "damage to what was durable is an error");
            return None;
        };
        let contents = decoded.unwrap_or_else(|it| panic!("segment {place} is readable: {it}"));
        let first = segment.header.first_batch;
        let read = records(&contents);
        assert_eq!(read, segment.batches[..outcome.batches]);
        assert_eq!(contents.header, segment.header);
        assert_eq!(contents.next_batch, first + outcome.batches as u64);
        assert_eq!(contents.end, segment.bounds[outcome.batches]);
        let torn = contents.torn.map(|it| (it.offset, it.dropped_bytes));
        let dropped = outcome.dropped_bytes;
        assert_eq!(torn, dropped.map(|bytes| (contents.end, bytes)));
        all.extend(read.into_iter().flatten());
    }
    Some(all)
}

fn written(written: &[Vec<Vec<Item>>], damage: &[Damage], reader: Reader, checkpoint: Option<u8>) {
    let mut log = log::write(written);
    if log.segments.is_empty() {
        return;
    }
    let whole: Vec<Record> = log.records().cloned().collect();
    damage.iter().for_each(|it| it.apply(&mut log.segments));
    let undamaged = log.segments.iter().all(Segment::is_undamaged);
    let oldest = match reader {
        Reader::Without { oldest } => usize::from(oldest) % log.segments.len(),
        reader => {
            check_wrong_reader(&log.segments, reader);
            0
        }
    };
    let read = read_chain(&log.segments, oldest);
    let Some(read) = read else {
        assert!(!undamaged, "an undamaged log is readable");
        return;
    };
    if oldest == 0 {
        // A crash can lose the end record of a segment. It is written again.
        let is_payload = |record: &&Record| !matches!(record, Record::SegmentEnd { .. });
        let written: Vec<&Record> = whole.iter().filter(is_payload).collect();
        let read: Vec<&Record> = read.iter().filter(is_payload).collect();
        assert!(
            written.starts_with(&read),
            "what is read is what was written"
        );
    }
    let index = log.checkpoint(checkpoint);
    let replayed = replay(read.iter(), index);
    if undamaged && oldest == 0 && log.valid {
        let replayed = replayed.expect("a valid log can be replayed");
        assert_eq!(replayed, log.state(index), "the replay equals the writes");
    }
}

/// Checks that a segment is rejected if the reader expects another one.
fn check_wrong_reader(segments: &[Segment], reader: Reader) {
    let right = expected(0, None);
    let off = |by: u8| u64::from(by) + 1;
    let wrong = match reader {
        Reader::Right | Reader::Without { .. } => return,
        Reader::WrongSegment(by) => Expected {
            segment: right.segment + off(by),
            ..right
        },
        Reader::WrongCluster(by) => Expected {
            identity: WalIdentity {
                cluster_id: IDENTITY.cluster_id + off(by),
                ..IDENTITY
            },
            ..right
        },
        Reader::WrongMember(by) => Expected {
            identity: WalIdentity {
                member_id: IDENTITY.member_id + off(by),
                ..IDENTITY
            },
            ..right
        },
        Reader::WrongBatch(by) => Expected {
            first_batch: Some(segments[0].header.first_batch + off(by)),
            ..right
        },
    };
    let read = decode_segment(&segments[0].bytes, wrong);
    assert!(read.is_err(), "an unexpected segment is rejected");
}

/// Reads arbitrary bytes, and checks that the result is consistent.
fn foreign(bytes: &[u8], checkpoint: Option<u8>) {
    let Ok(contents) = decode_segment(bytes, expected(0, None)) else {
        return;
    };
    assert!(
        !contents.batches.is_empty(),
        "an accepted segment has a batch"
    );
    let read: Vec<Record> = records(&contents).into_iter().flatten().collect();
    let bytes_read: usize = read.iter().map(Record::encoded_len).sum();
    assert!(
        bytes_read <= bytes.len(),
        "no more bytes are read than exist"
    );
    replay(read.iter(), checkpoint.map(u64::from));
}

/// Runs one input.
pub fn run(input: &Input<'_>) {
    let checkpoint = input.checkpoint;
    match &input.shape {
        Shape::Written {
            segments,
            damage,
            reader,
        } => written(segments, damage, *reader, checkpoint),
        Shape::Sealed { records, payload } => {
            let bytes = damage::sealed(&header(0, FIRST_BATCH), payload, *records);
            foreign(&bytes, checkpoint);
        }
        Shape::Headed(tail) => {
            let head = header(0, FIRST_BATCH).encode();
            foreign(&[&head[..], tail].concat(), checkpoint);
        }
        Shape::Raw(bytes) => foreign(bytes, checkpoint),
    }
}

const FIRST_SEGMENT: u64 = 3;
const FIRST_BATCH: u64 = 10;
