//! Times out the calls that have no natural end.
//!
//! Most calls end within the request timeout, which counts from the arrival of their headers: every wait for the request
//! body, a permit or the member uses [`Call::deadline`]. The two kinds of calls here may wait for much longer. One that
//! waits for other clients, such as Lock, ends at the deadline of its own client. An endless stream that requires a
//! leader ends when the leader is lost.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Bytes, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::context::Context;
use crate::overload::Call;
use crate::rpc::methods::Method;
use crate::rpc::{metadata, status};

/// The client's deadline, if the server has to enforce it. A client that vanished must not wait for a lock forever.
pub(crate) fn deadline(method: &Method, call: &Call) -> Option<Instant> {
    call.client_deadline()
        .filter(|_| method.waits.for_other_clients)
}

/// Whether a call has to be run by [`end_without_leader`].
pub(crate) fn ends_without_leader(method: &Method, headers: &HeaderMap) -> bool {
    method.waits.forever && metadata::requires_leader(headers)
}

/// Ends the call when this member has known no leader for three election timeouts, before its response or in the middle
/// of it.
pub(crate) async fn end_without_leader(
    call: impl Future<Output = Response<Body>>,
    context: &Arc<Context>,
) -> Response<Body> {
    let mut monitor = LeaderMonitor::new(context);
    let response = tokio::select! {
        response = call => response,
        () = poll_fn(|cx| monitor.poll_leader_lost(cx)) => return status::no_leader().into_http(),
    };
    response.map(|body| {
        Body::new(MonitoredBody {
            body,
            monitor,
            ended: false,
        })
    })
}

/// How many election timeouts a stream outlives its leader.
const ELECTION_TIMEOUTS: u32 = 3;

/// A body that ends when the leader is lost.
struct MonitoredBody {
    body: Body,
    monitor: LeaderMonitor,
    ended: bool,
}

/// Checks twice per election timeout whether there is a leader.
struct LeaderMonitor {
    context: Arc<Context>,
    next_check: Pin<Box<Sleep>>,
    leaderless_since: Option<Instant>,
}

impl LeaderMonitor {
    fn new(context: &Arc<Context>) -> Self {
        Self {
            context: Arc::clone(context),
            next_check: Box::pin(sleep(Duration::ZERO)),
            leaderless_since: None,
        }
    }

    /// Ready when there was no leader for too long.
    fn poll_leader_lost(&mut self, cx: &mut TaskContext<'_>) -> Poll<()> {
        let timeout = self.context.limits.election_timeout;
        while self.next_check.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            let since = match self.context.published().leader {
                Some(_) => None,
                None => Some(*self.leaderless_since.get_or_insert(now)),
            };
            self.leaderless_since = since;
            if since.is_some_and(|since| now - since >= timeout * ELECTION_TIMEOUTS) {
                return Poll::Ready(());
            }
            self.next_check.as_mut().reset(now + timeout / 2);
        }
        Poll::Pending
    }
}

impl HttpBody for MonitoredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.ended {
            return Poll::Ready(None);
        }
        if this.monitor.poll_leader_lost(cx).is_ready() {
            this.ended = true;
            let mut trailers = HeaderMap::new();
            // The text is plain ASCII, which fits into a header.
            let _ = status::no_leader().add_header(&mut trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        pin!(&mut this.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
