//! Schedules reads in a multilevel feedback queue, so that expensive ones do not delay cheap ones.
//!
//! A read is first tried on the connection thread with a low work limit. If it exceeds the limit, it is tried again on
//! other threads, in each of the [`READ_CLASSES`] in order. Reads count keys before they collect them, so a failed
//! attempt is cheap. Each connection has only a few permits per class, so connections are served fairly.
//!
//! Those permits share the processors. A read that only waits for the disk takes one of the [`READERS`] instead.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use metastore_core::api::error::{ApplyError, KvError};
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{Damage, Record};
use metastore_core::state::published::Published;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Status;

use super::context::Context;
use super::request::AdmittedRequest;
use crate::metrics::Wait;
use crate::overload::{READ_CLASSES, parallel_reads};
use crate::rpc::{deadline, status};

/// The work limit on a connection thread, in key reads. It takes a fraction of a millisecond.
pub(super) const WORK_HERE_MAX: u64 = 2048;

/// The class of reads that cannot count their work in advance.
pub(crate) const LAST_CLASS: usize = READ_CLASSES.len() - 1;

static PERMITS: LazyLock<[Semaphore; READ_CLASSES.len()]> =
    LazyLock::new(|| READ_CLASSES.map(|_| Semaphore::new(parallel_reads())));

/// The reads that may wait for the disk at the same time.
static READERS: Semaphore = Semaphore::const_new(16);

const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reads from the published view. `read` returns [`KvError::TooManyOperations`] if it exceeds the limit of its work.
pub(crate) async fn run<T: Send + 'static>(
    request: &AdmittedRequest,
    read: impl Fn(&Published, &mut Work) -> Result<T, ApplyError> + Send + Sync + 'static,
) -> Result<T, Status> {
    let result = read(
        &request.context.published(),
        &mut Work::at_most(WORK_HERE_MAX),
    );
    match result {
        Err(ApplyError::Kv(KvError::TooManyOperations | KvError::Unreadable)) => {
            Box::pin(run_from(request, 0, read)).await
        }
        result => result.map_err(|error| status::from_request_error(&error.into())),
    }
}

/// Like [`run`], but starts in `first_class` on another thread. The read is abandoned when its client cancels the call
/// or the client's deadline passes.
pub(crate) async fn run_from<T: Send + 'static>(
    request: &AdmittedRequest,
    first_class: usize,
    read: impl Fn(&Published, &mut Work) -> Result<T, ApplyError> + Send + Sync + 'static,
) -> Result<T, Status> {
    let (call, read) = (&request.call, Arc::new(read));
    let _wait = Wait::begin(Wait::LONG_READ, call.rpc.get());
    let cancelled = SetOnDrop::default();
    let tries = async {
        let mut class = first_class;
        while class <= LAST_CLASS {
            call.wait_for_read_permit(class).await;
            let permit = PERMITS[class].acquire().await.expect("it is never closed");
            let (published, read) = (Arc::clone(&request.context.published()), Arc::clone(&read));
            let mut work = Work::cancellable(READ_CLASSES[class], Arc::clone(&cancelled.0));
            let result = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                (read(&published, &mut work), work.take_damage())
            });
            match result
                .await
                .map_err(|it| Status::internal(it.to_string()))?
            {
                (_, Some(damage)) => drop(repaired(&request.context, &damage).await?),
                (Err(ApplyError::Kv(KvError::TooManyOperations)), _) => class += 1,
                (result, _) => {
                    return result.map_err(|error| status::from_request_error(&error.into()));
                }
            }
        }
        unreachable!("the last class has no limit")
    };
    deadline::with_deadline(call.client_deadline(), tries).await?
}

