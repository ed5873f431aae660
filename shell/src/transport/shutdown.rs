//! Shuts down one connection gracefully, in two steps. First the connection stops accepting calls. Then its streams are
//! ended, so that clients reopen them on another connection.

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
    /// Performs both steps.
    pub(crate) async fn run(&self) {
        self.close();
        tokio::time::sleep(NOTICE).await;
        self.moving.send_replace(true);
    }

    /// Performs only the first step.
    pub(crate) fn close(&self) {
        self.closing.send_replace(true);
    }

    /// Ends the streams that are open now, and keeps the connection.
    pub(crate) fn move_streams(&self) {
        self.moving.send_modify(|_| ());
    }

    pub(crate) fn has_begun(&self) -> bool {
        *self.closing.borrow()
    }

    /// Resolves at the first step.
    pub(crate) fn closing(&self) -> impl Future<Output = ()> + Send + use<> {
        is_set(self.closing.subscribe())
    }

    /// Resolves at the second step. Every stream that can move to another connection waits for this.
    pub(crate) fn moving(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut moving = self.moving.subscribe();
        async move {
            if !*moving.borrow() {
                // An error means that the connection is gone.
                let _ = moving.changed().await;
            }
        }
    }

    /// The number of streams that are waiting for the second step.
    pub(crate) fn movable_streams(&self) -> usize {
        self.moving.receiver_count()
    }
}

async fn is_set(mut flag: watch::Receiver<bool>) {
    // An error means that the connection is gone.
    let _ = flag.wait_for(|is_set| *is_set).await;
}
