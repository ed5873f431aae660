//! Replays a recording, and checks that the replay behaves as the member did.

use std::collections::{BTreeMap, VecDeque};

use super::event::{Event, Status, record_entries};
use super::frame::RecordingError;
use super::segment_start::LoadedBase;
use crate::member::{Input, Member};
use crate::raft::layout;
use crate::raft::state_machine::StateMachineData;
use crate::raft::types::Entry;
use crate::state::StateView;

/// A replay in progress. Load a base, then pass the events in order. At the start of a later segment, load its base if
/// [`Replay::needs_base`] is true.
#[derive(Default)]
pub struct Replay {
    /// `None` where the entries do not tell it: after a gap, and after a snapshot was installed.
    state: Option<StateMachineData>,
    /// The entries that are not applied yet, by index.
    log: BTreeMap<u64, Entry>,
    /// The entries in the last input. A follower may apply them before any output tells that it has appended them.
    received: Vec<Entry>,
    /// Only from the start of the process, up to a gap or an entry after `to_index`.
    member: Option<MemberReplay>,
    /// The index of the last snapshot that was installed.
    installed: Option<u64>,
    to_index: Option<u64>,
    progress: Progress,
}

/// How far a replay has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of entries applied.
    pub entries: u64,
    /// How often the state was compared with the recorded digest.
    pub comparisons: u64,
    /// The number of inputs fed to a replayed member.
    pub inputs: u64,
}

struct MemberReplay {
    member: Member,
    outputs: u64,
    /// The frames of its entries, until the recorded ones are compared with them.
    appended: VecDeque<Vec<u8>>,
}

impl Replay {
    /// Creates a replay that applies no entries after `to_index`.
    pub fn to_index(to_index: Option<u64>) -> Self {
        Self {
            to_index,
            ..Self::default()
        }
    }

    /// Whether the state is unknown, so that a base must be loaded.
    pub fn needs_base(&self) -> bool {
        self.state.is_none()
    }

    /// Continues the replay from a base.
    ///
    /// # Errors
    /// If the base's checkpoint cannot be read.
    pub fn load(&mut self, base: LoadedBase) -> Result<(), RecordingError> {
        let recovered = base.recovered;
        let mut state = StateMachineData::of(recovered.checkpoint.clone())?;
        base.values
            .into_iter()
            .for_each(|it| state.state.kv_mut().replace(it));
        self.state = Some(state);
        self.log.clear();
        self.append(recovered.log.entries.clone());
        if let Some(config) = base.config {
            let mut member = MemberReplay {
                member: Member::new(config, recovered, base.time)?,
                outputs: 0,
                appended: VecDeque::new(),
            };
            member.take_outputs();
            self.member = Some(member);
        }
        Ok(())
    }

    /// Replays an event. `applying` is called with the index of each entry before it is applied.
    ///
    /// # Errors
    /// If the replay differs from the recording.
    ///
    /// # Panics
    /// At the same point as the recorded member, if that one panicked.
    pub fn step(&mut self, event: Event, applying: impl Fn(u64)) -> Result<(), RecordingError> {
        match event {
            Event::Input(now, input) => {
                if let Input::Peer { message, .. } = &input {
                    self.received = message.entries().to_vec();
                }
                // The member cannot stop between two entries, and the later one may be that which it panics at.
                let last = self.received.last().or(self.log.values().next_back());
                if self.to_index.is_some() && last.map(|it| it.log_id.index()) > self.to_index {
                    self.member = None;
                }
                if let Some(replay) = &mut self.member {
                    self.progress.inputs += 1;
                    replay.member.handle(now, input);
                    replay.take_outputs();
                }
            }
            Event::Entries(entries) => {
                if let Some(replay) = &mut self.member {
                    replay.compare_entries(&entries)?;
                }
                self.append(entries);
            }
            Event::Status(status) => {
                self.received.clear();
                self.apply_up_to(status, applying)?;
                if let Some(replay) = &self.member {
                    replay.compare_status(status)?;
                }
            }
            Event::Gap => (self.state, self.member) = (None, None),
            Event::Panic(_) => self.try_unapplied_entries(applying),
        }
        Ok(())
    }

