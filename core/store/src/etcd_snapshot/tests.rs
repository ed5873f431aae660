//! Databases are read back exactly, what etcd leaves in one is understood, and damage is refused with its place.

use std::collections::BTreeMap;
use std::io::{self, Cursor};

use metastore_proto::authpb::{Permission, Role};
use metastore_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest};
use proptest::prelude::*;

use super::bbolt::{Reader, Writer};
use super::position_order::PositionOrder;
use super::*;
use crate::api::command::Request;
use crate::api::lease::{RemainingTime, RemainingTimes};
use crate::auth::{AuthStore, StoredAuth};
use crate::mvcc::record::{PutNumbers, RecordPacker};
use crate::mvcc::{Record, generate};
use crate::state::State;
use crate::state::checkpoint::EncodedMetadata;
use crate::storage::checkpoint;

const PAGE: usize = 4096;

fn state_after(requests: impl IntoIterator<Item = Request>) -> State {
    let mut state = State::new();
    let grants =
        [generate::LEASE, -1].map(|id| Request::LeaseGrant(LeaseGrantRequest { id, ttl: 100 }));
    for (index, request) in (0..).zip(grants.into_iter().chain(requests)) {
        let _ = state.apply(index, &request.into());
    }
    state
}

fn requests() -> impl Strategy<Value = Vec<Request>> {
    let request = prop_oneof![
        8 => generate::put().prop_map(Request::Put),
        1 => generate::delete_range().prop_map(Request::DeleteRange),
        2 => generate::txn().prop_map(Request::Txn),
        1 => (0..30_i64).prop_map(|revision| Request::Compact(CompactionRequest { revision, physical: false })),
    ];
    prop::collection::vec(request, 0..80)
}

fn export(state: &State, lease_time: LeaseTime) -> Vec<u8> {
    let (view, mut bytes) = (state.view(), Vec::new());
    let export = Export::snapshot(&view, lease_time);
    let announced = export.bytes();
    export.write(&mut bytes).unwrap();
    assert_eq!(bytes.size(), announced);
    bytes
}

fn restore(bytes: &Vec<u8>) -> io::Result<State> {
    let ((database, metadata), mut records) =
        (Database::open(bytes, Contents::Snapshot)?, Vec::new());
    database.records(|it| {
        records.push(it);
        Ok(())
    })?;
    import(records, metadata)
}

fn import(mut records: Vec<Record>, metadata: Metadata) -> io::Result<State> {
    let mut check = RevisionCheck::new(metadata.compact_revision);
    records.iter().try_for_each(|it| check.push(it))?;
    records.sort_by(|a, b| a.key().cmp(b.key()));
    let mut checkpoint = Cursor::new(Vec::new());
    let mut import = Import::new(&mut checkpoint, metadata, 60)?;
    records.into_iter().try_for_each(|it| import.push(it))?;
    import.finish(Vec::new())?;
    let (store, metadata) = checkpoint::decode(checkpoint.get_ref()).unwrap();
    let metadata: EncodedMetadata = prost::Message::decode(&*metadata).unwrap();
    let state = metadata.restore(store, Some(1)).unwrap();
    state.validate();
    Ok(state)
}

fn compacted_at(compact_revision: i64) -> Metadata {
    Metadata {
        quotas: Default::default(),
        storage_version: String::new(),
        compact_revision,
        leases: BTreeMap::new(),
        auth: AuthStore::default(),
    }
}

fn put(key: &str, position: (i64, u32), version: i64) -> Record {
    RecordPacker::default().put(
        key.as_bytes(),
        b"",
        PutNumbers {
            position,
            create_revision: 2,
            version,
            lease: 5,
        },
    )
}

