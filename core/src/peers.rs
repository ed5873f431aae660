//! The sans-IO part of a connection between two members: queueing, framing, acknowledgements and retransmission.

pub mod frame;
pub mod send_queue;
