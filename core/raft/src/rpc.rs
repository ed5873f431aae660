//! A pending request to a peer, and its timeout.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::rt::Instant as _;
use openraft::type_config::alias::OneshotReceiverOf;

use super::Raft;
use super::log_storage::LogStorage;
use super::metrics;
use super::network::{Reply, Request};
use super::outbox::SharedOutbox;
use super::runtime::Executor;
use super::runtime::{Instant, Sleep, Stepped};
use super::types::TypeConfig;

/// A future for the reply to a request, or for the reason why there is none. Dropping it cancels the call.
pub(super) struct Call {
    number: u64,
    to: u64,
    is_bulk: bool,
    began: Instant,
    outbox: SharedOutbox,
    reply: OneshotReceiverOf<TypeConfig, Result<Reply, String>>,
    timeout: Duration,
    sleep: Sleep,
}

/// Why a request has no reply.
pub(super) enum CallError {
    /// The request or its reply may have been lost. The request can be resent.
    Lost(String),
    /// The peer could not serve the request, or this member is stopping.
    Failed(String),
}

impl Call {
    /// Sends a request. The timeout does not count the usual round trip, or the time in which a slow link is still carrying
    /// bulk messages. This must run in a task of the executor.
    pub(super) fn start(
        outbox: &SharedOutbox,
        to: u64,
        request: Request,
        timeout: Duration,
    ) -> Self {
        let (number, reply) = outbox.borrow_mut().call(to, request);
        Self {
            number,
            to,
            is_bulk: outbox.borrow().round_trip_of(number).is_none(),
            began: Instant::now(),
            outbox: Rc::clone(outbox),
            reply,
            timeout,
            sleep: Stepped::sleep(timeout),
        }
    }

    /// The time since the request was sent.
    pub(super) fn elapsed(&self) -> Duration {
        Instant::now() - self.began
    }

    fn deadline(&self) -> Instant {
        let link = self.outbox.borrow().link(self.to);
        let progressed = self
            .is_bulk
            .then(|| Instant::since_epoch(link.progressed_at));
        progressed.map_or(self.began, |it| it.max(self.began))
            + self.timeout
            + link.round_trip.high().min(2 * self.timeout)
    }
}

impl Future for Call {
    type Output = Result<Reply, CallError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(reply) = Pin::new(&mut self.reply).poll(cx) {
            return Poll::Ready(match reply {
                Ok(Ok(Reply::Failed(reason))) => Err(CallError::Failed(reason)),
                Ok(Ok(reply)) => Ok(reply),
                Ok(Err(reason)) => Err(CallError::Lost(reason)),
                Err(_) => Err(CallError::Failed("the member is stopping".into())),
            });
        }
        loop {
            std::task::ready!(Pin::new(&mut self.sleep).poll(cx));
            if self.deadline() <= Instant::now() {
                return Poll::Ready(Err(CallError::Lost(format!(
                    "no reply within {:?}",
                    self.elapsed()
                ))));
            }
            self.sleep = Stepped::sleep_until(self.deadline());
        }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Lost(reason) | Self::Failed(reason)) = self;
        f.write_str(reason)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.outbox.borrow_mut().forget_call(self.number);
    }
}

/// The maximum number of notices to a removed member.
const REMOVAL_NOTICES_MAX: usize = 10;

/// Notifies a member of its removal until it replies, or until all notices are sent.
pub async fn notify_removed(outbox: SharedOutbox, to: u64, timeout: Duration) {
    for _ in 0..REMOVAL_NOTICES_MAX {
        let call = Call::start(&outbox, to, Request::RemovalNotice, timeout);
        if call.await.is_ok() {
            return;
        }
        Stepped::sleep(timeout).await;
    }
}

/// Passes a request of the peer `from` to openraft, and puts the reply to its `call` into the outbox.
pub fn serve(
    executor: &Executor,
    (raft, log, outbox): (Raft, LogStorage, SharedOutbox),
    (from, call): (u64, u64),
    request: Request,
) {
    drop(executor.spawn(async move {
        let reply = reply_to(&raft, &log, request).await;
        outbox.borrow_mut().reply(from, call, reply);
    }));
}

async fn reply_to(raft: &Raft, log: &LogStorage, request: Request) -> Reply {
    let served = match request {
        Request::Append(rpc) | Request::AppendInOrder(rpc) => {
            let result = raft.0.append_entries(rpc).await;
            if let Ok(Ok(Some(last))) = result {
                assert!(
                    !log.is_unsynced(last),
                    "an append is acknowledged only after its fsync"
                );
            }
            result
                .map(|it| Reply::Append(it.into()))
                .map_err(|e| e.to_string())
        }
        Request::Vote(rpc) => raft
            .0
            .vote(rpc.for_voter(metrics::vote(raft)))
            .await
            .map(Reply::Vote)
            .map_err(|e| e.to_string()),
        Request::PreVote(rpc) => raft
            .0
            .pre_vote(rpc.for_voter(metrics::vote(raft)))
            .await
            .map(Reply::Vote)
            .map_err(|e| e.to_string()),
        Request::Transfer(rpc) => raft
            .0
            .handle_transfer_leader(rpc)
            .await
            .map(Reply::Transfer)
            .map_err(|e| e.to_string()),
        Request::Chunk(_)
        | Request::RemovalNotice
        | Request::Compare(_)
        | Request::ListMembers
        | Request::Values(_)
        | Request::Snapshot(_) => Err("openraft does not handle this request".into()),
    };
    served.unwrap_or_else(Reply::Failed)
}
