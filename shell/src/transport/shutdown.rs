//! The graceful shutdown of one connection, in two steps. First it takes no new calls. Then its streams end, so that
//! their clients open them again on another connection.

use std::time::Duration;

use tokio::sync::watch;

/// The time between the steps, in which a client learns not to use the connection for the new streams.
const NOTICE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct GracefulShutdown {
    closing: watch::Sender<bool>,
    moving: watch::Sender<bool>,
}

impl GracefulShutdown {
    /// Takes both steps.
    pub(crate) async fn run(&self) {
        self.close();
        tokio::time::sleep(NOTICE).await;
        self.moving.send_replace(true);
    }

    /// Takes the first.
    pub(crate) fn close(&self) {
        self.closing.send_replace(true);
    }

    pub(crate) fn has_begun(&self) -> bool {
        *self.closing.borrow()
    }

    /// Returns at the first step.
    pub(crate) fn closing(&self) -> impl Future<Output = ()> + Send + use<> {
        is_set(self.closing.subscribe())
    }

    /// Returns at the second. Each stream that can move waits for it.
    pub(crate) fn moving(&self) -> impl Future<Output = ()> + Send + use<> {
        is_set(self.moving.subscribe())
    }

    /// The number of those streams.
    pub(crate) fn movable_streams(&self) -> usize {
        self.moving.receiver_count()
    }
}

async fn is_set(mut flag: watch::Receiver<bool>) {
    // An error means that the connection is gone.
    let _ = flag.wait_for(|is_set| *is_set).await;
}
