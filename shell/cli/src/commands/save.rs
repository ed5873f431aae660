//! `metastore snapshot save`.

use std::fs::File;
use std::io::Write;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use futures_util::stream;
use metastore_proto::etcdserverpb::SnapshotResponse;
use tempfile::NamedTempFile;

use super::client::{Client, ClusterFlags};
use crate::snapshot::progress::Progress;
use crate::snapshot::stream::HashCheck;

/// Save a snapshot of a running member of MetaStore or etcd
#[derive(clap::Args)]
pub(super) struct Save {
    /// Replaced only by a complete snapshot with the right hash
    file: PathBuf,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Save {
    pub(super) async fn run(self) -> Result<()> {
        let client = self.cluster.connect().await?;
        save(&client, &self.file, None).await?;
        say!("Snapshot saved at {}", self.file.display());
        Ok(())
    }
}

/// Saves a snapshot durably. See [`Client::stream`] for `flag`.
pub(super) async fn save(client: &Client, path: &Path, flag: Option<&'static str>) -> Result<()> {
    ensure!(
        !path.exists() || path.is_file(),
        "{} is not a regular file",
        path.display()
    );
    let folder = folder_of(path)?;
    let file = NamedTempFile::with_suffix_in(".part", &folder)
        .with_context(|| format!("cannot write in {}", folder.display()))?;
    download(client, file.as_file(), flag).await?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(File::open(folder)?.sync_all()?)
}

pub(super) async fn download(
    client: &Client,
    mut file: &File,
    flag: Option<&'static str>,
) -> Result<()> {
    let mut responses = client
        .stream::<_, SnapshotResponse>("Maintenance/Snapshot", stream::iter([()]), flag)
        .await?;
    let (mut check, mut progress) = (HashCheck::new(), None);
    while let Some(SnapshotResponse {
        blob,
        remaining_bytes,
        ..
    }) = responses.next().await?
    {
        progress
            .get_or_insert_with(|| Progress::new("saving", remaining_bytes))
            .add(blob.len())?;
        check.push(&blob);
        file.write_all(&blob).context("cannot write the snapshot")?;
    }
    check.finish().context("the snapshot has arrived damaged")
}

pub(super) fn folder_of(file: &Path) -> Result<PathBuf> {
    Ok(path::absolute(file)?.with_file_name(""))
}
