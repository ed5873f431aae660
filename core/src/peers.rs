//! The sans-IO part of a connection between two members: who may send, queueing, framing, acknowledgements and retransmission.

pub mod frame;
pub mod send_queue;
pub mod sender;
