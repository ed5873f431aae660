//! Chunks in order and out of order.

use metastore_proto::etcdserverpb::PutRequest;

use super::*;
use crate::state_machine::describe;
use crate::types::SnapshotMeta;
use metastore_store::api::command::{Command, Request};
use metastore_store::mvcc::Store;
use metastore_store::state::State;
use metastore_store::storage::checkpoint::Encoder;

const NOW: Duration = Duration::from_secs(1);

fn roomy(store: &Store) -> Receiver<'_> {
    Receiver {
        store,
        applied: None,
        quota: u64::MAX,
        pressure: Default::default(),
    }
}

/// A state of a few megabytes.
fn state() -> State {
    state_of(4_000, 1)
}

fn state_of(keys: u64, byte: u8) -> State {
    let mut state = State::new();
    for number in 0..keys {
        let put = Request::Put(PutRequest {
            key: number.to_be_bytes().to_vec(),
            value: vec![byte; 1_000],
            ..PutRequest::default()
        });
        let applied = state.apply(number, &Command::from(put));
        applied.expect("a plain put");
    }
    state
}

/// The chunks of this state as the leader of this term sends them.
fn chunks(state: &State, term: u64, transfer: u64) -> Vec<Chunk> {
    let last_log_id = state
        .applied()
        .map(|it| openraft::testing::log_id::<crate::types::TypeConfig>(term, 1, it));
    let (view, description) = describe(
        &SnapshotMeta {
            last_log_id,
            ..SnapshotMeta::default()
        },
        state.view(),
    );
    let about = description.encode_for_peer(state.kv().peak_bytes());
    let frames: Vec<Vec<u8>> = Encoder::new(view, &about).collect();
    let count = frames.len();
    let vote = Vote::new_committed(term, 1);
    let chunk = |(number, frame): (usize, Vec<u8>)| Chunk {
        vote,
        transfer,
        number: number as u64,
        last: number + 1 == count,
        frame: frame.into(),
    };
    frames.into_iter().enumerate().map(chunk).collect()
}

/// Handles chunks, each with its number as the call. Returns the result of the last one.
fn handle_all(
    incoming: &mut IncomingSnapshot,
    chunks: impl IntoIterator<Item = Chunk>,
) -> ChunkResult {
    let mut result = ChunkResult::Acknowledged;
    for chunk in chunks {
        result = incoming.handle_chunk(chunk.number, chunk, NOW, roomy(&Store::new()));
    }
    result
}

fn assert_complete(result: ChunkResult, state: &State) -> SharedInstallation {
    let ChunkResult::Complete {
        snapshot,
        installation,
        ..
    } = result
    else {
        panic!("the snapshot is incomplete");
    };
    let copy = State::from_view(&snapshot.in_memory.unwrap().snapshot.view, 0);
    copy.validate();
    assert_eq!(copy.hash(), state.hash());
    installation
}

/// The reply for the leader after the installation.
fn installed() -> Reply {
    snapshot_reply(Vote::new_committed(1, 1))
}

#[test]
fn chunks_in_order_become_the_same_snapshot() {
    let state = state();
    let chunks = chunks(&state, 1, 1);
    assert!(chunks.len() > 6);
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    assert_complete(handle_all(&mut incoming, chunks), &state);
    assert!(!incoming.is_receiving());
}

#[test]
fn reordered_and_repeated_chunks_become_the_same_snapshot() {
    let state = state();
    let mut chunks = chunks(&state, 1, 1);
    let count = chunks.len();
    for at in (0..count - 1).step_by(2) {
        chunks.swap(at, at + 1);
    }
    chunks.insert(3, chunks[1].clone());
    chunks.swap(count, count - 1);
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    assert_complete(handle_all(&mut incoming, chunks), &state);
}

#[test]
fn the_newest_request_gets_the_result_and_later_ones_get_the_same() {
    let state = state();
    let chunks = chunks(&state, 1, 1);
    let last = chunks[chunks.len() - 1].clone();
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    let installation = assert_complete(handle_all(&mut incoming, chunks.clone()), &state);
    for call in [100, 102, 101] {
        let result = incoming.handle_chunk(call, last.clone(), NOW, roomy(&Store::new()));
        assert!(matches!(result, ChunkResult::Installing));
    }
    let early = incoming.handle_chunk(103, chunks[0].clone(), NOW, roomy(&Store::new()));
    assert!(
        matches!(early, ChunkResult::Acknowledged),
        "a repeated chunk"
    );
    assert_eq!(installation.borrow_mut().finish(installed()), Some(102));
    for call in [102, 104] {
        let result = incoming.handle_chunk(
            call,
            last.clone(),
            NOW + TIMEOUT_MIN * 2,
            roomy(&Store::new()),
        );
        assert!(matches!(result, ChunkResult::Installed(Reply::Snapshot(_))));
    }
    assert_eq!(incoming.deadline(), None);
}

#[test]
fn the_last_chunk_alone_does_not_ask_for_the_result() {
    let state = state();
    let mut few = chunks(&state, 1, 1);
    few.truncate(2);
    few[1].last = true;
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    for call in 0..3 {
        let result = incoming.handle_chunk(call, few[1].clone(), NOW, roomy(&Store::new()));
        assert!(matches!(result, ChunkResult::Acknowledged));
    }
}

