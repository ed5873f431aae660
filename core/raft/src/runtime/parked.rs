//! The waker of one waiting task.

use std::cell::Cell;
use std::task::{Context, Waker};

/// At most one waiting task.
///
/// The waker is kept after a wake-up. Usually the same task waits again, and comparing its waker is cheaper than
/// cloning it.
#[derive(Default)]
pub(super) struct Parked {
    waker: Cell<Option<Waker>>,
    waiting: Cell<bool>,
}

impl Parked {
    /// Registers the task of `cx` for the next wake-up, instead of the previous one.
    pub(super) fn park(&self, cx: &Context<'_>) {
        let waker = match self.waker.take() {
            Some(kept) if kept.will_wake(cx.waker()) => kept,
            _ => cx.waker().clone(),
        };
        self.waker.set(Some(waker));
        self.waiting.set(true);
    }

    /// Wakes the waiting task once, if there is one.
    pub(super) fn wake(&self) {
        if !self.waiting.replace(false) {
            return;
        }
        // Take the waker out before calling it: it may run any code, which may also park here again.
        if let Some(waker) = self.waker.take() {
            waker.wake_by_ref();
            if !self.waiting.get() {
                self.waker.set(Some(waker));
            }
        }
    }
}
