//! Runs worlds: a single seed from its first event to its result, or many seeds in child processes. It also counts the
//! situations that the runs reach.

mod careless;
pub(crate) mod child;
pub(crate) mod constants;
mod corruption;
mod costs;
pub(crate) mod coverage;
mod drills;
pub(crate) mod features;
mod final_phase;
mod full_store;
pub(crate) mod hung_disk;
pub(crate) mod majority;
mod managed;
pub(crate) mod overload;
pub(crate) mod panics;
pub(crate) mod parameters;
pub(crate) mod recovery;
pub(crate) mod rng;
pub(crate) mod rounds;
pub(crate) mod run;
pub(crate) mod seeds;
pub(crate) mod shrink;
pub(crate) mod sometimes;
pub(crate) mod trace;
mod truncated_write;
mod wiped_member;
pub(crate) mod world;
