//! The outgoing messages for one of the two connections to a member, both queued and unacknowledged.
//!
//! A message stays here until the receiver has acknowledged it. When a connection is replaced, its unacknowledged
//! messages are resent on the new one. A message may therefore arrive twice, and members must tolerate duplicates.
//!
//! Messages are encoded only when the connection is ready to send, and all waiting messages then share a frame, up to a
//! size limit. This makes messages cheaper under load, and avoids encoding messages that cannot be sent.

use std::collections::VecDeque;
use std::ops::Sub;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::frame::FrameBuilder;
use crate::raft::PeerMessage;
use crate::raft::flow_control::RoundTrip;

/// The outgoing messages of one connection. `T` is the type of timestamps.
pub struct SendQueue<T> {
    limits: QueueLimits,
    waiting: VecDeque<QueuedMessage<T>>,
    waiting_bytes: usize,
    /// Frames that were sent on the present connection and are not acknowledged.
    in_flight: VecDeque<SentFrame<T>>,
    in_flight_bytes: usize,
    /// The number of frames sent on the present connection.
    frames: u64,
    /// When the receiver last acknowledged any bytes.
    acknowledged_at: T,
    /// When a frame was last sent.
    sent_at: T,
    /// Whether to send an empty frame, only for its acknowledgement.
    ping: bool,
    /// The number of the connection that takes frames.
    connection: u64,
    /// Wakes that connection.
    waker: Option<Waker>,
    too_long: usize,
    round_trip: RoundTrip,
    /// When progress was last reported to the member.
    reported_at: T,
}

struct QueuedMessage<T> {
    message: PeerMessage,
    bytes: usize,
    since: T,
}

struct SentFrame<T> {
    at: T,
    messages: Vec<QueuedMessage<T>>,
}

/// The limits of a queue.
#[derive(Debug, Clone, Copy)]
pub struct QueueLimits {
    /// The maximum number of waiting messages. [`SendQueue::push`] rejects further ones.
    pub waiting_messages: usize,
    /// The maximum total size of the waiting messages, in bytes.
    pub waiting_bytes: usize,
    /// The number of unacknowledged bytes at which no further frame is sent.
    pub in_flight_bytes: usize,
    /// The size in bytes at which no further message is added to a frame.
    pub frame_bytes: usize,
}

impl Default for QueueLimits {
    fn default() -> Self {
        Self {
            waiting_messages: 8192,
            waiting_bytes: 32 << 20,
            in_flight_bytes: 8 << 20,
            frame_bytes: 256 << 10,
        }
    }
}

/// The health of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Keep using the connection.
    Good,
    /// Keep the connection, but try to open a replacement in parallel.
    Suspect,
    /// Treat the connection as lost.
    Dead,
}

impl<T: Copy + Ord + Sub<Output = Duration>> SendQueue<T> {
    /// An empty queue without a connection.
    pub fn new(limits: QueueLimits, now: T) -> Self {
        Self {
            limits,
            too_long: 0,
            round_trip: RoundTrip::default(),
            reported_at: now,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            frames: 0,
            acknowledged_at: now,
            sent_at: now,
            ping: false,
            connection: 0,
            waker: None,
        }
    }

    /// Queues a message, or returns it if too many wait.
    pub fn push(&mut self, now: T, message: PeerMessage) -> Option<PeerMessage> {
        let bytes = message.encoded_size();
        let full = self.waiting.len() >= self.limits.waiting_messages
            || self.waiting_bytes + bytes > self.limits.waiting_bytes;
        // An empty queue takes any message: a single one may be larger than the limit.
        if full && !self.waiting.is_empty() {
            return Some(message);
        }
        self.waiting_bytes += bytes;
        self.waiting.push_back(QueuedMessage {
            message,
            bytes,
            since: now,
        });
        self.wake();
        None
    }

