//! The files of the flight recorder. Each process has a directory, named after the zero of its time and its member.
//!
//! ```text
//! 20261225T080000.000Z-8e9e05c52164694d/00000007.base      a checkpoint and the log after it
//! 20261225T080000.000Z-8e9e05c52164694d/00000007.events    what followed
//! ```
//!
//! A process keeps its last two segments, and what the process before it has left.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use chrono::{DateTime, NaiveDateTime, Utc};
use metastore_core::flight_recorder::{Base, FRAME_HEAD_BYTES, frame_len};

use crate::disk::directories;
use crate::disk::files::{Files, RealFiles};
use crate::disk::paced_file::{Pace, PacedFile};

const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
const BASE: &str = "base";
const EVENTS: &str = "events";

/// Small frames of a base are written together, up to so many bytes.
const WRITE_BYTES: usize = 256 << 10;

pub(super) type SegmentWriter = PacedFile<'static, RealFiles>;

/// The directory of one process.
#[derive(Clone)]
pub(crate) struct Recording {
    pub(crate) path: PathBuf,
    /// The zero of the member's time.
    pub(crate) origin: DateTime<Utc>,
    pub(crate) member_id: u64,
}

impl Recording {
    /// Makes its directory in `ring`.
    pub(crate) fn create(ring: &Path, origin: DateTime<Utc>, member_id: u64) -> io::Result<Self> {
        let path = ring.join(format!("{}-{member_id:x}", origin.format(TIME_FORMAT)));
        directories::make(&path)?;
        Ok(Self {
            path,
            origin,
            member_id,
        })
    }

    /// `None` for any other path.
    pub(crate) fn at(path: PathBuf) -> Option<Self> {
        let (time, id) = path.file_name()?.to_str()?.split_once('-')?;
        Some(Self {
            origin: NaiveDateTime::parse_from_str(time, TIME_FORMAT)
                .ok()?
                .and_utc(),
            member_id: u64::from_str_radix(id, 16).ok()?,
            path,
        })
    }

    /// Those in `ring`, the oldest first.
    pub(crate) fn list(ring: &Path) -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(ring)? {
            all.extend(Self::at(entry?.path()));
        }
        all.sort_by_key(|it| it.origin);
        Ok(all)
    }

    /// The numbers of the segments that have a base, ascending.
    pub(crate) fn bases(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            let parts = name.to_str().and_then(|it| it.split_once('.'));
            let base = parts.filter(|(_, extension)| *extension == BASE);
            numbers.extend(base.and_then(|(number, _)| number.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub(crate) fn base_path(&self, segment: u64) -> PathBuf {
        self.path.join(format!("{segment:08}.{BASE}"))
    }

    pub(crate) fn events_path(&self, segment: u64) -> PathBuf {
        self.path.join(format!("{segment:08}.{EVENTS}"))
    }

    pub(super) fn create_events(&self, segment: u64) -> io::Result<SegmentWriter> {
        let file = RealFiles.open(&self.events_path(segment), true)?;
        Ok(PacedFile::new(&RealFiles, file, Pace::Slices))
    }

    /// Writes a base durably. Then it removes what that makes too old.
    pub(super) fn write_base(&self, segment: u64, base: Base) -> io::Result<()> {
        let path = self.base_path(segment);
        let unfinished = path.with_extension("tmp");
        let file = RealFiles.open(&unfinished, true)?;
        let mut file = PacedFile::new(&RealFiles, file, Pace::SlicesWithPauses);
        let mut bytes = Vec::new();
        for frame in base.into_frames() {
            bytes.extend(frame);
            if bytes.len() >= WRITE_BYTES {
                file.append(&bytes)?;
                bytes.clear();
            }
        }
        file.append(&bytes)?;
        file.finish()?;
        RealFiles.rename(&unfinished, &path)?;
        RealFiles.sync_dir(&self.path)?;
        match segment {
            1 => self.remove_older_recordings(),
            2 => Ok(()),
            _ => [self.base_path(segment - 2), self.events_path(segment - 2)]
                .iter()
                .try_for_each(|path| unless_missing(fs::remove_file(path))),
        }
    }

    /// Keeps the last one that can be replayed: it has the crash that this process may follow.
    fn remove_older_recordings(&self) -> io::Result<()> {
        let mut older = Self::list(self.path.parent().expect("it is in its ring"))?;
        older.retain(|it| it.member_id == self.member_id && it.path != self.path);
        let has_base = |it: &Self| it.bases().is_ok_and(|bases| !bases.is_empty());
        if let Some(kept) = older.iter().rposition(has_base) {
            older.remove(kept);
        }
        older
            .iter()
            .try_for_each(|it| unless_missing(fs::remove_dir_all(&it.path)))
    }
}

/// An operator may have moved it away.
fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The frames of a file. The last one may be cut short.
pub(crate) fn frames(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + use<>> {
    let mut file = BufReader::new(File::open(path)?);
    let mut next = move || {
        let mut frame = Vec::new();
        (&mut file)
            .take(FRAME_HEAD_BYTES as u64)
            .read_to_end(&mut frame)?;
        if let Some(head) = frame.first_chunk() {
            let rest = frame_len(*head) - FRAME_HEAD_BYTES as u64;
            (&mut file).take(rest).read_to_end(&mut frame)?;
        }
        Ok(Some(frame).filter(|it| !it.is_empty()))
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}
