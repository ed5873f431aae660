//! Stores backups in a local directory or under a prefix in an S3 bucket.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use chrono::{DateTime, Utc};
use futures_util::{StreamExt, TryStreamExt, stream};
use metastore_core::backup::{BackupFile, Catalog, Folder, Object};
use metastore_disk::directories;
use metastore_disk::files::{FILE_MODE, Files, RealFiles};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{GetResultPayload, ObjectStore, ObjectStoreExt};
use tokio::task::spawn_blocking;

use super::encoding::{self, Encoder, Pieces, Stored, StoredHash};
use super::marker::Marker;
use super::names;
use super::s3::{self, Bucket, Uploader, flatten};
use crate::background::{self, START_TIMEOUT};
use crate::snapshot::stream::Chunks;

const READ_BYTES: usize = 128 << 10;

/// A file is synced after so many bytes, so that no fsync on a slow disk is taken for a hang.
const UNSYNCED_BYTES_MAX: usize = 32 << 20;

/// Ends the name of a file in a directory while it is written. `object_store` never lists such a file.
const UNFINISHED: &str = "#1";

/// A backup location. The `folder` arguments of its methods are either empty or end with a slash.
pub struct Location {
    store: Arc<dyn ObjectStore>,
    storage: Storage,
}

/// Where files are written.
enum Storage {
    /// `object_store` would create files and directories that all users can read, so it only reads and deletes here.
    Directory(PathBuf),
    Bucket(Arc<Bucket>),
}

impl Location {
    /// Opens a location for reading. A local directory must already exist.
    pub fn open(url: &str) -> Result<Self> {
        let (store, storage): (Arc<dyn ObjectStore>, _) = match url.split_once("://") {
            None if !std::path::Path::new(url).is_dir() => bail!("there is no directory {url}"),
            None => return Self::in_directory(url),
            Some(("s3", path)) => {
                let bucket = Arc::new(s3::open(path)?);
                (Arc::<Bucket>::clone(&bucket), Storage::Bucket(bucket))
            }
            Some((scheme, _)) => {
                bail!("{scheme}:// is unknown; give the path of a directory, or s3://BUCKET/PREFIX")
            }
        };
        Ok(Self { store, storage })
    }

    /// Opens a location for writing, and creates a local directory if it is missing. One that hangs is no error, because a
    /// member must be able to start without it.
    pub(crate) fn create(url: &str) -> Result<Self> {
        if url.contains("://") {
            return Self::open(url);
        }
        let path = PathBuf::from(url);
        match background::within(START_TIMEOUT, move || prepare_folder(&path)) {
            Some(prepared) => prepared.with_context(|| format!("cannot use {url}"))?,
            None => tracing::error!(
                url,
                "the directory for backups does not respond; going on without it until it does"
            ),
        }
        Self::in_directory(url)
    }

    /// Does not touch the directory, unless its path has `..`.
    fn in_directory(path: &str) -> Result<Self> {
        let mut absolute = std::path::absolute(path)?;
        if absolute.components().any(|it| it.as_os_str() == "..") {
            absolute = absolute.canonicalize()?;
        }
        let files = LocalFileSystem::new().with_fsync(true);
        Ok(Self {
            store: Arc::new(PrefixStore::new(files, Path::from_absolute_path(absolute)?)),
            storage: Storage::Directory(path.into()),
        })
    }

    /// In a local directory, creates a folder that only this user can access, and removes what interrupted writes left
    /// in it.
    pub(super) async fn prepare(&self, folder: &str) -> Result<()> {
        let Storage::Directory(directory) = &self.storage else {
            return Ok(());
        };
        let path = directory.join(folder);
        spawn_blocking(move || {
            prepare_folder(&path).with_context(|| format!("cannot use {}", path.display()))
        })
        .await?
    }

    /// Lists the backups in all folders.
    pub async fn folders(&self) -> Result<Vec<Folder>> {
        Ok(names::folders(&self.paths().await?))
    }

