//! The receipts with which a receiver acknowledges the frames of a stream, and asks for tunnels.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::HeaderMap;
use hyper::body::Frame;
use metastore_core::peers::frame;
use metastore_proto::peer::Receipt;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

use super::PeerTransport;
use super::local_task::LocalTask;
use super::tunnel::WantedTunnels;

/// The longest time that an acknowledgement waits for further frames. The sender may ask for less.
const ACK_DELAY_MAX: Duration = Duration::from_millis(100);

/// This many bytes are acknowledged at once. They are an eighth of what a sender may have in flight.
const ACK_BYTES: usize = 1 << 20;

/// How much of a stream was received, for the acknowledgements.
#[derive(Default)]
pub(super) struct Progress {
    frames: u64,
    /// When the first bytes since the last acknowledgement arrived, and how many there are.
    unacknowledged: Option<(Instant, usize)>,
    /// Whether the next acknowledgement must not wait for further frames.
    is_urgent: bool,
    ended: Option<Status>,
    waker: Option<Waker>,
}

pub(super) type SharedProgress = Rc<RefCell<Progress>>;

impl Progress {
    /// Records that `bytes` have arrived, which have completed `frames`.
    pub(super) fn add(&mut self, frames: u64, bytes: usize) {
        self.frames += frames;
        self.unacknowledged
            .get_or_insert_with(|| (Instant::now(), 0))
            .1 += bytes;
        self.wake();
    }

    pub(super) fn end(&mut self, status: Status) {
        self.ended = Some(status);
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Acknowledges received frames to their sender.
pub(super) struct AckStream {
    /// The id that the sender gave.
    pub(super) from: u64,
    received: SharedProgress,
    transport: Rc<RefCell<PeerTransport>>,
    delay: Option<Pin<Box<Sleep>>>,
    acknowledged_at: Option<Instant>,
    delay_max: Duration,
    _receiving: LocalTask,
    _asking: Option<LocalTask>,
}

impl AckStream {
    /// Runs `receiving`, which fills `received`, until this is dropped. The sender allows delays of up to `delay_max`.
    pub(super) fn new(
        from: u64,
        delay_max: Duration,
        received: SharedProgress,
        transport: &Rc<RefCell<PeerTransport>>,
        receiving: impl Future<Output = ()> + 'static,
    ) -> Self {
        let wanted = transport
            .borrow()
            .peers
            .get(&from)
            .map(|it| it.wanted_tunnels().clone());
        Self {
            _receiving: LocalTask::spawn(receiving),
            _asking: wanted.map(|it| LocalTask::spawn(ask_for_tunnels(it, Rc::clone(&received)))),
            from,
            received,
            transport: Rc::clone(transport),
            delay: None,
            acknowledged_at: None,
            delay_max: delay_max.min(ACK_DELAY_MAX),
        }
    }

    pub(super) fn poll_ack(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        let mut progress = self.received.borrow_mut();
        if let Some(status) = progress.ended.take() {
            let mut trailers = HeaderMap::new();
            // A text that does not fit into a header is left out.
            let _ = status.add_header(&mut trailers);
            return Poll::Ready(Some(Frame::trailers(trailers)));
        }
        progress.waker = Some(cx.waker().clone());
        let Some((since, bytes)) = progress.unacknowledged else {
            return Poll::Pending;
        };
        let (now, delay) = (Instant::now(), self.delay_max);
        // An acknowledgement that leaves when a frame arrives needs no wake-up of its own. The timer is for the last frames.
        let is_early = !std::mem::take(&mut progress.is_urgent)
            && bytes < ACK_BYTES
            && self
                .acknowledged_at
                .is_some_and(|at| now - at < delay * 3 / 4);
        if is_early
            && self
                .delay
                .get_or_insert_with(|| Box::pin(sleep(delay)))
                .poll_unpin(cx)
                .is_pending()
        {
            return Poll::Pending;
        }
        (self.delay, self.acknowledged_at, progress.unacknowledged) = (None, Some(now), None);
        let wants_tunnel = self
            .transport
            .borrow()
            .peers
            .get(&self.from)
            .is_some_and(|it| it.wanted_tunnels().is_any_wanted());
        let messages = progress.frames;
        let delay_micros = u64::try_from((now - since).as_micros()).unwrap_or(u64::MAX);
        Poll::Ready(Some(Frame::data(frame::encode(&Receipt {
            messages,
            delay_micros,
            wants_tunnel,
        }))))
    }
}

/// The peer may send nothing until it has heard from this member, so a request for a tunnel must not wait for a frame.
async fn ask_for_tunnels(wanted: WantedTunnels, received: SharedProgress) {
    loop {
        wanted.asked().await;
        let mut progress = received.borrow_mut();
        progress.is_urgent = true;
        progress.add(0, 0);
    }
}
