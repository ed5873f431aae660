//! Limits that keep one client from slowing or filling the server for others. See `docs/reference/limits.md`.
//!
//! The server has a [`budget::Budget`] for each resource. A [`ConnectionLoad`] is one connection's part of them. A
//! [`Call`] holds its part from its first header until its last byte is written, and until the member has answered it.

mod budget;
mod call;
mod connection;
mod login_queue;
mod time_slice;
mod write_queue;

pub(crate) use budget::{Budgets, LoadLimits, Overloaded, Pool};
pub(crate) use call::{Call, CallKind, FREE_BYTES, Unsent};
pub(crate) use connection::{ConnectionLoad, READ_CLASSES, parallel_reads};
pub(crate) use login_queue::{LoginQueues, LoginSource};
