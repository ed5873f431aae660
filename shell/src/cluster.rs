//! How a member finds its cluster or founds one, and the ids of both.

pub(crate) mod bootstrap;
pub(crate) mod discovery;
pub(crate) mod ids;
mod srv;
