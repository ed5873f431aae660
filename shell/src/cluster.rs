//! Bootstraps or joins a cluster, and derives the cluster and member ids.

pub(crate) mod bootstrap;
pub(crate) mod discovery;
pub(crate) mod ids;
pub(crate) mod managed;
pub(crate) mod peer_urls;
pub(crate) mod recovery;
mod srv;
