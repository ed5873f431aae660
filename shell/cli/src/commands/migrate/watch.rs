//! Delivers all revisions of the source in order, and resumes the watch when its connection breaks.

use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Error, Result, anyhow, ensure};
use metastore_client::{Client, RETRY_PAUSE, RETRY_TIMEOUT};
use metastore_proto::mvccpb::KeyValue;
use prost::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::BEGIN_AGAIN;

/// The memory budget for revisions that the target does not have yet. Later ones stay in the history of the source.
const QUEUE_BYTES: u32 = 256 << 20;
/// The memory that a change needs in addition to its key and value.
const CHANGE_BYTES: usize = 200;

/// One revision of the source.
pub(super) struct Revision {
    pub(super) number: i64,
    /// The changes in order. There is at least one, and a delete has version 0.
    pub(super) changes: Vec<KeyValue>,
    _memory: OwnedSemaphorePermit,
}

/// The channel closes only after it has delivered an error.
pub(super) type Revisions = UnboundedReceiver<Result<Revision>>;

struct Watch {
    sender: UnboundedSender<Result<Revision>>,
    memory: Arc<Semaphore>,
    /// The last revision that was queued.
    last: i64,
    failing_since: Option<Instant>,
}

/// Starts a task that watches the source for the revisions after `last`.
pub(super) fn spawn(source: Rc<Client>, last: i64) -> Revisions {
    let (sender, revisions) = unbounded_channel();
    let mut watch = Watch {
        sender,
        memory: Arc::new(Semaphore::new(QUEUE_BYTES as usize)),
        last,
        failing_since: None,
    };
    tokio::task::spawn_local(async move {
        let sender = watch.sender.clone();
        tokio::select! {
            Err(error) = watch.run(&source) => drop(sender.send(Err(error))),
            () = sender.closed() => {}
        }
    });
    revisions
}

impl Watch {
    async fn run(&mut self, source: &Client) -> Result<()> {
        loop {
            source.header().await?;
            let reason = self.read_stream(source).await?;
            let failing_since = self.failing_since.get_or_insert_with(Instant::now);
            if failing_since.elapsed() > RETRY_TIMEOUT {
                return Err(reason.context("cannot watch the source"));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads one stream to its end. Returns the reason as `Ok` if a new stream can resume, and as `Err` if not.
    async fn read_stream(&mut self, source: &Client) -> Result<Error> {
        let mut responses = match source.watch_all(self.last + 1, true).await {
            Ok(responses) => responses,
            Err(error) => return Ok(error.into()),
        };
        loop {
            let response = match responses.next().await {
                Ok(Some(response)) => response,
                Ok(None) => return Ok(anyhow!("the stream has ended")),
                Err(error) => return Ok(error.into()),
            };
            ensure!(
                response.compact_revision == 0,
                "the source has compacted revision {}; {BEGIN_AGAIN}",
                self.last + 1
            );
            if response.canceled {
                return Ok(anyhow!(response.cancel_reason));
            }
            self.failing_since = None;
            let changes: Vec<_> = response.events.into_iter().filter_map(|it| it.kv).collect();
            for revision in changes.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                self.queue(revision).await?;
            }
        }
    }

    async fn queue(&mut self, changes: &[KeyValue]) -> Result<()> {
        self.last += 1;
        ensure!(
            changes[0].mod_revision == self.last,
            "the watch of the source skipped revision {}; {BEGIN_AGAIN}",
            self.last
        );
        let bytes: usize = changes
            .iter()
            .map(|it| it.encoded_len() + CHANGE_BYTES)
            .sum();
        let memory = Arc::clone(&self.memory)
            .acquire_many_owned(bytes.try_into().unwrap_or(u32::MAX).min(QUEUE_BYTES))
            .await?;
        Ok(self.sender.send(Ok(Revision {
            number: self.last,
            changes: changes.to_vec(),
            _memory: memory,
        }))?)
    }
}
