//! The messages for one of the two connections to a member: those that wait, and those that are not acknowledged yet.
//!
//! A message stays here until the receiver has acknowledged it. When a connection is replaced, the messages that it may
//! have lost are sent again on the next one. So a message may arrive twice; members handle it once.
//!
//! Messages are encoded only when the connection can send. Then all that wait share a frame, up to a size. So a message
//! costs less under load, and nothing is encoded that cannot be sent.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use metastore_core::raft::PeerMessage;
use tokio::time::Instant;

use super::frame::FrameBuilder;

/// Shared by the owner of the peer, the task that keeps the connection, and the connection itself.
pub(super) type SharedSendQueue = Rc<RefCell<SendQueue>>;

/// The messages for one connection.
pub(super) struct SendQueue {
    waiting: VecDeque<QueuedMessage>,
    waiting_bytes: usize,
    /// Frames that were sent on the present connection and are not acknowledged.
    in_flight: VecDeque<SentFrame>,
    in_flight_bytes: usize,
    /// The number of frames sent on the present connection.
    frames: u64,
    /// When the receiver last acknowledged a frame.
    acknowledged_at: Instant,
    /// When a frame was last sent.
    sent_at: Instant,
    /// Whether to send an empty frame, only for its acknowledgement.
    ping: bool,
    /// The number of the connection that takes frames.
    connection: u64,
    /// Wakes that connection.
    waker: Option<Waker>,
}

struct QueuedMessage {
    message: PeerMessage,
    bytes: usize,
    since: Instant,
}

struct SentFrame {
    at: Instant,
    messages: Vec<QueuedMessage>,
}

/// Messages and bytes that may wait. With more, the next message is returned at once.
const WAITING_MESSAGES_MAX: usize = 8192;
const WAITING_BYTES_MAX: usize = 32 << 20;

/// Unacknowledged bytes after which no further frame is sent.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;

/// Bytes after which no further message is added to a frame.
const FRAME_BYTES: usize = 256 << 10;

impl SendQueue {
    pub(super) fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            frames: 0,
            acknowledged_at: Instant::now(),
            sent_at: Instant::now(),
            ping: false,
            connection: 0,
            waker: None,
        }
    }

    /// Queues a message, or returns it if too many wait.
    pub(super) fn push(&mut self, message: PeerMessage) -> Option<PeerMessage> {
        let bytes = message.encoded_size();
        let full = self.waiting.len() >= WAITING_MESSAGES_MAX
            || self.waiting_bytes + bytes > WAITING_BYTES_MAX;
        // An empty queue takes any message: a single one may be larger than the limit.
        if full && !self.waiting.is_empty() {
            return Some(message);
        }
        self.waiting_bytes += bytes;
        let since = Instant::now();
        self.waiting.push_back(QueuedMessage {
            message,
            bytes,
            since,
        });
        self.wake();
        None
    }

    /// Sends on a new connection from now on, and returns its number. It begins with the messages that the previous
    /// connection may have lost.
    pub(super) fn connect(&mut self) -> u64 {
        self.connection += 1;
        self.frames = 0;
        self.acknowledged_at = Instant::now();
        self.sent_at = Instant::now();
        self.in_flight_bytes = 0;
        for sent in std::mem::take(&mut self.in_flight).into_iter().rev() {
            for message in sent.messages.into_iter().rev() {
                self.waiting_bytes += message.bytes;
                self.waiting.push_front(message);
            }
        }
        self.wake();
        self.connection
    }

    /// The connection is lost. Nothing is sent until there is another.
    pub(super) fn disconnect(&mut self) {
        self.connect();
    }

    /// The receiver has so many frames of the present connection.
    pub(super) fn acknowledge(&mut self, frames: u64) {
        let open = self.frames.saturating_sub(frames);
        while self.in_flight.len() as u64 > open {
            let Some(sent) = self.in_flight.pop_front() else {
                break;
            };
            self.in_flight_bytes -= bytes(&sent.messages);
        }
        self.acknowledged_at = Instant::now();
        self.wake();
    }

    /// When the oldest unacknowledged frame was sent, and the bytes of all.
    pub(super) fn in_flight(&self) -> (Option<Instant>, usize) {
        (self.in_flight.front().map(|it| it.at), self.in_flight_bytes)
    }

    /// Since when the receiver has owed an acknowledgement without sending any.
    pub(super) fn unacknowledged_since(&self) -> Option<Instant> {
        let first = self.in_flight.front()?;
        Some(first.at.max(self.acknowledged_at))
    }

    /// When a frame was last sent.
    pub(super) fn sent_at(&self) -> Instant {
        self.sent_at
    }

    /// Sends a frame even if no message waits.
    pub(super) fn ping(&mut self) {
        self.ping = true;
        self.wake();
    }

    /// Removes and returns the waiting messages that were queued before this time.
    pub(super) fn take_expired(&mut self, before: Instant) -> Vec<PeerMessage> {
        let mut expired = Vec::new();
        while let Some(queued) = self.waiting.pop_front_if(|it| it.since < before) {
            self.waiting_bytes -= queued.bytes;
            expired.push(queued.message);
        }
        expired
    }

    /// The next frame for this connection; `None` when another connection has replaced it.
    pub(super) fn poll_frame(
        &mut self,
        connection: u64,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Bytes>> {
        if connection != self.connection {
            return Poll::Ready(None);
        }
        let nothing = self.waiting.is_empty() && !self.ping;
        if nothing || self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            self.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(self.next_frame()))
    }

    fn next_frame(&mut self) -> Bytes {
        let mut messages = Vec::new();
        let mut total = 0;
        while total < FRAME_BYTES
            && let Some(queued) = self.waiting.pop_front()
        {
            total += queued.bytes;
            messages.push(queued);
        }
        let mut frame = FrameBuilder::with_capacity(total);
        for queued in &messages {
            if !frame.add(&queued.message) {
                let message = format!("{:?}", queued.message);
                tracing::error!(
                    message,
                    "a message to another member is too long to be sent and counts as lost"
                );
            }
        }
        self.waiting_bytes -= total;
        self.in_flight_bytes += total;
        self.frames += 1;
        self.ping = false;
        self.sent_at = Instant::now();
        let at = self.sent_at;
        self.in_flight.push_back(SentFrame { at, messages });
        frame.finish()
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

fn bytes(messages: &[QueuedMessage]) -> usize {
    messages.iter().map(|message| message.bytes).sum()
}
