//! The WAL reader and the agreement. `shell/tests/processes/snapshots/conversion.rs` compares the replay with etcd.

mod members;
mod verdicts;

use std::collections::BTreeMap;
use std::io;

use metastore_proto::etcdserverpb::PutRequest;
use proptest::prelude::*;
use prost::Message;

use super::entry::Entry;
use super::wal::{CRC, ENTRY, HARD_STATE, HardState, METADATA, Pair, WalRecord};
use super::*;

fn entry(term: u64, index: u64, tag: u32) -> (i64, Vec<u8>) {
    let mut data = Vec::new();
    let put = PutRequest {
        key: vec![1],
        value: vec![7; 700],
        ..PutRequest::default()
    };
    prost::encoding::message::encode(tag, &put, &mut data);
    (
        ENTRY,
        Entry {
            kind: 0,
            term,
            index,
            data,
        }
        .encode_to_vec(),
    )
}

fn puts(positions: &[(u64, u64)]) -> Vec<u8> {
    segment(
        positions
            .iter()
            .map(|(term, index)| entry(*term, *index, 4)),
    )
}

fn segment(records: impl IntoIterator<Item = (i64, Vec<u8>)>) -> Vec<u8> {
    let (mut bytes, mut crc) = (Vec::new(), 0);
    for (kind, data) in [(CRC, Vec::new()), (METADATA, Pair(1, 9).encode_to_vec())]
        .into_iter()
        .chain(records)
    {
        crc = crc32c::crc32c_append(crc, &data);
        let record = WalRecord { kind, crc, data }.encode_to_vec();
        bytes.extend((record.len() as u64).to_le_bytes().iter().chain(&record));
        bytes.resize(bytes.len().next_multiple_of(8), 0);
    }
    bytes
}

/// The last term and index, and the number of entries to apply, after a database at term 2 and index 5.
fn read(bytes: &[u8]) -> io::Result<(u64, u64, usize)> {
    let mut reader = WalReader::new(LogPosition { term: 2, index: 5 }, 5);
    reader.read(&[bytes, &[0; 4096]].concat()[..], true)?;
    reader
        .finish()
        .map(|it| (it.last.term, it.last.index, it.unapplied))
}

#[test]
fn later_entries_and_snapshots_replace_earlier_entries() {
    assert_eq!(
        read(&puts(&[(2, 5), (2, 6), (2, 7), (2, 8), (3, 7)])).unwrap(),
        (3, 7, 2)
    );
    assert_eq!(
        read(&puts(&[(1, 4), (1, 5), (1, 6), (2, 4)])).unwrap(),
        (2, 5, 0)
    );
    assert_eq!(read(&puts(&[(1, 5), (1, 6)])).unwrap(), (2, 5, 0));
}

