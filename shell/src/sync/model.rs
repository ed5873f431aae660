//! Runs a model, which is a test whose threads are scheduled by `shuttle`. Models live in modules named
//! `interleavings`.
//!
//! A model fails if it panics or deadlocks. Seeds are fixed, and a failure prints its schedule.
//!
//! | variable | effect |
//! |---|---|
//! | `METASTORE_TEST_SCHEDULE` | replays this schedule; run only the test that printed it |
//! | `METASTORE_TEST_ROUNDS` | runs this many rounds; all but the first use fresh seeds |
//!
//! Threads can switch before and after each operation of [`crate::sync`], and whenever a task is woken. An operation of
//! another library, such as `ArcSwap` or `Notify`, is therefore scheduled as a whole if it lies between two such
//! points, but its internals are not. All atomics are sequentially consistent, so a model cannot find an `Ordering`
//! that is too weak.
//!
//! Time stands still, except that a few timeouts expire. Every other wait lasts until the thread is woken, so a timeout
//! cannot hide a lost wake-up.

use std::cell::Cell;
use std::convert::Infallible;
use std::env;
use std::future::{pending, poll_fn};
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::future::{Either, LocalBoxFuture, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use shuttle::rand::{Rng, thread_rng};
use shuttle::scheduler::{
    PctScheduler, RandomScheduler, ReplayScheduler, Scheduler,
    UncontrolledNondeterminismCheckScheduler,
};
use shuttle::{Config, Runner};

/// Timeouts up to this one always expire. Raft needs one of them to start.
const SHORT_TIMEOUT: Duration = Duration::from_micros(1);

/// Longer timeouts that may expire in one schedule.
const TIMEOUTS_MAX: usize = 3;

/// The PCT scheduler looks for bugs that need so many pairs of steps in a certain order.
const BUG_DEPTH: usize = 3;

thread_local! {
    /// The clock of the model on this thread. All threads of a model are coroutines on the thread of its test.
    static CLOCK: Cell<Option<Instant>> = const { Cell::new(None) };
    static TIMEOUTS_LEFT: Cell<usize> = const { Cell::new(0) };
}

/// Runs a model under the given number of schedules. Half of them switch threads at random. The others let threads run
/// for a long time and switch at only a few points (PCT: Burckhardt et al., 2010).
pub(crate) fn check(schedules: usize, model: impl Fn() + Send + Sync + 'static) {
    let model: Model = Arc::new(model);
    if let Ok(schedule) = env::var("METASTORE_TEST_SCHEDULE") {
        return run(ReplayScheduler::new_from_encoded(&schedule), &model);
    }
    let rounds = env::var("METASTORE_TEST_ROUNDS");
    let rounds: u64 = rounds.map_or(1, |it| it.parse().expect("a number of rounds"));
    for round in 0..rounds {
        let seed = match round {
            0 => 0,
            _ => RandomState::new().hash_one(round),
        };
        let half = schedules / 2;
        run(RandomScheduler::new_from_seed(seed, half), &model);
        run(PctScheduler::new_from_seed(seed, BUG_DEPTH, half), &model);
        // A schedule replays only if nothing else decides, such as the real clock. This runs a few twice and compares.
        let few = RandomScheduler::new_from_seed(seed, 5);
        run(UncontrolledNondeterminismCheckScheduler::new(few), &model);
    }
}

/// Blocks on a future. Waking it is a scheduling point, so the woken thread may run before its waker continues.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    shuttle::future::block_on(poll_fn(|cx| {
        let waker = Waker::from(Arc::new(SteppingWaker(cx.waker().clone())));
        future.as_mut().poll(&mut Context::from_waker(&waker))
    }))
}

/// Runs tasks on this thread until the handlers have ended, and returns their results. As in a runtime, a task is polled
/// only if it was woken. The background tasks start first.
pub(crate) fn run_tasks<'a, T>(
    background: impl IntoIterator<Item = LocalBoxFuture<'a, ()>>,
    handlers: impl IntoIterator<Item = impl Future<Output = T>>,
) -> Vec<T> {
    let background = FuturesUnordered::from_iter(background).count();
    let background = background.then(|_| pending::<Infallible>());
    let handlers = FuturesUnordered::from_iter(handlers).collect();
    let Either::Right((results, _)) = block_on(select(background, handlers));
    results
}

/// Draws a number below `end` as part of the schedule.
pub(crate) fn draw(end: usize) -> usize {
    thread_rng().gen_range(0..end)
}

/// In a model, lets another thread run.
pub(crate) fn switch() {
    if is_running() {
        shuttle::thread::sleep(Duration::ZERO);
    }
}

/// Performs an operation that other threads can see.
pub(super) fn step<T>(operation: impl FnOnce() -> T) -> T {
    switch();
    let result = operation();
    switch();
    result
}

/// Whether this thread belongs to a model.
pub(super) fn is_running() -> bool {
    now().is_some()
}

/// The time of the model, if one runs.
pub(super) fn now() -> Option<Instant> {
    CLOCK.get()
}

/// Decides whether a wait times out. If it does, the model's clock advances by the timeout.
pub(super) fn expires(timeout: Duration) -> bool {
    if timeout > SHORT_TIMEOUT {
        if TIMEOUTS_LEFT.get() == 0 || draw(3) > 0 {
            return false;
        }
        TIMEOUTS_LEFT.set(TIMEOUTS_LEFT.get() - 1);
    }
    CLOCK.set(now().map(|now| now + timeout));
    true
}

type Model = Arc<dyn Fn() + Send + Sync>;

fn run(scheduler: impl Scheduler + 'static, model: &Model) {
    let model = Arc::clone(model);
    let _running = Running;
    Runner::new(scheduler, Config::new()).run(move || {
        CLOCK.set(Some(Instant::now()));
        TIMEOUTS_LEFT.set(draw(TIMEOUTS_MAX + 1));
        model();
    });
}

struct SteppingWaker(Waker);

impl Wake for SteppingWaker {
    fn wake(self: Arc<Self>) {
        step(|| self.0.wake_by_ref());
    }
}

/// Ends the model also after a panic, since the thread may run other tests.
struct Running;

impl Drop for Running {
    fn drop(&mut self) {
        CLOCK.set(None);
    }
}

mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::check;
    use crate::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use crate::sync::thread;

    #[test]
    #[should_panic(expected = "an update is lost")]
    fn a_race_fails_its_model() {
        check(100, || {
            let count = Arc::new(AtomicUsize::new(0));
            let threads = [Arc::clone(&count), Arc::clone(&count)]
                .map(|count| thread::spawn(move || count.store(count.load(SeqCst) + 1, SeqCst)));
            for thread in threads {
                thread.join().expect("no panic");
            }
            assert_eq!(count.load(SeqCst), 2, "an update is lost");
        });
    }

    #[test]
    #[should_panic(expected = "deadlock")]
    fn a_wait_that_only_its_timeout_ends_fails_its_model() {
        check(100, || thread::park_timeout(Duration::from_millis(1)));
    }
}
