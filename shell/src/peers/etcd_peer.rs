//! Recognises a member of etcd at a peer URL.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Dialer;
use crate::config::Url;

/// The error for a call to such a URL.
pub(crate) const IS_ETCD: &str = "this peer is etcd, and members of etcd and MetaStore cannot share a cluster. Either stop all \
    members and start MetaStore on each data directory, or move to a new cluster with `metastore migrate`";

const TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: u64 = 4096;

/// Asks for `/version`, which etcd serves on its peer URLs in HTTP/1.
pub(super) async fn is_etcd(url: &Url, dialer: &Dialer) -> bool {
    let mut response = Vec::new();
    let ask = async {
        let mut stream = dialer.secure(dialer.connect(url).await?, url).await?;
        stream
            .write_all(b"GET /version HTTP/1.0\r\nAccept: application/json\r\n\r\n")
            .await?;
        stream.flush().await?;
        // etcd may leave the connection open.
        let mut stream = stream.take(RESPONSE_BYTES_MAX);
        while !response.contains(&b'}') && stream.read_buf(&mut response).await? > 0 {}
        anyhow::Ok(())
    };
    // Whatever has arrived before an error counts.
    let _ = tokio::time::timeout(TIMEOUT, ask).await;
    let response = String::from_utf8_lossy(&response);
    // The client URLs of both servers answer too, but with CORS headers.
    response.contains("\"etcdserver\"") && !response.contains("Access-Control-Allow")
}
