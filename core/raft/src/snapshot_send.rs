//! Sends a snapshot to a peer in chunks. Several chunks are in flight at a time, and each is acknowledged.
//!
//! The last chunk, too, is acknowledged on arrival, not when the snapshot is installed. The sender then asks for the
//! result of the installation by resending the last chunk, which is small, and the peer replies once it has a result.
//! Any chunk is resent if it or its reply may have been lost.
//!
//! A peer may restart to load the snapshot, and has then forgotten the transfer. An empty append shows whether it has the state.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use openraft::AsyncRuntime;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::raft::SnapshotResponse;
use openraft::rt::Instant as _;
use serde::{Deserialize, Serialize};

use super::flow_control::Window;
use super::network::{Reply, Request, mismatched, unreachable_peer};
use super::outbox::SharedOutbox;
use super::rpc::{Call, CallError};
use super::runtime::{Instant, Stepped};
use super::state_machine::describe;
use super::transfers::Transfer;
use super::types::{Append, AppendResponse, LogId, Snapshot, TypeConfig, Vote};
use super::values;
use metastore_store::storage::checkpoint::Encoder;

/// The maximum number of unacknowledged chunks on a local network, and on a distant link.
pub const CHUNKS_MAX: usize = 4;
pub(crate) const DISTANT_CHUNKS_MAX: usize = 16;

/// The timeout of a chunk, given the timeout `small` of a small request. It is longer because a chunk holds half a
/// megabyte, which the peer has to decode.
pub fn chunk_timeout(small: Duration) -> Duration {
    small * 5
}

/// After this many timeouts of a chunk, the transfer fails.
const CHUNK_TRIES: u32 = 3;

/// The pause before a lost chunk is sent again.
const LOSS_PAUSE: Duration = Duration::from_millis(100);

/// A chunk of a snapshot.
#[derive(Clone, Serialize, Deserialize)]
pub struct Chunk {
    /// The leader that sends it.
    #[serde(with = "super::layout")]
    pub(super) vote: Vote,
    /// Identifies the transfer. Within one incarnation of the sender, later transfers have greater numbers.
    pub transfer: u64,
    /// The position of the chunk in the transfer, starting at 0.
    pub number: u64,
    /// Whether it is the last chunk.
    pub(super) last: bool,
    /// One frame of the snapshot.
    #[serde(with = "metastore_store::storage::codec::shared_bytes")]
    pub(super) frame: Arc<[u8]>,
}

impl Chunk {
    /// A chunk of this transfer.
    pub(crate) fn new(
        vote: Vote,
        transfer: u64,
        number: u64,
        last: bool,
        frame: Arc<[u8]>,
    ) -> Self {
        Self {
            vote,
            transfer,
            number,
            last,
            frame,
        }
    }

    /// The leader that sends it.
    pub fn vote(&self) -> Vote {
        self.vote
    }

    /// The size of its frame in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.frame.len()
    }

    /// Whether it is the last chunk.
    pub fn is_last(&self) -> bool {
        self.last
    }
}

/// Sends snapshots to one peer.
pub(super) struct SnapshotSender {
    pub(super) target: u64,
    pub(super) outbox: SharedOutbox,
    /// The timeout of a small request.
    pub(super) timeout: Duration,
    /// The timeout of the installation, which starts when the peer has all chunks.
    pub(super) install_timeout: Duration,
    /// The maximum size of a chunk, in bytes.
    pub(super) chunk_bytes: usize,
}

/// How far a transfer has come.
#[derive(Default)]
struct Sent {
    report: Option<Transfer>,
    last: Option<Chunk>,
}

/// Sends a snapshot and waits until it is installed. After a failure nothing more of it is sent.
pub(super) async fn send(
    sender: &SnapshotSender,
    vote: Vote,
    snapshot: Snapshot,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let reader = sender.outbox.borrow_mut().next_number();
    let (transfer, cancel) = (pin!(sender.transfer(reader, vote, snapshot)), pin!(cancel));
    let result = select(transfer, cancel).await;
    sender.outbox.borrow_mut().readers.remove(&reader);
    match result {
        Either::Left((Ok(Reply::Snapshot(response)), _)) => Ok(response),
        Either::Left((Ok(_), _)) => Err(mismatched().into()),
        Either::Left((Err(reason), _)) => Err(unreachable_peer(reason).into()),
        Either::Right((closed, _)) => Err(closed.into()),
    }
}

impl SnapshotSender {
    /// Sends all chunks, then asks for the result. Returns the first reply that is not an acknowledgement.
    async fn transfer(&self, reader: u64, vote: Vote, snapshot: Snapshot) -> Result<Reply, String> {
        let (position, released_bytes) = (
            snapshot.meta.last_log_id,
            snapshot.snapshot.view.kv.released_bytes(),
        );
        let ended = self.outbox.borrow_mut().add_reader(reader, released_bytes);
        let mut sent = Sent::default();
        // The snapshot is dropped here, so that it does not stay in memory while the peer installs it.
        let mut reply = match select(pin!(self.send_chunks(vote, snapshot, &mut sent)), ended).await
        {
            Either::Left((reply, _)) => reply,
            Either::Right(_) => Err("the snapshot keeps too much compacted data in memory".into()),
        };
        let Some((report, last)) = sent.report.zip(sent.last) else {
            return reply;
        };
        if let Ok(Reply::Acknowledged) = reply {
            reply = self.await_installation(&last).await;
        }
        // A restart may also have cost the acknowledgements of the last chunks.
        if reply.is_err() && self.has_state(vote, position).await {
            reply = Ok(Reply::Snapshot(SnapshotResponse::new(vote)));
        }
        report.end(matches!(reply, Ok(Reply::Snapshot(_))));
        reply
    }

