//! Runs the new member as a child process. It is stopped if the migration fails, so that no client sees a partial copy.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::{env, io, thread};

use anyhow::{Result, bail, ensure};
use metastore_disk::data_dir::DataDir;
use metastore_server::config::{self, Config};
use metastore_server::tooling::check_listeners;
use rustix::process::{Pid, Signal, getpid, kill_process};

use crate::commands::restore::Destination;
use crate::commands::{POLL_INTERVAL, member_config};
use crate::snapshot::conversion::{Conversion, Options};
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::progress::check_signals;

/// The variable that tells a member that its standard input is a pipe from `migrate`.
const HAS_PARENT: &str = "_METASTORE_STARTED_BY_MIGRATE";

/// In a member that `migrate` has started, begins a shutdown when that process ends, even if it is killed.
pub(crate) fn stop_with_parent() -> io::Result<()> {
    if env::var_os(HAS_PARENT).is_some() {
        thread::Builder::new().name("parent".into()).spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            tracing::warn!(
                "`metastore migrate` has ended, so the member that it started stops too"
            );
            kill_process(getpid(), Signal::TERM)
        })?;
    }
    Ok(())
}

pub(super) struct LocalMember {
    flags: Vec<String>,
    config: Config,
    /// `None` once the member has been restored.
    destination: Option<Destination>,
    child: Option<Child>,
}

impl LocalMember {
    /// Detects invalid flags and ports that are in use before anything is written.
    pub(super) fn new(flags: &[String], snapshot: &Path) -> Result<Self> {
        let config = member_config(flags, config::variables())?;
        check_listeners(&config)?;
        let goes_on = snapshot.exists() && DataDir::inspect(&config.data_dir)?.0.is_some();
        let destination = (!goes_on)
            .then(|| Destination::new(config.clone()))
            .transpose()?;
        Ok(Self {
            flags: flags.to_vec(),
            config,
            destination,
            child: None,
        })
    }

    pub(super) fn endpoints(&self) -> String {
        let urls = self.config.advertise_client_urls.iter();
        Vec::from_iter(urls.map(ToString::to_string)).join(",")
    }

    pub(super) async fn start(&mut self, snapshot: &Path) -> Result<()> {
        if let Some(destination) = self.destination.take() {
            let file = SnapshotFile::open(snapshot, &destination.folder, &Default::default())?;
            let restore = move || {
                let mut conversion = Conversion::new(&destination.folder, Options::default())?;
                conversion.add(&file)?;
                destination.write(conversion)
            };
            tokio::task::spawn_blocking(restore).await??;
        }
        if self.config.initial_cluster.len() > 1 {
            say!(
                "the other members need {} too: see `metastore snapshot restore --help`",
                snapshot.display()
            );
        }
        // In its own process group, the member gets only our SIGTERM on Ctrl-C. A second signal would kill it
        // immediately.
        let mut command = Command::new(env::current_exe()?);
        command
            .args(&self.flags)
            .stdin(Stdio::piped())
            .env(HAS_PARENT, "1");
        self.child = Some(command.process_group(0).spawn()?);
        Ok(())
    }

    pub(super) fn check_running(&mut self) -> Result<()> {
        match self.exit_status()? {
            Some(status) => bail!("the new member exited with {status}"),
            None => Ok(()),
        }
    }

    /// Waits until the member exits or this process receives a signal.
    pub(super) async fn wait(mut self) -> Result<()> {
        say!(
            "the member runs until Ctrl-C; after that, start it with: metastore {}",
            self.flags.join(" ")
        );
        while check_signals().is_ok() {
            if let Some(status) = self.exit_status()? {
                ensure!(status.success(), "the member exited with {status}");
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.as_mut().map_or(Ok(None), Child::try_wait)?)
    }
}

impl Drop for LocalMember {
    fn drop(&mut self) {
        if let (Ok(None), Some(child)) = (self.exit_status(), &mut self.child) {
            // Waiting would close the pipe, which would cause a second signal.
            let _pipe = child.stdin.take();
            // These calls fail only if the member has just exited.
            let _ = kill_process(Pid::from_child(child), Signal::TERM);
            let _ = child.wait();
        }
    }
}
