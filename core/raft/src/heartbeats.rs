//! Pipelined heartbeats to one peer, whose replies count however late they are.
//!
//! openraft 0.10.2 sends a heartbeat only when the one before it has ended. A lost message, or a reply that waits for the
//! peer's disk, would then keep all others back until the peer starts an election. So each heartbeat ends here within one
//! interval, and succeeds if the peer has answered any heartbeat since the last one ended.
//!
//! This overstates how fresh the contact is, so openraft's leader lease proves nothing. No read or lease relies on it; see
//! `member/requests/read_index/quorum_check.rs`. A heartbeat also never advances the replication progress.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft::rt::AsyncRuntime;

use super::append_stream::Appended;
use super::network::{Reply, Request, mismatched, unreachable_peer};
use super::outbox::SharedOutbox;
use super::rpc::Call;
use super::runtime::Stepped;
use super::types::{AppendResponse, LogId, TypeConfig};

/// The heartbeats of one leader to one peer.
pub(super) struct Heartbeats {
    interval: Duration,
    timeout: Duration,
    /// The calls without a reply, each with the entry that it expects the peer to have.
    pending: Vec<(Call, Option<LogId>)>,
    /// The peer's count of stall notices when the last heartbeat ended. A new notice counts as a reply.
    stall_notices: Option<u64>,
}

impl Heartbeats {
    /// `timeout` is the time after which a heartbeat counts as lost.
    pub(super) fn new(interval: Duration, timeout: Duration) -> Self {
        Self {
            interval,
            timeout,
            pending: Vec::new(),
            stall_notices: None,
        }
    }

    /// Sends a heartbeat, and waits for at most one interval. Fails if the peer has answered none since the last call.
    pub(super) async fn send(
        &mut self,
        outbox: &SharedOutbox,
        to: u64,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Appended {
        let (prev, mut result) = (request.prev_log_id, None);
        self.pending.push((
            Call::start(outbox, to, Request::Append(request), self.timeout),
            prev,
        ));
        let replies = poll_fn(|cx| {
            self.pending.retain_mut(|(call, expected)| {
                let Poll::Ready(reply) = Pin::new(call).poll(cx) else {
                    return true;
                };
                match reply {
                    Ok(Reply::Append(it @ AppendResponse::HigherVote(_))) => result = Some(it),
                    Ok(Reply::Append(it)) if result.is_none() && *expected == prev => {
                        result = Some(it)
                    }
                    // A conflict at another entry says nothing about this one.
                    Ok(Reply::Append(_)) if result.is_none() => {
                        result = Some(AppendResponse::Success)
                    }
                    _ => {}
                }
                false
            });
            if self.pending.is_empty() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        let _ = Stepped::timeout(self.interval, replies).await;
        let notices = outbox.borrow().link(to).stall_notices;
        let is_stalled = self
            .stall_notices
            .replace(notices)
            .is_some_and(|it| it < notices);
        match result.or(is_stalled.then_some(AppendResponse::Success)) {
            Some(response) => Ok(response.into_result(prev, prev).ok_or_else(mismatched)?),
            None => Err(unreachable_peer("no heartbeat was answered".into()).into()),
        }
    }
}