    /// The local folders below that of `cluster` whose member did not finish its first file, which [`Self::folders`] does not
    /// show. Each comes with the time of its last change in milliseconds since the Unix epoch.
    pub fn unfinished_series(&self, cluster: &str) -> Vec<(Folder, i64)> {
        let Storage::Directory(directory) = &self.storage else {
            return Vec::new();
        };
        let children = |it: PathBuf| {
            fs::read_dir(it)
                .into_iter()
                .flatten()
                .flatten()
                .map(|it| it.path())
        };
        let unfinished = |series| {
            let [file] = <[_; 1]>::try_from(Vec::from_iter(children(series))).ok()?;
            let path = file.strip_prefix(directory).ok()?.to_str()?;
            let (path, stored) = (path.strip_suffix(UNFINISHED)?, file.metadata().ok()?);
            let folder = names::folders(&[(path.into(), stored.len())]).pop()?;
            let changed = DateTime::<Utc>::from(stored.modified().ok()?);
            Some((folder, changed.timestamp_millis()))
        };
        let series = children(directory.join(cluster)).flat_map(children);
        series.filter_map(unfinished).collect()
    }

    /// Whether there is any backup.
    pub(crate) async fn has_backups(&self) -> Result<bool> {
        Ok(!Catalog::new(&self.folders().await?).series().is_empty())
    }

    /// All files, with their sizes.
    async fn paths(&self) -> Result<Vec<(String, u64)>> {
        let (mut files, folders) = match self.storage {
            Storage::Bucket(_) => (Vec::new(), vec![None]),
            // The directory may be the root of a volume, whose `lost+found` only root can read.
            Storage::Directory(_) => {
                let top = self.store.list_with_delimiter(None).await;
                let top = top.map_err(flatten)?;
                let folders = top.common_prefixes.into_iter();
                let own = folders.filter(|it| it.as_ref() != "lost+found");
                (top.objects, own.map(Some).collect())
            }
        };
        for folder in folders {
            let listed = self.store.list(folder.as_ref()).try_collect::<Vec<_>>();
            files.extend(listed.await.map_err(flatten)?);
        }
        let paths = files.iter().map(|it| (it.location.to_string(), it.size));
        Ok(paths.collect())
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

    /// Writes a backup and reads it back. If it is intact, writes the marker that `marker` makes, and reads that back too.
    /// `upload_record` is a local file for the [`Uploader`].
    pub(super) async fn write(
        &self,
        folder: &str,
        file: &BackupFile,
        (chunks, encoder): (Chunks, Encoder),
        marker: impl FnOnce(Stored) -> Vec<u8>,
        upload_record: &std::path::Path,
    ) -> Result<Stored> {
        let (data, mut stored) = (Object::Data(*file), Stored::default());
        let pieces = encoding::pieces(chunks, encoder, &mut stored);
        self.put(&path(folder, &data)?, pieces, upload_record)
            .await?;
        let mut hash = StoredHash::default();
        let read = self.read(folder, &data, |piece, _| {
            hash.push(piece);
            Ok(())
        });
        if let Err(error) = read.await.and_then(|()| hash.check(&stored)) {
            // This only frees the space. Without a marker the file does not count.
            let _ = self.remove(folder, &data).await;
            return Err(error.context(format!("cannot read {} back", names::of_file(file))));
        }
        let (object, bytes) = (Object::Marker(*file), marker(stored.clone()));
        let mut piece = Some(bytes.clone());
        self.put(
            &path(folder, &object)?,
            async || Ok(piece.take()),
            upload_record,
        )
        .await?;
        if self.read_marker(folder, file).await? != bytes {
            let damaged = format!(
                "{} was stored with other contents",
                names::of_object(&object)
            );
            self.remove(folder, &object)
                .await
                .context(damaged.clone())?;
            bail!(damaged);
        }
        Ok(stored)
    }

    /// Writes a file, which appears whole or not at all.
    async fn put(&self, path: &Path, pieces: impl Pieces, record: &std::path::Path) -> Result<()> {
        match &self.storage {
            Storage::Directory(directory) => {
                let path = directory.join(path.as_ref());
                let written = write_file(path.clone(), pieces).await;
                if written.is_err() {
                    // This only frees the space.
                    let folder = path.with_file_name("");
                    let _ = spawn_blocking(move || prepare_folder(&folder)).await;
                }
                written.with_context(|| format!("cannot write {}", path.display()))
            }
            Storage::Bucket(bucket) => Uploader { bucket, record }.upload(path, pieces).await,
        }
    }

    /// Returns the bytes for [`Marker::decode`].
    pub async fn read_marker(&self, folder: &str, file: &BackupFile) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let collect = |piece: &[u8], _| {
            bytes.extend_from_slice(piece);
            ensure!(
                bytes.len() <= Marker::BYTES_MAX,
                "its .verified file is too large"
            );
            Ok(())
        };
        self.read(folder, &Object::Marker(*file), collect).await?;
        Ok(bytes)
    }

