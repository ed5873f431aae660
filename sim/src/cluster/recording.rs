//! The flight recorder of one process, in memory. When the process ends, its recording is replayed: from its start, which
//! repeats every step of the member, and from a later base.

use std::time::Duration;

use metastore_checkers::Failure;
use metastore_core::flight_recorder::{
    Base, BaseDecoder, Event, RecordingError, Replay, Status, frame_len, record_entries,
    record_input,
};
use metastore_core::member::{Input, Member, Output};

/// What one process has recorded. Without a first base it records nothing.
#[derive(Default)]
pub(crate) struct Recording {
    segments: Vec<Segment>,
    outputs: u64,
    /// The index of the last installed snapshot that a base has.
    installed: Option<u64>,
}

struct Segment {
    base: Vec<Vec<u8>>,
    events: Vec<u8>,
}

impl Recording {
    /// Begins a segment. The first one has what the member starts with.
    pub(crate) fn begin_segment(&mut self, base: Base) {
        let (base, events) = (base.into_frames().collect(), Vec::new());
        self.segments.push(Segment { base, events });
    }

    /// The member is about to handle this.
    pub(crate) fn input(&mut self, now: Duration, input: &Input) {
        if let Some(segment) = self.segments.last_mut() {
            record_input(&mut segment.events, now, input);
        }
    }

    /// The member has this output.
    pub(crate) fn output(&mut self, output: &Output) {
        if let Some(segment) = self.segments.last_mut() {
            self.outputs += 1;
            record_entries(&mut segment.events, output);
        }
    }

    /// The member has no more outputs.
    pub(crate) fn end_step(&mut self, now: Duration, member: &Member) {
        let Some(segment) = self.segments.last_mut() else {
            return;
        };
        let status = Status::of(member, self.outputs);
        status.record(&mut segment.events);
        if segment.events.len() > SEGMENT_BYTES || status.installed != self.installed {
            self.installed = status.installed;
            self.begin_segment(Base::of(member, now));
        }
    }

    /// Replays it. Returns the number of its segments.
    ///
    /// # Errors
    /// If a replay differs from the recording, or does not get as far as the member.
    pub(crate) fn check(&self, member: &Member) -> Result<usize, Failure> {
        let count = self.segments.len();
        let firsts = [(count > 0).then_some(0), (count > 1).then_some(count / 2)];
        for first in firsts.into_iter().flatten() {
            let why = match replay(&self.segments[first..]) {
                Ok(applied) if applied >= Some(member.published().applied) => continue,
                Ok(applied) => format!("it ends at {applied:?}"),
                Err(error) => error.to_string(),
            };
            let details = format!(
                "m{} is replayed from segment {first} of {count}: {why}",
                member.id()
            );
            return Err(Failure::new("recording", details));
        }
        Ok(count)
    }
}

/// Returns the last applied index.
fn replay(segments: &[Segment]) -> Result<Option<u64>, RecordingError> {
    let mut replay = Replay::to_index(None);
    for segment in segments {
        if replay.needs_base() {
            let mut decoder = BaseDecoder::default();
            segment
                .base
                .iter()
                .try_for_each(|frame| decoder.push(frame))?;
            replay.load(decoder.finish()?)?;
        }
        let mut events = segment.events.as_slice();
        while let Some(head) = events.first_chunk() {
            let length = usize::try_from(frame_len(*head)).unwrap_or(usize::MAX);
            let frame = events
                .split_off(..length)
                .expect("memory holds whole frames");
            replay.step(Event::decode(frame)?, drop)?;
        }
    }
    Ok(replay.applied())
}

/// Small, so that most processes have several segments.
const SEGMENT_BYTES: usize = 64 << 10;
