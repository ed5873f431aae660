//! A single task that hands commands to openraft. It reads them from a queue, so a proposal needs no task of its own.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use super::Raft;
use super::outbox::SharedOutbox;
use super::runtime::Executor;
use super::types::ProposalResponder;
use metastore_store::api::command::Command;

/// A FIFO queue of numbered commands for openraft. Each command may be appended only in the term given with it.
#[derive(Clone, Default)]
pub struct ProposalQueue(Rc<RefCell<QueuedCommands>>);

#[derive(Default)]
struct QueuedCommands {
    commands: VecDeque<(u64, u64, Command)>,
    waker: Option<Waker>,
}

impl ProposalQueue {
    /// Adds a command. It is proposed when the executor runs next.
    pub fn push(&self, term: u64, number: u64, command: Command) {
        let mut queued = self.0.borrow_mut();
        queued.commands.push_back((term, number, command));
        if let Some(waker) = queued.waker.take() {
            waker.wake();
        }
    }

    /// Starts the task that proposes the commands in the queue until openraft stops.
    pub fn run(&self, executor: &Executor, raft: Raft, outbox: SharedOutbox) {
        let queue = self.clone();
        drop(executor.spawn(async move {
            loop {
                let (term, number, command) = queue.next().await;
                let responder = ProposalResponder::new(Rc::clone(&outbox), number);
                let write = raft.0.write(command).responder(responder);
                if write.with_leader(term).await.is_err() {
                    // openraft has stopped for good. The waiting clients get an error at their deadline.
                    return;
                }
            }
        }));
    }

    async fn next(&self) -> (u64, u64, Command) {
        poll_fn(|cx| {
            let mut queued = self.0.borrow_mut();
            match queued.commands.pop_front() {
                Some(next) => Poll::Ready(next),
                None => {
                    queued.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }
}
