//! Recognises a member of etcd at a peer URL, and finds out whether its cluster serves.

use std::time::Duration;

use metastore_core::api::join::Answer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Dialer;
use crate::config::Url;

/// The error for a call to such a URL.
pub(crate) const IS_ETCD: &str = "this peer is etcd, and members of etcd and MetaStore cannot share a cluster. Either stop all \
    members and start MetaStore on each data directory, or move to a new cluster with `metastore migrate`";

const TIMEOUT: Duration = Duration::from_secs(3);
/// etcd gives up a read by itself, after seven seconds with its default flags.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The reads that an election may end.
const READ_ATTEMPTS: usize = 4;
const RESPONSE_BYTES_MAX: u64 = 4096;

/// Asks for `/version`, which etcd serves on its peer URLs in HTTP/1.
pub(super) async fn is_etcd(url: &Url, dialer: &Dialer) -> bool {
    let response = get(url, dialer, "/version", ("}", TIMEOUT)).await;
    // The client URLs of both servers answer too, but with CORS headers.
    response.contains("\"etcdserver\"") && !response.contains("Access-Control-Allow")
}

/// Returns an [`Answer::Etcd`] if etcd is at this URL. Its peer port has no status, but etcd 3.5 to 3.7 make a linearizable
/// read before they answer `/downgrade/enabled`.
pub(super) async fn ask(url: &Url, dialer: &Dialer) -> Option<Answer> {
    let mut response = String::new();
    for _ in 0..READ_ATTEMPTS {
        response = get(
            url,
            dialer,
            "/downgrade/enabled",
            ("\r\n\r\n", READ_TIMEOUT),
        )
        .await;
        // The member that is being forced may have been their leader until a moment ago.
        if !response.contains("leader changed") {
            break;
        }
    }
    let mut lines = response.lines();
    let serves = lines.next()?.split(' ').nth(1) == Some("200");
    let id = lines.find_map(|it| it.strip_prefix("X-Etcd-Cluster-Id: "))?;
    let cluster_id = u64::from_str_radix(id, 16).ok()?;
    Some(Answer::Etcd { cluster_id, serves })
}

/// Returns what has arrived of the response when it contains `end`, or after an error or the timeout.
async fn get(url: &Url, dialer: &Dialer, path: &str, (end, timeout): (&str, Duration)) -> String {
    let mut response = Vec::new();
    let ask = async {
        let mut stream = dialer.secure(dialer.connect(url).await?, url).await?;
        let request = format!("GET {path} HTTP/1.0\r\nAccept: application/json\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        // etcd may leave the connection open.
        let mut stream = stream.take(RESPONSE_BYTES_MAX);
        while !String::from_utf8_lossy(&response).contains(end)
            && stream.read_buf(&mut response).await? > 0
        {}
        anyhow::Ok(())
    };
    let _ = tokio::time::timeout(timeout, ask).await;
    String::from_utf8_lossy(&response).into_owned()
}
