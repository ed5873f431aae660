//! The interface through which other threads call the member and read its published view.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use metastore_core::api::command::Command;
use metastore_core::api::condition::{Condition, UNAVAILABLE};
use metastore_core::api::error::RequestError;
use metastore_core::api::join::{Answer, Question};
use metastore_core::api::lease::{LeaseRequestKind, LeaseResponse};
use metastore_core::api::lock::{LockCallEnd, LockRequest, LockResponse};
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::{ClientResponse, CommandResponse, MemberInfo};
use metastore_core::member::Input;
use metastore_core::mvcc::View;
use metastore_core::raft::PeerMessage;
use metastore_core::state::StateView;
use metastore_core::state::published::Published;
use metastore_core::storage::directories::Directories;
use tokio::sync::{oneshot, watch};

use super::lock_call::LockCall;
use super::pending_calls::{MemberResponse, PendingCall, Token};
use super::queue::{CallQueue, QueueError};
use crate::memory::pressure;
use crate::metrics::{self, PendingProposal, Wait};
use crate::overload::Call;
use crate::sync::atomic::{AtomicU64, Ordering::Relaxed};
use crate::sync::mpsc::Sender;

/// A call to the member thread.
pub(crate) enum MemberCall {
    /// A request of a client. Its response carries the token.
    Request(Token, ClientRequest),
    /// The Lock or Campaign call with this id has ended.
    LockCallEnded(u64, LockCallEnd),
    /// The client of this proposal has given up.
    Cancelled(Token),
    /// Transfer leadership to any member that can take it, because this process is about to end; then send `()`.
    StepDown(Sender<()>),
    /// Send the whole state. A published view lacks the leases.
    StateView(oneshot::Sender<StateView>),
    /// Another process asks who is here, or asks to join.
    Question(Box<Question>, oneshot::Sender<Answer>),
    /// Another member has opened a connection.
    Handshake {
        /// The sender.
        from: u64,
        /// The id of its data directory, or 0.
        directory: u64,
        /// The directories that it knows the other members by.
        known: Directories,
        /// The highest cluster version that it supports.
        version: u32,
    },
    /// Messages of another member.
    Messages {
        /// The sender.
        from: u64,
        /// The id of its data directory, or 0.
        directory: u64,
        /// In the order in which they were sent.
        messages: Vec<PeerMessage>,
    },
    /// Messages that were not sent, or may not have arrived, each with the reason.
    Undelivered(Vec<(PeerMessage, String)>),
    /// The WAL thread has written a batch.
    Written {
        /// The last ticket that is written.
        up_to: u64,
        /// The error after which the log cannot be written any more.
        result: Result<(), String>,
    },
    /// A result or a report from the disk, other than that of the WAL thread. It also carries the other reports that
    /// need no reply, such as a peer's exit and a drain.
    Disk(Box<Input>),
    /// Stop after the calls before this one.
    Stop,
}

impl CallQueue {
    /// Passes a result or a report from the disk to the member, unless that has ended.
    pub(crate) fn report(&self, input: Input) {
        let _ = self.send(MemberCall::Disk(input.into()));
    }
}

impl MemberCall {
    /// Whether the call wakes the member thread during an fsync of the WAL. A proposal has to wait for the fsync
    /// anyway, and the end of a call must not overtake the request that began it.
    pub(crate) fn is_urgent(&self) -> bool {
        use ClientRequest::{Lock, Propose};
        !matches!(
            self,
            Self::Request(_, Propose(_) | Lock(_)) | Self::LockCallEnded(..) | Self::Cancelled(_)
        )
    }
}

/// The member as the connection threads see it. Cloning it copies pointers. Only those threads may make requests,
/// because responses are routed to them.
///
/// The argument `call` of its methods is the client's call that a request is made for, or `None` if the server itself
/// asks. The call's budgets stay charged until the member has answered, and its deadline limits the wait.
#[derive(Clone)]
pub(crate) struct MemberHandle {
    queue: CallQueue,
    published: Arc<ArcSwap<Published>>,
    condition: watch::Receiver<Condition>,
    observed: Arc<Observed>,
}

/// What the condition monitor has counted, in seconds. The core cannot report either.
#[derive(Default)]
struct Observed {
    stuck: AtomicU64,
    passing: AtomicU64,
}

/// Tells the member if the handler of a proposal is dropped before its response.
struct Cancellation<'a>(&'a CallQueue, Option<Token>);

