//! The API of one server.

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
mod pages;
mod paths;
mod range_stream;
mod transaction_cost;
mod watch;
