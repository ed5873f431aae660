//! The events that are recorded while a member runs. Each `record_…` function appends at most one frame.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::frame::{self, RecordingError};
use crate::api::request::ClientRequest;
use crate::member::{Input, Member, Output};
use crate::raft::disk_op::DiskOp;
use crate::raft::layout;
use crate::raft::types::Entry;
use crate::storage::codec;
use crate::storage::wal::Record;

const INPUT: u8 = 1;
const ENTRIES: u8 = 2;
const STATUS: u8 = 3;
const GAP: u8 = 4;
const PANIC: u8 = 5;

/// A decoded frame. Its `Display` shows no key, value or password.
pub enum Event {
    /// The member got this input at this time.
    Input(Duration, Input),
    /// The member appended these entries. They replace all entries from the index of the first one onwards.
    Entries(Vec<Entry>),
    /// The member's status after it handled the input, or after it started.
    Status(Status),
    /// Events are missing from here to the next segment.
    Gap,
    /// The process panicked with this message.
    Panic(String),
}

/// The status of a member between two inputs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The term that clients see.
    pub term: u64,
    /// The leader that clients see.
    pub leader: Option<u64>,
    /// The index of the last applied entry.
    pub applied: Option<u64>,
    /// The [`crate::state::Digest`] of the state.
    pub digest: u32,
    /// The index of the last snapshot that this process has installed.
    pub installed: Option<u64>,
    /// The number of outputs since the start.
    pub outputs: u64,
}

/// Records an input before the member handles it.
pub fn record_input(bytes: &mut Vec<u8>, now: Duration, input: &Input) {
    frame::push(bytes, INPUT, &(now, input));
}

/// Records the entries that an output appends to the log, reusing their existing encoding.
pub fn record_entries(bytes: &mut Vec<u8>, output: &Output) {
    let Output::Disk(DiskOp::Write { records, .. }) = output else {
        return;
    };
    let payloads = records.iter().filter_map(|record| match record {
        Record::Entry { payload, .. } => Some(payload),
        _ => None,
    });
    let count = payloads.clone().count();
    if count > 0 {
        frame::push_with(bytes, ENTRIES, |bytes| {
            // A sequence is its length and its elements.
            codec::encode_into(&count, bytes);
            payloads.for_each(|payload| bytes.extend_from_slice(payload));
        });
    }
}

/// Records that events are left out.
pub fn record_gap(bytes: &mut Vec<u8>) {
    frame::push(bytes, GAP, &());
}

/// Records the message of a panic.
pub fn record_panic(bytes: &mut Vec<u8>, message: &str) {
    frame::push(bytes, PANIC, &message);
}

impl Status {
    /// The status of a member whose outputs have all been taken. `outputs` is their total number.
    pub fn of(member: &Member, outputs: u64) -> Self {
        let (published, data) = (member.published(), member.state_machine());
        Self {
            term: published.term,
            leader: published.leader,
            applied: data.applied(),
            digest: data.state.digest().value(),
            installed: data.installed,
            outputs,
        }
    }

    /// Appends this status as a frame.
    pub fn record(&self, bytes: &mut Vec<u8>) {
        frame::push(bytes, STATUS, self);
    }
}

impl Event {
    /// Decodes a whole frame.
    ///
    /// # Errors
    /// If the frame is torn or was written by another release.
    pub fn decode(frame: &[u8]) -> Result<Self, RecordingError> {
        let (tag, value) = frame::open(frame)?;
        Ok(match tag {
            INPUT => codec::decode(value).map(|(now, input)| Self::Input(now, input))?,
            ENTRIES => Self::Entries(layout::decode(value)?),
            STATUS => Self::Status(codec::decode(value)?),
            GAP => Self::Gap,
            PANIC => Self::Panic(codec::decode(value)?),
            _ => return Err(frame::unknown(tag)),
        })
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Input(_, input) => describe(input, f),
            Self::Entries(entries) => match (entries.first(), entries.last()) {
                (Some(first), Some(last)) => {
                    let [first, last] = [first, last].map(|it| it.log_id.index());
                    write!(f, "appends entries {first} to {last}")
                }
                _ => f.write_str("appends nothing"),
            },
            Self::Status(status) => {
                let applied = status.applied.unwrap_or(0);
                write!(f, "has applied entry {applied}; term {}, ", status.term)?;
                match status.leader {
                    Some(leader) => write!(f, "leader {leader:x}"),
                    None => f.write_str("no leader"),
                }
            }
            Self::Gap => f.write_str("events are missing: the recorder's disk was too slow"),
            Self::Panic(message) => write!(f, "the process panicked: {message}"),
        }
    }
}

