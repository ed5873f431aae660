//! A log file, which may be rotated. Old files are named and deleted as by lumberjack, the library that etcd uses, so that
//! collectors find them, and so that etcd's old files expire too.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use chrono::{Local, NaiveDateTime, TimeDelta, Utc};
use flate2::{Compression, write::GzEncoder};
use parking_lot::Mutex;

use crate::config::LogRotation;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const DEFAULT_MIB: u32 = 100;

pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotation: Option<LogRotation>,
}

impl LogFile {
    pub(super) fn open(path: &Path, rotation: Option<LogRotation>) -> io::Result<Self> {
        if let Some(folder) = path.parent().filter(|_| rotation.is_some()) {
            fs::create_dir_all(folder)?;
        }
        let file = File::options().create(true).append(true).open(path)?;
        // /dev/stdout must never be renamed, even if it leads to a file.
        let is_stream = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"]
            .iter()
            .any(|it| path.starts_with(it));
        let rotation = rotation.filter(|_| path.is_file() && !is_stream);
        Ok(Self {
            path: std::path::absolute(path)?,
            bytes: file.metadata()?.len(),
            file,
            rotation,
        })
    }

    pub(super) fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        let bytes_max = |it: &LogRotation| {
            u64::from(if it.maxsize == 0 {
                DEFAULT_MIB
            } else {
                it.maxsize
            }) << 20
        };
        if let Some(rotation) = self
            .rotation
            .filter(|it| self.bytes + line.len() as u64 > bytes_max(it))
        {
            // A file that is too long is better than a lost line.
            let _ = self.rotate(rotation);
        }
        self.bytes += line.len() as u64;
        self.file.write_all(line)
    }

    fn rotate(&mut self, rotation: LogRotation) -> io::Result<()> {
        let now = if rotation.localtime {
            Local::now().naive_local()
        } else {
            Utc::now().naive_utc()
        };
        let (start, end) = name_parts(&self.path);
        if self.path.exists() {
            fs::rename(
                &self.path,
                self.path
                    .with_file_name(format!("{start}{}{end}", now.format(TIME_FORMAT))),
            )?;
        }
        create_like(&self.path, &self.file)?;
        *self = Self::open(&self.path, self.rotation)?;
        let path = self.path.clone();
        std::thread::Builder::new()
            .name("log-rotation".into())
            .spawn(move || {
                if let Err(error) = clean_up(&path, rotation, now) {
                    tracing::warn!(%error, "cannot compress or delete old log files");
                }
            })?;
        Ok(())
    }
}

/// Creates a file that is as private as `old`.
fn create_like(path: &Path, old: &File) -> io::Result<File> {
    File::options()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(old.metadata()?.mode())
        .open(path)
}

/// What comes before and after the time in the name of an old file.
fn name_parts(path: &Path) -> (String, String) {
    let extension = path.extension().map(|it| format!(".{}", it.display()));
    (
        format!("{}-", path.file_stem().unwrap_or_default().display()),
        extension.unwrap_or_default(),
    )
}

fn clean_up(path: &Path, rotation: LogRotation, now: NaiveDateTime) -> io::Result<()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    let (_running, (start, end)) = (RUNNING.lock(), name_parts(path));
    let dated = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let time = name
            .strip_prefix(&start)?
            .trim_end_matches(".gz")
            .strip_suffix(&end)?;
        Some((
            NaiveDateTime::parse_from_str(time, TIME_FORMAT).ok()?,
            entry.path(),
        ))
    };
    let mut old = Vec::from_iter(
        fs::read_dir(path.with_file_name(""))?
            .flatten()
            .filter_map(dated),
    );
    old.sort_unstable();
    for (newer, (time, path)) in old.into_iter().rev().enumerate() {
        let has_expired =
            rotation.maxage > 0 && now - time > TimeDelta::days(rotation.maxage.into());
        if has_expired || (1..=newer).contains(&rotation.maxbackups) {
            fs::remove_file(path)?;
        } else if rotation.compress && path.extension() != Some("gz".as_ref()) {
            let mut plain = File::open(&path)?;
            let mut packed = GzEncoder::new(
                create_like(&path.with_added_extension("gz"), &plain)?,
                Compression::fast(),
            );
            io::copy(&mut plain, &mut packed)?;
            packed.finish()?.sync_all()?;
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_rotated_and_old_ones_are_compressed_and_expire() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.log");
        for name in ["a-2020-01-01T00-00-00.000.log.gz", "a-notes.log"] {
            fs::write(path.with_file_name(name), "").unwrap();
        }
        let rotation = LogRotation {
            maxsize: 1,
            maxage: 7,
            compress: true,
            ..LogRotation::default()
        };
        File::options()
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(&path)
            .unwrap();
        let mut file = LogFile::open(&path, Some(rotation)).unwrap();
        for _ in 0..4 {
            file.write_line(&vec![b'x'; 600_000]).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        assert_eq!(path.metadata().unwrap().len(), 600_000);
        for (maxbackups, kept) in [(0, 3), (2, 2)] {
            clean_up(
                &path,
                LogRotation {
                    maxbackups,
                    ..rotation
                },
                Utc::now().naive_utc(),
            )
            .unwrap();
            let paths = fs::read_dir(&folder).unwrap().map(|it| it.unwrap().path());
            let (packed, others): (Vec<_>, Vec<_>) =
                paths.partition(|it| it.extension().unwrap() == "gz");
            assert_eq!((packed.len(), others.len()), (kept, 2));
            assert_eq!(
                [&path, &packed[0]].map(|it| it.metadata().unwrap().mode() & 0o777),
                [0o600; 2]
            );
        }
    }
}
