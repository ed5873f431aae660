//! The output of an unmodified etcdctl against this server.

mod cluster;
mod kv;
mod lease;
mod watch;
