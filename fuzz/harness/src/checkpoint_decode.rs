//! Decodes intact, damaged and forged snapshots, in pieces of any size. Forged ones have valid checksums.

mod forgery;

use arbitrary::Arbitrary;
use metastore_core::mvcc::{CompactionProgress, Store};
use metastore_core::storage::checkpoint::{self, Decoder, Encoder};
use metastore_proto::etcdserverpb::{CompactionRequest, PutRequest};

pub use forgery::{Edit, Forgery};

use crate::world::{ChangeOrder, World};
use crate::{Delete, Key, LEASE, Put, everything};

/// An input.
#[derive(Arbitrary, Debug, Clone)]
pub struct Input<'a> {
    /// How the bytes are cut before they reach the decoder.
    pub piece_bytes: u16,
    /// The bytes to decode.
    pub shape: Shape<'a>,
}

/// The bytes to decode.
#[derive(Arbitrary, Debug, Clone)]
pub enum Shape<'a> {
    /// An intact snapshot. The restored store runs more operations.
    Written(Workload),
    /// A snapshot with damage that the checksums detect.
    Damaged {
        workload: Workload,
        flips: Vec<(u32, u8)>,
        cut: Option<u32>,
    },
    /// A snapshot that was changed before the checksums were computed.
    Forged {
        workload: Workload,
        forgery: Forgery,
    },
    /// Arbitrary bytes.
    Raw(&'a [u8]),
}

/// The operations that build the store.
#[derive(Arbitrary, Debug, Clone)]
pub struct Workload {
    /// The length of the extra data: small, or more than one frame.
    pub extra: u8,
    /// The operations.
    pub ops: Vec<Op>,
}

/// An operation on the store.
#[derive(Arbitrary, Debug, Clone)]
pub enum Op {
    /// A put with every option.
    Put(Put),
    /// A put of a long value.
    Long { key: Key, bytes: u16 },
    /// Puts of neighbouring keys, in one transaction or each by itself.
    Fill {
        first: Key,
        keys: u8,
        value: u8,
        together: bool,
    },
    /// Repeated puts of one key.
    Again { key: Key, times: u8 },
    /// A key changes more than once in one revision.
    Twice { key: Key, order: ChangeOrder },
    /// A delete.
    Delete(Delete),
    /// A compaction at a revision relative to the newest.
    Compact(u8),
    /// A step of background compaction.
    RemoveCompacted(u8),
    /// Grants the lease.
    Grant(bool),
    /// Revokes the lease.
    Revoke(bool),
}

impl Workload {
    fn extra(&self) -> Vec<u8> {
        match usize::from(self.extra) {
            bytes @ ..250 => vec![self.extra; bytes],
            many => vec![self.extra; (many - 249) * 150_000],
        }
    }

    /// The store and its model after all operations.
    pub fn world(&self) -> World {
        let mut world = World::new(128);
        world.grant(LEASE);
        let mut long_bytes = 0;
        for op in &self.ops {
            if world.is_full() {
                break;
            }
            if let Op::Long { bytes, .. } = op {
                long_bytes += usize::from(*bytes);
                if long_bytes > LONG_BYTES_MAX {
                    continue;
                }
            }
            step(&mut world, op);
        }
        world
    }
}

fn step(world: &mut World, op: &Op) {
    let domain = world.domain();
    match op {
        Op::Put(put) => world.put(&put.request_in(domain)),
        Op::Long { key, bytes } => world.put(&PutRequest {
            key: key.valid_in(domain),
            value: long(*bytes),
            ..PutRequest::default()
        }),
        Op::Fill {
            first,
            keys,
            value,
            together,
        } => world.fill(*first, *keys, *value, *together),
        Op::Again { key, times } => world.again(*key, *times),
        Op::Twice { key, order } => world.twice(*key, *order),
        Op::Delete(delete) => world.delete_range(&delete.request_in(domain)),
        Op::Compact(revision) => world.compact(*revision),
        Op::RemoveCompacted(changes) => world.remove_compacted(*changes),
        Op::Grant(other) => world.grant(LEASE + i64::from(*other)),
        Op::Revoke(other) => world.revoke(LEASE + i64::from(*other)),
    }
}

/// Bytes that vary, so that swapped parts are noticed.
fn long(bytes: u16) -> Vec<u8> {
    (0..bytes)
        .flat_map(|at| at.to_le_bytes())
        .take(bytes.into())
        .collect()
}

