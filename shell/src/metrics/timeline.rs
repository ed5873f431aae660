//! Remembers what the member has done lately, so that a slow or traced write can tell where its time went.
//!
//! The member works in batches, so it records each batch once, and other writes cost nothing. A write is attributed the
//! longest fsync and the longest step of apply during its wait. Under load, those may belong to a neighbouring batch.

use std::collections::VecDeque;
use std::time::Instant;

use parking_lot::Mutex;

const EVENTS_MAX: usize = 1024;

/// Each list is in order of time.
struct Timeline {
    /// When proposals left the queue.
    takes: VecDeque<Instant>,
    /// The WAL writes that are not durable yet, with their tickets.
    unsynced: VecDeque<(u64, Instant)>,
    fsyncs: VecDeque<(Instant, Instant)>,
    applies: VecDeque<(Instant, Instant)>,
}

static TIMELINE: Mutex<Timeline> = Mutex::new(Timeline {
    takes: VecDeque::new(),
    unsynced: VecDeque::new(),
    fsyncs: VecDeque::new(),
    applies: VecDeque::new(),
});

pub(crate) fn proposals_taken() {
    push(&mut TIMELINE.lock().takes, Instant::now());
}

pub(crate) fn fsync_requested(ticket: u64) {
    push(&mut TIMELINE.lock().unsynced, (ticket, Instant::now()));
}

pub(crate) fn synced(up_to: u64) {
    let mut timeline = TIMELINE.lock();
    let count = timeline.unsynced.partition_point(|it| it.0 <= up_to);
    let oldest = timeline.unsynced.drain(..count).next();
    if let Some((_, began)) = oldest {
        push(&mut timeline.fsyncs, (began, Instant::now()));
    }
}

pub(super) fn applied(began: Instant, ended: Instant) {
    push(&mut TIMELINE.lock().applies, (began, ended));
}

/// Splits the wait of a proposal into named intervals. This member's fsync runs beside the replication.
pub(super) fn stages(began: Instant, ended: Instant) -> Vec<(&'static str, Instant, Instant)> {
    let Timeline {
        takes,
        unsynced,
        fsyncs,
        applies,
    } = &*TIMELINE.lock();
    let taken = match takes.partition_point(|it| *it < began) {
        // The queue has been emptied so often since then that the time was spent elsewhere.
        0 if takes.len() == EVENTS_MAX => began,
        at => takes.get(at).map_or(ended, |it| ended.min(*it)),
    };
    let longest = |all: &VecDeque<(Instant, Instant)>, open: Option<_>, since: Instant| {
        let during = all
            .iter()
            .rev()
            .take_while(|it| it.1 > since)
            .copied()
            .chain(open);
        during
            .map(|it| (it.0.max(since), it.1.min(ended)))
            .filter(|it| it.0 < it.1)
            .max_by_key(|it| it.1 - it.0)
    };
    // Proposals also wait in the queue for the fsync of the batch before them.
    let fsync = longest(fsyncs, unsynced.front().map(|it| (it.1, ended)), began);
    let apply = longest(applies, None, taken);
    let replicated = ended - apply.map(|it| it.1 - it.0).unwrap_or_default();
    let stages = [
        ("queue", Some((began, taken))),
        ("replication", Some((taken, replicated))),
        ("fsync", fsync),
        ("apply", apply.map(|_| (replicated, ended))),
    ];
    stages
        .into_iter()
        .filter_map(|(name, it)| Some((name, it?.0, it?.1)))
        .collect()
}

fn push<T>(events: &mut VecDeque<T>, event: T) {
    if events.len() == EVENTS_MAX {
        events.pop_front();
    }
    events.push_back(event);
}
