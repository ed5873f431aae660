//! The keys of locks and elections: how a handler creates one, waits until it is the oldest, and deletes it. The core
//! decides what such a key is and which position it has.

use std::future::poll_fn;
use std::ops::Deref;
use std::task::Poll;
use std::time::Duration;

use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request as ReplicatedRequest};
use metastore_core::api::error::RequestError;
use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::Access;
use metastore_core::mvcc::work::Work;
use metastore_core::state::concurrency::{self, QueuePosition};
use metastore_core::state::published::Published;
use metastore_core::watch::Content;
use metastore_proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest};
use tokio::sync::oneshot;
use tonic::Status;

use super::authorization::{self, caller};
use super::key_cleanup::KeyCall;
use super::watch_streams::WatchStream;
use super::{Context, blocking_read, lease, status};
use crate::overload::Call;

/// A key that a handler holds for its client. If the handler is dropped because the client left, the key is deleted,
/// unless another client uses it.
pub(super) struct HeldKey {
    context: Context,
    inner: concurrency::LockKey,
    call: KeyCall,
}

/// A key and the header of the transaction that created or found it.
pub(super) struct CreatedKey {
    pub(super) key: HeldKey,
    pub(super) header: ResponseHeader,
}

/// How the wait for ownership ended.
pub(super) enum Ownership {
    /// The key is the oldest. With the header of the view that shows it; `None` if it was the oldest from the
    /// beginning.
    Acquired(Option<ResponseHeader>),
    /// The key is deleted: its lease has ended, or somebody deleted it.
    KeyDeleted,
}

/// The TTL of a lease that the server grants because the client gave none.
const DEFAULT_TTL_SECONDS: i64 = 60;

/// Added to the request timeout, after which the member's own error should have come.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(500);

impl HeldKey {
    /// Creates a key under a name with a lease, which the server grants if it is 0. If the lease has a key under the
    /// name, that key is used, and gets the value if there is one.
    pub(super) async fn create(
        context: &Context,
        name: &[u8],
        lease: i64,
        value: Option<Vec<u8>>,
    ) -> Result<CreatedKey, Status> {
        authorize_prefix(context, &caller(), &concurrency::prefix(name)).await?;
        let lease = match lease {
            0 => grant_lease(context, name).await?,
            lease => lease,
        };
        // The task goes on if the client leaves, so that it is known which key has to be deleted.
        let (client, created) = oneshot::channel();
        let (context, name) = (context.clone(), name.to_vec());
        let timeout = context.limits.request_timeout + TIMEOUT_MARGIN;
        let call = Call::try_current();
        tokio::spawn(authorization::scope(caller(), async move {
            // The call counts for as long as the task holds its request.
            let _call = call;
            let created = Self::create_for(&client, context, &name, lease, value).await;
            // If the client has left, this drops the key.
            drop(client.send(created));
        }));
        match tokio::time::timeout(timeout, created).await {
            Ok(created) => created.unwrap_or_else(|_| Err(status::server_stopped())),
            Err(_) => Err(status::from_request_error(&RequestError::TimedOut)),
        }
    }

    async fn create_for(
        client: &oneshot::Sender<Result<CreatedKey, Status>>,
        context: Context,
        name: &[u8],
        lease: i64,
        value: Option<Vec<u8>>,
    ) -> Result<CreatedKey, Status> {
        let call = KeyCall::new(&context, concurrency::key(name, lease));
        loop {
            let request = concurrency::create_key(name, lease, value.clone().unwrap_or_default());
            let response = execute_without_timeout(&context, request).await?;
            let header = response.header.unwrap_or_default();
            let (key, found) =
                concurrency::LockKey::from_response(name, lease, header.revision, response);
            match found {
                None => call.created(key.revision),
                // The key belongs to another call. The value of a client that has left must not replace a later one.
                Some(_) if client.is_closed() => return Err(status::deadline_exceeded()),
                Some(_) => match rewrite(&context, &key, value.clone()).await? {
                    Some(written) => call.rewritten(written),
                    // The key was deleted before it was written again.
                    None => continue,
                },
            }
            let key = HeldKey {
                context,
                inner: key,
                call,
            };
            return Ok(CreatedKey { key, header });
        }
    }

    /// Waits until the key is the oldest under its name. The client has to keep the lease alive meanwhile.
    pub(super) async fn wait_for_ownership(&mut self) -> Result<Ownership, Status> {
        let mut waited = false;
        loop {
            let (position, revision) = self.position().await?;
            authorize_prefix(&self.context, &caller().long_lived(), &self.prefix).await?;
            match position {
                QueuePosition::Lost => return Ok(Ownership::KeyDeleted),
                QueuePosition::Owner => {
                    self.call.owner(self.revision);
                    let header = waited.then(|| self.context.header(revision));
                    return Ok(Ownership::Acquired(header));
                }
                QueuePosition::WaitingFor(before) => {
                    waited = true;
                    self.call.waiting(self.revision);
                    let watches = self.inner.watches(&before, revision + 1);
                    wait_for_delete(&watches).await?;
                }
            }
        }
    }

