//! A single member is recorded while it puts, and replayed.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use metastore_proto::etcdserverpb::PutRequest;

use super::*;
use crate::api::command::Request;
use crate::api::request::ClientRequest;
use crate::config::MemberConfig;
use crate::member::{Input, Member, Output, Recovered};
use crate::raft::PeerMessage;
use crate::raft::disk_op::DiskOp;

struct Recording {
    member: Member,
    now: Duration,
    outputs: u64,
    /// The frames of each base, and of the events after it.
    segments: Vec<(Vec<Vec<u8>>, Vec<u8>)>,
}

impl Recording {
    /// Ten puts in each of two segments. The second begins with a put that is appended but not applied.
    fn new() -> Self {
        let config = MemberConfig {
            initial_members: BTreeMap::from([(1, vec!["http://one".into()])]),
            ..MemberConfig::usual(1)
        };
        let (mut recovered, now) = (Recovered::default(), Duration::from_secs(1));
        let base = Base::at_start(&config, &mut recovered, now);
        let mut recording = Self {
            member: Member::new(config, recovered, now).expect("no checkpoint"),
            now,
            outputs: 0,
            segments: vec![(base.into_frames().collect(), Vec::new())],
        };
        let mut ticket = recording.take_outputs();
        for number in 0..20 {
            recording.write(ticket);
            ticket = recording.handle(put(number));
            if number == 10 {
                let base = Base::of(&recording.member, recording.now);
                let segment = (base.into_frames().collect(), Vec::new());
                recording.segments.push(segment);
            }
        }
        recording.write(ticket);
        assert_eq!(recording.member.published().view.revision(), 21);
        recording
    }

    fn write(&mut self, mut ticket: Option<u64>) {
        while let Some(up_to) = ticket {
            let result = Ok(());
            ticket = self.handle(Input::Written { up_to, result });
        }
    }

    /// Returns the last ticket for the disk.
    fn handle(&mut self, input: Input) -> Option<u64> {
        self.now += Duration::from_millis(1);
        let bytes = &mut self.segments.last_mut().expect("a segment").1;
        record_input(bytes, self.now, &input);
        self.member.handle(self.now, input);
        self.take_outputs()
    }

    fn take_outputs(&mut self) -> Option<u64> {
        let (bytes, mut last) = (&mut self.segments.last_mut().expect("a segment").1, None);
        while let Some(output) = self.member.poll_output() {
            self.outputs += 1;
            record_entries(bytes, &output);
            if let Output::Disk(DiskOp::Write { ticket, .. }) = output {
                last = Some(ticket);
            }
        }
        Status::of(&self.member, self.outputs).record(bytes);
        last
    }

    /// Replays from this segment on. `change` may replace each event.
    fn replay(
        &self,
        first: usize,
        to_index: Option<u64>,
        change: impl Fn(Event) -> Event,
    ) -> Result<Replay, RecordingError> {
        let mut replay = Replay::to_index(to_index);
        for (base, events) in &self.segments[first..] {
            if replay.needs_base() {
                let mut decoder = BaseDecoder::default();
                base.iter().try_for_each(|frame| decoder.push(frame))?;
                replay.load(decoder.finish()?)?;
            }
            for frame in frames(events) {
                replay.step(change(Event::decode(frame)?), drop)?;
            }
        }
        Ok(replay)
    }
}

fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = usize::try_from(frame_len(*bytes.first_chunk()?)).ok()?;
        bytes.split_off(..length)
    })
}

fn put(number: u8) -> Input {
    let request = Request::Put(PutRequest {
        key: vec![b'a' + number % 3],
        value: b"secret".repeat(number.into()),
        ..PutRequest::default()
    });
    Input::Requests(vec![(
        number.into(),
        ClientRequest::Propose(request.into()),
    )])
}

fn is_diverged(result: Result<Replay, RecordingError>) -> bool {
    matches!(result, Err(RecordingError::Diverged(_)))
}

#[test]
fn any_base_leads_to_the_members_state_and_the_first_also_repeats_its_steps() {
    let recording = Recording::new();
    let expected = recording.member.state_view();
    let [whole, rest] = [0, 1].map(|first| recording.replay(first, None, |it| it).unwrap());
    for replay in [&whole, &rest] {
        let state = replay.state_view().expect("no gap");
        assert_eq!(state.digest, expected.digest);
        assert_eq!(state.kv.hash_kv(0), expected.kv.hash_kv(0));
    }
    assert!(whole.progress().inputs > 40);
    let progress = Progress {
        entries: 10,
        comparisons: 10,
        inputs: 0,
    };
    assert_eq!(rest.progress(), progress);
}

