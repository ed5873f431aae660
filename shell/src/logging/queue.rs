//! Gives each output of the log a thread and a bounded queue, so that one which is not read stops neither the member nor the
//! other outputs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Instant;

use crate::metrics;

/// The bytes that may wait for one output.
const BYTES_MAX: usize = 4 << 20;

/// Writes one line, in one piece.
pub(super) type Output = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// The lines that wait for one output.
#[derive(Clone)]
pub(super) struct Queue {
    sender: Sender<Message>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    bytes: AtomicUsize,
    /// The lines that were dropped since that was last logged.
    dropped: AtomicUsize,
}

enum Message {
    Line(Arc<str>),
    Flush(SyncSender<()>),
}

impl Queue {
    /// Starts the thread, and opens the output there, because that may hang too. The receiver gets the result.
    pub(super) fn spawn<E: Send + 'static>(
        open: impl FnOnce() -> Result<Output, E> + Send + 'static,
    ) -> io::Result<(Self, Receiver<Result<(), E>>)> {
        let ((sender, messages), (opened, result)) = (channel(), channel());
        let counts = Arc::<Counts>::default();
        let own = Arc::clone(&counts);
        std::thread::Builder::new()
            .name("log".into())
            .spawn(move || match open() {
                Ok(output) => {
                    // The start may have stopped waiting.
                    let _ = opened.send(Ok(()));
                    write_all(output, &messages, &own);
                }
                Err(error) => drop(opened.send(Err(error))),
            })?;
        Ok((Self { sender, counts }, result))
    }

    /// Never waits. The line is dropped if too many are waiting.
    pub(super) fn push(&self, line: &Arc<str>) {
        if self.counts.bytes.load(Relaxed) >= BYTES_MAX {
            self.counts.dropped.fetch_add(1, Relaxed);
            return metrics::LOST_LOG_LINES.inc();
        }
        self.counts.bytes.fetch_add(line.len(), Relaxed);
        // An error means that the output could not be opened.
        let _ = self.sender.send(Message::Line(Arc::clone(line)));
    }

    /// Waits until the lines so far are written, but no longer than until `deadline`.
    pub(super) fn flush(&self, deadline: Instant) {
        let (done, is_done) = sync_channel(1);
        if self.sender.send(Message::Flush(done)).is_ok() {
            let _ = is_done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

fn write_all(mut output: Output, messages: &Receiver<Message>, counts: &Counts) {
    for message in messages {
        let line = match message {
            Message::Line(line) => line,
            Message::Flush(done) => {
                let _ = done.send(());
                continue;
            }
        };
        // There is no place to report an error, and a full or closed output must not stop the member.
        let _ = output(line.as_bytes());
        let has_caught_up = counts.bytes.fetch_sub(line.len(), Relaxed) == line.len();
        if has_caught_up && let lines @ 1.. = counts.dropped.swap(0, Relaxed) {
            tracing::warn!(
                lines,
                "dropped log lines, because an output of the log did not take them"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_output_that_hangs_keeps_nobody_waiting_and_loses_only_the_excess() {
        let ((resume, resumed), (written, lines)) = (channel::<()>(), channel());
        let output: Output = Box::new(move |line| {
            let _ = resumed.recv();
            written.send(line.len()).map_err(io::Error::other)
        });
        let (queue, _) = Queue::spawn(|| Ok::<_, Infallible>(output)).unwrap();
        let line = Arc::from("x".repeat(BYTES_MAX / 4));
        (0..7).for_each(|_| queue.push(&line));
        queue.flush(Instant::now() + Duration::from_millis(10));
        assert_eq!(queue.counts.dropped.load(Relaxed), 3);
        drop(resume);
        queue.flush(Instant::now() + Duration::from_secs(60));
        assert_eq!(lines.try_iter().count(), 4);
    }
}
