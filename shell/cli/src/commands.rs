//! The commands of the `metastore` binary. They work on files or on a running cluster, and do not serve clients.
//!
//! [`Command`] is the only list of them: the help, the man page and the completions are generated from it. Where
//! etcdctl or etcdutl has the same command, the flags have the same names.

mod backups;
mod chart_hook;
mod check;
mod connection;
mod console;
mod drain;
mod export;
mod health;
mod list;
mod migrate;
mod prune;
mod quota;
mod recovery;
mod restore;
mod save;
mod snapshot_status;
mod text;
mod top;
mod who;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use metastore_server::config::{self, Action, Config};

pub(crate) use self::migrate::stop_with_parent;
use crate::snapshot::progress;

/// How often a command checks a condition that it is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Parser)]
#[command(name = "metastore", args_override_self = true)]
enum Command {
    /// Save, restore and inspect snapshots in etcd's format
    #[command(subcommand)]
    Snapshot(Snapshot),
    Migrate(migrate::Migrate),
    Check(check::Check),
    ForceNewCluster(recovery::ForceNewCluster),
    Unfence(recovery::Unfence),
    Status(health::Health),
    Top(top::Top),
    Console(console::Console),
    Who(who::Who),
    Quota(quota::Quota),
    Drain(drain::Drain),
    ChartHook(chart_hook::ChartHook),
    /// Print the version of MetaStore, and that of the etcd API it serves
    Version,
}

#[derive(Subcommand)]
enum Snapshot {
    Save(save::Save),
    Export(export::Export),
    Restore(restore::Restore),
    Status(snapshot_status::SnapshotStatus),
    List(list::List),
    Prune(prune::Prune),
}

/// The clap definition of all commands. clap adds `help` to it.
pub(crate) fn definition() -> clap::Command {
    Command::command()
}

/// Whether the first argument of the process names a command.
pub(crate) fn is_command(argument: &OsStr) -> bool {
    argument == "help" || argument.to_str().is_some_and(Command::has_subcommand)
}

/// Runs the command in the arguments of the process. Invalid arguments make the process exit with code 2.
pub(crate) fn run() -> Result<()> {
    let matches = definition()
        .override_help(crate::help::overview())
        .get_matches();
    let command = Command::from_arg_matches(&matches)?;
    // The other commands have nothing to clean up, so a signal may kill them immediately.
    if matches!(
        command,
        Command::Migrate(_)
            | Command::ChartHook(_)
            | Command::Snapshot(
                Snapshot::Save(_) | Snapshot::Export(_) | Snapshot::Restore(_) | Snapshot::List(_)
            )
    ) {
        progress::catch_signals()?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tokio::task::LocalSet::new().block_on(&runtime, async {
        match command {
            Command::Snapshot(Snapshot::Save(it)) => until_signal(it.run()).await,
            Command::Snapshot(Snapshot::Restore(it)) => until_signal(it.run()).await,
            Command::Snapshot(Snapshot::Export(it)) => until_signal(it.run()).await,
            Command::Snapshot(Snapshot::List(it)) => until_signal(it.run()).await,
            Command::Snapshot(Snapshot::Prune(it)) => it.run().await,
            Command::Snapshot(Snapshot::Status(it)) => it.run(),
            Command::Migrate(it) => it.run().await,
            Command::Check(it) => it.run(),
            Command::ForceNewCluster(it) => it.run(),
            Command::Unfence(it) => it.run(),
            Command::Status(it) => it.run().await,
            Command::ChartHook(it) => it.run().await,
            Command::Top(it) => it.run().await,
            Command::Console(it) => it.run().await,
            Command::Who(it) => it.run().await,
            Command::Quota(it) => it.run().await,
            Command::Drain(it) => it.run().await,
            Command::Version => {
                say!("{}", config::version_text().trim_end());
                Ok(())
            }
        }
    })
}

/// Runs `work`, but cancels it and returns an error on SIGINT or SIGTERM.
async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        progress::check_signals()?;
        if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut work).await {
            return result;
        }
    }
}

/// Parses the value of a flag such as `--timeout 1m30s`.
fn positive_duration(text: &str) -> Result<Duration> {
    match u64::try_from(config::duration::parse_nanoseconds(text)?) {
        Ok(nanoseconds @ 1..) => Ok(Duration::from_nanos(nanoseconds)),
        _ => bail!("the duration must be greater than zero"),
    }
}

/// Parses the configuration that a member would have with these flags and environment variables.
fn member_config(
    flags: &[String],
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<Config> {
    let flags = flags.iter().map(OsString::from);
    let read = |path: &Path| std::fs::read_to_string(path);
    match config::parse(flags, variables.into_iter(), None, read)?.action {
        Action::Run(config) => Ok(*config),
        _ => bail!("these flags do not start a member"),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_flags_of_all_commands_fit_together() {
        super::definition().debug_assert();
    }
}
