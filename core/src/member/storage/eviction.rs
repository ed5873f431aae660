//! Keeps the values in memory within their budget. It evicts them in slices, and holds apply back while it lags.
//!
//! Under [`MemoryPressure`] it also frees the other memory that the quota does not count: it evicts all values, has the readers
//! of old views ended, and repacks the records. Each of these is finite, so pressure with another cause stops no write for good.

use std::time::Duration;

use super::checkpoints::Checkpoints;
use crate::config::MemoryPressure;
use crate::member::context::Context;
use crate::mvcc::{Record, Store};
use crate::sizes::Size;
use crate::state::quota::with_tombstone_reserve;

/// The pause between two slices, unless an input comes first.
const PAUSE: Duration = Duration::from_micros(100);

/// Under pressure, an old view may keep this part of the memory quota alive.
const PINNED_DIVISOR: u64 = 8;

/// Tracks whether there is more to evict.
#[derive(Default)]
pub(crate) struct Eviction {
    next_slice: Option<Duration>,
    pub(crate) pressure: MemoryPressure,
    /// See [`Published::released_bytes_min`](crate::state::published::Published::released_bytes_min).
    pub(crate) released_bytes_min: u64,
    /// The last record that the current pass has repacked.
    repacked: Option<Record>,
    /// [`View::released_bytes`](crate::mvcc::View::released_bytes) at the end of the last pass.
    repacked_at: u64,
    /// Other threads take a while to drop their views. Until then, the member counts as freeing memory.
    releasing_until: Option<Duration>,
    /// Whether all readers have been ended for the current large delete.
    has_made_room: bool,
}

impl Eviction {
    /// Evicts a slice. Call it between apply and publishing, so that both share one copy of the changed nodes.
    pub(crate) fn poll(&mut self, cx: &Context, checkpoints: &Checkpoints) {
        let mut data = cx.state_machine.borrow_mut();
        self.next_slice = None;
        let (values, is_deleting) = (cx.config.values, data.is_deleting);
        let pinned_max = usize::try_from(data.memory_bytes_max() / PINNED_DIVISOR);
        let pinned_max = Size::PinnedBytes.or(pinned_max.unwrap_or(usize::MAX)) as u64;
        let quota = data.memory_bytes_max();
        let kv = data.state.kv_mut();
        if kv.residency.inline_bytes.is_none() {
            kv.track_values(values.inline_bytes);
        }
        let (is_pressed, records) = (
            self.pressure >= MemoryPressure::High,
            2 * cx.config.limits.compaction_changes,
        );
        // A checkpoint would keep the originals of repacked records.
        let is_pinned = checkpoints.is_running();
        // A large delete works on a copy of the store, which would bring the old records back.
        let has_more = !is_deleting
            && (kv.evict(if is_pressed { 0 } else { values.budget_bytes }, records)
                || is_pressed && !is_pinned && self.repack(kv, pinned_max, records));
        self.next_slice = has_more.then_some(cx.now + PAUSE);
        // A large delete cannot wait for pressure, so old views must always leave the reserve for its tombstones.
        let room = with_tombstone_reserve(quota)
            .saturating_sub(kv.peak_bytes())
            .max(pinned_max / 2);
        if is_pressed || kv.peak_bytes() > quota / 2 {
            self.end_readers(
                cx,
                kv,
                if is_pressed {
                    room.min(pinned_max)
                } else {
                    room
                },
            );
        }
        let is_critical = self.pressure == MemoryPressure::Critical;
        self.has_made_room &= is_deleting;
        // Even without a compaction, readers hold their lists and the leaves that writes have copied since.
        if is_deleting && is_critical && !std::mem::replace(&mut self.has_made_room, true) {
            kv.view.released_bytes += 1;
            self.end_readers(cx, kv, 0);
        }
        self.releasing_until.take_if(|at| *at <= cx.now);
        let is_freeing = has_more
            || self.releasing_until.is_some()
            || !kv.is_compaction_finished()
            || checkpoints.is_older_than(self.released_bytes_min);
        data.waits.holds_puts = is_critical && is_freeing;
        data.waits.holds_delete = is_critical && self.releasing_until.is_some();
    }

    /// Has the readers ended whose views may keep more than `pinned_max` bytes alive.
    fn end_readers(&mut self, cx: &Context, kv: &Store, pinned_max: u64) {
        let min = kv.view.released_bytes.saturating_sub(pinned_max);
        // Small steps would cause a view for each slice of a compaction, and a wait for each small one.
        if min > self.released_bytes_min + pinned_max / 4 {
            self.released_bytes_min = min;
            self.releasing_until = Some(cx.now + cx.config.election_timeout);
            cx.executor
                .enter(|| cx.outbox.borrow_mut().end_readers(min));
        }
    }

    /// Repacks a slice if enough has been released since the last pass to leave large gaps. Returns whether there is more.
    fn repack(&mut self, kv: &mut Store, pinned_max: u64, records: usize) -> bool {
        if !kv.is_compaction_finished() || kv.view.released_bytes - self.repacked_at <= pinned_max {
            return false;
        }
        self.repacked = kv.repack(self.repacked.as_ref(), records);
        if Size::PinnedBytes.counted(self.repacked.is_none()) {
            self.repacked_at = kv.view.released_bytes;
        }
        self.repacked.is_some()
    }

    /// Lets an entry that waits for memory proceed if there is room, or if nothing is under way that would make room. A
    /// member whose checkpoints fail must still reach the deletes that free its disk, and [`DropOut`](crate::member::health::drop_out::DropOut) bounds its values.
    pub(crate) fn resume_apply(&self, cx: &Context, is_freeing: bool) {
        let mut data = cx.state_machine.borrow_mut();
        let should_wait = || {
            data.waits.holds_puts
                || cx.config.memory().is_exceeded_by(data.state.kv())
                    && (is_freeing || self.next_slice.is_some())
        };
        if data.waits.lacks_memory() && !should_wait() {
            cx.executor.enter(|| data.waits.resume());
        }
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.next_slice
            .into_iter()
            .chain(self.releasing_until)
            .min()
    }
}
