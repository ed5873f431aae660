//! The synchronization primitives and the clock that the server's threads use.
//!
//! In the server these are the types of the standard library and the mutex of `parking_lot`. In unit tests they are
//! wrappers that let `shuttle` decide which thread runs next; see `sync/model.rs`. Outside a model the wrappers
//! delegate to the real types, so all unit tests can share one build. The wrappers implement only the methods that are
//! used.

#[cfg(not(test))]
pub(crate) use parking_lot::{Mutex, MutexGuard};
#[cfg(not(test))]
pub(crate) use std::{
    sync::{atomic, mpsc},
    thread, thread_local,
    time::Instant,
};

#[cfg(test)]
pub(crate) mod atomic;
#[cfg(test)]
mod instant;
#[cfg(test)]
pub(crate) mod model;
#[cfg(test)]
pub(crate) mod mpsc;
#[cfg(test)]
mod mutex;
#[cfg(test)]
pub(crate) mod thread;

#[cfg(test)]
pub(crate) use self::{
    instant::Instant,
    mutex::{Mutex, MutexGuard},
    thread::local as thread_local,
};
