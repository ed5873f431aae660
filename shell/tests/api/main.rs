//! The tests with real processes that `cargo test` runs: the API of a server, and the basics of a cluster. Each test starts
//! its own servers, and talks to them over sockets. Tests that wait for timeouts or fill memory belong in `processes`.

mod auth;
mod batch;
mod compression;
mod errors;
mod gateway;
mod grpc_wire;
mod http;
mod http2;
mod lease;
mod locks_and_elections;
mod lost_disk;
mod pages;
mod paths;
mod range_stream;
mod three_members;
mod transaction_cost;
mod watch;
