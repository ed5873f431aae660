//! Ends long-lived streams when the server stops or drains their connection. They end with an error that tells the
//! client to use another member, instead of being cut off with the connection.

use std::future::Future;
use std::task::Poll;

use futures_util::future::select;
use futures_util::{Stream, stream};
use tonic::Status;

use super::watch_streams;
use crate::overload::Call;
use crate::rpc::status;

/// Yields `items` until the server stops or the stream has to move to another member.
pub(super) fn until_stopped<T, S>(
    call: &Call,
    items: S,
) -> impl Stream<Item = Result<T, Status>> + Send + use<T, S>
where
    S: Stream<Item = Result<T, Status>> + Send,
{
    let moving = Box::pin(call.moving());
    let mut stopped = Box::pin(select(Box::pin(watch_streams::stopped()), moving));
    let status = match call.may_be_passed_on() {
        true => status::passed_on,
        false => status::server_stopped,
    };
    let mut items = Box::pin(items);
    stream::poll_fn(move |cx| {
        let item = items.as_mut().poll_next(cx);
        if item.is_pending() && stopped.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Some(Err(status())));
        }
        item
    })
}
