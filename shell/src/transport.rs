//! Sockets: listeners, socket options, write buffering and connection limits.

pub mod connection_limits;
mod frames;
pub(crate) mod incoming;
pub mod listeners;
pub(crate) mod preface;
pub(crate) mod shutdown;
pub(crate) mod socket;
mod trailers;
pub(crate) mod write_buffer;
