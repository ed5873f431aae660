//! The workloads, which define the requests to send and when to send them.

pub(crate) mod driver;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod schedule;
pub(crate) mod stm;
pub(crate) mod watch;
