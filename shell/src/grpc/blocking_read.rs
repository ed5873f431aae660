//! Runs expensive reads away from the connection threads, a few at a time.

use std::sync::LazyLock;
use std::thread;

use metastore_core::api::error::KvError;
use metastore_core::mvcc::View;
use tokio::sync::Semaphore;
use tonic::Status;

use super::read_cost::ReadCost;
use super::{Context, status};

/// Permits for reads of each cost, so that a limited read does not wait for unlimited ones. More reads at a time would
/// only take the processors from each other. A read that has begun cannot be cancelled, so reads of clients that have
/// given up must not pile up: a read that waits for a permit ends with its client.
static PERMITS: LazyLock<[Semaphore; 2]> = LazyLock::new(|| {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    [0, 1].map(|_| Semaphore::new(2 * processors))
});

fn permits(cost: ReadCost) -> &'static Semaphore {
    match cost {
        ReadCost::Limited => &PERMITS[0],
        ReadCost::Unlimited => &PERMITS[1],
    }
}

/// Waits for a permit, and reads from the view that is published then.
pub(super) async fn run<T: Send + 'static>(
    context: &Context,
    cost: ReadCost,
    read: impl FnOnce(&View) -> Result<T, KvError> + Send + 'static,
) -> Result<T, Status> {
    let internal = |error: &dyn std::error::Error| Status::internal(error.to_string());
    let permit = permits(cost).acquire().await;
    let permit = permit.map_err(|error| internal(&error))?;
    let view = context.published().view.clone();
    let result = tokio::task::spawn_blocking(move || {
        let result = read(&view);
        drop(permit);
        result
    });
    let result = result.await.map_err(|error| internal(&error))?;
    result.map_err(|error| status::from_kv(&error))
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
            run(&context, ReadCost::Unlimited, move |_| {
                begun.fetch_add(1, Ordering::SeqCst);
                let _ended = until.lock().expect("nobody panics").recv();
                Ok(())
            })
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(async {
            let count = permits(ReadCost::Unlimited).available_permits();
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
            let limited = run(&context, ReadCost::Limited, |view| Ok(view.revision()));
            assert_eq!(limited.await.expect("it has permits of its own"), 1);
            all.push(waiting);
            drop(end);
            assert!(join_all(all).await.iter().all(Result::is_ok));
            assert_eq!(begun.load(Ordering::SeqCst), count + 1);
            assert_eq!(permits(ReadCost::Unlimited).available_permits(), count);
        });
    }
}
