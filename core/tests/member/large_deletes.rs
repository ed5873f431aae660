//! Large deletes: they are applied in pieces, so that nothing else waits for them.

use metastore_core::config::MemberLimits;
use metastore_proto::etcdserverpb::{Compare, DeleteRangeRequest, TxnRequest};

use super::*;

const KEYS: i64 = 200;

/// Long enough for checks between two pieces of a delete.
const PAUSE: Duration = Duration::from_millis(50);

fn in_pieces(settings: MemberConfig) -> MemberConfig {
    let limits = MemberLimits {
        apply_work: 300,
        apply_pause: PAUSE,
        ..settings.limits
    };
    MemberConfig { limits, ..settings }
}

impl Cluster {
    /// Members with some keys that delete about ten at a time, and their leader.
    fn deleting_in_pieces() -> (Self, u64) {
        let mut cluster = Cluster::new(0);
        for id in 1..=3 {
            cluster.start_with(in_pieces(settings(id, 3, 0)));
        }
        cluster.pass(Duration::from_secs(5));
        let leader = cluster.leader().expect("a leader");
        for token in 0..KEYS.unsigned_abs() {
            cluster.put(leader, token, &format!("k{token:03}"));
        }
        cluster.pass(Duration::from_secs(30));
        assert_eq!(cluster.leader(), Some(leader));
        (cluster, leader)
    }

    fn delete_all(&mut self, at: u64, token: u64) {
        let delete = DeleteRangeRequest {
            key: b"k".to_vec(),
            range_end: b"l".to_vec(),
            prev_kv: true,
        };
        let command = Request::DeleteRange(delete).into();
        self.handle(at, client::propose(vec![Proposal { token, command }]));
    }

    fn deleted(&self, token: u64) -> Option<i64> {
        match self.answers.get(&token) {
            Some(Ok(CommandResponse::DeleteRange(response))) => {
                assert_eq!(
                    usize::try_from(response.deleted),
                    Ok(response.prev_kvs.len())
                );
                Some(response.deleted)
            }
            None => None,
            other => panic!("not deleted: {other:?}"),
        }
    }

    fn assert_agreed(&self, revision: i64) {
        let hashes: Vec<u64> = self
            .members
            .values()
            .map(|it| it.inspect().state_hash())
            .collect();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
        for member in self.members.values() {
            assert_eq!(member.published().view.revision(), revision);
            member.inspect().validate();
        }
    }
}

#[test]
fn during_a_large_delete_the_leader_stays_and_readers_see_the_old_state() {
    let (mut cluster, leader) = Cluster::deleting_in_pieces();
    let before = KEYS + 1;
    let term = cluster.members[&leader].published().term;
    cluster.delete_all(leader, 1000);
    cluster.put(leader, 1001, "after");
    cluster.pass(8 * PAUSE);
    assert_eq!(cluster.deleted(1000), None, "it takes twenty pieces");
    assert_eq!(cluster.answers.get(&1001), None, "one after the other");
    for member in cluster.members.values() {
        assert_eq!(member.published().view.revision(), before);
        assert_eq!(member.published().leader, Some(leader));
    }
    cluster.pass(40 * PAUSE);
    assert_eq!(cluster.deleted(1000), Some(KEYS));
    assert!(matches!(cluster.answers.get(&1001), Some(Ok(_))));
    assert!(cluster.visible_when_answered[&1000] > before);
    assert_eq!(cluster.members[&leader].published().term, term);
    cluster.assert_agreed(before + 2);
}

#[test]
fn a_crash_in_the_middle_of_a_large_delete_leaves_all_or_nothing() {
    let (mut cluster, leader) = Cluster::deleting_in_pieces();
    cluster.delete_all(leader, 1000);
    cluster.pass(5 * PAUSE);
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    for id in [follower, leader] {
        cluster.members.remove(&id);
        cluster.start_with(in_pieces(settings(id, 3, 1)));
    }
    cluster.pass(Duration::from_secs(30));
    cluster.assert_agreed(KEYS + 2);
    let any = cluster.members[&leader].published();
    assert_eq!(
        any.view
            .keyspace
            .count(metastore_core::api::key::KeyRange::ALL, i64::MAX),
        0
    );
}

#[test]
fn a_checkpoint_in_the_middle_of_a_large_delete_is_of_the_state_before_it() {
    let (mut cluster, leader) = Cluster::deleting_in_pieces();
    cluster.delete_all(leader, 1000);
    cluster.pass(5 * PAUSE);
    let machine_data = cluster.members[&leader].inspect().shared_state().borrow();
    let checkpoint = machine_data
        .checkpoint(metastore_core::config::ValueConfig::with_budget(0).plan())
        .expect("entries were applied");
    assert!(machine_data.is_deleting);
    assert_eq!(checkpoint.view.revision(), KEYS + 1);
    assert_eq!(
        machine_data.last_applied.map(|id| id.index()),
        Some(checkpoint.index)
    );
    drop(machine_data);
    cluster.pass(40 * PAUSE);
    assert_eq!(cluster.deleted(1000), Some(KEYS));
}

#[test]
fn background_compaction_pauses_during_a_large_delete() {
    let (mut cluster, leader) = Cluster::deleting_in_pieces();
    for token in 300..400 {
        cluster.put(leader, token, "k000");
    }
    cluster.pass(Duration::from_secs(5));
    let compact = CompactionRequest {
        revision: KEYS + 50,
        physical: false,
    };
    let command = Request::Compact(compact).into();
    let proposal = Proposal {
        token: 500,
        command,
    };
    cluster.handle(leader, client::propose(vec![proposal]));
    cluster.delete_all(leader, 1000);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.deleted(1000), Some(KEYS));
    for member in cluster.members.values() {
        assert!(
            member
                .inspect()
                .shared_state()
                .borrow()
                .state
                .kv()
                .is_compaction_finished()
        );
    }
    cluster.assert_agreed(KEYS + 102);
}

#[test]
fn a_transaction_of_many_ranges_skips_compacted_records() {
    let (mut cluster, leader) = Cluster::deleting_in_pieces();
    cluster.delete_all(leader, 1000);
    cluster.put(leader, 1001, "after");
    cluster.pass(Duration::from_secs(5));
    let compact = CompactionRequest {
        revision: KEYS + 3,
        physical: false,
    };
    let nothing_there = Compare {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        ..Compare::default()
    };
    let txn = TxnRequest {
        compare: vec![nothing_there; 100],
        ..TxnRequest::default()
    };
    let requests = [Request::Compact(compact), Request::Txn(txn)];
    let proposals = (500..).zip(requests).map(|(token, request)| Proposal {
        token,
        command: request.into(),
    });
    cluster.handle(leader, client::propose(proposals.collect()));
    let is_answered = |cluster: &Cluster| cluster.answers.contains_key(&501);
    for _ in 0..10_000 {
        if is_answered(&cluster) {
            break;
        }
        cluster.pass(Duration::from_micros(100));
    }
    assert!(is_answered(&cluster));
    let machine_data = cluster.members[&leader].inspect().shared_state().borrow();
    assert!(machine_data.state.kv().is_compaction_finished());
}
