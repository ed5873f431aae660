//! Shows the progress of a command, and lets a signal interrupt it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

const DRAW_BYTES: usize = 1 << 20;
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(2);

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Turns the first SIGINT or SIGTERM into an error, so that the command can clean up. A second signal terminates the
/// process.
pub(crate) fn catch_signals() -> io::Result<()> {
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_default(signal, Arc::clone(&INTERRUPTED))?;
        flag::register(signal, Arc::clone(&INTERRUPTED))?;
    }
    Ok(())
}

pub(crate) fn check_signals() -> io::Result<()> {
    match INTERRUPTED.load(Ordering::Relaxed) {
        true => Err(io::Error::other("stopped by a signal")),
        false => Ok(()),
    }
}

/// A progress bar. It is drawn on stderr if that is a terminal, and removed when it is dropped. Elsewhere it is a line
/// every two seconds, which a server logs.
pub(crate) struct Progress {
    bar: ProgressBar,
    undrawn: usize,
    log_at: Duration,
}

impl Progress {
    pub(crate) fn new(action: &'static str, bytes: u64) -> Self {
        let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes}")
            .expect("a valid template");
        Self {
            bar: ProgressBar::new(bytes)
                .with_style(style)
                .with_message(action),
            undrawn: 0,
            log_at: LOG_INTERVAL,
        }
    }

    /// Shows how much of a file has been read.
    pub(super) fn reader(action: &'static str, file: File) -> io::Result<impl BufRead> {
        let progress = Self::new(action, file.metadata()?.len());
        Ok(BufReader::with_capacity(128 << 10, Reader(file, progress)))
    }

    fn log(&self) {
        let (step, bytes) = (self.bar.message(), self.bar.position());
        let total_bytes = self.bar.length().unwrap_or(bytes);
        if tracing::dispatcher::has_been_set() {
            tracing::info!(step, bytes, total_bytes, "converting");
        } else if self.bar.is_hidden() {
            let [done, all] = [bytes, total_bytes].map(BinaryBytes);
            let _ = writeln!(io::stderr(), "{step}: {done} of {all}");
        }
    }

    pub(crate) fn add(&mut self, bytes: usize) -> io::Result<()> {
        self.undrawn += bytes;
        if self.undrawn >= DRAW_BYTES {
            self.bar.inc(std::mem::take(&mut self.undrawn) as u64);
            if self.bar.elapsed() >= self.log_at {
                self.log_at = self.bar.elapsed() + LOG_INTERVAL;
                self.log();
            }
        }
        check_signals()
    }
}

struct Reader(File, Progress);

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.add(count).map(|()| count)
    }
}
