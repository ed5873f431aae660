//! `metastore snapshot export`: writes a snapshot from the data directory of a stopped member.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result};
use metastore_core::etcd_snapshot::LeaseTime;
use metastore_server::tooling::snapshot_stream::{self, Selection};

use super::check::Check;
use super::save::write_file;

/// Write a snapshot from the data directory of a stopped member, for example to return to etcd
///
/// The snapshot includes the member's whole WAL. In a cluster, stop all members, run `metastore check` on each, and export
/// the one whose last entry has the highest term, and within that term the highest index. It has every acknowledged write.
/// Then restore that one file on every member with `etcdutl snapshot restore`.
#[derive(clap::Args)]
pub(super) struct Export {
    #[command(flatten)]
    member: Check,
    /// The file to write
    file: PathBuf,
}

impl Export {
    pub(super) async fn run(self) -> Result<()> {
        let mut chunks = snapshot_stream::spawn(
            self.member.load()?,
            Selection::Snapshot(LeaseTime::Full),
            |_| None,
        )?;
        write_file(&self.file, async |mut file| {
            loop {
                let chunk = chunks
                    .recv()
                    .await
                    .context("the snapshot is incomplete")??;
                file.write_all(&chunk.bytes)
                    .context("cannot write the snapshot")?;
                if chunk.is_hash {
                    return Ok(());
                }
            }
        })
        .await?;
        say!("Snapshot saved at {}", self.file.display());
        Ok(())
    }
}
