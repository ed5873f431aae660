//! The base at the start of each segment of a recording: a checkpoint, and the log after it.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::frame::{self, RecordingError};
use crate::api::key::KeyRange;
use crate::config::MemberConfig;
use crate::member::{Member, Recovered};
use crate::mvcc::history::History;
use crate::mvcc::keyspace::KeyspaceBuilder;
use crate::mvcc::{FileSet, Record, View};
use crate::raft::RecoveredLog;
use crate::raft::layout::{self, Layout};
use crate::raft::types::{Entry, LogId, Vote};
use crate::state::checkpoint::SnapshotMetadata;
use crate::storage::directories::Directories;
use crate::storage::{checkpoint, codec};

const RELEASE: u8 = 16;
const HEADER: u8 = 17;
const ENTRY: u8 = 18;
const CHUNK: u8 = 19;
const END: u8 = 20;
const VALUES: u8 = 21;

/// A base to be written. It shares the keys and the commands with the member.
pub struct Base {
    header: Header,
    checkpoint: Option<(View, Metadata)>,
    entries: Vec<Entry>,
}

enum Metadata {
    Encoded(Vec<u8>),
    /// Encoding takes long with many leases, so it is left to the thread that writes.
    Shared(SnapshotMetadata),
}

#[derive(Default, Serialize, Deserialize)]
struct Header {
    time: Duration,
    /// Only at the start of a member.
    config: Option<MemberConfig>,
    #[serde(with = "layout")]
    vote: Option<Vote>,
    #[serde(with = "layout")]
    committed: Option<LogId>,
    #[serde(with = "layout")]
    purged: Option<LogId>,
    directories: Directories,
    files: Arc<FileSet>,
    has_evicted: bool,
}

/// A decoded base.
pub struct LoadedBase {
    /// The member's time when the base was taken.
    pub time: Duration,
    /// The configuration, if the member has started from this base.
    pub config: Option<MemberConfig>,
    /// The checkpoint and the log.
    pub recovered: Recovered,
    /// The records that are evicted in the checkpoint, with their values unless those were damaged.
    pub values: Vec<Record>,
}

/// Reads a base frame by frame.
#[derive(Default)]
pub struct BaseDecoder {
    header: Header,
    entries: Vec<Entry>,
    checkpoint: Option<checkpoint::Decoder>,
    values: Vec<Record>,
    has_ended: bool,
}

impl Base {
    /// Creates the first base of a process from the arguments of [`Member::new`].
    ///
    /// It gives the keyspace the shape that it will have in a replay, because the steps of a large delete follow its leaves,
    /// and those of a compaction follow the chunks of its histories.
    pub fn at_start(config: &MemberConfig, recovered: &mut Recovered, now: Duration) -> Self {
        if let Some((store, _)) = &mut recovered.checkpoint {
            let mut keyspace = KeyspaceBuilder::default();
            store
                .view
                .histories(KeyRange::ALL)
                .filter_map(|it| History::from_records(&mut it.iter().cloned().collect()))
                .for_each(|it| keyspace.push(it));
            store.view.keyspace = keyspace.finish();
        }
        let (log, checkpoint) = (&recovered.log, recovered.checkpoint.as_ref());
        Self {
            header: Header {
                time: now,
                config: Some(config.clone()),
                vote: log.vote,
                committed: log.committed,
                purged: log.purged,
                directories: recovered.directories.clone(),
                files: checkpoint
                    .map(|(it, _)| Arc::clone(&it.view.files))
                    .unwrap_or_default(),
                has_evicted: checkpoint.is_some_and(|(it, _)| it.view.has_evicted),
            },
            checkpoint: checkpoint.map(|(store, it)| (store.view(), Metadata::Encoded(it.clone()))),
            entries: log.entries.clone(),
        }
    }

    /// Creates a base from a running member: its state, and the entries that it has yet to apply.
    pub fn of(member: &Member, now: Duration) -> Self {
        let described = member.state_machine().describe();
        Self {
            header: Header {
                time: now,
                ..Header::default()
            },
            checkpoint: described.map(|(view, rest)| (view, Metadata::Shared(rest))),
            entries: member.unapplied_entries(),
        }
    }

