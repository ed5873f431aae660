//! Stores backups in a local directory or under a prefix in an S3 bucket.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use chrono::{DateTime, Utc};
use futures_util::TryStreamExt;
use metastore_core::backup::{BackupFile, Catalog, Object};
use metastore_core::failpoint::Failpoints;
use metastore_disk::directories;
use metastore_disk::files::{FILE_MODE, Files, RealFiles};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::buffered::BufWriter;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload, RetryConfig};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc::Receiver;

use super::names;
use crate::config;
use crate::snapshot::stream::{Chunk, HashCheck};

/// The least that S3 allows. Its 10,000 parts are then 48 GiB.
const PART_BYTES: usize = 5 << 20;
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Ends the name of a file in a directory while it is written. `object_store` never lists such a file.
const UNFINISHED: &str = "#1";

/// A backup location. The `folder` arguments of its methods are either empty or end with a slash.
pub struct Location {
    store: Arc<dyn ObjectStore>,
    /// `None` for a bucket. `object_store` would create files and directories that all users can read, so it only reads
    /// and deletes here.
    directory: Option<PathBuf>,
}

impl Location {
    /// Opens a location for reading. A local directory must already exist.
    pub fn open(url: &str) -> Result<Self> {
        let store: Arc<dyn ObjectStore> = match url.split_once("://") {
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
        };
        let directory = (!url.contains("://")).then(|| url.into());
        Ok(Self { store, directory })
    }

    /// Opens a location for writing, and creates a local directory if it is missing.
    pub(super) fn create(url: &str) -> Result<Self> {
        if !url.contains("://") {
            prepare_folder(url.as_ref()).with_context(|| format!("cannot use {url}"))?;
        }
        Self::open(url)
    }

    /// In a local directory, creates a folder that only this user can access, and removes what interrupted writes left
    /// in it.
    pub(super) fn prepare(&self, folder: &str) -> Result<()> {
        let Some(path) = self.directory.as_ref().map(|it| it.join(folder)) else {
            return Ok(());
        };
        prepare_folder(&path).with_context(|| format!("cannot use {}", path.display()))
    }

    /// Lists the backups in all folders.
    pub async fn catalog(&self) -> Result<Catalog> {
        let paths = self.store.list(None).map_ok(|it| it.location.to_string());
        let paths: Vec<_> = paths.try_collect().await.map_err(flatten)?;
        Ok(Catalog::new(&names::folders(&paths), Failpoints::default()))
    }

    /// Lists the objects directly inside a folder.
    pub(super) async fn list(&self, folder: &str) -> Result<Vec<Object>> {
        let folder = Path::parse(folder)?;
        let listed = self.store.list_with_delimiter(Some(&folder)).await;
        Ok(objects(&listed.map_err(flatten)?.objects))
    }

    /// Whether this file and its marker are the last objects of a series. Unlike a full listing, this takes one
    /// request.
    pub(super) async fn ends_with(&self, folder: &str, file: &BackupFile) -> Result<bool> {
        let offset = Path::parse(format!("{folder}{}", names::number(file)))?;
        let listed = self
            .store
            .list_with_offset(Some(&Path::parse(folder)?), &offset);
        let mut found = objects(&listed.try_collect::<Vec<_>>().await.map_err(flatten)?);
        found.sort_unstable();
        Ok(found == [Object::Data(*file), Object::Marker(*file)])
    }

