//! Logging in etcd's format: one line per event, as JSON or in columns, written to any number of outputs.
//!
//! A JSON line has the keys `level`, `ts` (UTC, with microseconds), `caller` and `msg`, followed by the fields of the
//! event, whose names have hyphens as in etcd. Errors use the key `error`. Writing a line never waits, fails or panics: if an
//! output fails or hangs, that output loses the line. So call [`flush`] before the process ends.

mod file;
mod line;
pub(crate) mod member_names;
mod queue;
pub(crate) mod rate_limit;

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use std::{panic, process, thread};

use tracing::level_filters::LevelFilter;
use tracing::subscriber::SetGlobalDefaultError;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::Registry;
use tracing_subscriber::{Layer, reload};

use self::file::LogFile;
use self::queue::{Output, Queue};
use crate::background::{self, EXIT_TIMEOUT, START_TIMEOUT};
use crate::config::{Hints, LogConfig, LogFormat, LogLevel, LogOutput, LogRotation};

/// The target of the events that have the level `fatal`, which `tracing` lacks.
const FATAL: &str = "fatal";

static QUEUES: OnceLock<Vec<Queue>> = OnceLock::new();

/// Why logging cannot be initialized.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// A log file cannot be opened for appending.
    #[error("--log-outputs: cannot open {}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        error: io::Error,
    },
    /// The system refused a thread.
    #[error("cannot start a thread for the log: {0}; raise the limit on processes or memory")]
    Thread(#[from] io::Error),
    /// Logging is already initialized.
    #[error("logging is already initialized")]
    SecondTime(#[from] SetGlobalDefaultError),
}

/// Opens the outputs and installs the global logger. Call it once. Returns a function that changes the log level.
pub fn init(config: &LogConfig) -> Result<impl Fn(LogLevel) + use<>, LoggingError> {
    // The outputs that work get the error of one that does not.
    let (mut opened, mut queues, mut hung) = (Ok(()), Vec::new(), Vec::new());
    for output in &config.outputs {
        let (own, rotation) = (output.clone(), config.rotation);
        let (queue, result) = Queue::spawn(move || open(&own, rotation))?;
        match result.recv_timeout(START_TIMEOUT) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => opened = Err(error),
            Err(_) => hung.push(output),
        }
        queues.push(queue);
    }
    let (subscriber, levels) = subscriber(config, queues.clone());
    tracing::subscriber::set_global_default(subscriber)?;
    QUEUES.get_or_init(|| queues);
    flush_before_panics();
    opened?;
    for output in hung {
        tracing::warn!(
            ?output,
            "an output of the log does not open; going on without it until it does"
        );
    }
    Ok(move |level| {
        levels
            .reload(filter(level))
            .expect("the log lives as long as the process")
    })
}

/// Waits until all lines so far are written, unless an output hangs.
pub fn flush() {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    QUEUES
        .get()
        .into_iter()
        .flatten()
        .for_each(|it| it.flush(deadline));
}

/// Prints one line on standard error after the log, for a person or a script that does not read that. It returns even if
/// nobody reads standard error.
pub fn last_words(line: &str) {
    flush();
    let line = format!("metastore: {line}\n");
    let print = move || io::stderr().write_all(line.as_bytes());
    // A command has no log, and waits for its reader.
    match QUEUES.get() {
        Some(_) => drop(background::within(EXIT_TIMEOUT, print)),
        None => drop(print()),
    }
}

fn flush_before_panics() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if cfg!(panic = "abort") {
            // A standard error that is not read must not keep the process alive.
            let _ = thread::Builder::new().spawn(|| {
                thread::sleep(2 * EXIT_TIMEOUT);
                process::abort()
            });
        }
        flush();
        print(info);
    }));
}

/// Logs why the process ends, whatever the log level is.
pub fn fatal(what: &str, error: &impl Display) {
    tracing::error!(target: FATAL, error = format!("{error:#}"), "{what}");
}

fn subscriber(
    config: &LogConfig,
    queues: Vec<Queue>,
) -> (
    impl Subscriber + Send + Sync + use<>,
    reload::Handle<Targets, Registry>,
) {
    let lines = Lines {
        format: config.format,
        hints: config.hints.clone(),
        queues,
    };
    let (filter, levels) = reload::Layer::new(filter(config.level));
    (Registry::default().with(lines.with_filter(filter)), levels)
}

/// The events of this program from the level on. Libraries log only warnings and errors, unless the level is debug.
fn filter(level: LogLevel) -> Targets {
    let (own, libraries) = match level {
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO),
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::WARN),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::WARN),
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR),
        LogLevel::Panic | LogLevel::Fatal => (LevelFilter::OFF, LevelFilter::OFF),
    };
    // openraft warns of each message that a dead member does not take, and names the member by a decimal id, which no
    // tool shows. The peer connections log what an operator needs to know. Only a follower whose log went back is
    // logged by openraft alone.
    let consensus = match level {
        LogLevel::Debug => libraries,
        _ => libraries.min(LevelFilter::ERROR),
    };
    Targets::new()
        .with_default(libraries)
        .with_target("openraft", consensus)
        .with_target("openraft::progress", libraries)
        .with_target("metastore", own)
        .with_target(FATAL, LevelFilter::ERROR)
}

/// Opens an output.
fn open(output: &LogOutput, rotation: Option<LogRotation>) -> Result<Output, LoggingError> {
    Ok(match output {
        LogOutput::Stderr => Box::new(|line| io::stderr().write_all(line)),
        LogOutput::Stdout => Box::new(|line| {
            let mut stdout = io::stdout().lock();
            stdout.write_all(line)?;
            stdout.flush()
        }),
        LogOutput::File(path) => {
            let mut file = LogFile::open(path, rotation).map_err(|error| LoggingError::File {
                path: path.clone(),
                error,
            })?;
            Box::new(move |line| file.write_line(line))
        }
    })
}

/// Formats each event once, and queues it for all outputs.
struct Lines {
    format: LogFormat,
    hints: Hints,
    queues: Vec<Queue>,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = line::format(self.format, &self.hints, chrono::Utc::now(), event);
        let line = Arc::from(line);
        self.queues.iter().for_each(|it| it.push(&line));
    }
}
