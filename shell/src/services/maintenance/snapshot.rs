//! `Maintenance.Snapshot`: this member's state as a snapshot file. As in etcd, it needs no quorum.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::select;
use futures_util::{Stream, TryStreamExt, stream};
use metastore_core::auth::Access;
use metastore_core::etcd_snapshot::LeaseTime;
use metastore_proto::etcdserverpb::SnapshotResponse;
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::SendTimeoutError::Timeout;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use crate::admission::{AdmittedRequest, blocking_read};
use crate::config::ETCD_VERSION;
use crate::rpc::status;
use crate::services::slow_readers::PATIENCE_TIMEOUTS;
use crate::services::until_stopped::until_stopped;
use crate::snapshot::stream::{Chunk, Chunks, Selection, spawn};

/// A snapshot takes a thread, and keeps records that have been compacted since. Further calls wait.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// As in etcd. A line of the JSON gateway then stays below the 64 KiB that common line readers take.
const MESSAGE_BYTES: usize = 32 << 10;

/// How long a client may read nothing. After a compaction it has only the patience that all slow readers get.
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
    let (context, runtime) = (Arc::clone(&request.context), Handle::current());
    let repair = move |damage: &_| {
        // The thread holds the permit.
        let _permit = &permit;
        runtime
            .block_on(blocking_read::repaired(&context, damage))
            .ok()
    };
    let (context, compact_revision) = (Arc::clone(&request.context), state.kv.compact_revision());
    let patience = context.limits.request_timeout * PATIENCE_TIMEOUTS;
    let gives_up = move |unread| {
        unread >= READ_TIMEOUT
            || unread >= patience && context.published().view.compact_revision() > compact_revision
    };
    let needed = request.context.member.needs_memory_of(&state.kv);
    let chunks = spawn(state, Selection::Snapshot(lease_time), repair)?;
    Ok(until_stopped(
        &request.call,
        with_timeout(chunks, gives_up, needed),
    ))
}

/// A stream is not polled while its client reads nothing. So a task asks `gives_up`, with the time for which that has lasted.
/// The stream also ends when `needed` resolves.
fn with_timeout(
    mut chunks: Chunks,
    gives_up: impl Fn(Duration) -> bool + Send + 'static,
    needed: impl Future<Output = ()> + Send + 'static,
) -> impl Stream<Item = Result<SnapshotResponse, Status>> {
    let (sender, receiver) = mpsc::channel(1);
    let forward = Box::pin(async move {
        while let Some(mut chunk) = chunks.recv().await {
            let since = Instant::now();
            loop {
                match sender.send_timeout(chunk, Duration::from_secs(1)).await {
                    Ok(()) => break,
                    Err(Timeout(unsent)) if !gives_up(since.elapsed()) => chunk = unsent,
                    Err(_) => return,
                }
            }
        }
    });
    tokio::spawn(async move { drop(select(forward, Box::pin(needed)).await) });
    let chunks = stream::unfold(Some(receiver), async |receiver| {
        let mut receiver = receiver?;
        let Some(chunk) = receiver.recv().await else {
            return Some((
                Err(Status::deadline_exceeded(
                    "the snapshot was not read for too long, or the member needed the memory that it held",
                )),
                None,
            ));
        };
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return Some((Err(Status::data_loss(error.to_string())), None)),
        };
        let rest = (!chunk.is_hash).then_some(receiver);
        Some((Ok(chunk), rest))
    });
    chunks
        .map_ok(|it| stream::iter(messages(it).map(Ok)))
        .try_flatten()
}

fn messages(
    Chunk {
        bytes, remaining, ..
    }: Chunk,
) -> impl Iterator<Item = SnapshotResponse> {
    (0..bytes.len()).step_by(MESSAGE_BYTES).map(move |start| {
        let end = bytes.len().min(start + MESSAGE_BYTES);
        SnapshotResponse {
            header: None,
            remaining_bytes: remaining + (bytes.len() - end) as u64,
            blob: bytes[start..end].to_vec(),
            version: ETCD_VERSION.into(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unread_snapshot_frees_its_thread_and_ends_with_an_error() {
        let (sender, chunks) = mpsc::channel(1);
        let responses = with_timeout(chunks, |_| true, std::future::pending());
        while sender
            .send(Ok(Chunk {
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
