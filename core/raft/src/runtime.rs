//! A deterministic single-threaded executor that serves as openraft's runtime. Its owner runs it step by step.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use openraft::rt::{AsyncRuntime, OptionalSend};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

mod channel;
mod mutex;
mod oneshot;
mod parked;
mod semaphore;
mod task;
mod time;
mod wake;
mod watch;

pub use channel::{Channel, Receiver, Sender, Sending, WeakSender};
pub use mutex::{Guard, Lock, Mutex};
pub use oneshot::{Oneshot, OneshotReceiver, OneshotSender, SenderDropped};
pub use task::{JoinError, JoinHandle};
pub use time::{Elapsed, Instant, Sleep, Timeout};
pub use watch::{Watch, WatchReceiver, WatchSender};

use task::{Slot, Task, Tasks};
use time::Clock;
use wake::{QueueKey, TaskWaker};

/// An executor with tasks, timers, a virtual clock and a seeded random number generator.
///
/// Nothing runs on its own: there is no thread, no real clock and no ambient randomness. The owner calls
/// [`run_until_idle`](Self::run_until_idle) after each input, and again at the [`next_deadline`](Self::next_deadline).
/// The same seed and the same calls produce the same run.
///
/// # The current executor
///
/// openraft calls its runtime through static functions ([`Stepped`]), which find the executor only while it is
/// *entered*. Every step enters it. To call openraft outside a task, use [`enter`](Self::enter). A thread can have
/// several executors. A task that is woken from within another executor is still queued on the one that owns it.
///
/// # Order
///
/// - Ready tasks run first in, first out. A task is in the queue at most once.
/// - A step sets the clock, wakes the due sleepers, and then runs tasks until none is ready. Sleepers wake in deadline
///   order, with ties broken by the order in which they went to sleep. The clock does not advance during a step, so a
///   late sleeper sees the current time, not its deadline.
///
/// # Panics
///
/// A panic in a task is a bug, and propagates through the step to the owner. The task is dropped, its join handle
/// returns [`JoinError::Panicked`], and the executor stays consistent.
///
/// Dropping the executor drops its tasks in slot order. Wakers must stay on the executor's thread: a wake-up from
/// another thread panics, because it would otherwise be lost.
pub struct Executor {
    inner: Rc<Inner>,
}

impl Executor {
    /// An executor without tasks. Its clock shows `now`, the time since an epoch that the owner chooses.
    pub fn new(seed: u64, now: Duration) -> Self {
        let inner = Inner {
            queue: QueueKey::register(),
            tasks: RefCell::new(Tasks::new()),
            closed: Cell::new(false),
            clock: Rc::new(Clock::new(Instant::since_epoch(now))),
            rng: RefCell::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
        };
        Self {
            inner: Rc::new(inner),
        }
    }

    /// Makes this the current executor of the thread while `f` runs. Restores the previous one afterwards, also after a
    /// panic.
    pub fn enter<R>(&self, f: impl FnOnce() -> R) -> R {
        let _entered = Entered::new(&self.inner);
        f()
    }

    /// Queues a new task. It is first polled in the next step.
    ///
    /// Dropping the handle does not stop the task.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        self.inner.spawn(future)
    }

    /// Sets the clock to `now`, wakes due sleepers and runs tasks until none is ready. Returns the number of polls.
    ///
    /// # Panics
    ///
    /// If `now` is before the current time, if the tasks need more than [`POLLS_PER_STEP_MAX`] polls, or if a task
    /// panics.
    pub fn run_until_idle(&mut self, now: Duration) -> u64 {
        let _entered = Entered::new(&self.inner);
        self.inner.clock.advance(Instant::since_epoch(now));
        let mut polls = 0;
        while let Some(task) = self.inner.queue.pop() {
            // An earlier `block_on` may have left its own wake-up in the queue.
            if task != wake::ROOT {
                self.inner.poll_task(task);
                count_poll(&mut polls);
            }
        }
        polls
    }

    /// The current virtual time.
    pub fn now(&self) -> Instant {
        self.inner.clock.now()
    }

    /// The earliest deadline of a sleeper, if there is one.
    ///
    /// After a step it is always later than [`now`](Self::now).
    pub fn next_deadline(&self) -> Option<Instant> {
        self.inner.clock.next_deadline()
    }

    /// Whether no task is ready.
    pub fn is_idle(&self) -> bool {
        self.inner.queue.is_empty()
    }

    /// The number of unfinished tasks.
    pub fn task_count(&self) -> usize {
        self.inner.tasks.borrow().len()
    }

    /// The number of registered sleepers.
    pub fn timer_count(&self) -> usize {
        self.inner.clock.timer_count()
    }

    /// Runs `future` and all tasks until `future` completes. The clock jumps to the next deadline when nothing is
    /// ready.
    ///
    /// # Panics
    ///
    /// On deadlock, that is, if `future` is pending while no task is ready or sleeping. Also if the clock jumps more
    /// than [`JUMPS_PER_BLOCK_ON_MAX`] times, and in the same cases as [`run_until_idle`](Self::run_until_idle).
    pub fn block_on<F: Future>(&mut self, future: F) -> F::Output {
        let _entered = Entered::new(&self.inner);
        let mut future = pin!(future);
        let root = TaskWaker::queued(&self.inner.queue, wake::ROOT);
        let waker = root.waker();
        let mut jumps: u64 = 0;
        loop {
            let mut polls = 0;
            while let Some(task) = self.inner.queue.pop() {
                count_poll(&mut polls);
                if task != wake::ROOT {
                    self.inner.poll_task(task);
                    continue;
                }
                root.unqueue();
                if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker))
                {
                    root.retire();
                    return output;
                }
            }
            let Some(deadline) = self.next_deadline() else {
                panic!(
                    "deadlock: the future given to block_on waits, {} tasks wait, no task is ready or sleeps",
                    self.task_count()
                );
            };
            jumps += 1;
            assert!(
                jumps <= JUMPS_PER_BLOCK_ON_MAX,
                "the future given to block_on is not complete after {jumps} jumps of the clock, at {deadline:?}"
            );
            self.inner.clock.advance(deadline);
        }
    }
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Executor")
            .field("now", &self.now())
            .field("tasks", &self.task_count())
            .field("timers", &self.timer_count())
            .finish_non_exhaustive()
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // Destructors may spawn, sleep and send. They find this executor, which accepts no new tasks.
        let _entered = Entered::new(&self.inner);
        self.inner.closed.set(true);
        let tasks = self.inner.tasks.take();
        drop(tasks);
        self.inner.queue.unregister();
    }
}

