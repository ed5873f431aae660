//! The `metastore` binary. It runs a command if the first argument names one, and a member otherwise.

#![forbid(unsafe_code)]

/// Prints a line on standard output. Unlike `println!`, it does not panic if the reader has closed the pipe.
macro_rules! say {
    ($($text:tt)*) => {
        drop(std::io::Write::write_all(&mut std::io::stdout(), (format!($($text)*) + "\n").as_bytes()))
    };
}

mod commands;
mod etcd_data;
mod help;
mod restart;
mod snapshot;

use std::env;
use std::fs;
use std::io;
use std::process::{self, ExitCode};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, Result, bail};
use metastore_allocator::{Allocator, allow_huge_pages, avoid_huge_pages};
use metastore_server::config::{
    self, Action, Config, ConfigError, LogConfig, LogFormat, LogLevel, LogOutput, Startup,
};
use metastore_server::server::{Server, StartError, Stopped};
use metastore_server::{logging, notify, signals};
use nix::sys::signal::{SigSet, Signal};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The variable that marks a process which has replaced an earlier one with the same command line.
const RESTARTED: &str = "_METASTORE_RESTARTED";

fn main() -> ExitCode {
    avoid_huge_pages();
    let Err(error) = run() else {
        logging::flush();
        return ExitCode::SUCCESS;
    };
    logging::last_words(&format!("{error:#}"));
    ExitCode::FAILURE
}

fn run() -> Result<()> {
    ignore_file_size_signal().context("cannot handle signals")?;
    if env::args_os()
        .nth(1)
        .is_some_and(|it| commands::is_command(&it))
    {
        allow_huge_pages();
        return commands::run();
    }
    let mut log = None;
    let Startup { action, warnings } = read_config(&mut log).unwrap_or_else(|error| {
        drop(log.as_ref().map(logging::init));
        logging::fatal("failed to verify flags", &error);
        logging::last_words(&error.to_string());
        if matches!(error, ConfigError::NotAFlag(_)) {
            logging::last_words("run `metastore help` for a list of commands and flags");
        }
        process::exit(error.exit_code().into())
    });
    let text = match action {
        Action::Run(config) => {
            return serve(*config, &warnings)
                .inspect_err(|it| logging::fatal("the member cannot run", it));
        }
        Action::Check(config) => return check(&config, &warnings),
        Action::Help(group) => help::usage(group.as_deref()),
        Action::Generate(kind) => help::generate(&kind),
        Action::Version(text) => text,
    };
    say!("{}", text.trim_end());
    Ok(())
}

fn read_config(log: &mut Option<LogConfig>) -> Result<Startup, ConfigError> {
    config::parse_with_log(
        env::args_os().skip(1),
        config::variables(),
        config::default_host(),
        |path| fs::read_to_string(path),
        log,
    )
}

fn check(config: &Config, warnings: &[String]) -> Result<()> {
    let log = LogConfig {
        hints: config.log.hints.clone(),
        rotation: None,
        level: LogLevel::Warn,
        format: LogFormat::Console,
        outputs: vec![LogOutput::Stderr],
    };
    drop(logging::init(&log));
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Server::check(config).map_err(without_sources)?;
    logging::flush();
    say!("the configuration is valid");
    Ok(())
}

/// Sets up logging, and a thread that reloads the log level on SIGHUP. TLS files need no signal, because they are read
/// again for every handshake.
fn start_log(config: &Config) -> Result<()> {
    let mut signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGHUP])?;
    // A restart has blocked it.
    SigSet::from(Signal::SIGHUP).thread_unblock()?;
    let (set_level, mut running) = (
        logging::init(&config.log).map_err(without_sources)?,
        config.clone(),
    );
    std::thread::Builder::new().name("reload".into()).spawn(move || {
        for _ in signals.forever() {
            match read_config(&mut None).map(|it| it.action) {
                Ok(Action::Run(new)) => {
                    running.log.level = new.log.level;
                    if running.initial_cluster_file.is_some() {
                        running.initial_cluster.clone_from(&new.initial_cluster);
                    }
                    set_level(new.log.level);
                    tracing::info!("reloaded the log level");
                    if *new != running {
                        tracing::warn!("the other configuration changes take effect only after a restart");
                    }
                }
                Ok(_) => unreachable!("the command line has not changed"),
                Err(error) => tracing::error!(%error, "cannot reload the configuration; keeping the previous one"),
            }
        }
    })?;
    Ok(())
}