fn describe(input: &Input, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match input {
        Input::Tick => f.write_str("timeout"),
        Input::Requests(requests) => {
            let mut counts = BTreeMap::<String, usize>::new();
            for (_, request) in requests {
                *counts.entry(kind(request)).or_default() += 1;
            }
            let counts = counts.iter().map(|(kind, count)| format!("{count} {kind}"));
            write!(f, "requests: {}", counts.collect::<Vec<_>>().join(", "))
        }
        Input::Peer { from, message, .. } => write!(f, "from {from:x}: {message:?}"),
        Input::Handshake {
            from, directory, ..
        } => write!(f, "{from:x} connects with the data directory {directory:x}"),
        Input::PeerUnreachable { message, reason } => {
            write!(f, "undelivered, {reason}: {message:?}")
        }
        Input::Written { up_to, result } => match result {
            Ok(()) => write!(f, "WAL write {up_to} is done"),
            Err(error) => write!(f, "a WAL write has failed: {error}"),
        },
        Input::Checkpointed { index, result, .. } => match result {
            Ok(_) => write!(f, "the checkpoint at entry {index} is durable"),
            Err(error) => write!(f, "the checkpoint at entry {index} has failed: {error}"),
        },
        Input::DiskReply(call, _) => write!(f, "disk call {call} is done"),
        Input::Damaged(record) => write!(
            f,
            "a value of revision {} is damaged",
            record.mod_revision()
        ),
        Input::Question(question) => write!(f, "{:?}", question.request),
        Input::Answer { url, answer, .. } => write!(f, "{url} answers {answer:?}"),
        Input::MemberList(list) => write!(f, "the list of members is {list}"),
        Input::DiskRoom(room) => write!(f, "{room:?}"),
        Input::DiskFault(fault) => write!(f, "the fault of the disks is {fault:?}"),
        Input::Memory(shares) => write!(f, "{shares:?}"),
        Input::MemoryPressure(pressure) => write!(f, "the memory pressure is {pressure:?}"),
        Input::LogRoom(bytes) => write!(f, "the disk has room for {bytes} bytes of entries"),
        Input::BrokenFile => write!(f, "a file of the store is broken"),
        Input::Draining(is_draining) => write!(f, "draining: {is_draining}"),
        Input::PeerGone(peer) => write!(f, "{peer:x} seems to have exited"),
        Input::PeerProgress(peer) => write!(f, "delayed messages are reaching {peer:x}"),
        Input::StepEnded => write!(f, "a long step has ended"),
        Input::LockCallEnded { call, end } => write!(f, "lock call {call} ends: {end:?}"),
    }
}

fn kind(request: &ClientRequest) -> String {
    match request {
        ClientRequest::Propose(command) => command.to_string(),
        ClientRequest::Lock(request) => request.create.to_string(),
        ClientRequest::Lease(_) => "lessor".into(),
        ClientRequest::ReadIndex => "read_index".into(),
        ClientRequest::ChangeMembership(change) => format!("{change:x?}"),
        ClientRequest::TransferLeader(to) => format!("transfer to {to:x}"),
        ClientRequest::StepDown => "step_down".into(),
        ClientRequest::Defragment => "defragment".into(),
    }
}