    /// Switches to a new connection and returns its number. The unacknowledged messages of the previous connection are
    /// sent first.
    pub fn connect(&mut self, now: T) -> u64 {
        self.connection += 1;
        self.frames = 0;
        self.acknowledged_at = now;
        self.sent_at = now;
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

    /// Records that the connection was lost. Nothing is sent until the next [`SendQueue::connect`].
    pub fn disconnect(&mut self, now: T) {
        self.connect(now);
    }

    /// Records that the receiver has received the first `frames` frames of the current connection. It repeats the number
    /// while the bytes of a large frame arrive.
    pub fn acknowledge(&mut self, now: T, frames: u64) {
        let open = self.frames.saturating_sub(frames);
        while self.in_flight.len() as u64 > open {
            let Some(sent) = self.in_flight.pop_front() else {
                break;
            };
            self.in_flight_bytes -= bytes(&sent.messages);
        }
        self.acknowledged_at = now;
        self.wake();
    }

    /// Asks for an acknowledgement, with an empty frame if no message is waiting.
    pub fn ping(&mut self) {
        self.ping = true;
        self.wake();
    }

    /// The estimate that [`SendQueue::check_health`] follows. The caller adds its measurements.
    pub fn round_trip(&mut self) -> &mut RoundTrip {
        &mut self.round_trip
    }

    /// Whether the member must be told that its messages are delayed but not lost. Call it on the bulk connection, before
    /// each [`SendQueue::acknowledge`]. It is true at most four times in an election timeout, and never on a fast link.
    pub fn is_progress_due(&mut self, now: T, election_timeout: Duration) -> bool {
        let oldest = self.in_flight.iter().flat_map(|it| &it.messages).next();
        let is_due =
            oldest.is_some_and(|it| now - it.since.max(self.reported_at) >= election_timeout / 4);
        if is_due {
            self.reported_at = now;
        }
        is_due
    }

    /// When the oldest unacknowledged frame was sent, and the total size of all unacknowledged frames in bytes.
    pub fn in_flight(&self) -> (Option<T>, usize) {
        (self.in_flight.front().map(|it| it.at), self.in_flight_bytes)
    }

    /// Rates the connection by how long an acknowledgement has been outstanding. On an idle connection, this schedules
    /// an occasional empty frame as a probe. `is_suspect` means that the other connection to the same member was lost
    /// since the last acknowledgement.
    pub fn check_health(
        &mut self,
        now: T,
        election_timeout: Duration,
        is_bulk: bool,
        is_suspect: bool,
    ) -> Health {
        let Some(first) = self.in_flight.front() else {
            if is_suspect || now - self.sent_at >= ping_interval(election_timeout, is_bulk) {
                self.ping();
            }
            return Health::Good;
        };
        // On a slow network a frame full of entries takes a while, which is no reason to reconnect.
        let (suspect_after, dead_after) = match is_bulk && !is_suspect {
            true => (election_timeout, election_timeout * 2),
            false => (election_timeout / 4, election_timeout),
        };
        let round_trip = self.round_trip.high().min(election_timeout);
        match now - first.at.max(self.acknowledged_at) {
            silence if silence >= dead_after + 4 * round_trip => Health::Dead,
            silence if silence >= suspect_after + 2 * round_trip => Health::Suspect,
            _ => Health::Good,
        }
    }

    /// For how long a connection that [`SendQueue::check_health`] has just found good needs no further check, even if frames
    /// are sent meanwhile.
    pub fn next_check(
        &self,
        now: T,
        election_timeout: Duration,
        is_bulk: bool,
        is_suspect: bool,
    ) -> Duration {
        let suspect_after = election_timeout / if is_bulk && !is_suspect { 1 } else { 4 };
        match self.in_flight.front() {
            Some(first) => suspect_after.saturating_sub(now - first.at.max(self.acknowledged_at)),
            None if self.ping => suspect_after,
            None => suspect_after
                .min(ping_interval(election_timeout, is_bulk).saturating_sub(now - self.sent_at)),
        }
    }

    /// How many messages were too long to be sent since the last call. They count as lost.
    pub fn take_too_long(&mut self) -> usize {
        std::mem::take(&mut self.too_long)
    }

    /// Checks that the byte counters match the queued messages.
    ///
    /// # Panics
    /// If they do not.
    pub fn validate(&self) {
        assert_eq!(
            self.waiting_bytes,
            self.waiting.iter().map(|it| it.bytes).sum::<usize>()
        );
        assert_eq!(
            self.in_flight_bytes,
            self.in_flight
                .iter()
                .map(|it| bytes(&it.messages))
                .sum::<usize>()
        );
    }

    /// Removes and returns the waiting messages that were queued before this time.
    pub fn take_expired(&mut self, before: T) -> Vec<PeerMessage> {
        let mut expired = Vec::new();
        while let Some(queued) = self.waiting.pop_front_if(|it| it.since < before) {
            self.waiting_bytes -= queued.bytes;
            expired.push(queued.message);
        }
        expired
    }

    /// The next frame for this connection; `None` when another connection has replaced it.
    pub fn poll_frame(
        &mut self,
        now: T,
        connection: u64,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Bytes>> {
        if connection != self.connection {
            return Poll::Ready(None);
        }
        let nothing = self.waiting.is_empty() && !self.ping;
        if nothing || self.in_flight_bytes >= self.limits.in_flight_bytes {
            self.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(self.next_frame(now)))
    }

    fn next_frame(&mut self, now: T) -> Bytes {
        let mut messages = Vec::new();
        let mut total = 0;
        while total < self.limits.frame_bytes
            && let Some(queued) = self.waiting.pop_front()
        {
            total += queued.bytes;
            messages.push(queued);
        }
        let mut frame = FrameBuilder::with_capacity(total);
        for queued in &messages {
            self.too_long += usize::from(!frame.add(&queued.message));
        }
        self.waiting_bytes -= total;
        self.in_flight_bytes += total;
        self.frames += 1;
        self.ping = false;
        self.sent_at = now;
        self.in_flight.push_back(SentFrame { at: now, messages });
        frame.finish()
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// A fault of the network shows on the urgent connection, whose loss makes the bulk one suspect.
fn ping_interval(election_timeout: Duration, is_bulk: bool) -> Duration {
    if is_bulk {
        election_timeout * 4
    } else {
        election_timeout / 4
    }
}

fn bytes<T>(messages: &[QueuedMessage<T>]) -> usize {
    messages.iter().map(|message| message.bytes).sum()
}