proptest! {
    #[test]
    fn any_state_is_read_back(requests in requests(), batch_records in 2..6_usize) {
        let state = state_after(requests);
        let bytes = export(&state, LeaseTime::Remaining);
        let copy = restore(&bytes)?;
        prop_assert_eq!(copy.kv().state_hash(), state.kv().state_hash());
        prop_assert!(export(&copy, LeaseTime::Remaining) == bytes);

        // etcd has records below the compact revision until its compaction has finished.
        let view = state.kv().view();
        let all = (0..=view.revision()).flat_map(|it| view.records(it)).cloned().collect();
        prop_assert_eq!(import(all, compacted_at(view.compact_revision()))?.kv().state_hash(), view.state_hash());

        let mut sorted: Vec<_> = view.retained().collect();
        sorted.sort_by_key(|it| it.position());
        let (mut order, mut expected) = (PositionOrder::new(&view, batch_records), sorted.repeat(2).into_iter());
        for _ in 0..2 {
            order.for_each(|it| {
                assert_eq!(Some(it), expected.next());
                Ok(())
            })?;
        }
        prop_assert_eq!(expected.next(), None);
    }

    #[test]
    fn trees_of_any_depth_are_read_back(sizes in prop::collection::vec((1..3000_usize, 0..5000_usize), 0..100)) {
        let entries: Vec<_> = sizes.iter().zip(0..).map(|((key, value), n)| (vec![n; *key], vec![n; *value])).collect();
        let write = |mut writer: Writer<'_>| {
            entries.iter().try_for_each(|(key, value)| writer.put(key, value))?;
            writer.end_bucket("b")?;
            writer.finish()
        };
        let (mut bytes, mut read) = (Vec::new(), Vec::new());
        write(Writer::writing(write(Writer::measuring())?, &mut bytes)?)?;
        Reader::open(&bytes)?.read("b", |key, value| {
            read.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        prop_assert!(read == entries);
    }
}

#[test]
fn a_lease_keeps_what_it_has_left() {
    let leases = vec![RemainingTime {
        id: generate::LEASE,
        granted_index: 0,
        seconds: 40,
    }];
    let state = state_after([Request::LeaseRemaining(RemainingTimes { leases })]);
    for (lease_time, remaining) in [(LeaseTime::Remaining, 40), (LeaseTime::Full, 0)] {
        let copy = restore(&export(&state, lease_time)).unwrap();
        let times: Vec<_> = copy
            .kv()
            .leases()
            .terms()
            .map(|it| (it.ttl_seconds, it.remaining_seconds))
            .collect();
        assert_eq!(times, [(100, 0), (100, remaining)]);
    }
}

#[test]
fn only_the_compact_revision_may_lack_changes() {
    let records = vec![put("a", (2, 0), 1), put("a", (3, 1), 2)];
    for (compact_revision, events) in [(3, 1), (1000, 0)] {
        let view = import(records.clone(), compacted_at(compact_revision))
            .unwrap()
            .kv()
            .view();
        assert_eq!(
            (
                view.revision(),
                view.events(compact_revision, 9).unwrap().count()
            ),
            (compact_revision, events)
        );
    }
    for (second, expected) in [
        (put("a", (3, 1), 2), "missing before change 1 of revision 3"),
        (put("a", (4, 0), 2), "missing before change 0 of revision 4"),
        (put("b", (2, 0), 1), "revision 2 appears twice"),
        (
            put("a", (3, 0), 3),
            "\"a\" at revision 3: a history with a gap",
        ),
        (
            put("b", (3, 0), 2),
            "\"b\" at revision 3: a history without its beginning",
        ),
    ] {
        let error = import(vec![records[0].clone(), second], compacted_at(2))
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn damage_is_refused_with_its_place() {
    let put = |n| {
        Request::Put(PutRequest {
            key: vec![n],
            value: vec![n; 1500],
            ..PutRequest::default()
        })
    };
    let valid = export(&state_after((0..6).map(put)), LeaseTime::Full);
    // Pages 7 to 9 are the leaves of the bucket `key`, and page 10 is their branch.
    for (page, offset, bytes, expected) in [
        (10, 40, &[7][..], "page 7: it is reached twice"),
        (10, 40, &[10], "page 10: it is reached twice"),
        (10, 40, &[99], "page 99: there is no such page"),
        (10, 24, &[9], "the key of element 1 is out of order"),
        (8, 0, &[0; 16], "page 8: its header is that of another page"),
        (8, 10, &[255; 2], "page 8: 65535 elements do not fit"),
        (8, 12, &[255; 4], "page 8: it reaches beyond the file"),
        (8, 28, &[255; 4], "page 8: element 0 is out of place"),
        (8, 56, b"-", "page 8: element 0: not a revision"),
    ] {
        let mut damaged = valid.clone();
        damaged[page * PAGE + offset..][..bytes.len()].copy_from_slice(bytes);
        let error = restore(&damaged).err().unwrap().to_string();
        assert!(
            error.starts_with(&format!("bucket key: page 10: {expected}")),
            "{error}"
        );
    }
    for length in (0..valid.len()).step_by(500) {
        assert!(restore(&valid[..length].to_vec()).is_err());
    }
    let without_first_meta = [&[0; PAGE], &valid[PAGE..]].concat();
    assert_eq!(restore(&without_first_meta).unwrap().kv().revision(), 7);
}

/// etcd 3.7.4 replaces a permission only if it is the first with its key. Otherwise both count.
#[test]
fn a_role_allows_what_it_allowed_in_etcd() {
    let permission = |perm_type, key: &str, end: &str| Permission {
        perm_type,
        key: key.into(),
        range_end: end.into(),
    };
    let key_permission = vec![
        permission(0, "", "\0"),
        permission(0, "a", "b"),
        permission(1, "a", "b"),
        permission(2, "z", "a"),
    ];
    let roles = BTreeMap::from([(
        "r".into(),
        Role {
            name: "r".into(),
            key_permission,
        },
    )]);
    let store = AuthStore::from_stored(StoredAuth {
        roles,
        ..StoredAuth::default()
    });
    assert_eq!(
        store.permissions_of("r").unwrap(),
        [permission(0, "\0", "\0"), permission(2, "a", "b")]
    );
}
