//! Atomics whose operations are scheduling points in a model.

pub(crate) use std::sync::atomic::Ordering;

use super::model::step;

/// One of the standard library's atomics.
#[derive(Default)]
pub(crate) struct Atomic<A>(A);

pub(crate) type AtomicBool = Atomic<std::sync::atomic::AtomicBool>;
pub(crate) type AtomicU8 = Atomic<std::sync::atomic::AtomicU8>;
pub(crate) type AtomicU64 = Atomic<std::sync::atomic::AtomicU64>;
pub(crate) type AtomicUsize = Atomic<std::sync::atomic::AtomicUsize>;

/// Gives an atomic `load`, and the named methods that take a value and an ordering.
macro_rules! operations {
    ($atomic:ident, $value:ty, $($method:ident -> $result:ty),*) => {
        impl $atomic {
            pub(crate) fn load(&self, order: Ordering) -> $value {
                step(|| self.0.load(order))
            }

            $(pub(crate) fn $method(&self, value: $value, order: Ordering) -> $result {
                step(|| self.0.$method(value, order))
            })*
        }
    };
}

operations!(AtomicBool, bool, store -> ());
operations!(AtomicU8, u8, store -> (), swap -> u8);
operations!(AtomicU64, u64, store -> (), fetch_add -> u64);
operations!(AtomicUsize, usize, store -> (), fetch_add -> usize, fetch_sub -> usize);

impl<A> Atomic<A> {
    pub(crate) fn new(value: impl Into<A>) -> Self {
        Self(value.into())
    }
}

impl AtomicUsize {
    pub(crate) fn fetch_update(
        &self,
        set_order: Ordering,
        fetch_order: Ordering,
        update: impl FnMut(usize) -> Option<usize>,
    ) -> Result<usize, usize> {
        step(|| self.0.fetch_update(set_order, fetch_order, update))
    }
}
