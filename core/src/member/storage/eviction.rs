//! Keeps the values in memory within their budget. It evicts them in slices, and holds apply back while it lags.

use std::time::Duration;

use crate::member::context::Context;

/// The pause between two slices, unless an input comes first.
const PAUSE: Duration = Duration::from_micros(100);

/// Tracks whether there is more to evict.
#[derive(Default)]
pub(crate) struct Eviction {
    next_slice: Option<Duration>,
}

impl Eviction {
    /// Evicts a slice. Call it between apply and publishing, so that both share one copy of the changed nodes.
    pub(crate) fn poll(&mut self, cx: &Context) {
        let mut data = cx.state_machine.borrow_mut();
        self.next_slice = None;
        let (values, is_deleting) = (cx.config.values, data.is_deleting);
        let kv = data.state.kv_mut();
        if kv.residency.inline_bytes.is_none() {
            kv.track_values(values.inline_bytes);
        }
        // A large delete works on a copy of the store, which would bring the values back.
        if !is_deleting && kv.evict(values.budget_bytes, 2 * cx.config.limits.compaction_changes) {
            self.next_slice = Some(cx.now + PAUSE);
        }
    }

    /// Lets an entry that waits for memory proceed if there is room, or if nothing is under way that would make room. A
    /// member whose checkpoints fail must still reach the deletes that free its disk, and [`DropOut`](crate::member::cluster::drop_out::DropOut) bounds its values.
    pub(crate) fn resume_apply(&self, cx: &Context, is_freeing: bool) {
        let mut data = cx.state_machine.borrow_mut();
        let should_wait = || {
            cx.config.memory().is_exceeded_by(data.state.kv())
                && (is_freeing || self.next_slice.is_some())
        };
        if data.waits.lacks_memory() && !should_wait() {
            cx.executor.enter(|| data.waits.resume());
        }
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.next_slice
    }
}
