//! A gRPC client that costs little processor time: one thread, prepared requests, responses read only as far as needed.

#[cfg(test)]
pub(crate) mod fake_server;
pub(crate) mod http2;
pub(crate) mod pool;
pub(crate) mod request;
pub(crate) mod security;
pub(crate) mod session;
pub(crate) mod status;
pub(crate) mod unary;
pub(crate) mod watch_response;
