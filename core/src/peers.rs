//! What a connection between two members does, without its socket: queueing, framing, acknowledging and sending again.

pub mod frame;
pub mod send_queue;
