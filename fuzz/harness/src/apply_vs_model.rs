//! Runs puts, deletes, reads, compactions and reloads against the store and the model. Each operation takes only a few
//! bytes of input, so one input holds many.

use arbitrary::Arbitrary;
use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};

use crate::world::World;
use crate::{End, Key, around, value};

/// An operation on the store.
#[derive(Arbitrary, Debug, Clone)]
pub enum Op {
    /// A put.
    Put { key: Key, value: u8 },
    /// Puts neighbouring keys, each in its own revision.
    Fill { first: Key, keys: u8, value: u8 },
    /// Repeated puts of one key.
    Again { key: Key, times: u8 },
    /// A delete.
    Delete { key: Key, end: End },
    /// A read, as one response and as a stream.
    Read {
        key: Key,
        end: End,
        revision: u8,
        limit: u8,
        chunk_bytes: u8,
    },
    /// A compaction at a revision relative to the newest.
    Compact { revision: u8 },
    /// A step of background compaction.
    RemoveCompacted { changes: u8 },
    /// Restores the store from its snapshot.
    Reload,
}

fn step(world: &mut World, op: &Op) {
    let domain = world.domain();
    match *op {
        Op::Put { key, value: number } => world.put(&PutRequest {
            key: key.valid_in(domain),
            value: value(number),
            prev_kv: true,
            ..PutRequest::default()
        }),
        Op::Fill { first, keys, value } => world.fill(first, keys, value, false),
        Op::Again { key, times } => world.again(key, times),
        Op::Delete { key, end } => world.delete_range(&DeleteRangeRequest {
            key: key.valid_in(domain),
            range_end: end.bytes_in(domain),
            prev_kv: true,
        }),
        Op::Read {
            key,
            end,
            revision,
            limit,
            chunk_bytes,
        } => {
            let request = RangeRequest {
                key: key.valid_in(domain),
                range_end: end.bytes_in(domain),
                revision: around(world.model().revision(), revision),
                limit: i64::from(limit % 24),
                ..RangeRequest::default()
            };
            world.range(&request, usize::from(chunk_bytes));
        }
        Op::Compact { revision } => world.compact(revision),
        Op::RemoveCompacted { changes } => world.remove_compacted(changes),
        Op::Reload => world.reload(),
    }
}

/// The store and its model after these operations.
pub fn world(ops: &[Op]) -> World {
    let mut world = World::new(128);
    for op in ops {
        if world.is_full() {
            break;
        }
        step(&mut world, op);
    }
    world
}

/// Runs one input.
pub fn run(ops: &[Op]) {
    world(ops).validate();
}
