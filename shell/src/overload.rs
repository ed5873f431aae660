//! The accounting that keeps one client from slowing the server down or filling its memory. `admission` applies it.
//!
//! The server has a [`budget::Budget`] for each resource, and a [`ConnectionLoad`] is one connection's share of them. A
//! [`Call`] is charged from its first header until its last byte is written and the member has answered it.

mod budget;
mod call;
mod call_rate;
mod connection;
mod login_queue;
mod time_slice;
mod write_queue;
mod write_window;

pub(crate) use self::write_window::Distance;
pub(crate) use budget::{Budgets, LoadLimits, Overloaded, Pool};
pub(crate) use call::{Call, CallKind, FREE_BYTES, Unsent};
pub(crate) use connection::{ConnectionLoad, READ_CLASSES, parallel_reads};
pub(crate) use login_queue::{LoginQueues, LoginSource};
