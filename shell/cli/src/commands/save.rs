//! `metastore snapshot save`: downloads a snapshot and verifies its hash.

use std::fs::File;
use std::io::Write;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use metastore_client::Client;
use metastore_server::tooling::snapshot_stream::HashCheck;
use tempfile::NamedTempFile;

use super::connection::ClusterFlags;
use crate::snapshot::progress::Progress;

/// Save a snapshot of a running MetaStore or etcd member
#[derive(clap::Args)]
pub(super) struct Save {
    /// The file to write. An existing file is replaced only by a complete, verified snapshot
    file: PathBuf,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Save {
    pub(super) async fn run(self) -> Result<()> {
        let client = self.cluster.connect().await?;
        save(&client, &self.file, false).await?;
        say!("Snapshot saved at {}", self.file.display());
        Ok(())
    }
}

/// Downloads a snapshot to `path`. See [`Client::snapshot`] for `full_ttl`.
pub(super) async fn save(client: &Client, path: &Path, full_ttl: bool) -> Result<()> {
    write_file(path, async |file| download(client, file, full_ttl).await).await
}

/// Fills a temporary file, fsyncs it, and then renames it to `path`.
pub(super) async fn write_file(
    path: &Path,
    fill: impl AsyncFnOnce(&File) -> Result<()>,
) -> Result<()> {
    ensure!(
        !path.exists() || path.is_file(),
        "{} is not a regular file",
        path.display()
    );
    let folder = folder_of(path)?;
    let file = NamedTempFile::with_suffix_in(".part", &folder)
        .with_context(|| format!("cannot write in {}", folder.display()))?;
    fill(file.as_file()).await?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(File::open(folder)?.sync_all()?)
}

pub(super) async fn download(client: &Client, mut file: &File, full_ttl: bool) -> Result<()> {
    let mut responses = client.snapshot(full_ttl).await?;
    let (mut check, mut progress) = (HashCheck::default(), None);
    while let Some(response) = responses.next().await? {
        let (blob, remaining_bytes) = (response.blob, response.remaining_bytes);
        progress
            .get_or_insert_with(|| Progress::new("saving", remaining_bytes))
            .add(blob.len())?;
        check.push(&blob);
        file.write_all(&blob).context("cannot write the snapshot")?;
    }
    check.finish().context("the downloaded snapshot is damaged")
}

pub(super) fn folder_of(file: &Path) -> Result<PathBuf> {
    Ok(path::absolute(file)?.with_file_name(""))
}
