//! Bootstraps or joins a cluster, and derives the cluster and member ids.

pub(crate) mod bootstrap;
pub(crate) mod discovery;
pub(crate) mod ids;
mod srv;
