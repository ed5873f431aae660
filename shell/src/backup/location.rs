//! Where backups are: a directory, or a prefix in an S3 bucket.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::TryStreamExt;
use metastore_disk::directories;
use metastore_disk::files::RealFiles;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::buffered::BufWriter;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc::Receiver;

use super::catalog::BackupFile;
use crate::config;
use crate::snapshot::stream::{Chunk, HashCheck};

/// The least that S3 allows. Its 10,000 parts are then 48 GiB.
const PART_BYTES: usize = 5 << 20;
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Location(Arc<dyn ObjectStore>);

impl Location {
    /// A directory must exist.
    pub(crate) fn open(url: &str) -> Result<Self> {
        Ok(Self(match url.split_once("://") {
            None if !std::path::Path::new(url).is_dir() => bail!("there is no directory {url}"),
            None => Arc::new(
                LocalFileSystem::new_with_prefix(url)
                    .map_err(flatten)?
                    .with_fsync(true),
            ),
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                check_s3(bucket, config::variables())?;
                let retry = RetryConfig {
                    retry_timeout: RETRY_TIMEOUT,
                    ..RetryConfig::default()
                };
                // Only an endpoint that says http:// is plain text.
                let bucket = AmazonS3Builder::from_env()
                    .with_bucket_name(bucket)
                    .with_retry(retry)
                    .with_allow_http(true);
                Arc::new(PrefixStore::new(
                    bucket.build().map_err(flatten)?,
                    Path::parse(prefix)?,
                ))
            }
            Some((scheme, _)) => {
                bail!("{scheme}:// is unknown; give the path of a directory, or s3://BUCKET/PREFIX")
            }
        }))
    }

    /// The same for the only writer.
    pub(super) fn create(url: &str) -> Result<Self> {
        Self::prepare(url)?;
        Self::open(url)
    }

    /// Makes a directory for this user alone, and clears it of interrupted writes. `object_store` would make one for all.
    pub(super) fn prepare(url: &str) -> Result<()> {
        if !url.contains("://") {
            prepare_folder(url.as_ref()).with_context(|| format!("cannot use {url}"))?;
        }
        Ok(())
    }

    /// Fails if the file is gone.
    pub(super) async fn check_exists(&self, file: &BackupFile) -> Result<()> {
        self.0.head(&path(file)?).await.map(drop).map_err(flatten)
    }

    /// The backups in all folders, by name.
    pub(crate) async fn list(&self) -> Result<Vec<BackupFile>> {
        let mut paths: Vec<_> = self
            .0
            .list(None)
            .map_ok(|it| it.location)
            .try_collect()
            .await
            .map_err(flatten)?;
        paths.sort_unstable();
        Ok(paths
            .iter()
            .filter_map(|it| BackupFile::parse(it.as_ref()))
            .collect())
    }

    /// Writes a file, which appears whole or not at all. Then it is read back, and removed if its hash is wrong.
    pub(super) async fn write(&self, file: &BackupFile, mut chunks: Receiver<Chunk>) -> Result<()> {
        let mut upload = BufWriter::with_capacity(Arc::clone(&self.0), path(file)?, PART_BYTES)
            .with_max_concurrency(2);
        while let Some(chunk) = chunks.recv().await {
            if let Err(error) = upload.put(chunk.bytes.into()).await {
                // The first error is the one to report.
                let _ = upload.abort().await;
                return Err(flatten(error));
            }
        }
        upload.shutdown().await.map_err(flatten)?;
        let mut check = HashCheck::new();
        let read = self.read(file, |piece| {
            check.push(piece);
            Ok(())
        });
        let checked = read.await.and_then(|()| check.finish());
        if checked.is_err() {
            let _ = self.remove(file).await;
        }
        checked.with_context(|| format!("cannot read {file} back"))
    }

    /// Reads in ranges, because each request has a timeout.
    pub(crate) async fn read(
        &self,
        file: &BackupFile,
        mut visit: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<()> {
        let path = path(file)?;
        let size = self.0.head(&path).await.map_err(flatten)?.size;
        for start in (0..size).step_by(PART_BYTES) {
            visit(
                &self
                    .0
                    .get_range(&path, start..size.min(start + PART_BYTES as u64))
                    .await
                    .map_err(flatten)?,
            )?;
        }
        Ok(())
    }

    pub(super) async fn remove(&self, file: &BackupFile) -> Result<()> {
        self.0.delete(&path(file)?).await.map_err(flatten)
    }
}

