//! The commands that work on data or on a running cluster, and run no member. Where etcdctl or etcdutl has the command, the flags are theirs.

/// Prints a line on standard output. A reader that has left must not end a command halfway.
macro_rules! say {
    ($($text:tt)*) => {
        drop(std::io::Write::write_all(&mut std::io::stdout(), (format!($($text)*) + "\n").as_bytes()))
    };
}

mod backups;
mod check;
mod client;
mod drain;
mod migrate;
mod quota;
mod replay;
mod restore;
mod save;
mod status;
mod text;
mod top;
mod who;

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Parser, Subcommand};

use crate::config::{self, Action, Config};
use crate::snapshot::progress;

/// How often a command looks for what it waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Parser)]
#[command(name = "metastore", args_override_self = true)]
enum Command {
    /// Save, restore and inspect snapshots in etcd's format
    #[command(subcommand)]
    Snapshot(Snapshot),
    Migrate(migrate::Migrate),
    Check(check::Check),
    Replay(replay::Replay),
    Top(top::Top),
    Who(who::Who),
    Quota(quota::Quota),
    Drain(drain::Drain),
}

#[derive(Subcommand)]
enum Snapshot {
    Save(save::Save),
    Restore(restore::Restore),
    Status(status::Status),
    List(status::List),
}

/// Whether this first argument is the name of a command.
pub fn is_command(argument: &OsStr) -> bool {
    argument.to_str().is_some_and(Command::has_subcommand)
}

/// Runs the command in the arguments of the process. Wrong arguments end the process with exit code 2.
///
/// # Errors
/// What is wrong and what to do. `{:#}` prints it as one line.
pub fn run() -> Result<()> {
    let command = Command::parse();
    // The others have nothing to clean up, so a signal may end them at once.
    if matches!(
        command,
        Command::Migrate(_)
            | Command::Snapshot(Snapshot::Save(_) | Snapshot::Restore(_) | Snapshot::List(_))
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
            Command::Snapshot(Snapshot::List(it)) => until_signal(it.run()).await,
            Command::Snapshot(Snapshot::Status(it)) => it.run(),
            Command::Migrate(it) => it.run().await,
            Command::Check(it) => it.run(),
            Command::Replay(it) => it.run().await,
            Command::Top(it) => it.run().await,
            Command::Who(it) => it.run().await,
            Command::Quota(it) => it.run().await,
            Command::Drain(it) => it.run().await,
        }
    })
}

/// Drops the work at SIGINT or SIGTERM.
async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        progress::check_signals()?;
        if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut work).await {
            return result;
        }
    }
}

/// The value of a flag such as `--timeout 1m30s`.
fn positive_duration(text: &str) -> Result<Duration> {
    match u64::try_from(config::duration::parse_nanoseconds(text)?) {
        Ok(nanoseconds @ 1..) => Ok(Duration::from_nanos(nanoseconds)),
        _ => bail!("it has to be above zero"),
    }
}

/// The configuration of a member with these flags and variables.
fn member_config(
    flags: &[String],
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<Config> {
    match config::parse(
        flags.iter().map(OsString::from),
        variables.into_iter(),
        |path| std::fs::read_to_string(path),
    )?
    .action
    {
        Action::Run(config) => Ok(*config),
        _ => bail!("these flags start no member"),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_flags_of_all_commands_fit_together() {
        super::Command::command().debug_assert();
    }
}