    /// When the file was stored, according to the storage's own clock, or `None` if there is no such file.
    pub async fn stored_at(
        &self,
        folder: &str,
        file: &BackupFile,
    ) -> Result<Option<DateTime<Utc>>> {
        match self.store.head(&path(folder, &Object::Data(*file))?).await {
            Ok(found) => Ok(Some(found.last_modified)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(flatten(error)),
        }
    }

    /// Writes a backup and reads it back. If its hash is correct, writes the marker that says it was verified.
    pub(super) async fn write(
        &self,
        folder: &str,
        file: &BackupFile,
        chunks: Receiver<Chunk>,
    ) -> Result<()> {
        let data = Object::Data(*file);
        self.put(&path(folder, &data)?, Some(chunks)).await?;
        let mut check = HashCheck::default();
        let read = self.read(folder, file, |piece| {
            check.push(piece);
            Ok(())
        });
        if let Err(error) = read.await.and_then(|()| check.finish()) {
            // This only frees the space. Without a marker the file does not count.
            let _ = self.remove(folder, &data).await;
            return Err(error.context(format!("cannot read {} back", names::of_file(file))));
        }
        self.put(&path(folder, &Object::Marker(*file))?, None).await
    }

    /// Writes a file, which appears whole or not at all. Without chunks it is empty.
    async fn put(&self, path: &Path, chunks: Option<Receiver<Chunk>>) -> Result<()> {
        if let Some(directory) = &self.directory {
            let path = directory.join(path.as_ref());
            let written = write_file(&path, chunks).await;
            return written.with_context(|| format!("cannot write {}", path.display()));
        }
        let Some(mut chunks) = chunks else {
            let put = self.store.put(path, PutPayload::new()).await;
            return put.map(drop).map_err(flatten);
        };
        let mut upload =
            BufWriter::with_capacity(Arc::clone(&self.store), path.clone(), PART_BYTES)
                .with_max_concurrency(2);
        while let Some(chunk) = chunks.recv().await {
            if let Err(error) = upload.put(chunk.bytes.into()).await {
                // The first error is the one to report.
                let _ = upload.abort().await;
                return Err(flatten(error));
            }
        }
        upload.shutdown().await.map_err(flatten)
    }

    /// Reads a file in byte ranges, because each request has a timeout.
    pub async fn read(
        &self,
        folder: &str,
        file: &BackupFile,
        mut visit: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<()> {
        let path = path(folder, &Object::Data(*file))?;
        let size = self.store.head(&path).await.map_err(flatten)?.size;
        for start in (0..size).step_by(PART_BYTES) {
            let range = start..size.min(start + PART_BYTES as u64);
            visit(&self.store.get_range(&path, range).await.map_err(flatten)?)?;
        }
        Ok(())
    }

    pub(super) async fn remove(&self, folder: &str, object: &Object) -> Result<()> {
        let path = path(folder, object)?;
        self.store.delete(&path).await.map_err(flatten)
    }
}

/// It blocks. The thread of backups has no other task.
async fn write_file(path: &std::path::Path, mut chunks: Option<Receiver<Chunk>>) -> io::Result<()> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(UNFINISHED);
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(FILE_MODE)
        .open(&unfinished)?;
    while let Some(chunks) = &mut chunks
        && let Some(chunk) = chunks.recv().await
    {
        file.write_all(&chunk.bytes)?;
    }
    file.sync_all()?;
    fs::rename(unfinished, path)?;
    RealFiles.sync_dir(&path.with_file_name(""))
}

fn objects(listed: &[object_store::ObjectMeta]) -> Vec<Object> {
    let names = listed.iter().filter_map(|it| it.location.filename());
    names.filter_map(names::parse_object).collect()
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
        "a bucket name may contain only letters, digits, dots and dashes"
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
                "{name} contains a space, a line break or another invalid character; remove it"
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
        if name
            .to_str()
            .and_then(|it| names::parse_object(it.split_once('#')?.0))
            .is_some()
        {
            fs::remove_file(folder.join(name))?;
        }
    }
    Ok(())
}

fn path(folder: &str, object: &Object) -> Result<Path> {
    Ok(Path::parse(format!(
        "{folder}{}",
        names::of_object(object)
    ))?)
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
            "0000000001-19700101T000001.000Z-1-00000000-1-00000000-0.db",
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
            .write("", names::parse_object(name).unwrap().file(), chunks)
            .await
            .unwrap_err();
        assert!(format!("{error:#}").contains("SHA-256"), "{error:#}");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
    }
}
