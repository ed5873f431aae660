//! The command line of one member.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Process, clean_command, free_addresses};

/// The settings of a member. Changes to the fields take effect at the next start.
#[derive(Debug, Clone)]
pub struct Member {
    /// The server binary.
    pub program: PathBuf,
    /// `--name`.
    pub name: String,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// The scheme of all URLs: `http` or `https`.
    pub scheme: &'static str,
    /// The address on which the member serves clients.
    pub client: SocketAddr,
    /// The address on which the member serves its peers.
    pub peer: SocketAddr,
    /// The peer URL to advertise instead of `peer`, such as that of a proxy.
    pub advertised_peer_url: Option<String>,
    /// Whether `--initial-advertise-peer-urls` is left out.
    pub omits_peer_url: bool,
    /// `--initial-cluster`. With `None`, the member bootstraps a cluster of its own.
    pub initial_cluster: Option<String>,
    /// `--initial-cluster-file`, which takes the place of `--initial-cluster`.
    pub initial_cluster_file: Option<PathBuf>,
    /// `--initial-cluster-state`: `new`, `existing` or `auto`.
    pub initial_cluster_state: &'static str,
    /// Additional flags. They come last, so they override the ones above.
    pub flags: Vec<String>,
}

impl Member {
    /// Describes a single-member cluster on two free ports.
    ///
    /// # Errors
    /// Fails if there are no free ports.
    pub fn new(program: &Path, name: &str, data_dir: PathBuf) -> io::Result<Self> {
        let addresses = free_addresses(2)?;
        Ok(Self::at(
            program,
            name,
            data_dir,
            addresses[0],
            addresses[1],
        ))
    }

    /// Describes a single-member cluster on the given addresses.
    pub fn at(
        program: &Path,
        name: &str,
        data_dir: PathBuf,
        client: SocketAddr,
        peer: SocketAddr,
    ) -> Self {
        Self {
            program: program.to_owned(),
            name: name.to_owned(),
            data_dir,
            scheme: "http",
            client,
            peer,
            advertised_peer_url: None,
            omits_peer_url: false,
            initial_cluster: None,
            initial_cluster_file: None,
            initial_cluster_state: "new",
            flags: Vec::new(),
        }
    }

    /// The URL on which the member serves clients.
    pub fn client_url(&self) -> String {
        format!("{}://{}", self.scheme, self.client)
    }

    /// The peer URL that the member advertises.
    pub fn peer_url(&self) -> String {
        let own = || format!("{}://{}", self.scheme, self.peer);
        self.advertised_peer_url.clone().unwrap_or_else(own)
    }

    /// The command that starts the member, for callers that adjust it before [`Process::start`].
    pub fn command(&self) -> Command {
        let alone = || initial_cluster([self]);
        let members = self.initial_cluster.clone().unwrap_or_else(alone);
        let (client, state) = (self.client_url(), self.initial_cluster_state);
        let advertised = format!("--initial-advertise-peer-urls={}", self.peer_url());
        let mut command = clean_command(&self.program);
        command
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", self.data_dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!(
                "--listen-peer-urls={}://{}",
                self.scheme, self.peer
            ))
            .args((!self.omits_peer_url).then_some(advertised))
            .arg(match &self.initial_cluster_file {
                Some(path) => format!("--initial-cluster-file={}", path.display()),
                None => format!("--initial-cluster={members}"),
            })
            .arg(format!("--initial-cluster-state={state}"))
            .args(&self.flags);
        command
    }

    /// Starts the member without waiting until it is ready. Its output is appended to `log`.
    ///
    /// # Errors
    /// Fails if the log file cannot be opened or the binary cannot be run.
    pub fn start(&self, log: &Path) -> io::Result<Process> {
        Process::start(&mut self.command(), log)
    }
}

/// The value of `--initial-cluster` that lists these members.
pub fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let entry = |member: &Member| format!("{}={}", member.name, member.peer_url());
    members.into_iter().map(entry).collect::<Vec<_>>().join(",")
}
