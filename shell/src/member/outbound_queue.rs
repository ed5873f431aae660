//! Carries messages for other members from the driver to the task of the peer connections.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use metastore_core::api::join::Question;
use metastore_core::api::response::MemberInfo;
use metastore_core::member::DirectoryCheck;
use metastore_core::raft::PeerMessage;

use crate::sync::Mutex;

#[cfg(test)]
mod interleavings;

/// A message and the member it is for.
pub(crate) struct OutboundMessage {
    pub(crate) to: u64,
    pub(crate) message: PeerMessage,
}

/// The round, the peer URLs and the question of an [`Output::Ask`](metastore_core::member::Output::Ask).
pub(crate) type SurveyRound = (u64, BTreeSet<String>, Arc<Question>);

/// The queue to that task. Clones share the same queue.
///
/// It needs no bound, because that task empties it immediately and returns what it cannot send.
#[derive(Clone, Default)]
pub(crate) struct OutboundQueue(Arc<Mutex<OutboundBatch>>);

/// Everything that was queued since the last batch was taken.
#[derive(Default)]
pub(crate) struct OutboundBatch {
    pub(crate) messages: Vec<OutboundMessage>,
    /// The members, if they have changed.
    pub(crate) members: Option<Arc<[MemberInfo]>>,
    /// The directory ids that handshakes send and check, if they have changed.
    pub(crate) directories: Option<Arc<DirectoryCheck>>,
    /// The newest round of questions. It repeats any earlier one that was not taken.
    pub(crate) round: Option<SurveyRound>,
    closed: bool,
    waker: Option<Waker>,
}

impl OutboundQueue {
    /// Queues messages and wakes the task once.
    pub(crate) fn push(&self, messages: &mut Vec<OutboundMessage>) {
        if messages.is_empty() {
            return;
        }
        self.update(|batch| batch.messages.append(messages));
    }

    /// Tells the task who the members are and at which URLs they listen.
    pub(crate) fn set_members(&self, members: Arc<[MemberInfo]>) {
        self.update(|batch| batch.members = Some(members));
    }

    /// Tells the task the ids of the members' data directories.
    pub(crate) fn set_directories(&self, directories: Arc<DirectoryCheck>) {
        self.update(|batch| batch.directories = Some(directories));
    }

    /// Has the task dial some URLs, and pass their answers to the member.
    pub(crate) fn ask(&self, round: SurveyRound) {
        self.update(|batch| batch.round = Some(round));
    }

    /// Makes the task exit.
    pub(crate) fn close(&self) {
        self.update(|batch| batch.closed = true);
    }

    /// Waits for a batch; `None` once the queue is closed.
    pub(crate) async fn take(&self) -> Option<OutboundBatch> {
        poll_fn(|cx| {
            let mut batch = self.0.lock();
            if batch.closed {
                return Poll::Ready(None);
            }
            let has_news = batch.members.is_some() || batch.directories.is_some();
            if batch.messages.is_empty() && !has_news && batch.round.is_none() {
                batch.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(Some(std::mem::take(&mut *batch)))
        })
        .await
    }

    fn update(&self, change: impl FnOnce(&mut OutboundBatch)) {
        let mut batch = self.0.lock();
        change(&mut batch);
        let waker = batch.waker.take();
        drop(batch);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
