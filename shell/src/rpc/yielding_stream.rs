//! A stream that yields to other tasks, so that a long response does not keep its connection thread for itself.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::Stream;

/// Yields once after each [`BYTES_BEFORE_YIELD`].
pub(crate) struct YieldingStream<S: Stream> {
    stream: S,
    item_bytes: fn(&S::Item) -> usize,
    /// Bytes since the last yield.
    bytes: usize,
}

/// Encoding so many bytes takes a fraction of a millisecond.
const BYTES_BEFORE_YIELD: usize = 128 << 10;

impl<S: Stream> YieldingStream<S> {
    /// `item_bytes` returns the size of an item.
    pub(crate) fn new(stream: S, item_bytes: fn(&S::Item) -> usize) -> Self {
        Self {
            stream,
            item_bytes,
            bytes: 0,
        }
    }
}

impl<S: Stream + Unpin> Stream for YieldingStream<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        if self.bytes >= BYTES_BEFORE_YIELD {
            self.bytes = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let next = Pin::new(&mut self.stream).poll_next(cx);
        match &next {
            Poll::Ready(Some(item)) => self.bytes += (self.item_bytes)(item),
            _ => self.bytes = 0,
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::stream;

    use super::*;

    #[test]
    fn it_yields_after_so_many_bytes_and_loses_nothing() {
        let items = stream::iter(vec![BYTES_BEFORE_YIELD / 2; 5]);
        let mut yielding = YieldingStream::new(items, |bytes| *bytes);
        let mut cx = Context::from_waker(Waker::noop());
        let mut seen = Vec::new();
        loop {
            match Pin::new(&mut yielding).poll_next(&mut cx) {
                Poll::Ready(Some(_)) => seen.push('i'),
                Poll::Pending => seen.push('.'),
                Poll::Ready(None) => break,
            }
        }
        assert_eq!(seen.iter().collect::<String>(), "ii.ii.i");
    }
}
