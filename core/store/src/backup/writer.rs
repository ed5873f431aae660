//! Decides which backup a member writes next, and which ones it may delete.

use std::fmt;
use std::time::Duration;

use super::{BackupFile, Object, Position, SeriesId, digest_of, first_conflict, verified};
use crate::api::command::Request;
use crate::api::history::Stamp;
use crate::etcd_snapshot::Contents;
use crate::mvcc::{Record, View};
use crate::state::StateView;
use crate::state::cluster::ClusterState;

/// The backup settings.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The time between two snapshots.
    pub interval: Duration,
    /// Whether incremental files are written between snapshots.
    pub writes_changes: bool,
    /// The number of snapshots that are kept. At least 1.
    pub retention: u32,
}

/// The current time by the wall clock and by a monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// Milliseconds since the Unix epoch. This clock may be wrong, and may jump.
    pub wall_ms: i64,
    /// Milliseconds since an arbitrary moment in this process. This clock never jumps.
    pub monotonic_ms: i64,
}

/// Records which backups were last taken from a member's data. The caller stores it next to the WAL, as a protobuf
/// message.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Bookmark {
    #[prost(message, required, tag = "1")]
    series: SeriesId,
    /// The newest file that is known to be verified.
    #[prost(message, optional, tag = "2")]
    verified: Option<Mark>,
    /// The newest file that was begun. After a crash it may be verified or not.
    #[prost(message, optional, tag = "3")]
    begun: Option<Mark>,
    /// The keys of that file. See [`Writer::set_keys`].
    #[prost(fixed64, tag = "4")]
    keys: u64,
    /// The number from which on all files have those keys.
    #[prost(uint64, tag = "5")]
    keys_since: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Mark {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(message, required, tag = "2")]
    position: Position,
}

impl Mark {
    fn of(file: &BackupFile) -> Option<Self> {
        Some(Self {
            number: file.number,
            position: file.position,
        })
    }
}

/// The data that a member can back up.
#[derive(Clone, Copy)]
pub struct MemberState<'a> {
    /// The member's state. It must include everything that was committed before the process started, because a member
    /// that is still applying its log would look as if it had been rolled back.
    pub state: &'a StateView,
    /// Earlier views of the keys, which still have revisions that are compacted in `state`.
    pub earlier_views: &'a [View],
}

/// What the caller does next.
pub enum Step {
    /// Nothing is due.
    Idle,
    /// The cluster is about to get its history id. Ask again soon.
    Wait,
    /// Call [`Writer::begin_series`], and ask again.
    BeginSeries(NewSeries),
    /// Write a file.
    Write(Box<Plan>),
}

/// Why a member starts a new series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewSeries {
    /// The data directory has no bookmark.
    NoBookmark,
    /// The newest file of the series is not the one in the bookmark.
    OtherFiles,
    /// The state is not a continuation of the one in the bookmark.
    OtherHistory,
}

impl fmt::Display for NewSeries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoBookmark => "this data directory has no record of an earlier backup",
            Self::OtherFiles => {
                "the newest backup is not the one that this data directory wrote last: the directory was rolled back or copied, or backups were deleted"
            }
            Self::OtherHistory => "the data does not continue the newest backup",
        })
    }
}

/// The plan for one backup. The caller must, in this order, propose its stamp, store the bookmark durably, write the file
/// into the series' folder, read it back and check it, write its marker, and call [`Writer::confirm`]. After an error, call
/// [`Writer::observe`].
pub struct Plan {
    /// The bookmark that replaces the stored one.
    pub bookmark: Bookmark,
    /// The series of the file.
    pub series: SeriesId,
    /// The name of the file.
    pub file: BackupFile,
    /// The records of an incremental file. `None` for a snapshot.
    pub changes: Option<Vec<Record>>,
}

impl Plan {
    /// The request that leaves the [`Stamp`] of this backup. `nonce` is a random number.
    pub fn stamp_request(&self, nonce: u64) -> Request {
        Request::BackupStamp(Stamp {
            series: self.series.random,
            number: self.file.number,
            nonce,
            digest: 0,
        })
    }

    /// The stamp for the marker, if this member's own state `applied` has it. A backup without one is never pruned.
    pub fn stamp(&self, nonce: u64, applied: &ClusterState) -> Option<Stamp> {
        let mut stamps = applied.stamps().into_iter();
        stamps.find(|it| (it.series, it.nonce) == (self.series.random, nonce))
    }
}

/// The newest snapshot on the monotonic clock.
#[derive(Clone, Copy)]
struct SnapshotTime {
    number: u64,
    taken_ms: i64,
    next_due_ms: i64,
}