/// The snapshot of a store.
pub fn encode(store: &Store, extra: &[u8]) -> Vec<u8> {
    Encoder::new(store.view(), extra).flatten().collect()
}

fn decode(bytes: &[u8], piece_bytes: u16) -> Option<(Store, Vec<u8>)> {
    let mut decoder = Decoder::new();
    let whole = checkpoint::decode(bytes);
    // Many pieces of one byte would be slow.
    let piece_bytes = usize::from(piece_bytes).max(1 + bytes.len() / PIECES_MAX);
    for piece in bytes.chunks(piece_bytes) {
        if decoder.push(piece).is_err() {
            break;
        }
    }
    let pieces = decoder.finish();
    let seen = |decoded: &Result<(Store, Vec<u8>), _>| {
        let (store, extra) = decoded.as_ref().ok()?;
        Some((store.state_hash(), extra.clone()))
    };
    let same = seen(&whole) == seen(&pieces);
    assert!(same, "how the bytes arrive makes no difference");
    let (store, extra) = whole.ok()?;
    store.validate();
    Some((store, extra))
}

/// Checks that a restored store equals the original, and behaves like it.
fn written(workload: &Workload, piece_bytes: u16) {
    let mut world = workload.world();
    let extra = workload.extra();
    let bytes = encode(world.store(), &extra);
    let (decoded, extra_again) = decode(&bytes, piece_bytes).expect("what was just written");
    assert!(extra_again == extra);
    world.take(decoded);
    world.validate();
    world.revoke(LEASE);
    world.revoke(LEASE + 1);
    world.compact(5);
    world.remove_compacted(u8::MAX);
    world.validate();
}

/// Checks that a damaged snapshot is rejected.
fn damaged(workload: &Workload, flips: &[(u32, u8)], cut: Option<u32>, piece_bytes: u16) {
    let world = workload.world();
    let extra = workload.extra();
    let undamaged = encode(world.store(), &extra);
    let mut bytes = undamaged.clone();
    for (at, flip) in flips {
        let at = *at as usize % bytes.len();
        bytes[at] ^= flip;
    }
    if let Some(cut) = cut {
        bytes.truncate(cut as usize % (bytes.len() + 1));
    }
    let decoded = decode(&bytes, piece_bytes);
    assert!(
        decoded.is_some() == (bytes == undamaged),
        "exactly the intact snapshots are accepted"
    );
}

/// Checks that foreign bytes are rejected or give a valid state. Returns whether they were accepted.
fn forged(bytes: &[u8], piece_bytes: u16) -> bool {
    let Some((mut store, extra)) = decode(bytes, piece_bytes) else {
        return false;
    };
    let again = checkpoint::decode(&encode(&store, &extra));
    let (again, extra_again) = again.expect("a state can be written again");
    assert_eq!(again.state_hash(), store.state_hash());
    assert!(extra_again == extra);
    let all = store.view().range(&everything()).expect("it is readable");
    let newest = store.revision();
    let compacted = store.compact(&CompactionRequest {
        revision: newest,
        physical: false,
    });
    assert_eq!(compacted.is_ok(), again.compact_revision() < newest);
    while store.remove_compacted(64) == CompactionProgress::More {}
    store.validate();
    let left = store.view().range(&everything());
    assert_eq!(left, Ok(all), "a compaction keeps the newest keys");
    true
}

/// Runs one input.
pub fn run(input: &Input<'_>) {
    let piece_bytes = input.piece_bytes;
    match &input.shape {
        Shape::Written(workload) => written(workload, piece_bytes),
        Shape::Damaged {
            workload,
            flips,
            cut,
        } => damaged(workload, flips, *cut, piece_bytes),
        Shape::Forged { workload, forgery } => {
            let bytes = encode(workload.world().store(), &workload.extra());
            let changed = forgery.apply(&bytes);
            let read = forged(&changed, piece_bytes);
            assert!(
                read || !forgery.edits.is_empty(),
                "it makes no difference where records are cut into frames"
            );
        }
        Shape::Raw(bytes) => drop(decode(bytes, piece_bytes)),
    }
}

/// The most bytes of long values in one input. Enough for three frames.
const LONG_BYTES_MAX: usize = 1_300_000;
const PIECES_MAX: usize = 4096;
