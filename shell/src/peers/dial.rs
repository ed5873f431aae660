//! Performs the handshake on a connection to another member, and opens the stream of its messages.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Request};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use metastore_core::peers::send_queue::{QueueLimits, SendQueue};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::dialer::PeerStream;
use super::handshake::{Handshake, read_process};
use super::local_task::{LocalExecutor, LocalTask};
use crate::config::Url;

/// A send queue, shared by the owner of the peer, the task that maintains the connection, and the connection itself.
pub(super) type SharedSendQueue = Rc<RefCell<SendQueue<Instant>>>;

/// An empty queue.
pub(super) fn send_queue() -> SharedSendQueue {
    Rc::new(RefCell::new(SendQueue::new(
        QueueLimits::default(),
        Instant::now(),
    )))
}

/// The path of the method that receives messages.
pub(super) const DELIVER: &str = "/metastore.peer.v1.Peer/Deliver";

/// The flow-control window of a connection, in bytes.
pub(super) const WINDOW_BYTES: u32 = 8 << 20;

/// The bytes that may wait for the socket.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// A connection whose receiver has accepted the handshake.
pub(super) struct AcceptedStream {
    /// The acknowledgements of the receiver.
    pub(super) acks: Incoming,
    /// Lets messages through once this connection is used.
    pub(super) gate: GateControl,
    /// Where the receiver was reached.
    pub(super) url: Url,
    /// The address to which the URL led. A unix socket and a tunnel have none.
    pub(super) address: Option<SocketAddr>,
    pub(super) is_tunnel: bool,
    /// The id of the receiver's process.
    pub(super) process: u64,
    /// How long it took to accept the handshake.
    pub(super) round_trip: Duration,
    _sender: SendRequest<OutgoingFrames>,
    _connection: LocalTask,
}

/// Opens the gate of a connection, and closes it permanently when dropped.
///
/// The gate is needed because hyper keeps a connection open until its request body has ended, even if nothing else
/// refers to it.
#[derive(Default)]
pub(super) struct GateControl(Rc<Gate>);

/// Holds back messages until the connection is used.
#[derive(Default)]
struct Gate {
    state: Cell<GateState>,
    waker: Cell<Option<Waker>>,
}

#[derive(Debug, Clone, Copy, Default)]
enum GateState {
    #[default]
    Waiting,
    /// The connection has this number.
    Open(u64),
    Closed,
}

/// Why a connection attempt failed.
#[derive(Debug)]
pub(super) enum DialError {
    /// The URL cannot be reached, or nothing is listening there.
    Unreachable(String),
    /// The receiver, whose process has this id, rejects the handshake.
    Rejected(Status, u64),
}

/// The frames of a send queue, as the body of a request.
pub(super) struct OutgoingFrames {
    queue: SharedSendQueue,
    gate: Rc<Gate>,
}

impl GateControl {
    pub(super) fn open(&self, connection: u64) {
        self.0.set(GateState::Open(connection));
    }
}

impl Drop for GateControl {
    fn drop(&mut self) {
        self.0.set(GateState::Closed);
    }
}

impl Gate {
    fn set(&self, state: GateState) {
        self.state.set(state);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Wakes the task when the state changes.
    fn register(&self, cx: &Context<'_>) {
        let known = self.waker.take();
        let waker = known.filter(|known| known.will_wake(cx.waker()));
        self.waker.set(waker.or_else(|| Some(cx.waker().clone())));
    }
}

impl Body for OutgoingFrames {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        self.gate.register(cx);
        match self.gate.state.get() {
            GateState::Waiting => Poll::Pending,
            GateState::Closed => Poll::Ready(None),
            GateState::Open(connection) => {
                let mut queue = self.queue.borrow_mut();
                let frame = queue.poll_frame(Instant::now(), connection, cx);
                if let messages @ 1.. = queue.take_too_long() {
                    tracing::error!(
                        messages,
                        "dropped messages to another member because they are too large"
                    );
                }
                frame.map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
            }
        }
    }
}

/// Sends the handshake on a connection to `url`, and waits until the receiver accepts it. The second element of
/// `connection` is dropped when the connection closes.
pub(super) async fn shake_hands<T: 'static>(
    connection: (PeerStream, T),
    url: &Url,
    handshake: &Handshake,
    queue: SharedSendQueue,
    timeout: Duration,
) -> Result<AcceptedStream, DialError> {
    let accepted = request_delivery(connection, url, handshake, queue);
    let accepted = tokio::time::timeout(timeout, accepted).await;
    accepted.unwrap_or_else(|_| {
        Err(DialError::Unreachable(format!(
            "{url}: the handshake was not accepted within {timeout:?}"
        )))
    })
}

