//! Tasks that stay on their thread and are cancelled when their owner is dropped.

use std::future::Future;

use hyper::rt::Executor;
use tokio::task::JoinHandle;

/// Runs the tasks of the HTTP/2 layer on this thread.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalExecutor;

impl<F: Future + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, task: F) {
        tokio::task::spawn_local(async move {
            task.await;
        });
    }
}

/// A task that is cancelled when this is dropped.
pub(super) struct LocalTask(JoinHandle<()>);

impl LocalTask {
    pub(super) fn spawn(task: impl Future<Output = ()> + 'static) -> Self {
        Self(tokio::task::spawn_local(task))
    }
}

impl Drop for LocalTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs a test that spawns such tasks.
#[cfg(test)]
pub(super) fn on_one_thread(test: impl Future<Output = ()>) {
    block_on(test).expect("a runtime");
}

/// Runs a future on this thread, and then drops the tasks that it has spawned.
///
/// # Errors
/// If the system refuses a runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> std::io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = tokio::task::LocalSet::new().block_on(&runtime, future);
    // A DNS lookup may hang; nothing waits for its end.
    runtime.shutdown_background();
    Ok(result)
}