#[test]
fn nothing_is_skipped() {
    let committed = (
        HARD_STATE,
        HardState {
            commit: 7,
            ..HardState::default()
        }
        .encode_to_vec(),
    );
    for (bytes, expected) in [
        (puts(&[(2, 7)]), "between 5 and 7 are missing"),
        (
            segment([entry(2, 6, 4), committed]),
            "entry 7 was committed",
        ),
        (
            segment([entry(2, 6, 77)]),
            "entry 6: it has a request of the unknown kind 77",
        ),
    ] {
        let error = read(&bytes).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_torn_end_is_dropped_but_no_damage_shortens_the_log() {
    let whole = puts(&[(2, 6), (2, 7), (2, 8)]);
    assert_eq!(read(&whole[..2048]).unwrap(), (2, 7, 2));
    for bit in 0..whole.len() * 8 {
        let mut damaged = whole.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(
            read(&damaged).ok().is_none_or(|it| it == (2, 8, 3)),
            "bit {bit}"
        );
    }
    let mut holed = whole;
    holed[512..1024].fill(0);
    assert!(read(&holed).is_err());
}

fn offers(logs: [(u64, u64); 3]) -> BTreeMap<u64, Offer> {
    let members = BTreeMap::from([0, 1, 2].map(|id| {
        (
            id,
            EtcdMember {
                id,
                ..EtcdMember::default()
            },
        )
    }));
    let offer = |(member_id, (term, index))| {
        (
            member_id,
            Offer {
                member_id,
                last: LogPosition { term, index },
                members: members.clone(),
                ..Offer::default()
            },
        )
    };
    (0..).zip(logs).map(offer).collect()
}

#[test]
fn the_highest_term_wins_once_all_have_answered() {
    let all = offers([(3, 8), (2, 99), (3, 7)]);
    let mut answers = BTreeMap::from([(1, Answer::Offer(all[&1].clone()))]);
    assert_eq!(
        decide(&all[&0], &answers),
        Decision::Ask(vec![all[&0].members[&2].clone()])
    );
    answers.insert(2, Answer::Offer(all[&2].clone()));
    assert_eq!(decide(&all[&0], &answers), Decision::Build);
}

proptest! {
    /// Members take steps in any order and miss answers. Any two that have not committed may return to etcd and write.
    #[test]
    fn a_quorum_never_commits_to_a_checkpoint_that_lacks_a_write(steps in prop::collection::vec((0..3_u64, 0..9_u64, 0..12), 0..80)) {
        let (mut all, mut running) = (offers([(2, 5), (2, 5), (2, 4)]), BTreeMap::<u64, Prepared>::new());
        let mut acknowledged = all[&0].last;
        for (cluster_id, (id, silent, action)) in (1..).zip(steps) {
            if action == 0 && running.keys().all(|it| *it == id) {
                acknowledged.index += 1;
                all.values_mut().filter(|it| it.member_id != id).for_each(|it| (it.last, it.prepared) = (acknowledged, None));
            } else if !running.contains_key(&id) {
                let answer = |it| running.get(&it).map_or(Answer::Offer(all[&it].clone()), |it| Answer::Running(it.cluster_id));
                let answers = (0..3).filter(|it| ![id, silent].contains(it)).map(|it| (it, answer(it))).collect();
                let own = all.get_mut(&id).unwrap();
                match decide(own, &answers) {
                    Decision::Build => own.prepared = Some(Prepared { cluster_id, last: own.last, ..Prepared::default() }),
                    Decision::Copy(_, prepared) => own.prepared = Some(prepared),
                    Decision::Commit => _ = running.insert(id, own.prepared.unwrap()),
                    _ => {}
                }
            }
            let first = running.values().next();
            prop_assert!(running.len() < 2 || running.values().all(|it| it.last == acknowledged && Some(it) == first));
        }
    }
}

#[test]
fn a_quorum_converts_alone_only_if_it_holds_nothing_but_the_same_restore() {
    let decision = |logs, other_id| {
        let mut all = offers(logs);
        for (own, cluster_id) in all.values_mut().zip([7, other_id]) {
            own.prepared = Some(Prepared {
                cluster_id,
                last: own.last,
                ..Prepared::default()
            });
        }
        decide(&all[&0], &[(1, Answer::Offer(all[&1].clone()))].into())
    };
    assert_eq!(decision([(1, 3); 3], 7), Decision::Commit);
    assert!(matches!(decision([(1, 3); 3], 8), Decision::Ask(_)));
    assert!(matches!(
        decision([(1, 3), (2, 4), (2, 4)], 7),
        Decision::Ask(_)
    ));
}

#[test]
fn members_with_different_histories_do_not_convert() {
    let decision = |logs: [(u64, u32); 3]| {
        let members = BTreeMap::from([0, 1, 2].map(|id| {
            (
                id,
                EtcdMember {
                    id,
                    ..EtcdMember::default()
                },
            )
        }));
        let offer = |at: usize| Offer {
            member_id: at as u64,
            last: LogPosition {
                term: 2,
                index: logs[at].0,
            },
            applied: logs[at].0,
            fingerprint: logs[at].1,
            members: members.clone(),
            ..Offer::default()
        };
        decide(
            &offer(0),
            &[1, 2]
                .map(|at| (at as u64, Answer::Offer(offer(at))))
                .into(),
        )
    };
    assert_eq!(decision([(7, 1), (61, 2), (61, 2)]), Decision::Wait);
    // Two members were restored, and the third was forgotten.
    assert_eq!(decision([(7, 1), (7, 1), (61, 2)]), Decision::Diverged(2));
    assert_eq!(decision([(7, 1), (7, 2), (7, 1)]), Decision::Diverged(1));
}
