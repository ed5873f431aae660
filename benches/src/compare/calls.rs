//! Single calls with which a suite prepares or checks a store.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use metastore_proto::etcdserverpb::{CompactionRequest, StatusResponse};
use prost::Message;

use crate::client::unary::call_once;

/// Calls a method of etcd's API, such as `KV/Range`, on a new connection.
pub(super) fn call<R: Message + Default>(
    endpoint: SocketAddr,
    timeout: Duration,
    method: &str,
    request: &impl Message,
) -> io::Result<R> {
    let path = format!("/etcdserverpb.{method}");
    call_once(endpoint, timeout, &path, request)
        .map_err(|failure| io::Error::other(format!("{method}: {failure}")))
}

/// Compacts at the current revision.
pub(super) fn compact(endpoint: SocketAddr, timeout: Duration, physical: bool) -> io::Result<()> {
    let status: StatusResponse = call(endpoint, timeout, "Maintenance/Status", &())?;
    let revision = status.header.unwrap_or_default().revision;
    let request = CompactionRequest { revision, physical };
    call(endpoint, timeout, "KV/Compact", &request)
}