/// `object_store` 0.14.2 panics at its first request if it cannot make a URL or a header of its settings. That would end
/// the member. No error quotes a value, which may be a secret.
fn check_s3(bucket: &str, variables: impl IntoIterator<Item = (String, String)>) -> Result<()> {
    let is_name = |text: &str| {
        !text.is_empty()
            && text
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it))
    };
    let is_url = |text: &str| {
        text.parse::<http::Uri>()
            .is_ok_and(|it| matches!(it.scheme_str(), Some("http" | "https")))
            && url::Url::parse(text).is_ok()
    };
    ensure!(
        is_name(bucket),
        "the name of a bucket has only letters, digits, dots and dashes"
    );
    for (name, value) in variables {
        if name.starts_with("AWS_")
            && name
                .to_ascii_lowercase()
                .parse::<AmazonS3ConfigKey>()
                .is_ok()
        {
            let is_clean = value.trim() == value && !value.contains(char::is_control);
            ensure!(
                name.contains("CERTIFICATE") || (is_clean && value.is_ascii()),
                "{name} has a space, a line break or another odd character; remove it"
            );
            ensure!(
                !name.contains("ENDPOINT") || is_url(&value),
                "{name} must be a URL such as https://s3.example.com:9000"
            );
            ensure!(
                !name.contains("REGION") || is_name(&value),
                "{name} must be a name such as us-east-1"
            );
        }
    }
    Ok(())
}

fn prepare_folder(folder: &std::path::Path) -> io::Result<()> {
    directories::make(folder)?;
    directories::sync_names_to(&RealFiles, folder)?;
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        // `object_store` writes to NAME#1, and never lists such a file.
        if name
            .to_str()
            .and_then(|it| BackupFile::parse(it.split_once('#')?.0))
            .is_some()
        {
            fs::remove_file(folder.join(name))?;
        }
    }
    Ok(())
}

fn path(file: &BackupFile) -> Result<Path> {
    Ok(Path::parse(file.to_string())?)
}

/// An error of `object_store` repeats the texts of all its sources, except the last ones.
fn flatten(error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    let (text, cause) = (error.to_string(), error.root_cause().to_string());
    if text.contains("/latest/api/token") {
        anyhow!(
            "no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role ({cause})"
        )
    } else if text.contains(&cause) {
        anyhow!(text)
    } else {
        anyhow!("{text}: {cause}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_settings_of_s3_are_refused_by_their_names() {
        for (name, good, odd) in [
            ("AWS_ENDPOINT", "http://s3:9000", "ftp://s3"),
            ("AWS_SECRET_ACCESS_KEY", "secret", "secret "),
        ] {
            let check = |value: &str| check_s3("bucket", [(name.into(), value.into())]);
            assert!(check(good).is_ok() && check(odd).unwrap_err().to_string().starts_with(name));
        }
    }

    #[tokio::test]
    async fn neither_an_interrupted_backup_nor_one_with_a_wrong_hash_stays() {
        let (folder, name) = (
            tempfile::tempdir().unwrap(),
            "19700101T000001.000Z-1-00000000.db",
        );
        fs::write(folder.path().join(format!("{name}#1")), "half").unwrap();
        let location = Location::create(folder.path().to_str().unwrap()).unwrap();
        let (sender, chunks) = tokio::sync::mpsc::channel(1);
        sender
            .try_send(Chunk {
                bytes: vec![0; 544],
                remaining: 0,
                is_hash: true,
            })
            .unwrap();
        drop(sender);
        let error = location
            .write(&BackupFile::parse(name).unwrap(), chunks)
            .await
            .unwrap_err();
        assert!(format!("{error:#}").contains("SHA-256"), "{error:#}");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
    }
}
