//! Streams whose clients may be silent for long. When the server stops, or sends their connection away, such a stream
//! ends with an error by which clients know to use another member, and not with its connection.

use std::future::Future;
use std::task::Poll;

use futures_util::future::select;
use futures_util::{Stream, stream};
use tonic::Status;

use super::{status, watch_streams};
use crate::overload::Call;

/// The same items, until the server stops or the stream has to move.
pub(super) fn until_stopped<T>(
    items: impl Stream<Item = Result<T, Status>> + Send,
) -> impl Stream<Item = Result<T, Status>> + Send {
    let moving = Box::pin(Call::current().connection.shutdown.moving());
    let mut stopped = Box::pin(select(Box::pin(watch_streams::stopped()), moving));
    let mut items = Box::pin(items);
    stream::poll_fn(move |cx| {
        let item = items.as_mut().poll_next(cx);
        if item.is_pending() && stopped.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Some(Err(status::server_stopped())));
        }
        item
    })
}