/// openraft's [`AsyncRuntime`] on the current [`Executor`] of the thread.
///
/// The static functions panic if no executor is entered. A value of this type owns an executor with seed 0 and a clock
/// that starts at zero. openraft's own test suites run on that.
#[derive(Debug)]
pub struct Stepped {
    executor: Executor,
}

impl AsyncRuntime for Stepped {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = Xoshiro256PlusPlus;
    type Mpsc = Channel;
    type Watch = Watch;
    type Oneshot = Oneshot;
    type Mutex<T: OptionalSend + 'static> = Mutex<T>;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Spawn outside the borrow: an executor that is being dropped drops the future at once.
        let current = with_current(Rc::clone);
        current.spawn(future)
    }

    fn sleep(duration: Duration) -> Sleep {
        with_current(|current| Sleep::new(&current.clock, current.clock.now() + duration))
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        with_current(|current| Sleep::new(&current.clock, deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Timeout<F> {
        Timeout::new(future, Self::sleep(duration))
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Instant,
        future: F,
    ) -> Timeout<F> {
        Timeout::new(future, Self::sleep_until(deadline))
    }

    fn is_panic(join_error: &JoinError) -> bool {
        *join_error == JoinError::Panicked
    }

    /// A new generator, seeded with the next random number of the executor.
    fn thread_rng() -> Xoshiro256PlusPlus {
        with_current(|current| {
            Xoshiro256PlusPlus::seed_from_u64(current.rng.borrow_mut().next_u64())
        })
    }

    /// A new executor. The number of threads is ignored, because there are none.
    fn new(_threads: usize) -> Self {
        Self {
            executor: Executor::new(0, Duration::ZERO),
        }
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.executor.block_on(future)
    }

    /// Calls `f` at once on this thread. The core has no other one.
    fn spawn_blocking<F, T>(f: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        std::future::ready(Ok(f()))
    }
}

/// The parts of an executor. The thread-local variable for the current executor shares them.
struct Inner {
    queue: QueueKey,
    tasks: RefCell<Tasks>,
    /// Whether the executor is being dropped. New tasks are then cancelled at once.
    closed: Cell<bool>,
    clock: Rc<Clock>,
    rng: RefCell<Xoshiro256PlusPlus>,
}

impl Inner {
    fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        let (body, handle) = task::joinable(future);
        if !self.closed.get() {
            self.insert(Box::pin(body));
        }
        handle
    }

    fn insert(&self, future: Pin<Box<dyn Future<Output = ()>>>) {
        let mut tasks = self.tasks.borrow_mut();
        let entry = tasks.vacant_entry();
        let index = u32::try_from(entry.key()).expect("an executor never holds four billion tasks");
        assert_ne!(
            index,
            wake::ROOT,
            "an executor never holds four billion tasks"
        );
        let flag = TaskWaker::queued(&self.queue, index);
        let waker: Waker = flag.waker();
        entry.insert(Slot::Waiting(Task {
            future,
            waker,
            flag,
        }));
    }

    fn poll_task(&self, index: u32) {
        let Some(mut polling) = task::Polling::start(&self.tasks, index) else {
            return;
        };
        if polling.poll().is_pending() {
            polling.wait_again();
        }
        // Dropping `polling` frees the slot after completion or a panic.
    }
}

/// Keeps an executor current. Dropping it restores the previous one.
struct Entered {
    previous: Option<Rc<Inner>>,
}

impl Entered {
    fn new(inner: &Rc<Inner>) -> Self {
        Self {
            previous: CURRENT.replace(Some(Rc::clone(inner))),
        }
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.previous.take());
    }
}

/// Calls `f` with the current executor. `f` must not run code of a caller.
fn with_current<R>(f: impl FnOnce(&Rc<Inner>) -> R) -> R {
    CURRENT.with_borrow(|current| {
        let inner = current
            .as_ref()
            .expect("an executor is entered on this thread before its runtime is used");
        f(inner)
    })
}

fn count_poll(polls: &mut u64) {
    *polls += 1;
    assert!(
        *polls <= POLLS_PER_STEP_MAX,
        "livelock: {POLLS_PER_STEP_MAX} polls in one step and tasks are still ready"
    );
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Inner>>> = const { RefCell::new(None) };
}

/// More polls than this in one step count as a livelock.
pub const POLLS_PER_STEP_MAX: u64 = 10_000_000;

/// The maximum number of clock jumps in one [`Executor::block_on`]. Beyond it, the future counts as stuck.
pub const JUMPS_PER_BLOCK_ON_MAX: u64 = 10_000_000;

#[cfg(test)]
mod tests;
