//! `metastore force-new-cluster` and `metastore unfence`: an operator decides which data go on.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use metastore_disk::data_dir::{DataDir, withdrawal};
use metastore_disk::files::RealFiles;
use metastore_server::tooling::force_new_cluster;

use super::member_config;
use crate::without_sources;

/// Make a stopped member the only member of a new cluster, with the data that it has
///
/// This gives up the writes that only other members have. Afterwards start the member as usual. With
/// --initial-cluster-state auto it serves once a majority of its list has joined it, so list only this member if the other
/// machines are gone. The members that it has left are fenced when they reach it.
#[derive(clap::Args)]
pub(super) struct ForceNewCluster {
    /// The data directory of the member
    data_dir: PathBuf,
    /// The member's --wal-dir, if it has one
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// New peer URLs, if the member will run at another address
    #[arg(long, value_name = "URLS")]
    initial_advertise_peer_urls: Option<String>,
}

impl ForceNewCluster {
    pub(super) fn run(self) -> Result<()> {
        let name = owner_of(&self.data_dir).context("force a member that has data")?;
        let wal_dir = self.wal_dir.map(|it| format!("--wal-dir={}", it.display()));
        let urls = self.initial_advertise_peer_urls;
        let urls = urls.map(|it| format!("--initial-advertise-peer-urls={it}"));
        let data_dir = format!("--data-dir={}", self.data_dir.display());
        let flags = Vec::from_iter([Some(data_dir), wal_dir, urls].into_iter().flatten());
        let urls = force_new_cluster(&member_config(&flags, [])?).map_err(without_sources)?;
        say!(
            "{name} at {} is now the only member of its cluster",
            urls.join(",")
        );
        say!("start it as usual; once it serves, it fences the members that it has left");
        Ok(())
    }
}

/// Let a fenced member serve again from its next start
///
/// First stop the cluster that has fenced it, or it is fenced again. Run this for every fenced member, and restart those.
/// It also helps a member that has given up its id, because the other side said that it was removed.
#[derive(clap::Args)]
pub(super) struct Unfence {
    /// The data directory of the member, which may be running
    data_dir: PathBuf,
}

impl Unfence {
    pub(super) fn run(self) -> Result<()> {
        let name = owner_of(&self.data_dir).context("cannot lift a fence")?;
        let was_fenced = withdrawal::unfence(&RealFiles, &self.data_dir)?;
        ensure!(
            was_fenced,
            "{name} is not fenced; if it still says so, restart it"
        );
        say!("{name} is no longer fenced from its next start on");
        Ok(())
    }
}

/// The name of the member that owns a data directory.
fn owner_of(data_dir: &Path) -> Result<String> {
    let (identity, _) = DataDir::inspect(data_dir)?;
    let identity = identity.with_context(|| {
        let path = data_dir.display();
        format!("{path} has no file member/identity, so it has no data of a MetaStore member")
    })?;
    let is_member_folder = DataDir::member_folder(data_dir)? == data_dir;
    ensure!(
        !is_member_folder,
        "give the data directory, not the folder `member` in it"
    );
    Ok(identity.name)
}