    /// Waits until the member allows the snapshot, and sends it. Returns the reply to the last chunk, or the first one that is
    /// not an acknowledgement.
    async fn send_chunks(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        sent: &mut Sent,
    ) -> Result<Reply, String> {
        let link = self.outbox.borrow().link(self.target);
        let notice = link.notice_at(Instant::now().to_epoch());
        if notice.is_some_and(|it| !it.takes_entries && !it.wants_snapshot) {
            return Err("that member has dropped out".into());
        }
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index());
        let allowed = self
            .outbox
            .borrow_mut()
            .request_snapshot(self.target, index);
        allowed
            .await
            .map_err(|_| "no other voter confirms the state")?;
        let transfer = self.outbox.borrow_mut().next_number();
        let peak_bytes = snapshot.snapshot.view.peak_bytes;
        let (view, description) = describe(&snapshot.meta, *snapshot.snapshot.view);
        let about = description.encode_for_peer(peak_bytes);
        let files = Arc::clone(view.files());
        let mut frames = Encoder::with_frames(view, &about, self.chunk_bytes);
        sent.report = Some(self.outbox.borrow().transfers.begin(self.target, true));
        let mut pending = VecDeque::new();
        let (mut number, mut window) = (0, Window::new(CHUNKS_MAX, DISTANT_CHUNKS_MAX));
        loop {
            while pending.len() < window.size() && !frames.is_finished() {
                if !values::load(&self.outbox, &files, frames.read_ahead()).await {
                    return Err("a value of the snapshot is damaged".into());
                }
                let frame = frames.next().expect("the encoder has not finished");
                let last = frames.is_finished();
                let chunk = Chunk::new(vote, transfer, number, last, frame.into());
                number += 1;
                sent.last = last.then(|| chunk.clone());
                let call = self.start(&chunk, chunk_timeout(self.timeout));
                pending.push_back((chunk, call));
            }
            let Some((chunk, call)) = pending.pop_front() else {
                return Err("a snapshot without chunks".into());
            };
            let began = Instant::now() - call.elapsed();
            match self.await_acknowledgement(&chunk, call).await? {
                Reply::Acknowledged if !chunk.last => {
                    let round_trip = self.outbox.borrow().link(self.target).round_trip.min();
                    window.acknowledge(1, pending.len() + 1, Instant::now() - began, round_trip);
                }
                other => return Ok(other),
            }
        }
    }

    fn start(&self, chunk: &Chunk, time: Duration) -> Call {
        let request = Request::Chunk(chunk.clone());
        Call::start(&self.outbox, self.target, request, time)
    }

    /// Waits for the reply to a chunk, and sends the chunk again if it may be lost.
    async fn await_acknowledgement(&self, chunk: &Chunk, call: Call) -> Result<Reply, String> {
        let time = chunk_timeout(self.timeout);
        self.send_until_reply(
            || Request::Chunk(chunk.clone()),
            call,
            time,
            time * CHUNK_TRIES,
        )
        .await
    }

    /// Asks for the result of the installation after the peer has received everything.
    async fn await_installation(&self, last: &Chunk) -> Result<Reply, String> {
        match self.ask_installer(|| Request::Chunk(last.clone())).await? {
            // The peer has restarted, and has only the last chunk.
            Reply::Acknowledged => Err("the peer has lost the snapshot".into()),
            other => Ok(other),
        }
    }

    /// Whether the peer has everything up to `position`.
    async fn has_state(&self, vote: Vote, position: Option<LogId>) -> bool {
        let probe = || {
            Request::Append(Append {
                vote,
                prev_log_id: position,
                entries: Vec::new(),
                leader_commit: None,
            })
        };
        matches!(
            self.ask_installer(probe).await,
            Ok(Reply::Append(AppendResponse::Success))
        )
    }

    /// Repeats a request for as long as the peer may take to install a snapshot.
    async fn ask_installer(&self, request: impl Fn() -> Request) -> Result<Reply, String> {
        let call = Call::start(&self.outbox, self.target, request(), self.timeout);
        self.send_until_reply(request, call, self.timeout, self.install_timeout)
            .await
    }

    /// Sends a request again after each `time` without a reply, until `limit` has passed.
    async fn send_until_reply(
        &self,
        request: impl Fn() -> Request,
        mut call: Call,
        time: Duration,
        limit: Duration,
    ) -> Result<Reply, String> {
        let end = Instant::now() + limit;
        loop {
            match call.await {
                Ok(reply) => return Ok(reply),
                Err(CallError::Lost(_)) if Instant::now() < end => {
                    Stepped::sleep(LOSS_PAUSE).await;
                    call = Call::start(&self.outbox, self.target, request(), time);
                }
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}
