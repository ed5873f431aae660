//! A watch stream whose responses are read when the test asks for them.

use futures_util::{FutureExt, stream};
use metastore_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tonic::{Status, Streaming};

use crate::connection::Connection;

/// A watch stream, from its client's side.
pub struct WatchStream {
    /// `None` once the sending side is closed.
    requests: Option<mpsc::UnboundedSender<WatchRequest>>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    /// Opens a stream and sends its first request. That request must be one that gets a response, because a server may
    /// delay its headers until the first response.
    ///
    /// # Errors
    /// Returns the status if the server rejects the stream.
    pub async fn open(to: &mut Connection, first: WatchRequest) -> Result<Self, Status> {
        let (requests, mut outgoing) = mpsc::unbounded_channel();
        requests.send(first).expect("the channel is open");
        let outgoing = stream::poll_fn(move |context| outgoing.poll_recv(context));
        let responses = to.watch.watch(outgoing).await?.into_inner();
        Ok(Self {
            requests: Some(requests),
            responses,
        })
    }

    /// Sends a request. Returns `false` if the stream is closed.
    pub fn send(&mut self, request: WatchRequest) -> bool {
        let requests = self.requests.as_ref();
        requests.is_some_and(|requests| requests.send(request).is_ok())
    }

    /// Whether the sending side is closed.
    pub fn is_half_closed(&self) -> bool {
        self.requests.is_none()
    }

    /// Closes the sending side. Responses still arrive.
    pub fn half_close(&mut self) {
        self.requests = None;
    }

    /// Waits for the next response. Returns `None` if `deadline` passes first.
    ///
    /// # Errors
    /// Returns the status with which the stream was closed, even if that status is OK.
    pub async fn next(&mut self, deadline: Instant) -> Result<Option<WatchResponse>, Status> {
        match timeout_at(deadline, self.responses.message()).await {
            Ok(Ok(Some(response))) => Ok(Some(response)),
            Ok(Ok(None)) => Err(Status::ok("the server has ended the stream")),
            Ok(Err(status)) => Err(status),
            Err(_) => Ok(None),
        }
    }

    /// Returns the next response if it has already arrived.
    pub async fn next_at_once(&mut self) -> Option<Result<WatchResponse, Status>> {
        // Lets the connection read from its socket.
        tokio::task::yield_now().await;
        match self.responses.message().now_or_never()? {
            Ok(Some(response)) => Some(Ok(response)),
            Ok(None) => Some(Err(Status::ok("the server has ended the stream"))),
            Err(status) => Some(Err(status)),
        }
    }
}

/// The request that creates a watcher.
pub fn create(request: WatchCreateRequest) -> WatchRequest {
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(request)),
    }
}
