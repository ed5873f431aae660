use super::check;
use crate::apply_vs_model::{Op, run, world};
use crate::{End, Key};

fn seed(name: &str, ops: Vec<Op>) {
    check("apply_vs_model", name, &ops, &mut Vec::new(), |ops| {
        run(ops)
    });
}

fn fill(first: u8, keys: u8) -> Op {
    let first = Key(first);
    let value = 3;
    Op::Fill { first, keys, value }
}

fn again(key: u8, times: u8) -> Op {
    let key = Key(key);
    Op::Again { key, times }
}

fn delete(key: u8, end: End) -> Op {
    let key = Key(key);
    Op::Delete { key, end }
}

fn read(revision: u8, limit: u8) -> Op {
    Op::Read {
        key: Key(0),
        end: End::Open,
        revision,
        limit,
        chunk_bytes: 60,
    }
}

/// Compacts this many revisions before the newest.
fn compact(back: u8) -> Op {
    Op::Compact { revision: 5 + back }
}

const REMOVE_COMPACTED: Op = Op::RemoveCompacted { changes: 255 };

#[test]
fn leaves_split_and_join() {
    let split = vec![fill(0, 34), read(0, 0), read(8, 20)];
    assert!(world(&split).model().newest().len() > 2 * LEAF_KEYS);
    let mut ops = split;
    ops.extend([
        delete(4, End::Before(Key(31))),
        compact(0),
        REMOVE_COMPACTED,
        read(0, 5),
    ]);
    // Deleted keys are removed when the compact revision has passed them.
    ops.extend([
        again(33, 2),
        compact(0),
        REMOVE_COMPACTED,
        REMOVE_COMPACTED,
        read(5, 3),
    ]);
    let joined = world(&ops);
    assert!(joined.store().is_compaction_finished());
    assert!(joined.model().newest().len() <= LEAF_KEYS / 2);
    ops.extend([fill(10, 20), Op::Reload, delete(2, End::Open), compact(0)]);
    ops.extend([
        again(0, 1),
        compact(0),
        REMOVE_COMPACTED,
        fill(0, 34),
        Op::Reload,
        read(7, 0),
    ]);
    // New keys split full leaves in the middle. Keys beyond a limit are counted by leaf, also at past revisions.
    ops.extend([
        delete(0, End::Open),
        compact(0),
        again(0, 1),
        compact(0),
        REMOVE_COMPACTED,
        REMOVE_COMPACTED,
    ]);
    ops.extend([17, 17 + 6, 9, 20, 1].map(|first| fill(first, 5)));
    ops.extend([fill(8, 1), read(0, 1), fill(14, 3), read(0, 1), read(9, 1)]);
    ops.extend((3..34).rev().map(|key| again(key, 1)));
    ops.extend((5..60).step_by(6).map(|revision| read(revision, 1)));
    // The right half of a split leaf keeps its revision and is not changed again.
    ops.extend([
        delete(0, End::Open),
        compact(0),
        again(0, 1),
        compact(0),
        REMOVE_COMPACTED,
        REMOVE_COMPACTED,
    ]);
    ops.extend([
        fill(18, 15),
        fill(3, 1),
        read(5, 1),
        read(11, 1),
        read(15, 1),
    ]);
    assert!(!world(&ops).is_full());
    seed("leaves-split-and-join", ops);
}

#[test]
fn a_compact_revision_moves_through_the_chunks_of_a_history() {
    let mut ops = vec![fill(0, 20), again(3, 27)];
    for back in [26, 19, 18, 17, 11, 10, 9, 2, 1, 0] {
        ops.extend([
            compact(back),
            Op::RemoveCompacted { changes: 2 },
            read(5 + back, 0),
        ]);
        ops.extend([Op::Reload, REMOVE_COMPACTED]);
    }
    let world = world(&ops);
    assert_eq!(world.store().compact_revision(), world.model().revision());
    ops.extend([
        again(3, 9),
        delete(3, End::OneKey),
        again(3, 8),
        compact(8),
        REMOVE_COMPACTED,
        Op::Reload,
    ]);
    seed(
        "a-compact-revision-moves-through-the-chunks-of-a-history",
        ops,
    );
}

#[test]
fn a_compact_revision_moves_during_background_compaction() {
    let mut ops = vec![fill(0, 30), again(7, 20), delete(5, End::Before(Key(12)))];
    ops.extend([
        again(7, 12),
        compact(13),
        Op::RemoveCompacted { changes: 9 },
        compact(12),
    ]);
    ops.extend([
        Op::RemoveCompacted { changes: 40 },
        delete(7, End::OneKey),
        compact(5),
    ]);
    assert!(!world(&ops).store().is_compaction_finished());
    ops.extend([
        Op::RemoveCompacted { changes: 0 },
        read(8, 0),
        compact(0),
        Op::RemoveCompacted { changes: 50 },
    ]);
    ops.extend([
        Op::Reload,
        fill(2, 6),
        compact(0),
        REMOVE_COMPACTED,
        REMOVE_COMPACTED,
        Op::Reload,
        read(0, 1),
    ]);
    seed("a-compact-revision-moves-during-background-compaction", ops);
}

/// Tombstones at the compact revision are kept. If it moves after background compaction has passed some of them, they
/// must be visited again.
#[test]
fn a_compact_revision_moves_while_tombstones_are_visited() {
    let mut ops = vec![fill(0, 30), delete(5, End::Before(Key(25))), compact(0)];
    assert_eq!(world(&ops).model().changes(32).len(), 20);
    // Two steps for each of the thirty puts, and ten for half of the deletes.
    ops.extend([
        Op::RemoveCompacted { changes: 69 },
        again(0, 2),
        compact(0),
        REMOVE_COMPACTED,
    ]);
    assert!(world(&ops).store().is_compaction_finished());
    ops.extend([Op::Reload, read(0, 0)]);
    seed("a-compact-revision-moves-while-tombstones-are-visited", ops);
}

/// As many as a leaf of the store's index holds.
const LEAF_KEYS: usize = 16;
