//! A mutex on which the threads of a model can block.

use std::ops::{Deref, DerefMut};
use std::sync::LockResult;

use super::model;

/// Wraps the real mutex. In a model, a thread first takes `shuttle`'s mutex, so it always finds the real one free.
#[derive(Default)]
pub(crate) struct Mutex<T> {
    value: parking_lot::Mutex<T>,
    scheduled: shuttle::sync::Mutex<()>,
}

/// The fields are dropped in this order.
pub(crate) struct MutexGuard<'a, T> {
    value: parking_lot::MutexGuard<'a, T>,
    _scheduled: Option<LockResult<shuttle::sync::MutexGuard<'a, ()>>>,
    _unlocked: SwitchOnDrop,
}

struct SwitchOnDrop;

impl<T> Mutex<T> {
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let scheduled = model::is_running().then(|| self.scheduled.lock());
        MutexGuard {
            value: self.value.lock(),
            _scheduled: scheduled,
            _unlocked: SwitchOnDrop,
        }
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl Drop for SwitchOnDrop {
    fn drop(&mut self) {
        model::switch();
    }
}
