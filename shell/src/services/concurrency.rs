//! The Lock and Election services, and the queue of keys that both are built on.

pub(crate) mod election;
mod keys;
pub(crate) mod lock;