    /// Reads a file with a single request. Some servers answer a request for a range in ways that `object_store` refuses,
    /// such as `rclone serve s3` 1.73 with status 200. `visit` gets each piece, and the size of the file in bytes.
    pub async fn read(
        &self,
        folder: &str,
        object: &Object,
        mut visit: impl FnMut(&[u8], u64) -> Result<()>,
    ) -> Result<()> {
        let found = self
            .store
            .get(&path(folder, object)?)
            .await
            .map_err(flatten)?;
        let size = found.meta.size;
        match found.payload {
            GetResultPayload::File(file, _) => {
                let file = Arc::new(file);
                loop {
                    let (file, mut piece) = (Arc::clone(&file), Vec::with_capacity(READ_BYTES));
                    let read = move || {
                        (&*file)
                            .take(READ_BYTES as u64)
                            .read_to_end(&mut piece)
                            .map(|_| piece)
                    };
                    let piece = spawn_blocking(read).await??;
                    if piece.is_empty() {
                        break;
                    }
                    visit(&piece, size)?;
                }
            }
            GetResultPayload::Stream(mut pieces) => {
                while let Some(piece) = pieces.try_next().await.map_err(flatten)? {
                    visit(&piece, size)?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn remove(&self, folder: &str, object: &Object) -> Result<()> {
        let path = path(folder, object)?;
        self.store.delete(&path).await.map_err(flatten)
    }

    /// Deletes the batches of a series one after the other. Its local folder and that of its member go too if they are empty.
    pub async fn remove_series(&self, folder: &str, batches: &[Vec<Object>]) -> Result<()> {
        self.prepare(folder).await?;
        for batch in batches {
            let paths: Result<Vec<_>> = batch.iter().map(|it| path(folder, it)).collect();
            let mut deleted = self
                .store
                .delete_stream(stream::iter(paths?).map(Ok).boxed());
            while deleted.try_next().await.map_err(flatten)?.is_some() {}
        }
        if let Storage::Directory(directory) = &self.storage {
            let _ = directory
                .join(folder)
                .ancestors()
                .take(2)
                .try_for_each(fs::remove_dir);
        }
        Ok(())
    }
}

async fn write_file(path: PathBuf, mut pieces: impl Pieces) -> Result<()> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(UNFINISHED);
    let (mut options, name) = (OpenOptions::new(), unfinished.clone());
    options.write(true).create_new(true).mode(FILE_MODE);
    let (mut file, mut bytes) = (spawn_blocking(move || options.open(name)).await??, 0);
    while let Some(piece) = pieces().await? {
        let syncs = bytes % UNSYNCED_BYTES_MAX + piece.len() >= UNSYNCED_BYTES_MAX;
        bytes += piece.len();
        let write = move || {
            file.write_all(&piece)?;
            syncs.then(|| file.sync_data()).transpose().map(|_| file)
        };
        file = spawn_blocking(write).await??;
    }
    let finish = move || {
        file.sync_all()?;
        fs::rename(unfinished, &path)?;
        RealFiles.sync_dir(&path.with_file_name(""))
    };
    Ok(spawn_blocking(finish).await??)
}

fn objects(listed: &[object_store::ObjectMeta]) -> Vec<Object> {
    let names = listed.iter().filter_map(|it| it.location.filename());
    names.filter_map(names::parse_object).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_lost_and_found_may_be_unreadable() {
        for (name, is_listed) in [("lost+found", true), ("cluster", false)] {
            let folder = tempfile::tempdir().unwrap();
            let inner = folder.path().join(name);
            fs::create_dir(&inner).unwrap();
            // Unlike a lack of permission, this also stops a listing by root.
            std::os::unix::fs::symlink(&inner, inner.join("loop")).unwrap();
            let location = Location::open(folder.path().to_str().unwrap()).unwrap();
            assert_eq!(location.folders().await.is_ok(), is_listed, "{name}");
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
            .try_send(Ok(crate::snapshot::stream::Chunk {
                bytes: vec![0; 544],
                remaining: 0,
                is_hash: true,
            }))
            .unwrap();
        drop(sender);
        let error = location
            .write(
                "",
                names::parse_object(name).unwrap().file(),
                (chunks, Encoder::default()),
                |_| Vec::new(),
                "unused".as_ref(),
            )
            .await
            .unwrap_err();
        assert!(format!("{error:#}").contains("SHA-256"), "{error:#}");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
    }
}
