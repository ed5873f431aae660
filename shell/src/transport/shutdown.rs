//! Shuts down one connection gracefully, in two steps. First the connection stops accepting calls. Then its streams are
//! ended, so that clients reopen them on another connection.

use std::time::Duration;

use tokio::sync::watch;

/// The time between the steps, in which a client learns not to use the connection for the new streams.
const NOTICE: Duration = Duration::from_millis(100);

/// The streams that a sick member ends, beside the watches of clients that do not log in.
#[derive(Clone, Copy, Default)]
pub(crate) struct PassedStreams {
    pub(crate) renewals: bool,
    /// Such a client logs in before it resumes. With a single endpoint it thus resumes only when the member has recovered, and
    /// its revision may be compacted by then. So these watches sit out a short trouble.
    pub(crate) watches_with_tokens: bool,
}

#[derive(Default)]
pub(crate) struct GracefulShutdown {
    closing: watch::Sender<bool>,
    moving: watch::Sender<bool>,
    passing_on: watch::Sender<PassedStreams>,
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

    /// Like [`Self::move_streams`], but only for the streams whose client is known to resume them.
    pub(crate) fn pass_streams_on(&self, streams: PassedStreams) {
        self.passing_on.send_replace(streams);
    }

    pub(crate) fn has_begun(&self) -> bool {
        *self.closing.borrow()
    }

    /// Resolves at the first step.
    pub(crate) fn closing(&self) -> impl Future<Output = ()> + Send + use<> {
        is_set(self.closing.subscribe())
    }

    /// Resolves at the second step. Every stream that can move to another connection waits for this.
    /// It also resolves when streams are passed on, if `is_among` holds for them.
    pub(crate) fn moving(
        &self,
        is_among: fn(PassedStreams) -> bool,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (mut moving, mut passing_on) = (self.moving.subscribe(), self.passing_on.subscribe());
        async move {
            let passed_on = async {
                while passing_on.changed().await.is_ok() && !is_among(*passing_on.borrow()) {}
            };
            if !*moving.borrow() {
                // An error means that the connection is gone.
                tokio::select! {
                    _ = moving.changed() => {}
                    () = passed_on => {}
                }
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
