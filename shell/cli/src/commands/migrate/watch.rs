//! All revisions of the source in order, across broken connections.

use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use futures_util::{StreamExt, stream};
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use metastore_proto::mvccpb::KeyValue;
use prost::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::BEGIN_AGAIN;
use crate::commands::client::{Client, RETRY_PAUSE, RETRY_TIMEOUT};

/// The memory of the revisions that the target does not have yet. Later ones wait in the history of the source.
const QUEUE_BYTES: u32 = 256 << 20;
/// The memory of a change beside its key and value.
const CHANGE_BYTES: usize = 200;

/// One revision of the source.
pub(super) struct Revision {
    pub(super) number: i64,
    /// In order, and at least one. A delete has version 0.
    pub(super) changes: Vec<KeyValue>,
    _memory: OwnedSemaphorePermit,
}

/// Ends only after an error.
pub(super) type Revisions = UnboundedReceiver<Result<Revision>>;

struct Watch {
    sender: UnboundedSender<Result<Revision>>,
    memory: Arc<Semaphore>,
    /// The last revision that was queued.
    last: i64,
    failing_since: Option<Instant>,
}

/// The revisions after `last`.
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
            if self
                .failing_since
                .get_or_insert_with(Instant::now)
                .elapsed()
                > RETRY_TIMEOUT
            {
                bail!("cannot watch the source: {reason}");
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns why the stream ended, if another one may go on.
    async fn read_stream(&mut self, source: &Client) -> Result<String> {
        let all = WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision: self.last + 1,
            ..WatchCreateRequest::default()
        };
        let requests = stream::iter([WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(all)),
        }])
        .chain(stream::pending());
        let mut responses = match source
            .stream("Watch/Watch", requests, Some("hasleader"))
            .await
        {
            Ok(responses) => responses,
            Err(error) => return Ok(error.to_string()),
        };
        loop {
            let response: WatchResponse = match responses.next().await {
                Ok(Some(response)) => response,
                Ok(None) => return Ok("the stream has ended".into()),
                Err(error) => return Ok(error.to_string()),
            };
            ensure!(
                response.compact_revision == 0,
                "the source has compacted revision {}; {BEGIN_AGAIN}",
                self.last + 1
            );
            if response.canceled {
                return Ok(response.cancel_reason);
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
            "the watch of the source has left out revision {}; {BEGIN_AGAIN}",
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
