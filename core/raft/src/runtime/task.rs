//! Tasks, their slots in the executor, and join handles.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use pin_project_lite::pin_project;
use slab::Slab;

use super::parked::Parked;
use super::wake::TaskWaker;

/// Waits for the output of a task. Dropping it does not stop the task.
pub struct JoinHandle<T> {
    outcome: Rc<Outcome<T>>,
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.outcome.result.take() {
            Some(result) => Poll::Ready(result),
            None => {
                assert!(
                    !self.outcome.taken(),
                    "a join handle is not awaited again after it gave its result"
                );
                self.outcome.awaiting.park(cx);
                Poll::Pending
            }
        }
    }
}

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinHandle").finish_non_exhaustive()
    }
}

/// Why a task has no output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinError {
    /// The task panicked. The panic has also propagated to the owner of the executor.
    Panicked,
    /// Its executor was dropped before it completed.
    Cancelled,
}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Panicked => "the task panicked",
            Self::Cancelled => "the task was dropped with its executor",
        })
    }
}

impl std::error::Error for JoinError {}

/// All tasks of an executor by index.
pub(super) type Tasks = Slab<Slot>;

pub(super) enum Slot {
    Waiting(Task),
    Polling,
    /// Finished, but its index is still in the ready queue, so it must not be reused yet.
    Finished,
}

pub(super) struct Task {
    pub(super) future: Pin<Box<dyn Future<Output = ()>>>,
    pub(super) waker: Waker,
    pub(super) flag: Arc<TaskWaker>,
}

/// A task that was taken out of its slot to be polled. If this value is dropped before the task is put back, for
/// example by a panic, it drops the task and frees the slot.
pub(super) struct Polling<'a> {
    tasks: &'a RefCell<Tasks>,
    index: u32,
    task: Option<Task>,
}

impl<'a> Polling<'a> {
    /// Takes the task at `index` out of its slot. If the task has finished, frees the slot.
    pub(super) fn start(tasks: &'a RefCell<Tasks>, index: u32) -> Option<Self> {
        let mut slots = tasks.borrow_mut();
        match std::mem::replace(&mut slots[index as usize], Slot::Polling) {
            Slot::Waiting(task) => {
                task.flag.unqueue();
                Some(Self {
                    tasks,
                    index,
                    task: Some(task),
                })
            }
            Slot::Finished => {
                slots.remove(index as usize);
                None
            }
            Slot::Polling => unreachable!("a task is never polled from within its own poll"),
        }
    }

    pub(super) fn poll(&mut self) -> Poll<()> {
        let task = self
            .task
            .as_mut()
            .expect("the task is here until it waits again");
        task.future
            .as_mut()
            .poll(&mut Context::from_waker(&task.waker))
    }

    /// Puts the task back into its slot.
    pub(super) fn wait_again(mut self) {
        let task = self
            .task
            .take()
            .expect("the task is here until it waits again");
        self.tasks.borrow_mut()[self.index as usize] = Slot::Waiting(task);
    }
}

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        let Some(Task {
            future,
            waker,
            flag,
        }) = self.task.take()
        else {
            return;
        };
        // Drop the future first, without borrowing the slots: destructors may spawn tasks, and may wake even this one.
        drop(future);
        drop(waker);
        let in_queue = flag.retire();
        let mut slots = self.tasks.borrow_mut();
        if in_queue {
            slots[self.index as usize] = Slot::Finished;
        } else {
            slots.remove(self.index as usize);
        }
    }
}

/// Splits a future into a task without output and the join handle for the output.
pub(super) fn joinable<F: Future>(future: F) -> (Body<F>, JoinHandle<F::Output>) {
    let outcome = Rc::new(Outcome {
        result: Cell::new(None),
        stage: Cell::new(Stage::Waiting),
        awaiting: Parked::default(),
    });
    let body = Body {
        future,
        report: Report {
            outcome: Rc::clone(&outcome),
        },
    };
    (body, JoinHandle { outcome })
}

pin_project! {
    /// A future that sends its output to a join handle, or the reason why there is none.
    pub(super) struct Body<F: Future> {
        #[pin]
        future: F,
        report: Report<F::Output>,
    }
}

impl<F: Future> Future for Body<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let body = self.project();
        let outcome = &body.report.outcome;
        outcome.stage.set(Stage::Polling);
        // If this panics, the stage stays and shows that the task panicked.
        let polled = body.future.poll(cx);
        outcome.stage.set(Stage::Waiting);
        polled.map(|output| outcome.complete(Ok(output)))
    }
}

/// The task's side of the shared result. If it is dropped without an output, it reports the reason.
struct Report<T> {
    outcome: Rc<Outcome<T>>,
}

impl<T> Drop for Report<T> {
    fn drop(&mut self) {
        match self.outcome.stage.get() {
            Stage::Waiting => self.outcome.complete(Err(JoinError::Cancelled)),
            Stage::Polling => self.outcome.complete(Err(JoinError::Panicked)),
            Stage::Completed => {}
        }
    }
}

struct Outcome<T> {
    result: Cell<Option<Result<T, JoinError>>>,
    stage: Cell<Stage>,
    awaiting: Parked,
}

impl<T> Outcome<T> {
    fn complete(&self, result: Result<T, JoinError>) {
        self.result.set(Some(result));
        self.stage.set(Stage::Completed);
        self.awaiting.wake();
    }

    /// Whether the result was already taken. Only called when there is none.
    fn taken(&self) -> bool {
        self.stage.get() == Stage::Completed
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    Polling,
    Completed,
}
