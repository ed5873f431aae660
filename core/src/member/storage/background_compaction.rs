//! Background compaction: compacted revisions are removed in slices, between other work.

use std::time::Duration;

use crate::api::error::RequestError;
use crate::api::response::{ClientResponse, CommandResponse};
use crate::member::Output;
use crate::member::context::Context;
use crate::mvcc::CompactionProgress;

/// The pause between two slices. It is a few times as long as a slice takes, so that compaction never fills a core.
const PAUSE: Duration = Duration::from_micros(500);

/// Tracks the removal of compacted revisions, and the clients that wait for it to finish.
pub(crate) struct BackgroundCompaction {
    /// When the next slice is due. None if nothing is left to remove.
    next_slice: Option<Duration>,
    /// Responses to physical compactions, by token.
    waiting: Vec<(u64, CommandResponse)>,
}

impl BackgroundCompaction {
    /// Resumes an unfinished removal after a restart. The replayed log may contain a compaction that the first view
    /// already reflects, which `handle_applied` would not notice.
    pub(crate) fn new(cx: &Context) -> Self {
        let is_done = cx
            .state_machine
            .borrow()
            .state
            .kv()
            .is_compaction_finished();
        Self {
            next_slice: (!is_done).then_some(cx.now),
            waiting: Vec::new(),
        }
    }

    /// Starts the removal if the compact revision has advanced since the last published view.
    pub(crate) fn handle_applied(&mut self, cx: &Context) {
        let compacted = cx.state_machine.borrow().state.kv().compact_revision();
        if compacted != cx.published.view.compact_revision() {
            self.next_slice = Some(cx.now);
        }
    }

    /// Holds back the response to a physical compaction until all compacted revisions are removed.
    pub(crate) fn respond_when_done(&mut self, token: u64, response: CommandResponse) {
        self.waiting.push((token, response));
    }

    /// Removes the next slice if it is due.
    pub(crate) fn poll(&mut self, cx: &mut Context) {
        if self.next_slice.is_none_or(|at| at > cx.now) {
            return;
        }
        self.next_slice = Some(cx.now + PAUSE);
        let is_done = {
            let mut state_machine = cx.state_machine.borrow_mut();
            let changes = cx.config.limits.compaction_changes;
            !state_machine.is_deleting
                && matches!(
                    state_machine.state.remove_compacted(changes),
                    CompactionProgress::Done
                )
        };
        if is_done {
            self.next_slice = None;
            let revision = cx.published.view.compact_revision();
            cx.output(Output::Compacted { revision });
            for (token, response) in self.waiting.drain(..) {
                cx.respond(token, Ok(ClientResponse::Applied(response)));
            }
        }
    }

    /// Answers all waiting clients with an error.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        for (token, _) in self.waiting.drain(..) {
            cx.respond(token, Err(error.clone()));
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.next_slice.is_some()
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.next_slice
    }
}
