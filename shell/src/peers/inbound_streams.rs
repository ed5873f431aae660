//! Counts the streams on which each peer is sending messages to this member.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// The number of open streams by sender. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(super) struct InboundStreams(watch::Sender<BTreeMap<u64, usize>>);

/// Counts one stream until it is dropped.
pub(super) struct OpenStream {
    streams: InboundStreams,
    from: u64,
}

impl InboundStreams {
    pub(super) fn open(&self, from: u64) -> OpenStream {
        self.0
            .send_modify(|counts| *counts.entry(from).or_default() += 1);
        OpenStream {
            streams: self.clone(),
            from,
        }
    }

    /// Returns once this peer has an open stream, or once it has none.
    pub(super) async fn wait_until(&self, from: u64, is_open: bool) {
        let mut counts = self.0.subscribe();
        // The sender outlives this call, so there is no error.
        let _ = counts
            .wait_for(|it| it.contains_key(&from) == is_open)
            .await;
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.streams.0.send_modify(|counts| {
            if let Some(count @ 2..) = counts.remove(&self.from) {
                counts.insert(self.from, count - 1);
            }
        });
    }
}