#[test]
fn a_replay_stops_at_any_index() {
    let recording = Recording::new();
    let last = recording.member.published().applied;
    for before in 0..20 {
        let replay = recording.replay(0, Some(last - before), |it| it).unwrap();
        let revision = replay.state_view().expect("no gap").kv.revision();
        assert_eq!(replay.applied(), Some(last - before));
        assert_eq!(revision.unsigned_abs(), 21 - before);
    }
}

#[test]
fn another_input_entry_or_status_is_noticed() {
    let recording = Recording::new();
    assert!(is_diverged(recording.replay(0, None, |it| match it {
        Event::Input(now, Input::Requests(_)) => Event::Input(now, put(1)),
        other => other,
    })));
    assert!(is_diverged(recording.replay(0, None, |it| match it {
        Event::Status(status) => Event::Status(Status { term: 9, ..status }),
        other => other,
    })));
    // Without a member, only the digest tells.
    let first = Cell::new(None);
    assert!(is_diverged(recording.replay(1, None, |mut it| {
        if let Event::Entries(entries) = &mut it
            && let Some(earlier) = first.replace(Some(entries[0].payload.clone()))
        {
            entries[0].payload = earlier;
        }
        it
    })));
}

#[test]
fn after_a_gap_the_next_base_counts() {
    let mut recording = Recording::new();
    let events = &mut recording.segments[0].1;
    events.truncate(frames(events).take(20).map(<[u8]>::len).sum());
    record_gap(events);
    let replay = recording.replay(0, None, |it| it).unwrap();
    assert_eq!(replay.applied(), Some(recording.member.published().applied));
    assert!(replay.progress().inputs < 20);
}

#[test]
fn after_a_panic_the_unapplied_entries_are_tried_on_a_copy() {
    let mut recording = Recording::new();
    recording.handle(put(0));
    let (mut replay, tried) = (recording.replay(1, None, |it| it).unwrap(), Cell::new(0));
    let applied = replay.applied();
    let step = replay.step(Event::Panic(String::new()), |index| tried.set(index));
    assert_eq!((step, replay.applied()), (Ok(()), applied));
    assert_eq!(Some(tried.get() - 1), applied);
}

#[test]
fn after_a_panic_the_state_between_two_unapplied_entries_can_be_had() {
    let mut recording = Recording::new();
    let next = recording.member.published().applied + 1;
    recording.handle(put(0));
    recording.handle(put(1));
    record_panic(&mut recording.segments[1].1, "in the second put");
    let replay = recording.replay(0, Some(next), |it| it).unwrap();
    assert_eq!(replay.applied(), Some(next));
}

#[test]
fn after_a_panic_the_entries_in_the_last_message_are_tried_too() {
    let recording = Recording::new();
    let mut entries = Vec::new();
    for frame in frames(&recording.segments[1].1) {
        if let Event::Entries(appended) = Event::decode(frame).unwrap() {
            entries.extend(appended);
        }
    }
    let (mut decoder, mut replay) = (BaseDecoder::default(), Replay::default());
    let base = &recording.segments[1].0;
    base.iter().try_for_each(|it| decoder.push(it)).unwrap();
    replay.load(decoder.finish().unwrap()).unwrap();
    let (message, tried) = (PeerMessage::with_entries(entries), Cell::new(0));
    let input = Event::Input(
        recording.now,
        Input::Peer {
            from: 2,
            directory: 2,
            message,
        },
    );
    for event in [input, Event::Panic(String::new())] {
        replay.step(event, |index| tried.set(index)).unwrap();
    }
    assert_eq!(tried.get(), recording.member.published().applied);
}

#[test]
fn no_damaged_frame_is_decoded_and_no_event_shows_a_value() {
    let recording = Recording::new();
    for frame in frames(&recording.segments[1].1) {
        let text = Event::decode(frame).unwrap().to_string();
        assert!(!text.contains("secret") && !text.contains("115, 101"));
        for at in 0..frame.len() {
            let mut damaged = frame.to_vec();
            damaged[at] ^= 1;
            assert!(Event::decode(&damaged).is_err() && Event::decode(&frame[..at]).is_err());
        }
    }
    assert!(Event::decode(&[0; FRAME_HEAD_BYTES]).is_err());
    let (mut decoder, base) = (BaseDecoder::default(), &recording.segments[1].0);
    base[..base.len() - 1]
        .iter()
        .try_for_each(|it| decoder.push(it))
        .unwrap();
    assert!(decoder.finish().is_err());
}
