//! Sockets: listeners, socket options, write buffering and connection limits.

pub mod connection_limits;
pub(crate) mod frames;
mod hpack;
pub(crate) mod incoming;
pub mod listeners;
pub(crate) mod panic_hook;
pub(crate) mod preface;
pub(crate) mod rejection;
mod request_head;
pub(crate) mod shutdown;
pub(crate) mod socket;
pub(crate) mod write_buffer;
