//! The sans-IO part of a connection between two members: who may send, queueing, framing, acknowledgements and retransmission.

pub mod frame;
pub mod send_queue;
pub mod sender;

/// How long attempts to connect fail before the other member is asked for a tunnel, in addition to three round trips.
pub const TUNNEL_AFTER: std::time::Duration = std::time::Duration::from_millis(200);
