//! Transactions of any depth, mixed with compactions, reloads and lease revocations.

use arbitrary::Arbitrary;

use crate::world::{ChangeOrder, World};
use crate::{Delete, Key, LEASE, Put, Range, Txn};

/// An input.
#[derive(Arbitrary, Debug, Clone)]
pub struct Input {
    /// The limit of operations in a transaction. Most numbers mean the default.
    pub operations_max: u8,
    /// The operations.
    pub ops: Vec<Op>,
}

/// An operation on the store.
#[derive(Arbitrary, Debug, Clone)]
pub enum Op {
    /// A put with every option.
    Put(Put),
    /// A delete.
    Delete(Delete),
    /// A read with every option, as one response and as a stream.
    Read(Range, u8),
    /// A transaction.
    Txn(Txn),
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
    /// A compaction at a revision relative to the newest.
    Compact(u8),
    /// A step of background compaction.
    RemoveCompacted(u8),
    /// Restores the store from its snapshot.
    Reload,
    /// Grants the lease.
    Grant,
    /// Revokes the lease.
    Revoke,
}

fn step(world: &mut World, op: &Op) {
    let domain = world.domain();
    match op {
        Op::Put(put) => world.put(&put.request_in(domain)),
        Op::Delete(delete) => world.delete_range(&delete.request_in(domain)),
        Op::Read(range, chunk_bytes) => {
            world.range(&range.request_in(domain), usize::from(*chunk_bytes));
        }
        Op::Txn(txn) => world.txn(&txn.request_in(domain)),
        Op::Fill {
            first,
            keys,
            value,
            together,
        } => world.fill(*first, *keys, *value, *together),
        Op::Again { key, times } => world.again(*key, *times),
        Op::Twice { key, order } => world.twice(*key, *order),
        Op::Compact(revision) => world.compact(*revision),
        Op::RemoveCompacted(changes) => world.remove_compacted(*changes),
        Op::Reload => world.reload(),
        Op::Grant => world.grant(LEASE),
        Op::Revoke => world.revoke(LEASE),
    }
}

/// The store and its model after an input.
pub fn world(input: &Input) -> World {
    let mut world = World::new(match input.operations_max {
        0..=199 => 128,
        number => usize::from(number) - 200,
    });
    // Most inputs need the lease, so it exists from the start.
    world.grant(LEASE);
    for op in &input.ops {
        if world.is_full() {
            break;
        }
        step(&mut world, op);
    }
    world
}

/// Runs one input.
pub fn run(input: &Input) {
    world(input).validate();
}