/// Plans the backups of one member during one run of its process.
pub struct Writer {
    policy: Policy,
    keys: u64,
    /// `None` if the member has no series that it may continue.
    bookmark: Option<Bookmark>,
    /// Why there is no bookmark.
    reason: NewSeries,
    /// Whether a state was compared with the bookmark. Within one process the history only grows, so once is enough.
    is_compared: bool,
    /// The verified files of the series, oldest first.
    files: Vec<BackupFile>,
    /// Its files without a marker, and its markers without a file.
    leftovers: Vec<Object>,
    /// `None` if there is no snapshot, or if its age is unknown.
    snapshot: Option<SnapshotTime>,
}

impl Writer {
    /// Creates a writer from the stored `bookmark`. If there is one, call [`Writer::observe`] next.
    pub fn new(policy: Policy, bookmark: Option<Bookmark>) -> Self {
        Self {
            policy,
            keys: 0,
            bookmark,
            reason: NewSeries::NoBookmark,
            is_compared: false,
            files: Vec::new(),
            leftovers: Vec::new(),
            snapshot: None,
        }
    }

    /// Sets a fingerprint of the keys that protect the next files, or 0 if there are none. A change makes a snapshot due,
    /// so that the newest state can be restored with the new keys alone.
    pub fn set_keys(&mut self, fingerprint: u64) {
        self.keys = fingerprint;
    }

    /// The series that the member continues.
    pub fn series(&self) -> Option<SeriesId> {
        self.bookmark.map(|it| it.series)
    }

    /// The newest verified file of the series.
    pub fn newest(&self) -> Option<&BackupFile> {
        self.files.last()
    }

    /// The newest verified snapshot of the series.
    pub fn newest_snapshot(&self) -> Option<&BackupFile> {
        self.files.iter().rfind(|it| it.is_snapshot())
    }

    /// Updates the writer from a listing of the folder of [`Writer::series`]. Call it whenever the folder may differ
    /// from what was written, since another process may write there and an operator may delete files.
    pub fn observe(&mut self, objects: &[Object], now: Clocks) {
        let Some(bookmark) = &mut self.bookmark else {
            return;
        };
        let files = verified(objects);
        if let Some(newest) = files.last().map(Mark::of) {
            let is_own = [bookmark.verified, bookmark.begun].contains(&newest)
                && first_conflict(&files).is_none();
            if !is_own {
                return self.leave_series(NewSeries::OtherFiles);
            }
            bookmark.verified = newest;
        }
        let is_leftover = |it: &&Object| files.binary_search(it.file()).is_err();
        self.leftovers = objects.iter().filter(is_leftover).copied().collect();
        self.files = files;
        self.snapshot = self.newest_snapshot().and_then(|file| {
            let known = self.snapshot.filter(|it| it.number == file.number);
            known.or_else(|| self.date_by_name(file, now))
        });
    }

    /// A snapshot from the future has no known age, so the next one is due at once.
    fn date_by_name(&self, file: &BackupFile, now: Clocks) -> Option<SnapshotTime> {
        let age_ms = now.wall_ms.saturating_sub(file.time_ms);
        let taken_ms = now.monotonic_ms.saturating_sub(age_ms);
        (age_ms >= 0).then(|| SnapshotTime {
            number: file.number,
            taken_ms,
            next_due_ms: taken_ms.saturating_add(self.interval_ms()),
        })
    }

    fn interval_ms(&self) -> i64 {
        i64::try_from(self.policy.interval.as_millis()).unwrap_or(i64::MAX)
    }

    fn leave_series(&mut self, reason: NewSeries) {
        *self = Self {
            reason,
            keys: self.keys,
            ..Self::new(self.policy, None)
        };
    }

    /// When the newest snapshot was taken, in milliseconds since the Unix epoch by the current wall clock. `None` if
    /// there is no snapshot or its age is unknown.
    pub fn snapshot_time_ms(&self, now: Clocks) -> Option<i64> {
        let age_ms = now.monotonic_ms - self.snapshot?.taken_ms;
        Some(now.wall_ms - age_ms)
    }

    /// The time until the next snapshot is due.
    pub fn time_to_snapshot(&self, now: Clocks) -> Duration {
        let same_keys = self.bookmark.filter(|it| it.keys == self.keys);
        let left_ms = self
            .snapshot
            .filter(|snapshot| same_keys.is_some_and(|it| it.keys_since <= snapshot.number))
            .map_or(0, |it| it.next_due_ms.saturating_sub(now.monotonic_ms));
        Duration::from_millis(left_ms.try_into().unwrap_or(0))
    }

    /// Whether there is anything to write.
    pub fn is_due(&self, state: &StateView, now: Clocks) -> bool {
        self.time_to_snapshot(now).is_zero() || self.has_changes(state)
    }

    fn has_changes(&self, state: &StateView) -> bool {
        let is_written = |file: &BackupFile| {
            file.position.index == state.applied || file.position.digest == digest_of(state)
        };
        self.policy.writes_changes && !self.newest().is_some_and(is_written)
    }

