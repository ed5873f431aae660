//! `Maintenance.Snapshot`: this member's state as a snapshot file. As in etcd, it needs no quorum.

use std::time::Duration;

use futures_util::{Stream, stream};
use metastore_core::auth::Access;
use metastore_core::etcd_snapshot::LeaseTime;
use metastore_proto::etcdserverpb::SnapshotResponse;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use crate::admission::AdmittedRequest;
use crate::config::ETCD_VERSION;
use crate::rpc::status;
use crate::services::until_stopped::until_stopped;
use crate::snapshot::stream::Chunks;
use crate::snapshot::stream::{Selection, spawn};

/// A snapshot takes a thread, and keeps records that have been compacted since. Further calls wait.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// How long a client may read nothing.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn responses(
    request: &AdmittedRequest,
    lease_time: LeaseTime,
) -> Result<impl Stream<Item = Result<SnapshotResponse, Status>> + use<>, Status> {
    let permit = PERMITS.acquire().await.expect("it is never closed");
    let state = request
        .context
        .member
        .state_view()
        .await
        .map_err(|it| status::from_request_error(&it))?;
    // The permissions may have changed during the wait.
    state
        .auth
        .authorize(&request.caller, Access::Root, &state.leases)
        .map_err(status::from_auth)?;
    tracing::info!(
        revision = state.kv.revision(),
        "sending database snapshot to client"
    );
    let chunks = spawn(state, Selection::Snapshot(lease_time), permit)?;
    Ok(until_stopped(
        &request.call,
        with_timeout(chunks, READ_TIMEOUT),
    ))
}

/// A stream is not polled while its client reads nothing. So a task keeps the time.
fn with_timeout(
    mut chunks: Chunks,
    timeout: Duration,
) -> impl Stream<Item = Result<SnapshotResponse, Status>> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Some(chunk) = chunks.recv().await
            && sender.send_timeout(chunk, timeout).await.is_ok()
        {}
    });
    stream::unfold(Some(receiver), async |receiver| {
        let mut receiver = receiver?;
        let Some(chunk) = receiver.recv().await else {
            return Some((
                Err(Status::deadline_exceeded(
                    "the snapshot was not read for a minute",
                )),
                None,
            ));
        };
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return Some((Err(Status::data_loss(error.to_string())), None)),
        };
        let response = SnapshotResponse {
            header: None,
            remaining_bytes: chunk.remaining,
            blob: chunk.bytes,
            version: ETCD_VERSION.into(),
        };
        Some((Ok(response), (!chunk.is_hash).then_some(receiver)))
    })
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt;

    use super::*;

    #[tokio::test]
    async fn an_unread_snapshot_frees_its_thread_and_ends_with_an_error() {
        let (sender, chunks) = mpsc::channel(1);
        let responses = with_timeout(chunks, Duration::from_millis(1));
        while sender
            .send(Ok(crate::snapshot::stream::Chunk {
                bytes: vec![0],
                remaining: 1,
                is_hash: false,
            }))
            .await
            .is_ok()
        {}
        let error = responses.try_collect::<Vec<_>>().await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::DeadlineExceeded);
    }
}