async fn request_delivery<T: 'static>(
    (stream, kept): (PeerStream, T),
    url: &Url,
    handshake: &Handshake,
    queue: SharedSendQueue,
) -> Result<AcceptedStream, DialError> {
    let alert = stream.alert.clone();
    let unreachable = |error: String| DialError::Unreachable(format!("{url}: {}", alert.or(error)));
    let (mut sender, connection) = Builder::new(LocalExecutor)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .handshake::<_, OutgoingFrames>(TokioIo::new(stream))
        .await
        .map_err(|error| unreachable(error.to_string()))?;
    let connection = LocalTask::spawn(async move {
        // An error also ends the acknowledgements, whose reader reports it.
        let _ = connection.await;
        drop(kept);
    });
    // From here on, a caller that gives up while the response is on its way also closes the gate.
    let gate = GateControl::default();
    let body = OutgoingFrames {
        queue,
        gate: Rc::clone(&gate.0),
    };
    let mut request = Request::post(request_uri(url, DELIVER))
        .body(body)
        .map_err(|error| unreachable(error.to_string()))?;
    let headers = request.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    handshake.write(headers);
    let began = Instant::now();
    let response = sender
        .send_request(request)
        .await
        .map_err(|error| unreachable(error.to_string()))?;
    if !response.status().is_success() {
        return Err(unreachable(format!("HTTP status {}", response.status())));
    }
    let process = read_process(response.headers());
    match super::unary::read_status(response.headers()) {
        Some(status) if status.code() != Code::Ok => Err(DialError::Rejected(status, process)),
        _ => Ok(AcceptedStream {
            acks: response.into_body(),
            gate,
            url: url.clone(),
            address: None,
            is_tunnel: false,
            process,
            round_trip: began.elapsed(),
            _sender: sender,
            _connection: connection,
        }),
    }
}

/// The URI of a request for a method. A unix socket has no host to name.
pub(super) fn request_uri(url: &Url, method: &str) -> String {
    match url.is_unix() {
        true => format!("http://localhost{method}"),
        false => format!("{url}{method}"),
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio::task::spawn_local;
    use tokio::time::{sleep, timeout};

    use super::super::local_task::on_one_thread;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// What a receiver sees that accepts every handshake.
    #[derive(Debug, PartialEq, Eq)]
    enum Seen {
        Accepted,
        Ended,
    }

    async fn receiver() -> (Url, mpsc::UnboundedReceiver<Seen>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (sender, seen) = mpsc::unbounded_channel();
        spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let sender = sender.clone();
                let accept = service_fn(move |request| accept(request, sender.clone()));
                let server = http2::Builder::new(LocalExecutor);
                spawn_local(server.serve_connection(TokioIo::new(stream), accept));
            }
        });
        let url = format!("http://{address}").parse().expect("a URL");
        (url, seen)
    }

    async fn accept(
        request: Request<Incoming>,
        seen: mpsc::UnboundedSender<Seen>,
    ) -> io::Result<http::Response<OutgoingFrames>> {
        // The test may have ended.
        let _ = seen.send(Seen::Accepted);
        let mut frames = request.into_body();
        spawn_local(async move {
            let next = poll_fn(|cx| Pin::new(&mut frames).poll_frame(cx)).await;
            assert!(!matches!(next, Some(Ok(_))), "no message is sent");
            let _ = seen.send(Seen::Ended);
        });
        // The response has a body that never sends anything, behind a gate that stays closed.
        let queue = send_queue();
        let gate = Rc::default();
        Ok(http::Response::new(OutgoingFrames { queue, gate }))
    }

    async fn attempt(url: &Url) -> Result<AcceptedStream, DialError> {
        attempt_with(url, &send_queue()).await
    }

    async fn attempt_with(url: &Url, queue: &SharedSendQueue) -> Result<AcceptedStream, DialError> {
        let handshake = Handshake {
            cluster_id: 1,
            from: 2,
            to: 3,
            ..Handshake::default()
        };
        let dialer = super::super::Dialer::default();
        let stream = dialer.connect(url).await.expect("a listener");
        let stream = dialer.secure(stream, url).await.expect("no TLS");
        shake_hands((stream, ()), url, &handshake, Rc::clone(queue), TIMEOUT).await
    }

    async fn within_a_second(seen: &mut mpsc::UnboundedReceiver<Seen>) -> Option<Seen> {
        timeout(Duration::from_secs(1), seen.recv())
            .await
            .ok()
            .flatten()
    }

    #[test]
    fn an_accepted_connection_that_is_not_used_ends_at_the_receiver_too() {
        on_one_thread(async {
            let (url, mut seen) = receiver().await;
            let _used = attempt(&url).await.expect("accepted");
            let spare = attempt(&url).await.expect("accepted");
            for _ in 0..2 {
                assert_eq!(within_a_second(&mut seen).await, Some(Seen::Accepted));
            }
            drop(spare);
            assert_eq!(within_a_second(&mut seen).await, Some(Seen::Ended));
        });
    }

    #[test]
    fn a_used_connection_that_is_dropped_ends_at_the_receiver_too() {
        on_one_thread(async {
            let (url, mut seen) = receiver().await;
            let queue = send_queue();
            let used = attempt_with(&url, &queue).await.expect("accepted");
            assert_eq!(within_a_second(&mut seen).await, Some(Seen::Accepted));
            let number = queue.borrow_mut().connect(Instant::now());
            used.gate.open(number);
            sleep(Duration::from_millis(50)).await;
            drop(used);
            assert_eq!(within_a_second(&mut seen).await, Some(Seen::Ended));
        });
    }

    #[test]
    fn an_attempt_that_is_cancelled_after_its_acceptance_ends_at_the_receiver_too() {
        on_one_thread(async {
            let (url, mut seen) = receiver().await;
            {
                let mut attempt = pin!(attempt(&url));
                tokio::select! {
                    biased;
                    seen = seen.recv() => assert_eq!(seen, Some(Seen::Accepted)),
                    _ = attempt.as_mut() => panic!("the receiver accepts first"),
                }
                // The response arrives, and the attempt is not polled again.
                sleep(Duration::from_millis(200)).await;
            }
            assert_eq!(within_a_second(&mut seen).await, Some(Seen::Ended));
        });
    }
}