    /// The position of the key, and the revision that shows it. The view is dropped here: during a wait it would keep
    /// everything in memory that is replaced meanwhile.
    async fn position(&self) -> Result<(QueuePosition, i64), Status> {
        let key = self.inner.clone();
        let find = move |Published { view, .. }: &Published, work: &mut Work| {
            Ok((key.place(view, work)?, view.revision()))
        };
        let position = blocking_read::run(&self.context, find).await;
        // The call may now wait for a long time, and the other long reads of its connection must not.
        Call::current().end_read_turn();
        position
    }
}

impl Deref for HeldKey {
    type Target = concurrency::LockKey;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

/// Grants a lease for a key under this name, if the caller may then create that key.
async fn grant_lease(context: &Context, name: &[u8]) -> Result<i64, Status> {
    let id = lease::random_id();
    let create = ReplicatedRequest::Txn(concurrency::create_key(name, id, Vec::new()));
    context
        .authorize(&caller(), Access::Execute(&create))
        .await?;
    Ok(lease::grant(context, id, DEFAULT_TTL_SECONDS).await?.id)
}

/// Checks that a caller may read all keys of a lock or an election.
pub(super) async fn authorize_prefix(
    context: &Context,
    caller: &Caller,
    prefix: &[u8],
) -> Result<(), Status> {
    let end = prefix_end(prefix);
    context
        .authorize(caller, Access::Read(KeyRange::new(prefix, &end)))
        .await
}

/// Waits until one of the watched keys is deleted.
async fn wait_for_delete(watches: &[WatchCreateRequest]) -> Result<(), Status> {
    let stream = WatchStream::open(caller());
    watches.iter().for_each(|request| stream.create(request));
    poll_fn(|cx| {
        loop {
            match stream.poll_next(cx) {
                Poll::Ready(Ok((response, _))) => match response.content {
                    // Position and right are checked again.
                    Content::Events(_)
                    | Content::Compacted { .. }
                    | Content::Denied(_)
                    | Content::Refused(_) => {
                        return Poll::Ready(Ok(()));
                    }
                    _ => {}
                },
                Poll::Ready(Err(_)) => return Poll::Ready(Err(status::server_stopped())),
                Poll::Pending => return Poll::Pending,
            }
        }
    })
    .await
}

/// Writes an existing key again, with another value if there is one. Returns the revision; `None` if the key is
/// deleted.
async fn rewrite(
    context: &Context,
    key: &concurrency::LockKey,
    value: Option<Vec<u8>>,
) -> Result<Option<i64>, Status> {
    let request = match value {
        Some(value) => concurrency::update_value(&key.key, key.revision, key.lease, value),
        None => concurrency::touch_key(&key.key, key.revision),
    };
    let response = execute_without_timeout(context, request).await?;
    let revision = response.header.unwrap_or_default().revision;
    Ok(response.succeeded.then_some(revision))
}

/// Deletes the key if this revision created it.
pub(super) async fn delete_key(
    context: &Context,
    key: &[u8],
    revision: i64,
) -> Result<ResponseHeader, Status> {
    let response = execute(context, concurrency::delete_key(key, revision)).await?;
    Ok(response.header.unwrap_or_default())
}

/// Gives the key another value if this revision created it. Returns the header, and whether that was so.
pub(super) async fn update_value(
    context: &Context,
    (key, revision, lease): (&[u8], i64, i64),
    value: Vec<u8>,
) -> Result<(ResponseHeader, bool), Status> {
    let request = concurrency::update_value(key, revision, lease, value);
    let response = execute(context, request).await?;
    Ok((response.header.unwrap_or_default(), response.succeeded))
}

/// Executes a transaction. It is admitted like one of a client, because names, keys and revisions come from clients.
pub(super) async fn execute(context: &Context, request: TxnRequest) -> Result<TxnResponse, Status> {
    let command = Command::new(ReplicatedRequest::Txn(request), caller());
    txn_response(context, context.propose(command).await?)
}

/// The same, but waits until the outcome is known, however long that takes.
async fn execute_without_timeout(
    context: &Context,
    request: TxnRequest,
) -> Result<TxnResponse, Status> {
    let command = Command::new(ReplicatedRequest::Txn(request), caller());
    txn_response(context, context.propose_without_timeout(command).await?)
}

fn txn_response(context: &Context, outcome: CommandResponse) -> Result<TxnResponse, Status> {
    match outcome {
        CommandResponse::Txn(mut response) => {
            context.complete(&mut response.header);
            Ok(response)
        }
        CommandResponse::TxnWithoutResponse { .. } => Err(status::response_too_large()),
        _ => Err(status::unexpected_response("a transaction")),
    }
}
