//! What the recorder writes when it cannot keep up, and when the process panics.

use std::fs;
use std::path::Path;

use chrono::{DateTime, Utc};
use metastore_core::api::command::Request;
use metastore_core::api::request::ClientRequest;
use metastore_core::config::MemberConfig;
use metastore_core::config::ValueConfig;
use metastore_core::flight_recorder::Event;
use metastore_core::member::Recovered;
use metastore_proto::etcdserverpb::PutRequest;

use super::*;

fn time(second: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(second, 0).unwrap()
}

/// A member that waits to be added to a cluster.
fn config() -> MemberConfig {
    let second = Duration::from_secs(1);
    MemberConfig {
        id: 1,
        version: metastore_core::state::cluster::VERSION,
        directory_id: 1,
        attributes: None,
        initial_members: Default::default(),
        known_members: Default::default(),
        survey: Default::default(),
        heartbeat: second / 10,
        election_timeout: second,
        pre_vote: true,
        request_timeout: second,
        snapshot_entries: 100,
        catch_up_entries: 50,
        values: ValueConfig::with_budget(1 << 30),
        checkpoint_wal_bytes: 1 << 20,
        checkpoint_entries: None,
        lease_record_interval: None,
        auto_compaction: Default::default(),
        learners_max: 1,
        auto_promote_learners: false,
        avoids_leadership: false,
        strict_reconfiguration: true,
        comparison_interval: None,
        limits: Default::default(),
        seed: 1,
        incarnation: 1,
    }
}

fn base() -> Base {
    Base::at_start(&config(), &mut Recovered::default(), Duration::ZERO)
}

fn started(ring: &Path) -> (FlightRecorder, Recording, Member) {
    let recording = Recording::create(ring, time(0), 1).unwrap();
    let mut recorder = FlightRecorder::start(recording.clone(), 1 << 30).unwrap();
    recorder.begin_segment(base());
    let member = Member::new(config(), Recovered::default(), Duration::ZERO);
    (recorder, recording, member.unwrap())
}

/// Waits for longer than a process that ends would.
fn wait_until(condition: impl Fn() -> bool) {
    let pause = |_: &u32| thread::sleep(Duration::from_millis(10));
    assert!((0..6000).inspect(pause).any(|_| condition()));
}

fn events(recording: &Recording, segment: u64) -> Vec<String> {
    let file = ring::FrameFile::open(&recording.events_path(segment)).unwrap();
    let frames = file.iter().flat_map(|it| it.frames().unwrap());
    let events = frames.map_while(|it| Event::decode(&it.ok()?).ok());
    events.map(|it| it.to_string()).collect()
}

#[test]
fn the_input_before_a_panic_is_written_with_its_message() {
    let ring = tempfile::tempdir().unwrap();
    let (mut recorder, recording, _) = started(ring.path());
    recorder.input(Duration::ZERO, &Input::Tick);
    recorder.link.record_panic("broken");
    wait_until(|| events(&recording, 1) == ["timeout", "the process panicked: broken"]);
}

#[test]
fn a_full_buffer_leaves_a_gap_and_a_new_segment_follows() {
    let ring = tempfile::tempdir().unwrap();
    let (mut recorder, recording, member) = started(ring.path());
    let put = Request::Put(PutRequest {
        value: vec![0; BUFFER_BYTES_MAX],
        ..PutRequest::default()
    });
    let too_large = Input::Requests(vec![(0, ClientRequest::Propose(put.into()))]);
    for input in [&too_large, &Input::Tick] {
        recorder.input(Duration::ZERO, input);
    }
    wait_until(|| !recorder.link.shared.is_writing_base.load(Ordering::Relaxed));
    recorder.end_step(Duration::ZERO, &member);
    recorder.input(Duration::ZERO, &Input::Tick);
    wait_until(|| events(&recording, 2) == ["timeout"]);
    assert_eq!(events(&recording, 1), [Event::Gap.to_string()]);
}

#[test]
fn after_an_error_nothing_is_buffered() {
    let ring = tempfile::tempdir().unwrap();
    let recording = Recording::create(ring.path(), time(0), 1).unwrap();
    fs::remove_dir_all(&recording.path).unwrap();
    let mut recorder = FlightRecorder::start(recording, 1 << 30).unwrap();
    recorder.begin_segment(base());
    wait_until(|| recorder.link.shared.has_failed.load(Ordering::Relaxed));
    recorder.input(Duration::ZERO, &Input::Tick);
    assert!(recorder.link.shared.pending.lock().events.is_empty());
}

#[test]
fn the_last_process_with_a_base_stays_and_so_do_other_members_and_files() {
    let ring = tempfile::tempdir().unwrap();
    fs::create_dir(ring.path().join("notes-1")).unwrap();
    for (second, member, has_base) in [
        (0, 2, true),
        (1, 1, true),
        (2, 1, true),
        (3, 1, false),
        (4, 1, true),
    ] {
        let recording = Recording::create(ring.path(), time(second), member).unwrap();
        if has_base {
            recording.write_base(1, base()).unwrap();
        }
    }
    let left = Recording::list(ring.path()).unwrap();
    let left: Vec<_> = left.iter().map(|it| it.origin).collect();
    assert_eq!(left, [0, 2, 4].map(time));
    assert!(ring.path().join("notes-1").exists());
    for second in 5..9 {
        Recording::create(ring.path(), time(second), 1).unwrap();
    }
    assert_eq!(
        Recording::list(ring.path()).unwrap().len(),
        4,
        "a crash loop"
    );
}