    /// Decides the next step. `now` is the time just after the state was taken. If a snapshot is due, an incremental
    /// file with the changes up to it is planned first, so that every revision is in some file. After writing that
    /// file, call this again with the same arguments.
    pub fn plan(&mut self, member: MemberState<'_>, now: Clocks) -> Step {
        let state = member.state;
        // Without the id, a restore could not tell that the backups of two members belong together.
        if state.cluster.history_id == 0 {
            return Step::Wait;
        }
        if let Some(Mark { position, .. }) = self.bookmark.and_then(|it| it.begun)
            && !self.is_compared
            && contradicts(state, position)
        {
            self.leave_series(NewSeries::OtherHistory);
        }
        self.is_compared = true;
        let Some(mut bookmark) = self.bookmark else {
            return Step::BeginSeries(self.reason);
        };
        if !self.is_due(state, now) {
            return Step::Idle;
        }
        let changes = self
            .end_of_chain()
            .filter(|_| self.has_changes(state))
            .and_then(|file| records_after(file.position.revision, member));
        let file = BackupFile {
            number: bookmark.verified.map_or(0, |it| it.number) + 1,
            time_ms: now.wall_ms,
            position: Position::of(state),
            contents: match changes {
                Some(_) => Contents::Changes,
                None => Contents::Snapshot,
            },
        };
        bookmark.begun = Mark::of(&file);
        if bookmark.keys != self.keys {
            (bookmark.keys, bookmark.keys_since) = (self.keys, file.number);
        }
        self.bookmark = Some(bookmark);
        Step::Write(Box::new(Plan {
            bookmark,
            series: bookmark.series,
            file,
            changes,
        }))
    }

    /// The newest file, unless a file between it and its snapshot is missing.
    fn end_of_chain(&self) -> Option<&BackupFile> {
        let start = self.files.iter().rposition(BackupFile::is_snapshot)?;
        let chain = &self.files[start..];
        let newest = chain.last()?;
        (newest.number - chain[0].number + 1 == chain.len() as u64).then_some(newest)
    }

    /// Starts a series with the id `random`.
    pub fn begin_series(&mut self, random: u64) {
        self.leave_series(self.reason);
        self.bookmark = Some(Bookmark {
            series: SeriesId { random },
            ..Bookmark::default()
        });
    }

    /// Records that the planned file and its marker have been written. `planned` is the time that was passed to
    /// [`Writer::plan`].
    pub fn confirm(&mut self, file: BackupFile, planned: Clocks, now: Clocks) {
        if let Some(bookmark) = &mut self.bookmark {
            bookmark.verified = Mark::of(&file);
        }
        self.leftovers.retain(|it| *it.file() != file);
        self.files.push(file);
        if file.is_snapshot() {
            self.snapshot = Some(SnapshotTime {
                number: file.number,
                taken_ms: planned.monotonic_ms,
                next_due_ms: now.monotonic_ms.saturating_add(self.interval_ms()),
            });
        }
    }

    /// Returns the objects that can be deleted from the series' folder, and forgets them. Call it right after
    /// [`Writer::observe`]. If they are deleted in the given order, the remaining files can be restored at any moment.
    pub fn take_expired(&mut self) -> Vec<Object> {
        let mut snapshots = (0..self.files.len()).filter(|at| self.files[*at].is_snapshot());
        let kept_from = snapshots.nth_back(self.policy.retention as usize - 1);
        let expired = self.files.drain(..kept_from.unwrap_or(0)).rev();
        let expired = expired.flat_map(|it| [Object::Marker(it), Object::Data(it)]);
        expired.chain(self.leftovers.drain(..)).collect()
    }
}

/// Whether a state shows that it has not passed through a position. The bookmark says that it has, so this catches a
/// data directory that was only partly replaced.
fn contradicts(state: &StateView, earlier: Position) -> bool {
    let now = Position::of(state);
    let has_records = earlier.revision > state.kv.compact_revision();
    (earlier.history_id != 0 && earlier.history_id != now.history_id)
        || now.index < earlier.index
        || now.revision < earlier.revision
        || (now.index == earlier.index && now.digest != earlier.digest)
        || (has_records && state.kv.revision_hash(earlier.revision) != earlier.checksum)
}

/// The records after a revision, up to that of the state. `None` if some are compacted.
fn records_after(revision: i64, member: MemberState<'_>) -> Option<Vec<Record>> {
    let views = || member.earlier_views.iter().chain([&member.state.kv]);
    let mut records = Vec::new();
    for revision in revision + 1..=member.state.kv.revision() {
        let mut found = views().map(|it| it.records(revision));
        records.extend_from_slice(found.find(|it| !it.is_empty())?);
    }
    Some(records)
}
