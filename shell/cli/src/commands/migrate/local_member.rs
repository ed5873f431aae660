//! The new member, as a child process. It is stopped if the move fails, so that no client finds half a copy.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Result, bail, ensure};
use metastore_disk::data_dir::DataDir;
use rustix::process::{Pid, Signal, kill_process};

use crate::commands::restore::Destination;
use crate::commands::{POLL_INTERVAL, member_config};
use crate::config::Config;
use crate::snapshot::conversion::{Conversion, Options};
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::progress::check_signals;
use crate::transport::listeners;

pub(super) struct LocalMember {
    flags: Vec<String>,
    config: Config,
    /// `None` once it has its data.
    destination: Option<Destination>,
    child: Option<Child>,
}

impl LocalMember {
    /// Finds wrong flags and ports in use before anything is written.
    pub(super) fn new(flags: &[String], snapshot: &Path) -> Result<Self> {
        let config = member_config(flags, crate::config::variables())?;
        drop((
            listeners::client_listeners(&config)?,
            listeners::peer_listeners(&config)?,
        ));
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
        self.config
            .advertise_client_urls
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",")
    }

    pub(super) async fn start(&mut self, snapshot: &Path) -> Result<()> {
        if let Some(destination) = self.destination.take() {
            let file = SnapshotFile::open(snapshot)?;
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
        // In a group of its own it gets one signal at Ctrl-C, not two. The second would end it at once.
        self.child = Some(
            Command::new(env::current_exe()?)
                .args(&self.flags)
                .stdin(Stdio::null())
                .process_group(0)
                .spawn()?,
        );
        Ok(())
    }

    pub(super) fn check_running(&mut self) -> Result<()> {
        match self.exit_status()? {
            Some(status) => bail!("the new member has ended with {status}"),
            None => Ok(()),
        }
    }

    /// Waits until the member ends, or this process gets a signal.
    pub(super) async fn wait(mut self) -> Result<()> {
        say!(
            "the member runs until Ctrl-C; from then on, start it with: metastore {}",
            self.flags.join(" ")
        );
        while check_signals().is_ok() {
            if let Some(status) = self.exit_status()? {
                ensure!(status.success(), "the member has ended with {status}");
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
            // Both fail only if it has just ended.
            let _ = kill_process(Pid::from_child(child), Signal::TERM);
            let _ = child.wait();
        }
    }
}
