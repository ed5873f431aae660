//! Drives one HTTP/2 connection. Calls on the direct path run inside the connection's task, so a batch of responses
//! wakes it only once. Every other request gets a task of its own.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use anyhow::{Result, bail};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong, Reason};
use http::{Method, Request};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};

use super::connections::ConnectionOptions;
use super::early_resets::ConnectionVerdict;
use super::http2_response::send_served;
use super::http2_response::{send_direct, send_response, unless_reset};
use super::router::{Route, Router};
use crate::rpc::response_body::Chunk;
use crate::transport::frames::FRAME_BYTES_MAX;
use crate::transport::incoming::{Http2Body, Incoming};
use crate::transport::write_buffer::BufferedSocket;

/// The flow-control window of a stream, in bytes. The largest request fits, so it never waits for an update.
const WINDOW_BYTES: u32 = 2 << 20;

/// A stream produces no more messages while so many bytes of it wait to be written.
const STREAM_BUFFER_BYTES: usize = 128 << 10;

/// The calls that h2 may hold which were cancelled before it could hand them out. A connection reads fewer calls in one
/// turn, so it is [`super::early_resets`] that deals with a flood.
const CANCELLED_CALLS_MAX: usize = 1024;

/// The largest metadata of a request, in bytes, which leaves room for long tokens and traces.
const METADATA_BYTES_MAX: u32 = 1 << 20;

/// Serves requests until the connection ends. After a graceful shutdown, open requests may end first.
pub(super) async fn serve(
    socket: BufferedSocket,
    router: &Arc<Router>,
    options: &ConnectionOptions,
) -> Result<()> {
    let handshake = Builder::new()
        .max_concurrent_streams(options.streams_max)
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES * 4)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        .max_send_buffer_size(STREAM_BUFFER_BYTES)
        .max_header_list_size(METADATA_BYTES_MAX)
        .handshake(socket.clone());
    let mut connection = handshake.await?;
    let pings = connection.ping_pong().expect("it is taken once");
    let mut direct_calls = FuturesUnordered::new();
    let mut stop = pin!(router.load.shutdown.closing().fuse());
    let (resets, mut verdict) = (&router.resets, ConnectionVerdict::Serve);
    let requests = poll_fn(|cx| {
        if stop.as_mut().poll(cx).is_ready() {
            connection.graceful_shutdown();
        }
        loop {
            if resets.verdict() > verdict {
                verdict = resets.verdict();
                tracing::debug!(?verdict, "a client resets its streams in a flood");
                match verdict {
                    ConnectionVerdict::Close => {
                        connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM)
                    }
                    _ => connection.graceful_shutdown(),
                }
            }
            while let Poll::Ready(accepted) = connection.poll_accept(cx)? {
                let Some((request, mut sender)) = accepted else {
                    return Poll::Ready(Ok(()));
                };
                let route = router.route(&request);
                let mut request = request.map(Http2Body::new);
                match router.take_direct(&route, &mut request) {
                    Ok(Some(mut direct)) => direct_calls.push(async move {
                        let (arrived, may_write) = (direct.call.arrived(), direct.may_write());
                        let serving = pin!(router.serve_direct(&mut direct));
                        let served = unless_reset(&mut sender, serving, may_write).await;
                        match served.and_then(|it| send_served(sender, it)) {
                            Ok(()) => resets.responded(),
                            Err(_) => resets.reset(Some(arrived)),
                        }
                    }),
                    Ok(None) => spawn(Arc::clone(router), route, request, sender),
                    Err(status) => {
                        if send_direct(&mut sender, Err(status)).is_err() {
                            resets.reset(None);
                        }
                    }
                }
            }
            // The next round writes the responses.
            if run_ready(&mut direct_calls, cx) == 0 {
                return Poll::Pending;
            }
        }
    });
    tokio::select! {
        biased;
        ended = requests => ended,
        () = keepalive_timed_out(pings, &socket, options) => bail!("the client does not answer a ping"),
    }
}

/// Runs the calls that can go on, and returns how many have ended.
fn run_ready(calls: &mut FuturesUnordered<impl Future>, cx: &mut Context<'_>) -> usize {
    let mut ended = 0;
    // Otherwise they could use up the runtime's budget for this task, which the socket needs.
    while let Poll::Ready(Some(_)) = unconstrained(calls.next()).poll_unpin(cx) {
        ended += 1;
    }
    ended
}

fn spawn(
    router: Arc<Router>,
    route: Route,
    request: Request<Http2Body>,
    mut sender: SendResponse<Chunk>,
) {
    tokio::spawn(async move {
        let (is_head, arrived) = (request.method() == Method::HEAD, route.arrived());
        let response = tokio::select! {
            // The reset comes first. The handler would fail to read its request, and count that as an error.
            biased;
            _ = poll_fn(|cx| sender.poll_reset(cx)) => {
                router.resets.reset(arrived);
                return Ok(());
            }
            response = router.respond(route, request.map(Incoming::Http2)) => response,
        };
        router.resets.responded();
        send_response(&mut sender, response, is_head).await
    });
}

/// Pings a client that has been silent, and returns if it does not answer.
async fn keepalive_timed_out(
    mut pings: PingPong,
    socket: &BufferedSocket,
    options: &ConnectionOptions,
) {
    let Some(interval) = options.keepalive_interval else {
        return pending().await;
    };
    loop {
        if let Some(left) = interval.checked_sub(socket.last_read().elapsed()) {
            sleep(left).await;
        } else if !matches!(
            timeout(options.keepalive_timeout, pings.ping(Ping::opaque())).await,
            Ok(Ok(_))
        ) {
            return;
        }
    }
}
