//! The files of the flight recorder. Each process has its own directory, named after its time origin and its member id.
//!
//! ```text
//! 20261225T080000.000Z-8e9e05c52164694d/00000007.base      a checkpoint and the raft log after it
//! 20261225T080000.000Z-8e9e05c52164694d/00000007.events    the events that followed
//! 20261225T080000.000Z-8e9e05c52164694d/name               the directory's name, in case a copy is renamed
//! ```
//!
//! A process keeps its last two segments, as well as the recording of the previous process.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use chrono::{DateTime, NaiveDateTime, Utc};
use metastore_core::flight_recorder::{Base, FRAME_HEAD_BYTES, frame_len};
use metastore_disk::directories;
use metastore_disk::files::{Files, RealFiles};
use metastore_disk::paced_file::{Pace, PacedFile};

const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
const BASE: &str = "base";
const EVENTS: &str = "events";
const NAME: &str = "name";

/// Small frames of a base are written together, up to so many bytes.
const WRITE_BYTES: usize = 256 << 10;

pub(super) type SegmentWriter = PacedFile<RealFiles, &'static RealFiles>;

/// The directory of one process.
#[derive(Clone)]
pub struct Recording {
    /// The path of the directory.
    pub path: PathBuf,
    /// The wall-clock time at which the member's own clock was zero.
    pub origin: DateTime<Utc>,
    /// The member that was recorded.
    pub member_id: u64,
}

impl Recording {
    /// Creates the directory in `ring`. It removes this member's recordings that have no base, because a crash loop
    /// leaves many of them.
    pub(crate) fn create(ring: &Path, origin: DateTime<Utc>, member_id: u64) -> io::Result<Self> {
        let name = format!("{}-{member_id:x}", origin.format(TIME_FORMAT));
        let recording = Self {
            path: ring.join(&name),
            origin,
            member_id,
        };
        directories::make(&recording.path)?;
        fs::write(recording.path.join(NAME), name)?;
        for other in recording.others()? {
            if other.bases()?.is_empty() {
                fs::remove_dir_all(&other.path)?;
            }
        }
        Ok(recording)
    }

    /// Opens the recording in this directory, even if the directory was renamed.
    pub fn at(path: &Path) -> Option<Self> {
        Self::named(&fs::read_to_string(path.join(NAME)).ok()?, path.into())
    }

    fn named(name: &str, path: PathBuf) -> Option<Self> {
        let (time, id) = name.split_once('-')?;
        Some(Self {
            origin: NaiveDateTime::parse_from_str(time, TIME_FORMAT)
                .ok()?
                .and_utc(),
            member_id: u64::from_str_radix(id, 16).ok()?,
            path,
        })
    }

    /// Lists the recordings in `ring`, oldest first.
    pub fn list(ring: &Path) -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(ring)? {
            let entry = entry?;
            all.extend(Self::named(
                &entry.file_name().to_string_lossy(),
                entry.path(),
            ));
        }
        all.sort_by_key(|it| it.origin);
        Ok(all)
    }

    /// The numbers of the segments that have a base, ascending.
    pub fn bases(&self) -> io::Result<Vec<u64>> {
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

    /// Opens all segments, starting at the first that has a base. Once they are open, a running member can no longer
    /// take them away.
    pub fn open(&self) -> io::Result<Vec<Segment>> {
        let (bases, mut segments) = (self.bases()?, Vec::new());
        for number in bases.first().into_iter().flat_map(|first| *first..) {
            let path = self.events_path(number);
            match FrameFile::open(&path)? {
                Some(events) => segments.push(Segment {
                    base: FrameFile::open(&self.base_path(number))?,
                    events,
                }),
                None if bases.last() < Some(&number) => break,
                None => return Err(io::Error::other(format!("{} is missing", path.display()))),
            }
        }
        Ok(segments)
    }

    fn base_path(&self, segment: u64) -> PathBuf {
        self.path.join(format!("{segment:08}.{BASE}"))
    }

    pub(super) fn events_path(&self, segment: u64) -> PathBuf {
        self.path.join(format!("{segment:08}.{EVENTS}"))
    }

    pub(super) fn create_events(&self, segment: u64) -> io::Result<SegmentWriter> {
        let file = RealFiles.open(&self.events_path(segment), true)?;
        Ok(PacedFile::new(&RealFiles, file, Pace::Slices))
    }

    /// Durably writes a base, then removes the files that it makes obsolete.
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

    /// Keeps the last one: it has the crash that this process may follow.
    fn remove_older_recordings(&self) -> io::Result<()> {
        let others = self.others()?;
        let mut older = others.iter().rev().skip(1);
        older.try_for_each(|it| unless_missing(fs::remove_dir_all(&it.path)))
    }

    /// Those of the other processes of this member, the oldest first.
    fn others(&self) -> io::Result<Vec<Self>> {
        let mut others = Self::list(self.path.parent().expect("it is in its ring"))?;
        others.retain(|it| it.member_id == self.member_id && it.path != self.path);
        Ok(others)
    }
}

/// An operator may have moved it away.
fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The open files of a segment.
pub struct Segment {
    /// The base, or `None` if it was never completed.
    pub base: Option<FrameFile>,
    /// The events that follow the base.
    pub events: FrameFile,
}

/// An open file of a recording.
pub struct FrameFile {
    /// Its path, for messages.
    pub path: PathBuf,
    file: File,
}

impl FrameFile {
    /// Opens the file, or returns `None` if it does not exist.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        let path = path.to_owned();
        match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            file => Ok(Some(Self { path, file: file? })),
        }
    }

    /// Reads the frames that the file contains now. The last one may be truncated.
    pub fn frames(&self) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
        let mut file = BufReader::new(&self.file).take(self.file.metadata()?.len());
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
}
