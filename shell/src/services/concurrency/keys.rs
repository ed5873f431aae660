//! The keys of locks and elections: how a handler creates one, waits until it is the oldest, and deletes it. The core
//! decides what such a key is and which position it has.

use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::task::Poll;

use metastore_core::api::command::Request as ReplicatedRequest;
use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_core::api::lock::{LockCallEnd, LockRequest};
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::Access;
use metastore_core::mvcc::work::Work;
use metastore_core::state::concurrency::{self, QueuePosition};
use metastore_core::state::published::Published;
use metastore_core::watch::Content;
use metastore_proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest};
use tonic::Status;

use crate::admission::{AdmittedRequest, blocking_read};
use crate::member::lock_call::{self, LockCall};
use crate::rpc::status;
use crate::services::lease::{self, LeaseService};
use crate::services::renewals::Renewals;
use crate::services::watch_streams::WatchStream;

/// A key that a handler holds for its client. If the handler is dropped because the client left, the member deletes
/// the key, unless another client uses it.
pub(super) struct HeldKey {
    request: AdmittedRequest,
    inner: concurrency::LockKey,
    call: LockCall,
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

impl HeldKey {
    /// Creates a key under a name with a lease, which the server grants if it is 0. If the lease has a key under the
    /// name, that key is used, and gets the value if there is one.
    pub(super) async fn create(
        request: &AdmittedRequest,
        renewals: &Arc<Renewals>,
        name: &[u8],
        lease: i64,
        value: Option<Vec<u8>>,
    ) -> Result<CreatedKey, Status> {
        authorize_prefix(request, &concurrency::prefix(name)).await?;
        let lease = match lease {
            0 => grant_lease(request, renewals, name).await?,
            lease => lease,
        };
        let create = concurrency::create_key(name, lease, value.clone().unwrap_or_default());
        let lock = LockRequest {
            call: lock_call::next_id(),
            name: name.to_vec(),
            lease,
            value,
            create: request.command(ReplicatedRequest::Txn(create)),
        };
        let (call, response) = request.propose_lock_key(lock).await?;
        let response = txn_response(request, response)?;
        let key = HeldKey {
            request: request.clone(),
            inner: concurrency::LockKey::from_response(name, lease, &response),
            call,
        };
        let header = response.header.unwrap_or_default();
        Ok(CreatedKey { key, header })
    }

    /// Waits until the key is the oldest under its name. The client has to keep the lease alive meanwhile.
    pub(super) async fn wait_for_ownership(&mut self) -> Result<Ownership, Status> {
        let mut waited = false;
        loop {
            let (position, revision) = self.position().await?;
            authorize_prefix(&self.request.long_lived(), &self.prefix).await?;
            match position {
                QueuePosition::Lost => return Ok(Ownership::KeyDeleted),
                QueuePosition::Owner => {
                    self.call.end = LockCallEnd::Acquired;
                    let header = waited.then(|| self.request.context.header(revision));
                    return Ok(Ownership::Acquired(header));
                }
                QueuePosition::WaitingFor(before) => {
                    waited = true;
                    self.call.end = LockCallEnd::AbandonedWhileWaiting;
                    let watches = self.inner.watches(&before, revision + 1);
                    wait_for_delete(&self.request, &watches).await?;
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
        let position = blocking_read::run(&self.request, find).await;
        // The call may now wait for a long time, and the other long reads of its connection must not.
        self.request.call.release_read_permit();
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
async fn grant_lease(
    request: &AdmittedRequest,
    renewals: &Arc<Renewals>,
    name: &[u8],
) -> Result<i64, Status> {
    let id = lease::random_id();
    let create = ReplicatedRequest::Txn(concurrency::create_key(name, id, Vec::new()));
    request.authorize(Access::Execute(&create)).await?;
    let (request, renewals) = (request.clone(), Arc::clone(renewals));
    let leases = LeaseService { request, renewals };
    Ok(leases.grant(id, DEFAULT_TTL_SECONDS).await?.id)
}

/// Checks that a caller may read all keys of a lock or an election.
pub(super) async fn authorize_prefix(
    request: &AdmittedRequest,
    prefix: &[u8],
) -> Result<(), Status> {
    let end = prefix_end(prefix);
    request
        .authorize(Access::Read(KeyRange::new(prefix, &end)))
        .await
}

/// Waits until one of the watched keys is deleted.
async fn wait_for_delete(
    request: &AdmittedRequest,
    watches: &[WatchCreateRequest],
) -> Result<(), Status> {
    let stream = WatchStream::open(request.call.connection.address, request.caller.clone());
    watches.iter().for_each(|watch| stream.create(watch));
    poll_fn(|cx| {
        loop {
            match stream.poll_next(cx) {
                Poll::Ready(Ok((response, _))) => match response.content {
                    // The position and the permission are checked again.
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

/// Deletes the key if this revision created it.
pub(super) async fn delete_key(
    request: &AdmittedRequest,
    key: &[u8],
    revision: i64,
) -> Result<ResponseHeader, Status> {
    let response = execute(request, concurrency::delete_key(key, revision)).await?;
    Ok(response.header.unwrap_or_default())
}

/// Gives the key another value if this revision created it. Returns the header, and whether that was so.
pub(super) async fn update_value(
    request: &AdmittedRequest,
    (key, revision, lease): (&[u8], i64, i64),
    value: Vec<u8>,
) -> Result<(ResponseHeader, bool), Status> {
    let txn = concurrency::update_value(key, revision, lease, value);
    let response = execute(request, txn).await?;
    Ok((response.header.unwrap_or_default(), response.succeeded))
}

/// Executes a transaction. It is checked like a client's own, because its names, keys and revisions come from a client.
async fn execute(request: &AdmittedRequest, txn: TxnRequest) -> Result<TxnResponse, Status> {
    let command = request.command(ReplicatedRequest::Txn(txn));
    txn_response(request, request.propose(command).await?)
}

fn txn_response(
    request: &AdmittedRequest,
    outcome: CommandResponse,
) -> Result<TxnResponse, Status> {
    match outcome {
        CommandResponse::Txn(mut response) => {
            request.context.complete(&mut response.header);
            Ok(response)
        }
        CommandResponse::TxnWithoutResponse { .. } => Err(status::response_too_large()),
        _ => Err(status::unexpected_response("a transaction")),
    }
}
