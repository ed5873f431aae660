//! The gRPC services of etcd, one module for each.
//!
//! A service value is built for a single call from its [`AdmittedRequest`](crate::admission::AdmittedRequest), so no
//! handler can run for a call that has not passed admission. A handler calls the member or reads the published view,
//! and then completes the header of the response.

pub(crate) mod auth;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod concurrency;
pub(crate) mod health;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod maintenance;
pub(crate) mod renewals;
pub(crate) mod slow_readers;
mod until_stopped;
mod values;
pub(crate) mod watch;
pub(crate) mod watch_streams;
