//! Pipelined appends to one peer, with limits on the number and size of the appends in flight.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::AnyError;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

use super::flow_control::{DISTANT, Window};
use super::log_storage::entry_bytes;
use super::network::{Reply, Request, mismatched, unreachable_peer};
use super::outbox::SharedOutbox;
use super::retention::SharedLogRetention;
use super::rpc::Call;
use super::types::{AppendResponse, LogId, TypeConfig};
use metastore_store::sizes::Size;

/// The maximum number of pending requests on a local network, and on a distant link.
const REQUESTS_MAX: usize = 16;
const DISTANT_REQUESTS_MAX: usize = 1024;

/// A distant link may have this many times the bytes in flight.
const DISTANT_BYTES_FACTOR: usize = 4;

/// The timeout grows by its basic length for each of these pending bytes.
const BYTES_PER_TIMEOUT: usize = 512 << 10;

pub(super) type Appended = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Sends requests while the limits allow it, and returns the results in the order of the requests.
///
/// Nothing is sent after a result that ends the stream: an error, a conflict, or a partly accepted request.
pub(super) struct AppendStream<S> {
    target: u64,
    outbox: SharedOutbox,
    retention: SharedLogRetention,
    timeout: Duration,
    /// The requests to send. None after the end of the stream.
    input: Option<S>,
    pending: VecDeque<PendingAppend>,
    bytes: usize,
    /// No further request starts while this many bytes are pending. The last one may exceed it.
    byte_window: Window,
    request_window: Window,
    /// The last entry that the peer acknowledged on this stream.
    acknowledged: Option<LogId>,
}

struct PendingAppend {
    call: Call,
    prev: Option<LogId>,
    last: Option<LogId>,
    bytes: usize,
}

impl<S> AppendStream<S> {
    pub(super) fn new(
        target: u64,
        outbox: SharedOutbox,
        retention: SharedLogRetention,
        timeout: Duration,
        bytes_max: usize,
        input: S,
    ) -> Self {
        Self {
            target,
            outbox,
            retention,
            timeout,
            input: Some(input),
            pending: VecDeque::new(),
            bytes: 0,
            byte_window: Window::new(bytes_max, DISTANT_BYTES_FACTOR * bytes_max),
            request_window: Window::new(REQUESTS_MAX, DISTANT_REQUESTS_MAX),
            acknowledged: None,
        }
    }

    /// Whether another request may start.
    fn has_room(&mut self) -> bool {
        if self.pending.len() >= self.request_window.size() {
            // The window needs round trips to grow, and the first writes would wait for them. So a link may always carry
            // requests at the rate of one in each `DISTANT`.
            let round_trip = self.outbox.borrow().link(self.target).round_trip.min();
            let paced = usize::try_from(round_trip.as_millis() / DISTANT.as_millis());
            self.request_window.grow_to(paced.unwrap_or(usize::MAX));
        }
        !Size::PendingAppends.is_reached(self.pending.len(), self.request_window.size())
            && self.bytes < self.byte_window.size()
    }

    fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) {
        let (prev, last) = (request.prev_log_id, request.last_log_id());
        let bytes = request.entries.iter().map(entry_bytes).sum();
        self.bytes += bytes;
        let shares = u32::try_from(self.bytes / BYTES_PER_TIMEOUT).unwrap_or(u32::MAX);
        let time = self.timeout.saturating_mul(shares.saturating_add(1));
        // A request without entries is small, but the peer must not handle it before the pending ones.
        let request = match self.pending.is_empty() {
            true => Request::Append(request),
            false => Request::AppendInOrder(request),
        };
        self.pending.push_back(PendingAppend {
            call: Call::start(&self.outbox, self.target, request, time),
            prev,
            last,
            bytes,
        });
    }

    /// Converts a reply into a result, and tells whether the stream continues after it.
    fn handle_reply(
        &mut self,
        append: &PendingAppend,
        reply: Result<Reply, String>,
    ) -> (Appended, bool) {
        let response = match reply {
            Ok(Reply::Append(response)) => response,
            Ok(_) => return (Err(mismatched().into()), false),
            Err(reason) => return (Err(unreachable_peer(reason).into()), false),
        };
        let is_complete = match &response {
            AppendResponse::PartialSuccess(partial) => *partial == append.last,
            _ => true,
        };
        let Some(result) = response.into_result(append.prev, append.last) else {
            return (Err(mismatched().into()), false);
        };
        match result {
            // The peer has the entry that it says is missing. So this request overtook the previous one.
            Err(AppendError::Conflict { log_id, .. }) if self.acknowledged >= Some(log_id) => {
                let overtaken = AnyError::error("an append overtook the one before it");
                (Err(NetworkError::new(&overtaken).into()), false)
            }
            Err(error) => (Ok(Err(error)), false),
            Ok(matching) => {
                self.acknowledged = self.acknowledged.max(matching);
                (Ok(Ok(matching)), is_complete)
            }
        }
    }
}

impl<S> Stream for AppendStream<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = Appended;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Appended>> {
        let this = &mut *self;
        while this.has_room() {
            let Some(input) = &mut this.input else { break };
            match input.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => this.send(request),
                Poll::Ready(None) => this.input = None,
                Poll::Pending => break,
            }
        }
        let Some(first) = this.pending.front_mut() else {
            return match this.input {
                Some(_) => Poll::Pending,
                None => Poll::Ready(None),
            };
        };
        let needs_purged_entries = match first.last.filter(|it| first.prev != Some(*it)) {
            Some(last) => this.retention.borrow().is_released(last.index()),
            // openraft purges no entry while it tries to send it, and sends empty appends while it cannot read it.
            None => first.prev.map(|it| it.index()) < this.retention.borrow().unreadable,
        };
        let reply = match Pin::new(&mut first.call).poll(cx) {
            Poll::Ready(reply) => reply.map_err(|error| error.to_string()),
            Poll::Pending if needs_purged_entries => {
                Err("the peer is too far behind the log in memory".into())
            }
            Poll::Pending => return Poll::Pending,
        };
        let Some(append) = this.pending.pop_front() else {
            return Poll::Ready(None);
        };
        let (latency, round_trip) = (
            append.call.elapsed(),
            this.outbox.borrow().link(this.target).round_trip.min(),
        );
        this.byte_window
            .acknowledge(append.bytes, this.bytes, latency, round_trip);
        this.request_window
            .acknowledge(1, this.pending.len() + 1, latency, round_trip);
        this.bytes -= append.bytes;
        let (appended, continues) = this.handle_reply(&append, reply);
        if !continues {
            this.input = None;
            this.pending.clear();
            this.bytes = 0;
        }
        Poll::Ready(Some(appended))
    }
}

#[cfg(test)]
mod tests;