#[test]
fn a_newer_transfer_replaces_an_older_one_whose_late_chunks_are_rejected() {
    let state = state();
    let (old, new) = (chunks(&state, 1, 7), chunks(&state, 2, 1));
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    handle_all(&mut incoming, old[..3].iter().cloned());
    handle_all(&mut incoming, new[..3].iter().cloned());
    let late = handle_all(&mut incoming, old[3..].iter().cloned());
    assert!(matches!(late, ChunkResult::Rejected(_)));
    assert_complete(handle_all(&mut incoming, new[3..].iter().cloned()), &state);
    let again = handle_all(&mut incoming, old.iter().cloned());
    assert!(
        matches!(again, ChunkResult::Rejected(_)),
        "the transfer is over"
    );
    assert!(!incoming.is_receiving());
}

#[test]
fn a_damaged_chunk_ends_the_transfer() {
    let state = state();
    let mut chunks = chunks(&state, 1, 1);
    let mut frame = chunks[2].frame.to_vec();
    frame[100] ^= 1;
    chunks[2].frame = frame.into();
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    let rejected = handle_all(&mut incoming, chunks[..3].iter().cloned());
    assert!(matches!(rejected, ChunkResult::Rejected(_)));
    assert!(!incoming.is_receiving());
    let rejected = handle_all(&mut incoming, chunks[3..].iter().cloned());
    assert!(matches!(rejected, ChunkResult::Rejected(_)));
}

#[test]
fn a_chunk_too_far_ahead_ends_the_transfer() {
    let state = state();
    let mut chunks = chunks(&state, 1, 1);
    let far = Chunk {
        number: DISTANT_CHUNKS_MAX as u64,
        ..chunks.remove(1)
    };
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    let rejected = handle_all(&mut incoming, [far]);
    assert!(matches!(rejected, ChunkResult::Rejected(_)));
    assert!(!incoming.is_receiving());
}

#[test]
fn a_transfer_without_chunks_is_dropped_at_its_deadline() {
    let state = state();
    let mut incoming =
        IncomingSnapshot::new(Duration::from_secs(1), ValueConfig::with_budget(1 << 30));
    handle_all(&mut incoming, chunks(&state, 1, 1).into_iter().take(2));
    let deadline = incoming.deadline().expect("a snapshot is incomplete");
    incoming.drop_expired(deadline - Duration::from_nanos(1));
    assert!(incoming.is_receiving());
    incoming.drop_expired(deadline);
    assert!(!incoming.is_receiving());
    assert_eq!(incoming.deadline(), None);
}

/// Hands chunks to a member with this state and quota, up to the first one that it does more than acknowledge.
fn receive(own: &State, quota: u64, chunks: Vec<Chunk>) -> (ChunkResult, Vec<StagedValues>) {
    let (mut incoming, mut staged) = (
        IncomingSnapshot::new(NOW, ValueConfig::with_budget(1 << 30)),
        Vec::new(),
    );
    let result = chunks
        .into_iter()
        .map(|chunk| {
            let result = incoming.handle_chunk(
                0,
                chunk,
                NOW,
                Receiver {
                    quota,
                    applied: own.applied(),
                    ..roomy(own.kv())
                },
            );
            staged.extend(incoming.take_overflow());
            result
        })
        .find(|it| !matches!(it, ChunkResult::Acknowledged));
    (result.unwrap(), staged)
}

#[test]
fn a_snapshot_without_room_beside_the_state_is_checked_and_becomes_an_index_file() {
    let theirs = state();
    for byte in [1, 2] {
        let (result, staged) = receive(
            &state_of(3_000, byte),
            theirs.kv().peak_bytes(),
            chunks(&theirs, 1, 1),
        );
        let ChunkResult::Complete { snapshot, .. } = result else {
            panic!("it is incomplete")
        };
        assert!(snapshot.in_memory.is_none());
        assert_eq!(snapshot.continues, byte == 1);
        let mut decoder = Decoder::index(None);
        for stage in &staged {
            decoder.push(&stage.index).unwrap();
            assert_eq!(stage.checkpoint.is_some(), stage.is_last);
        }
        assert_eq!(
            decoder.finish().unwrap().0.state_hash(),
            theirs.kv().state_hash()
        );
        assert!(
            staged
                .iter()
                .flat_map(|it| &it.records)
                .eq(theirs.kv().view().retained())
        );
    }
}

#[test]
fn a_snapshot_that_is_damaged_cut_short_or_too_large_is_rejected() {
    let (own, theirs) = (state_of(3_000, 1), state_of(8_000, 1));
    let [whole, mut damaged, mut short] = [(); 3].map(|()| chunks(&theirs, 1, 1));
    damaged[4].frame = damaged[4].frame.iter().map(|it| it | 2).collect();
    short.pop();
    short.last_mut().unwrap().last = true;
    let quota = theirs.kv().peak_bytes();
    for (own, quota, chunks) in [
        (&own, quota, damaged),
        (&own, quota, short),
        (&State::new(), 1000, whole),
    ] {
        assert!(matches!(
            receive(own, quota, chunks).0,
            ChunkResult::Rejected(_)
        ));
    }
}

#[test]
fn a_snapshot_that_a_full_member_has_already_is_not_written() {
    let state = state();
    assert!(
        receive(&state, state.kv().peak_bytes(), chunks(&state, 1, 1))
            .1
            .is_empty()
    );
}
