//! What the server's threads synchronise with, and the clock of their timeouts.
//!
//! In the server these are the types of the standard library. In unit tests they are wrappers, so that `shuttle` can
//! decide which thread runs next: see `sync/model.rs`. Outside a model the wrappers use the standard library, so all unit
//! tests are one build. They have only the methods that are in use.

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