fn serve(mut config: Config, warnings: &[String]) -> Result<()> {
    notify::feed_watchdog().context("cannot start a thread")?;
    start_log(&config)?;
    Server::announce(&config);
    commands::stop_with_parent()?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    // The operator has given that flag for one start.
    config.force_new_cluster &= env::var_os(RESTARTED).is_none();
    let server = match Server::start(&mut config, etcd_data::convert) {
        Err(StartError::Restarts) => return restart(),
        started => started.map_err(without_sources)?,
    };
    let listeners = config.listen_client_urls.len() + config.listen_client_http_urls.len();
    server.when_ready(move || report_ready(listeners));
    report_listeners(&config);
    match server.run() {
        Stopped::Restarts => restart(),
        Stopped::Signal(signal) => {
            logging::flush();
            if let Err(error) = signals::end_by(signal) {
                logging::last_words(&format!("cannot re-raise signal {signal}: {error}"));
            }
            Ok(())
        }
        // As in etcd, a member that was removed from its cluster exits with 0.
        Stopped::Removed => Ok(()),
        Stopped::DiskFailed(reason) => bail!("the disk failed: {reason}"),
        Stopped::Diverged(reason) => bail!("{reason}"),
        Stopped::Panicked => {
            bail!("the member thread panicked, for the reason above; please report it")
        }
    }
}

/// Replaces this process with a new one, which frees all threads, files and memory of the member.
fn restart() -> Result<()> {
    // The successor would take the setting for the operator's.
    allow_huge_pages();
    logging::flush();
    let Err(error) = restart::with_variable(RESTARTED, "1");
    Err(error).context("cannot restart this binary; start the member again")
}

/// The messages of the server's errors include their causes, which anyhow would print a second time.
fn without_sources(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow::anyhow!("{error}")
}

/// Logs etcd's line for each listener, because scripts read the addresses from them.
fn report_listeners(config: &Config) {
    let split = !config.listen_client_http_urls.is_empty();
    let grpc = if split { "grpc" } else { "grpc+http" };
    let clients = config.listen_client_urls.iter().map(|url| (grpc, url));
    let http = config.listen_client_http_urls.iter();
    for (traffic, url) in clients.chain(http.map(|url| ("http", url))) {
        let how = match url.scheme.is_tls() {
            true => "securely",
            false => "insecurely; this is strongly discouraged!",
        };
        tracing::info!(traffic, address = %url, "serving client traffic {how}");
    }
    for url in &config.listen_peer_urls {
        tracing::info!(address = %url, "serving peer traffic");
    }
    for url in &config.listen_metrics_urls {
        tracing::info!(address = %url, "serving metrics");
    }
}

/// Logs etcd's readiness line for each client listener, because scripts wait for it, and notifies the service manager.
fn report_ready(listeners: usize) {
    for _ in 0..listeners {
        tracing::info!("ready to serve client requests");
    }
    logging::flush();
    match notify::ready() {
        None => {}
        Some(Ok(())) => tracing::info!("successfully notified init daemon"),
        Some(Err(error)) => {
            tracing::error!(%error, "failed to notify init daemon; check the socket that NOTIFY_SOCKET names");
        }
    }
}

/// A write beyond `ulimit -f` raises SIGXFSZ, which would kill the process without a message. With a handler installed,
/// the write returns an error instead and is treated like a full disk.
fn ignore_file_size_signal() -> io::Result<()> {
    let unused = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGXFSZ, unused)?;
    Ok(())
}
