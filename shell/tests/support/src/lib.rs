//! Shared helpers for the integration tests: servers that run as real processes, and clients that talk to them over
//! real sockets.

#![expect(
    missing_docs,
    reason = "stubs, requests and responses have the names that the API gives them"
)]

pub mod certificates;
pub mod cluster;
pub mod connection;
pub mod etcd_programs;
pub mod etcdctl;
pub mod eventually;
pub mod forgery;
pub mod http_client;
pub mod json_client;
pub mod line_process;
pub mod membership;
pub mod operation;
pub mod random;
pub mod raw_client;
pub mod server_process;
pub mod watch_stream;
