//! Logging in etcd's format: one line per event, as JSON or in columns, written to any number of outputs.
//!
//! A JSON line has the keys `level`, `ts` (UTC, with microseconds), `caller` and `msg`, followed by the fields of the
//! event, whose names have hyphens as in etcd. Errors use the key `error`. Writing a line never fails or panics: if an output fails, that output loses the
//! line.

mod file;
mod line;
pub(crate) mod member_names;
pub(crate) mod rate_limit;

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;

use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::SetGlobalDefaultError;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::Registry;
use tracing_subscriber::{Layer, reload};

use self::file::LogFile;
use crate::config::{Hints, LogConfig, LogFormat, LogLevel, LogOutput, LogRotation};

/// The target of the events that have the level `fatal`, which `tracing` lacks.
const FATAL: &str = "fatal";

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
    /// Logging is already initialized.
    #[error("logging is already initialized")]
    SecondTime(#[from] SetGlobalDefaultError),
}

/// Opens the outputs and installs the global logger. Call it once. Returns a function that changes the log level.
pub fn init(config: &LogConfig) -> Result<impl Fn(LogLevel) + use<>, LoggingError> {
    // The outputs that work get the error of one that does not.
    let mut opened = Ok(());
    let open = |it| {
        Sink::open(it, config.rotation)
            .map_err(|error| opened = Err(error))
            .ok()
    };
    let outputs = config.outputs.iter().filter_map(open).collect();
    let (subscriber, levels) = subscriber(config, outputs);
    tracing::subscriber::set_global_default(subscriber)?;
    opened?;
    Ok(move |level| {
        levels
            .reload(filter(level))
            .expect("the log lives as long as the process")
    })
}

/// Logs why the process ends, whatever the log level is.
pub fn fatal(what: &str, error: &impl Display) {
    tracing::error!(target: FATAL, error = format!("{error:#}"), "{what}");
}

fn subscriber(
    config: &LogConfig,
    sinks: Vec<Sink>,
) -> (
    impl Subscriber + Send + Sync + use<>,
    reload::Handle<Targets, Registry>,
) {
    let lines = Lines {
        format: config.format,
        hints: config.hints.clone(),
        sinks,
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

/// An open output.
enum Sink {
    Stderr,
    Stdout,
    File(Mutex<LogFile>),
    #[cfg(test)]
    Writer(Mutex<Box<dyn Write + Send>>),
}

impl Sink {
    fn open(output: &LogOutput, rotation: Option<LogRotation>) -> Result<Sink, LoggingError> {
        match output {
            LogOutput::Stderr => Ok(Sink::Stderr),
            LogOutput::Stdout => Ok(Sink::Stdout),
            LogOutput::File(path) => LogFile::open(path, rotation)
                .map(|file| Sink::File(Mutex::new(file)))
                .map_err(|error| LoggingError::File {
                    path: path.clone(),
                    error,
                }),
        }
    }

    /// Writes the line at once, so that lines of several threads do not mix.
    fn write(&self, line: &[u8]) -> io::Result<()> {
        match self {
            Sink::Stderr => io::stderr().lock().write_all(line),
            Sink::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(line)?;
                stdout.flush()
            }
            Sink::File(file) => file.lock().write_line(line),
            #[cfg(test)]
            Sink::Writer(writer) => writer.lock().write_all(line),
        }
    }
}

/// Formats each event once, and writes it to all outputs.
struct Lines {
    format: LogFormat,
    hints: Hints,
    sinks: Vec<Sink>,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = line::format(self.format, &self.hints, chrono::Utc::now(), event);
        for sink in &self.sinks {
            // There is no place to report an error, and a full or closed output must not stop the member.
            let _ = sink.write(line.as_bytes());
        }
    }
}