impl Drop for Cancellation<'_> {
    fn drop(&mut self) {
        if let Some(token) = self.1 {
            // An error means that the member has ended.
            let _ = self.0.send(MemberCall::Cancelled(token));
        }
    }
}

impl MemberHandle {
    pub(crate) fn new(queue: CallQueue, published: Arc<ArcSwap<Published>>) -> Self {
        Self {
            queue,
            published,
            condition: watch::channel(Condition::default()).1,
            observed: Arc::default(),
        }
    }

    /// `condition` is where the member thread puts each condition that it has published.
    pub(crate) fn with_condition(self, condition: watch::Receiver<Condition>) -> Self {
        Self { condition, ..self }
    }

    /// The condition that [`Self::wait_for_condition`] sees. It follows that of the published view within a moment.
    pub(crate) fn condition(&self) -> Condition {
        *self.condition.borrow()
    }

    /// Resolves when the published condition satisfies `is_met`, which is never if the member ends before.
    pub(crate) async fn wait_for_condition(&self, is_met: impl Fn(Condition) -> bool) {
        let mut condition = self.condition.clone();
        if condition.wait_for(|it| is_met(*it)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Proposes a command and returns its response.
    pub(crate) async fn propose(
        &self,
        call: Option<&Arc<Call>>,
        command: Command,
    ) -> Result<CommandResponse, RequestError> {
        let mut pending = PendingProposal::begin(call.and_then(|it| it.rpc.get()));
        let queued = self.enqueue(call, ClientRequest::Propose(command))?;
        let mut cancellation = Cancellation(&self.queue, Some(queued.token()));
        let result = queued.response().await;
        cancellation.1 = None;
        pending.is_applied = is_applied(&result);
        drop(pending);
        match result? {
            ClientResponse::Applied(response) => Ok(response),
            other => unreachable!("not the response to a proposal: {other:?}"),
        }
    }

    /// Begins a Lock or Campaign call and returns when its key is written. Dropping the future abandons the call.
    pub(crate) async fn lock(
        &self,
        call: &Arc<Call>,
        request: LockRequest,
    ) -> Result<(LockCall, LockResponse), RequestError> {
        let (id, mut pending) = (request.call, PendingProposal::begin(call.rpc.get()));
        let response = self.request(Some(call), ClientRequest::Lock(Box::new(request)))?;
        let (queue, end) = (self.queue.clone(), LockCallEnd::Abandoned);
        let lock_call = LockCall { queue, id, end };
        let result = response.await;
        pending.is_applied = is_applied(&result);
        match result? {
            ClientResponse::Lock(response) => Ok((lock_call, *response)),
            other => unreachable!("not the response to a lock request: {other:?}"),
        }
    }

    /// Returns when the published view holds every write that any member acknowledged before this call.
    pub(crate) async fn read_index(&self, call: Option<&Arc<Call>>) -> Result<(), RequestError> {
        let _wait = Wait::begin(Wait::READ_INDEX, call.and_then(|it| it.rpc.get()));
        let result = self.request(call, ClientRequest::ReadIndex)?.await;
        result
            .map(drop)
            .inspect_err(|_| metrics::READ_INDEXES_FAILED.inc())
    }

    /// Sends a request to the lessor.
    pub(crate) async fn lease_request(
        &self,
        call: Option<&Arc<Call>>,
        request: LeaseRequestKind,
    ) -> Result<LeaseResponse, RequestError> {
        let _wait = Wait::begin(Wait::LESSOR, call.and_then(|it| it.rpc.get()));
        match self.request(call, ClientRequest::Lease(request))?.await? {
            ClientResponse::Lease(response) => Ok(response),
            other => unreachable!("not the response to a lease request: {other:?}"),
        }
    }

    /// Changes the membership and returns all members after the change.
    pub(crate) async fn change_membership(
        &self,
        call: Option<&Arc<Call>>,
        change: MembershipChange,
    ) -> Result<Arc<[MemberInfo]>, RequestError> {
        match self
            .request(call, ClientRequest::ChangeMembership(change))?
            .await?
        {
            ClientResponse::Members(members) => Ok(members),
            other => unreachable!("not the response to a membership change: {other:?}"),
        }
    }

    /// Transfers leadership to another member and returns when that one leads.
    pub(crate) async fn transfer_leader(
        &self,
        call: Option<&Arc<Call>>,
        to: u64,
    ) -> Result<(), RequestError> {
        self.request(call, ClientRequest::TransferLeader(to))?
            .await
            .map(drop)
    }

    /// Returns when this member has rewritten its files without garbage, or with the error of its disk.
    pub(crate) async fn defragment(&self) -> Result<Result<(), String>, RequestError> {
        match self.request(None, ClientRequest::Defragment)?.await? {
            ClientResponse::Defragmented(result) => Ok(result),
            other => unreachable!("not the response to a defragmentation: {other:?}"),
        }
    }

    /// See [`CallQueue::report`].
    pub(crate) fn report(&self, input: Input) {
        self.queue.report(input);
    }

    /// Resolves when this member needs the memory that `view` keeps alive. The future does not hold the view.
    pub(crate) fn needs_memory_of(&self, view: &View) -> impl Future<Output = ()> + use<> {
        let (member, released_bytes) = (self.clone(), view.released_bytes());
        async move {
            while member.published().released_bytes_min <= released_bytes {
                tokio::time::sleep(pressure::INTERVAL).await;
            }
            tracing::warn!(
                "ending a read that holds much outdated data, because memory is short; raise the memory limit if this recurs"
            );
        }
    }

    /// The state after the last applied entry. Any thread may ask.
    pub(crate) async fn state_view(&self) -> Result<StateView, RequestError> {
        let (sender, state) = oneshot::channel();
        self.queue
            .send(MemberCall::StateView(sender))
            .map_err(|_| RequestError::Stopped)?;
        state.await.map_err(|_| RequestError::Stopped)
    }

    /// The newest published view.
    pub(crate) fn published(&self) -> Guard<Arc<Published>> {
        self.published.load()
    }

    /// How often the member thread has taken calls from its queue.
    pub(crate) fn receive_count(&self) -> u64 {
        self.queue.receive_count()
    }

    /// How long the member thread has not stepped, if that is at least a request timeout.
    pub(crate) fn stuck_for(&self) -> Option<Duration> {
        seconds(&self.observed.stuck)
    }

    /// How long streams have been passed on without a break, rounded up to seconds.
    pub(crate) fn passing_for(&self) -> Option<Duration> {
        seconds(&self.observed.passing)
    }

    pub(crate) fn set_stuck_for(&self, time: Duration) {
        self.observed.stuck.store(time.as_secs(), Relaxed);
    }

    pub(crate) fn set_passing_for(&self, time: Duration) {
        self.observed.passing.store(time.as_secs(), Relaxed);
    }

    /// See [`Condition::passes_calls_on`]. A member whose thread is stuck does so too.
    pub(crate) fn passes_calls_on(&self) -> bool {
        self.published().condition.passes_calls_on() || self.stuck_for().is_some()
    }

    /// See [`Condition::passes_renewals_on`]. A member whose thread is stuck does so too.
    pub(crate) fn passes_renewals_on(&self) -> bool {
        let published = self.published();
        let has_leader = published.leader.is_some();
        published.condition.passes_renewals_on(has_leader) || self.stuck_for().is_some()
    }

    fn request(
        &self,
        call: Option<&Arc<Call>>,
        request: ClientRequest,
    ) -> Result<impl Future<Output = MemberResponse> + use<>, RequestError> {
        self.enqueue(call, request).map(PendingCall::response)
    }

    fn enqueue(
        &self,
        call: Option<&Arc<Call>>,
        request: ClientRequest,
    ) -> Result<PendingCall, RequestError> {
        let is_passed_on = || match request {
            ClientRequest::Lease(_) => self.passes_renewals_on(),
            _ => self.passes_calls_on(),
        };
        if call.is_some_and(|it| it.may_be_passed_on()) && is_passed_on() {
            return Err(UNAVAILABLE);
        }
        let pending = PendingCall::new(call.cloned());
        let call = MemberCall::Request(pending.token(), request);
        match self.queue.try_send(call) {
            Ok(()) => Ok(pending),
            Err(error) => {
                pending.cancel();
                Err(match error {
                    QueueError::Full => RequestError::TooManyRequests,
                    QueueError::Closed => RequestError::Stopped,
                })
            }
        }
    }
}

fn seconds(count: &AtomicU64) -> Option<Duration> {
    Some(Duration::from_secs(count.load(Relaxed))).filter(|it| !it.is_zero())
}

/// Whether a proposal with this result counts as applied in the metrics.
fn is_applied(result: &MemberResponse) -> bool {
    use RequestError::{Auth, Corrupt, Kv, Lease};
    matches!(result, Ok(_) | Err(Kv(_) | Lease(_) | Auth(_) | Corrupt))
}
