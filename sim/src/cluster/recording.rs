//! An in-memory flight recorder for one process. When the process exits, its recording is replayed twice: from the
//! start, which repeats every step of the member, and from a later base.

use std::time::Duration;

use metastore_checkers::Failure;
use metastore_core::flight_recorder::{
    Base, BaseDecoder, Event, RecordingError, Replay, Status, frame_len, record_entries,
    record_gap, record_input, record_panic,
};
use metastore_core::member::{Input, Member, Output};

/// The recording of one process. Nothing is recorded until the first segment is started.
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
    /// Starts a segment. The base of the first segment is the state with which the member starts.
    pub(crate) fn begin_segment(&mut self, base: Base) {
        let (base, events) = (base.into_frames().collect(), Vec::new());
        self.segments.push(Segment { base, events });
    }

    /// Records an input that the member is about to handle.
    pub(crate) fn input(&mut self, now: Duration, input: &Input) {
        if let Some(segment) = self.segments.last_mut() {
            record_input(&mut segment.events, now, input);
        }
    }

    /// Records an output of the member.
    pub(crate) fn output(&mut self, output: &Output) {
        if let Some(segment) = self.segments.last_mut() {
            self.outputs += 1;
            record_entries(&mut segment.events, output);
        }
    }

    /// Records the end of a step, after the member's last output.
    pub(crate) fn end_step(&mut self, now: Duration, member: &Member) {
        let Some(segment) = self.segments.last_mut() else {
            return;
        };
        let status = Status::of(member, self.outputs);
        status.record(&mut segment.events);
        if segment.events.len() > SEGMENT_BYTES || status.installed != self.installed {
            // The recorder of a server drops events when its disk is too slow, and continues with a new base.
            if segment.events.len().is_multiple_of(8) {
                record_gap(&mut segment.events);
            }
            self.installed = status.installed;
            self.begin_segment(Base::of(member, now));
        }
    }

    /// Replays the recording. Returns the number of its segments.
    ///
    /// # Errors
    /// Fails if a replay differs from the recording, or does not get as far as the member did.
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
        let last = self.segments.last().map_or(Ok(()), Segment::check_text);
        last.map_err(|why| Failure::new("recording", format!("m{}: {why}", member.id())))?;
        Ok(count)
    }

    /// Replays the last segment as if the process had panicked in its last step that applied entries. Returns whether
    /// there is such a step.
    ///
    /// # Errors
    /// If the replay does not reach the state that the member had after that step.
    pub(crate) fn check_panic(&self, id: u64) -> Result<bool, Failure> {
        let why = match self.segments.last().map_or(Ok(None), replay_panic) {
            Ok(None) => return Ok(false),
            Ok(Some((found, recorded))) if found == Some(recorded) => return Ok(true),
            Ok(Some((found, recorded))) => {
                format!("index and digest are {found:?}, and were {recorded:?}")
            }
            Err(error) => error.to_string(),
        };
        let details = format!("m{id} is replayed up to a panic: {why}");
        Err(Failure::new("recording", details))
    }
}

impl Segment {
    fn load(&self, replay: &mut Replay) -> Result<(), RecordingError> {
        let mut decoder = BaseDecoder::default();
        self.base.iter().try_for_each(|frame| decoder.push(frame))?;
        replay.load(decoder.finish()?)
    }

    /// Operators attach the printed events to bug reports, so these must not show any key. A torn event must be refused.
    fn check_text(&self) -> Result<(), String> {
        for event in self.events().flatten().map(|it| it.to_string()) {
            if event.contains(['~', '\n']) || event.contains("key: ") {
                return Err(format!("an event is printed as {event}"));
            }
        }
        let first = self.events.first_chunk().map_or(0, |head| frame_len(*head));
        let torn = &self.events[..self.events.len() % usize::try_from(first.max(1)).unwrap_or(1)];
        match Event::decode(torn) {
            Err(RecordingError::Torn) => Ok(()),
            other => Err(format!(
                "a torn event yields {:?}",
                other.map(|it| it.to_string()).map_err(|it| it.to_string())
            )),
        }
    }

    fn events(&self) -> impl Iterator<Item = Result<Event, RecordingError>> {
        let mut events = self.events.as_slice();
        std::iter::from_fn(move || {
            let length = usize::try_from(frame_len(*events.first_chunk()?)).unwrap_or(usize::MAX);
            let frame = events.split_off(..length);
            Some(Event::decode(frame.expect("memory holds whole frames")))
        })
    }
}

/// The index of an entry, and the digest of the state after it.
type Position = (u64, u32);

/// Returns the position that the replay reaches, and the one that the member had.
fn replay_panic(segment: &Segment) -> Result<Option<(Option<Position>, Position)>, RecordingError> {
    let events = segment.events().collect::<Result<Vec<_>, _>>()?;
    let Some((place, status)) = last_applying_step(&events) else {
        return Ok(None);
    };
    let mut replay = Replay::to_index(status.applied);
    segment.load(&mut replay)?;
    let mut frame = Vec::new();
    record_panic(&mut frame, "on purpose");
    let panic = Event::decode(&frame)?;
    for event in events.into_iter().take(place).chain([panic]) {
        replay.step(event, drop)?;
    }
    let digest = replay.state_view().map(|it| it.digest.value());
    let recorded = (status.applied.unwrap_or(0), status.digest);
    Ok(Some((replay.applied().zip(digest), recorded)))
}

/// Returns the position of the last step that applied entries, and the status after it. Steps that receive entries are
/// skipped, because a replay would have to guess whether the member accepted them.
fn last_applying_step(events: &[Event]) -> Option<(usize, Status)> {
    let (mut found, mut before, mut has_entries) = (None, None::<Status>, false);
    for (place, event) in events.iter().enumerate() {
        match event {
            Event::Input(_, input) => {
                has_entries = matches!(input, Input::Peer { message, .. } if message.is_bulk());
            }
            Event::Status(status) => {
                let applies =
                    |it: Status| it.applied < status.applied && it.installed == status.installed;
                if before.replace(*status).is_some_and(applies) && !has_entries {
                    found = Some((place, *status));
                }
            }
            _ => {}
        }
    }
    found
}

/// Returns the last applied index.
fn replay(segments: &[Segment]) -> Result<Option<u64>, RecordingError> {
    let mut replay = Replay::to_index(None);
    for segment in segments {
        if replay.needs_base() {
            segment.load(&mut replay)?;
        }
        for event in segment.events() {
            replay.step(event?, drop)?;
        }
    }
    Ok(replay.applied())
}

/// Small, so that most processes have several segments.
const SEGMENT_BYTES: usize = 64 << 10;