/// Waits until the published view has an intact copy of a damaged value.
pub(crate) async fn repaired(context: &Context, damage: &Damage) -> Result<Record, Status> {
    let deadline = Instant::now() + 2 * context.limits.election_timeout;
    loop {
        let (published, record) = (Arc::clone(&context.published()), damage.record.clone());
        let is_compacted = published.view.own_copy(&record).is_none();
        let is_hopeless = published.members.len() < 2 || Instant::now() > deadline;
        match on_reader(move || published.view.repaired(&record)).await? {
            Some(record) => return Ok(record),
            // A repeated request does not need the value any more.
            None if is_compacted => return Err(Status::unavailable(damage.to_string())),
            None if is_hopeless => return Err(Status::data_loss(damage.to_string())),
            None => tokio::time::sleep(REPAIR_POLL_INTERVAL).await,
        }
    }
}

/// Runs `read` on a thread that may wait for the disk.
pub(crate) async fn on_reader<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let permit = READERS.acquire().await.expect("it is never closed");
    let reading = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        read()
    });
    reading.await.map_err(|_| status::server_stopped())
}

#[derive(Default)]
struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc::channel;
    use std::sync::{Arc, Mutex};

    use arc_swap::ArcSwap;
    use futures_util::future::join_all;
    use futures_util::poll;
    use metastore_core::mvcc::Store;
    use metastore_core::state::published::Published;

    use super::*;

    #[tokio::test]
    async fn a_running_read_ends_when_its_client_gives_up() {
        let published = Published::at_start(Store::new().view(), 0);
        let (context, _calls) =
            Context::with_published(&Arc::new(ArcSwap::from_pointee(published)));
        let (report, reports) = channel();
        let request = AdmittedRequest::alone(&context);
        let read = run_from(&request, 1, move |_, work| {
            report.send("running").expect("the test waits");
            let start = Instant::now();
            while start.elapsed().as_secs() < 20 {
                work.add(0)
                    .inspect_err(|_| report.send("cancelled").expect("the test waits"))?;
            }
            Ok(())
        });
        let mut read = Box::pin(read);
        assert!(poll!(&mut read).is_pending());
        assert_eq!(reports.recv(), Ok("running"));
        drop(read);
        assert_eq!(reports.recv(), Ok("cancelled"));
    }

    #[test]
    fn reads_wait_for_a_permit_and_cancelled_ones_do_not_begin() {
        let published = Published::at_start(Store::new().view(), 0);
        let (context, _calls) =
            Context::with_published(&Arc::new(ArcSwap::from_pointee(published)));
        let (end, until) = channel::<()>();
        let until = Arc::new(Mutex::new(until));
        let begun = Arc::new(AtomicUsize::new(0));
        let read = || {
            let (until, begun) = (Arc::clone(&until), Arc::clone(&begun));
            let request = AdmittedRequest::alone(&context);
            async move {
                run_from(&request, LAST_CLASS, move |_, _| {
                    begun.fetch_add(1, Ordering::SeqCst);
                    let _ended = until.lock().expect("nobody panics").recv();
                    Ok(())
                })
                .await
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(async {
            let count = PERMITS[LAST_CLASS].available_permits();
            let mut all = Vec::new();
            for _ in 0..count {
                let mut reading = Box::pin(read());
                assert!(poll!(&mut reading).is_pending());
                all.push(reading);
            }
            let mut cancelled = Box::pin(read());
            assert!(poll!(&mut cancelled).is_pending());
            drop(cancelled);
            let mut waiting = Box::pin(read());
            assert!(poll!(&mut waiting).is_pending());
            let request = AdmittedRequest::alone(&context);
            let limited = run(&request, |published, work| {
                Ok(work.add(10_000).map(|()| published.view.revision())?)
            });
            assert_eq!(limited.await.expect("it has permits of its own"), 1);
            all.push(waiting);
            drop(end);
            assert!(join_all(all).await.iter().all(Result::is_ok));
            assert_eq!(begun.load(Ordering::SeqCst), count + 1);
            assert_eq!(PERMITS[LAST_CLASS].available_permits(), count);
        });
    }
}