    /// The index of the last applied entry, if the state is known. 0 before the first.
    pub fn applied(&self) -> Option<u64> {
        Some(self.state.as_ref()?.applied().unwrap_or(0))
    }

    /// The state, if it is known.
    pub fn state_view(&self) -> Option<StateView> {
        Some(self.state.as_ref()?.state.view())
    }

    /// How far the replay has progressed.
    pub fn progress(&self) -> Progress {
        self.progress
    }

    fn append(&mut self, entries: Vec<Entry>) {
        let indexed = entries.into_iter().map(|it| (it.log_id.index(), it));
        let mut indexed = indexed.peekable();
        if let Some((first, _)) = indexed.peek() {
            self.log.split_off(first);
        }
        self.log.extend(indexed);
    }

    fn apply_up_to(
        &mut self,
        status: Status,
        applying: impl Fn(u64),
    ) -> Result<(), RecordingError> {
        // A snapshot that is not beyond the state is in its base already.
        if std::mem::replace(&mut self.installed, status.installed) != status.installed {
            self.state.take_if(|it| it.applied() < status.installed);
        }
        let Some(data) = &mut self.state else {
            self.log.clear();
            return Ok(());
        };
        let last = status.applied.min(self.to_index.or(status.applied));
        if data.applied() >= last {
            return Ok(());
        }
        while data.applied() < last {
            let index = data.applied().map_or(0, |it| it + 1);
            let missing = || RecordingError::Malformed(format!("entry {index} is missing"));
            let entry = self.log.remove(&index).ok_or_else(missing)?;
            applying(index);
            // The value was damaged when the base was written. The state is unknown until the next base.
            if data.apply_offline(&entry).is_err() {
                self.state = None;
                return Ok(());
            }
            self.progress.entries += 1;
        }
        // No result depends on it, but the memory does.
        data.state.remove_compacted(usize::MAX);
        let digest = data.state.digest().value();
        if last == status.applied {
            self.progress.comparisons += 1;
            if digest != status.digest {
                return Err(RecordingError::Diverged(format!(
                    "after entry {} the state digest is {digest:08x}, but {:08x} was recorded",
                    last.unwrap_or(0),
                    status.digest
                )));
            }
        }
        Ok(())
    }

    /// No status tells which entry the member was applying when it panicked. So all are tried, on a copy. The copy is
    /// kept if it reaches `to_index`, although its last entries may not be committed.
    fn try_unapplied_entries(&mut self, applying: impl Fn(u64)) {
        let Some(mut ahead) = self.state.as_ref().map(StateMachineData::copy) else {
            return;
        };
        let received = std::mem::take(&mut self.received);
        let mut log = self.log.clone();
        log.extend(received.into_iter().map(|it| (it.log_id.index(), it)));
        for index in ahead.applied().map_or(0, |it| it + 1).. {
            let Some(entry) = log.get(&index) else {
                return;
            };
            applying(index);
            if ahead.apply_offline(entry).is_err() {
                return;
            }
            if self.to_index == Some(index) {
                self.state = Some(ahead);
                return;
            }
        }
    }
}

impl MemberReplay {
    fn take_outputs(&mut self) {
        while let Some(output) = self.member.poll_output() {
            self.outputs += 1;
            let mut frame = Vec::new();
            record_entries(&mut frame, &output);
            if !frame.is_empty() {
                self.appended.push_back(frame);
            }
        }
    }

    fn compare_entries(&mut self, recorded: &[Entry]) -> Result<(), RecordingError> {
        let frame = self.appended.pop_front();
        match frame.is_some_and(|it| it.ends_with(&layout::encode(&recorded.to_vec()))) {
            true => Ok(()),
            false => Err(RecordingError::Diverged(
                "the member does not append the same entries".into(),
            )),
        }
    }

    fn compare_status(&self, recorded: Status) -> Result<(), RecordingError> {
        let status = Status::of(&self.member, self.outputs);
        match status == recorded && self.appended.is_empty() {
            true => Ok(()),
            false => Err(RecordingError::Diverged(format!(
                "the member has {status:?}, but {recorded:?} was recorded"
            ))),
        }
    }
}
