//! Runs worlds: a single seed from its first event to its result, or many seeds in child processes. It also counts the
//! situations that the runs reach.

pub(crate) mod child;
pub(crate) mod constants;
pub(crate) mod coverage;
pub(crate) mod features;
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
pub(crate) mod world;
