//! Tasks that stay on the peer thread and are cancelled when their owner is dropped.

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
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    tokio::task::LocalSet::new().block_on(&runtime, test);
}