    /// The frames of this base, encoded lazily. They wait for the disk if values are evicted.
    pub fn into_frames(self) -> impl Iterator<Item = Vec<u8>> {
        let first = [
            value_frame(RELEASE, &env!("CARGO_PKG_VERSION")),
            value_frame(HEADER, &self.header),
        ];
        let entries = self
            .entries
            .into_iter()
            .map(|it| value_frame(ENTRY, &it.fields()));
        let values = self
            .checkpoint
            .as_ref()
            .map(|(view, _)| evicted_values(view.clone()));
        let chunks = self.checkpoint.into_iter().flat_map(|(view, metadata)| {
            let metadata = match metadata {
                Metadata::Encoded(bytes) => bytes,
                Metadata::Shared(metadata) => metadata.encode(),
            };
            checkpoint::Encoder::new(view, &metadata).map(|chunk| {
                let mut bytes = Vec::new();
                frame::push_with(&mut bytes, CHUNK, |bytes| bytes.extend(chunk));
                bytes
            })
        });
        let frames = first
            .into_iter()
            .chain(entries)
            .chain(chunks)
            .chain(values.into_iter().flatten());
        frames.chain([value_frame(END, &())])
    }
}

/// The checkpoint keeps its records as they are, because a replayed member must ask for the same values as the recorded one.
fn evicted_values(view: View) -> impl Iterator<Item = Vec<u8>> {
    let mut last = None;
    std::iter::from_fn(move || {
        let batch = view.load_after(last.as_ref(), checkpoint::PAYLOAD_BYTES);
        last = Some(batch.last()?.clone());
        Some(value_frame(VALUES, &batch))
    })
}

fn value_frame(tag: u8, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::push(&mut bytes, tag, value);
    bytes
}

impl BaseDecoder {
    /// Decodes the next whole frame.
    ///
    /// # Errors
    /// If the frame is torn or was written by another release.
    pub fn push(&mut self, frame: &[u8]) -> Result<(), RecordingError> {
        match frame::open(frame)? {
            (RELEASE, value) => {
                let release: String = codec::decode(value)?;
                if release != env!("CARGO_PKG_VERSION") {
                    let what = format!("the recording is from release {release}");
                    return Err(RecordingError::Malformed(what));
                }
            }
            (HEADER, value) => self.header = codec::decode(value)?,
            (ENTRY, value) => self.entries.push(layout::decode(value)?),
            (CHUNK, value) => {
                let decoder = self
                    .checkpoint
                    .get_or_insert_with(|| checkpoint::Decoder::index(None));
                decoder.push(value).map_err(malformed)?;
            }
            (VALUES, value) => self.values.extend(codec::decode::<Vec<Record>>(value)?),
            (END, _) => self.has_ended = true,
            (tag, _) => return Err(frame::unknown(tag)),
        }
        Ok(())
    }

    /// Returns the decoded base. Call this after the last frame.
    ///
    /// # Errors
    /// If frames are missing.
    pub fn finish(self) -> Result<LoadedBase, RecordingError> {
        if !self.has_ended {
            return Err(RecordingError::Torn);
        }
        let checkpoint = self.checkpoint.map(checkpoint::Decoder::finish);
        let mut checkpoint = checkpoint.transpose().map_err(malformed)?;
        if let Some((store, _)) = &mut checkpoint {
            store.set_files(self.header.files);
            store.view.has_evicted |= self.header.has_evicted;
        }
        Ok(LoadedBase {
            values: self.values,
            time: self.header.time,
            config: self.header.config,
            recovered: Recovered {
                checkpoint,
                log: RecoveredLog {
                    vote: self.header.vote,
                    committed: self.header.committed,
                    purged: self.header.purged,
                    entries: self.entries,
                },
                directories: self.header.directories,
            },
        })
    }
}

fn malformed(error: checkpoint::DecodeError) -> RecordingError {
    RecordingError::Malformed(error.to_string())
}
