//! The `metastore` binary: reads the configuration, runs the server, and returns its exit code.

#![forbid(unsafe_code)]

use std::env;
use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use metastore::commands;
use metastore::config::{
    self, Action, Config, ConfigError, LogConfig, LogFormat, LogLevel, LogOutput, Startup,
};
use metastore::logging;
use metastore::notify;
use metastore::server::{Server, Stopped};
use metastore::signals;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Err(error) = ignore_file_size_signal() {
        print_error(&format!("cannot handle signals: {error}"));
        return ExitCode::FAILURE;
    }
    if env::args_os()
        .nth(1)
        .is_some_and(|it| commands::is_command(&it))
    {
        let result = commands::run().inspect_err(|error| print_error(&format!("{error:#}")));
        return result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let startup = match read_config() {
        Ok(startup) => startup,
        Err(error) => {
            print_error(&error.to_string());
            return ExitCode::from(error.exit_code());
        }
    };
    match startup.action {
        Action::Help(text) | Action::Version(text) => {
            // An error means that the reader has closed the pipe.
            let _ = io::stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Action::Check(config) => check(&config, &startup.warnings),
        Action::Run(config) => serve(&config, &startup.warnings),
    }
}

fn read_config() -> Result<Startup, ConfigError> {
    config::parse(env::args_os().skip(1), config::variables(), |path| {
        fs::read_to_string(path)
    })
}

fn check(config: &Config, warnings: &[String]) -> ExitCode {
    let log = LogConfig {
        level: LogLevel::Warn,
        format: LogFormat::Console,
        outputs: vec![LogOutput::Stderr],
    };
    drop(logging::init(&log));
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    match Server::check(config) {
        Ok(()) => {
            let _ = writeln!(io::stdout(), "the configuration is valid");
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&error.to_string());
            ExitCode::FAILURE
        }
    }
}

/// Opens the log, and has SIGHUP reload its level. The files of TLS need no signal: every handshake reads them.
fn start_log(config: &Config) -> Result<(), Box<dyn Error>> {
    let mut signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGHUP])?;
    let (set_level, mut running) = (logging::init(&config.log)?, config.clone());
    std::thread::Builder::new().name("reload".into()).spawn(move || {
        for _ in signals.forever() {
            match read_config().map(|it| it.action) {
                Ok(Action::Run(new)) => {
                    running.log.level = new.log.level;
                    set_level(new.log.level);
                    tracing::info!("reloaded the log level");
                    if *new != running {
                        tracing::warn!("other changes of the configuration need a restart");
                    }
                }
                Ok(_) => unreachable!("the command line has not changed"),
                Err(error) => tracing::error!(%error, "cannot reload the configuration; the old one stays"),
            }
        }
    })?;
    Ok(())
}

fn serve(config: &Config, warnings: &[String]) -> ExitCode {
    if let Err(error) = start_log(config) {
        print_error(&error.to_string());
        return ExitCode::FAILURE;
    }
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    tracing::info!(name = config.name, data_dir = %config.data_dir.display(), "starting an etcd server");
    let server = match Server::start(config) {
        Ok(server) => server,
        Err(error) => {
            print_error(&error.to_string());
            return ExitCode::FAILURE;
        }
    };
    report_ready(config);
    match server.run() {
        Stopped::Signal(signal) => {
            if let Err(error) = signals::end_by(signal) {
                print_error(&format!("cannot end by signal {signal}: {error}"));
            }
            ExitCode::SUCCESS
        }
        // As in etcd, the end of a removed member is no failure.
        Stopped::Removed => ExitCode::SUCCESS,
        Stopped::DiskFailed(reason) => {
            print_error(&format!("the disk failed: {reason}"));
            ExitCode::FAILURE
        }
        Stopped::Diverged(reason) => {
            print_error(&reason);
            ExitCode::FAILURE
        }
        Stopped::Panicked => {
            print_error("the member thread panicked, for the reason above; please report it");
            ExitCode::FAILURE
        }
    }
}

/// Reports that the server serves clients: it logs a line for each listener in etcd's words, for which scripts wait,
/// and notifies the service manager.
fn report_ready(config: &Config) {
    let split = !config.listen_client_http_urls.is_empty();
    let grpc = if split { "grpc" } else { "grpc+http" };
    let clients = config.listen_client_urls.iter().map(|url| (grpc, url));
    let http = config.listen_client_http_urls.iter();
    for (traffic, url) in clients.chain(http.map(|url| ("http", url))) {
        tracing::info!("ready to serve client requests");
        let how = match url.scheme.is_tls() {
            true => "securely",
            false => "insecurely; this is strongly discouraged!",
        };
        tracing::info!(traffic, address = %url, "serving client traffic {how}");
    }
    match notify::ready() {
        None => {}
        Some(Ok(())) => tracing::info!("successfully notified init daemon"),
        Some(Err(error)) => {
            tracing::error!(%error, "failed to notify init daemon; check the socket that NOTIFY_SOCKET names");
        }
    }
}

/// A write beyond the limit of `ulimit -f` raises a signal, which ends a process without a message. With a handler the
/// write fails instead, which is handled like a full disk.
fn ignore_file_size_signal() -> io::Result<()> {
    let unused = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGXFSZ, unused)?;
    Ok(())
}

/// Prints one line on standard error, whatever the outputs of the log are.
fn print_error(line: &str) {
    let _ = writeln!(io::stderr(), "metastore: {line}");
}
