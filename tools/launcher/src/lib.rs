//! Starts members as child processes on the loopback interface.
//!
//! The integration tests, `cargo x` and the benchmarks all start their servers through this crate. It passes only flags
//! that etcd has too, so the binary can be either MetaStore or etcd.
//!
//! A [`Member`] describes what to start, and a [`Process`] is the running child.

#![forbid(unsafe_code)]

mod health;
mod member;
mod ports;
mod process;

pub use health::check_health;
pub use member::{Member, initial_cluster};
pub use ports::free_addresses;
pub use process::{Process, clean_command, log_tail, spawn};
