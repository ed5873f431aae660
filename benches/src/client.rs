//! A gRPC client that uses little CPU time. It runs on one thread, sends pre-encoded requests, and parses only as much
//! of each response as it needs.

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
