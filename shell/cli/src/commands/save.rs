//! `metastore snapshot save`: downloads a snapshot and verifies its hash.

use std::fs::File;
use std::io::Write;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use metastore_client::Client;
use metastore_proto::etcdserverpb::StatusRequest;
use metastore_server::tooling::Marker;
use metastore_server::tooling::backup_encoding::{Encoder, Stored};
use metastore_server::tooling::backup_keys::Keys;
use tempfile::NamedTempFile;

use super::connection::ClusterFlags;
use crate::snapshot::keys::marker_path;
use crate::snapshot::progress::Progress;

/// Save a snapshot of a running MetaStore or etcd member
#[derive(clap::Args)]
pub(super) struct Save {
    /// The file to write. An existing file is replaced only by a complete, verified snapshot
    file: PathBuf,
    /// How to compress the file [default: none, or zstd if it is encrypted]
    #[arg(long, value_parser = ["zstd", "none"])]
    compression: Option<String>,
    /// Encrypt to the age public keys in this file
    #[arg(long, value_name = "FILE")]
    recipients_file: Option<PathBuf>,
    /// Authenticate the snapshot with the first secret in this file. The HMAC goes into a .verified file next to the snapshot
    #[arg(long, value_name = "FILE")]
    hmac_key_file: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Save {
    pub(super) async fn run(self) -> Result<()> {
        let keys = Keys::load(
            self.recipients_file.as_deref(),
            self.hmac_key_file.as_deref(),
            "--",
        )?;
        let recipients = keys.recipients.as_ref();
        ensure!(
            recipients.is_some() || self.file.extension() != Some("age".as_ref()),
            "the name ends in .age, but the snapshot would not be encrypted; add --recipients-file"
        );
        let compresses = self
            .compression
            .map_or(recipients.is_some(), |it| it == "zstd");
        let client = self.cluster.connect().await?;
        let ids = client
            .call(&StatusRequest {})
            .await?
            .header
            .unwrap_or_default();
        let stored = save(
            &client,
            &self.file,
            false,
            Encoder::new(compresses, recipients)?,
        )
        .await?;
        if let Some(hmac) = &keys.hmac {
            let path = format!("{:x}/{:x}/", ids.cluster_id, ids.member_id);
            let marker = Marker {
                path,
                stored,
                ..Marker::default()
            }
            .encode(Some(hmac));
            write_file(&marker_path(&self.file), async |mut it| {
                Ok(it.write_all(&marker)?)
            })
            .await?;
        }
        say!("Snapshot saved at {}", self.file.display());
        Ok(())
    }
}

/// Downloads a snapshot to `path`. See [`Client::snapshot`] for `full_ttl`.
pub(super) async fn save(
    client: &Client,
    path: &Path,
    full_ttl: bool,
    encoder: Encoder,
) -> Result<Stored> {
    write_file(path, async |file| {
        download(client, file, full_ttl, encoder).await
    })
    .await
}

/// Fills a temporary file, fsyncs it, and then renames it to `path`.
pub(super) async fn write_file<T>(
    path: &Path,
    fill: impl AsyncFnOnce(&File) -> Result<T>,
) -> Result<T> {
    ensure!(
        !path.exists() || path.is_file(),
        "{} is not a regular file",
        path.display()
    );
    let folder = folder_of(path)?;
    let file = NamedTempFile::with_suffix_in(".part", &folder)
        .with_context(|| format!("cannot write in {}", folder.display()))?;
    let filled = fill(file.as_file()).await?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(folder)?.sync_all()?;
    Ok(filled)
}

pub(super) async fn download(
    client: &Client,
    mut file: &File,
    full_ttl: bool,
    mut encoder: Encoder,
) -> Result<Stored> {
    let mut responses = client.snapshot(full_ttl).await?;
    let mut write = |bytes: Vec<u8>| file.write_all(&bytes).context("cannot write the snapshot");
    let mut progress = None;
    while let Some(response) = responses.next().await? {
        let (blob, remaining_bytes) = (response.blob, response.remaining_bytes);
        progress
            .get_or_insert_with(|| Progress::new("saving", remaining_bytes))
            .add(blob.len())?;
        write(encoder.push(blob, remaining_bytes)?)?;
    }
    let (last, stored) = encoder.finish()?;
    write(last).map(|()| stored)
}

pub(super) fn folder_of(file: &Path) -> Result<PathBuf> {
    Ok(path::absolute(file)?.with_file_name(""))
}
