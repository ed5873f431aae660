//! Where each release of etcd keeps its members.

use prost::encoding::{bytes, uint64};
use serde_json::json;

use super::*;
use crate::conversion::entry::{CONF_CHANGE, ConfChange};
use crate::etcd_snapshot::{RaftMetadata, Release};

const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

fn change(index: u64, kind: i32, id: u64, url: &str) -> (i64, Vec<u8>) {
    let member = json!({"id": id, "peerURLs": [url], "isLearner": kind == ADD_LEARNER});
    let change = ConfChange {
        kind,
        member_id: id,
        context: member.to_string().into(),
    };
    let entry = Entry {
        kind: CONF_CHANGE,
        term: 2,
        index,
        data: change.encode_to_vec(),
    };
    (ENTRY, entry.encode_to_vec())
}

/// A `.snap` file at entry 3 whose v2 store has member 1.
fn snap_file(learners: &[u64]) -> Vec<u8> {
    let folder = |name: &str, child: serde_json::Value| json!({"Children": {name: child}});
    let attributes = folder(
        "raftAttributes",
        json!({"Value": r#"{"peerURLs":["snap"]}"#}),
    );
    let store = json!({"Root": folder("0", folder("members", folder("1", attributes)))});
    let (mut position, mut snapshot, mut file) = (Vec::new(), Vec::new(), Vec::new());
    let mut conf_state = Vec::new();
    uint64::encode_repeated(2, learners, &mut conf_state);
    bytes::encode(1, &conf_state, &mut position);
    uint64::encode(2, &3, &mut position);
    bytes::encode(1, &store.to_string().into_bytes(), &mut snapshot);
    bytes::encode(2, &position, &mut snapshot);
    uint64::encode(1, &crc32c::crc32c(&snapshot).into(), &mut file);
    bytes::encode(2, &snapshot, &mut file);
    file
}

/// The peer URLs, for a database at entry 5 that has members 1 and 2.
fn urls(release: Release, snap: Vec<u8>, wal: &[(i64, Vec<u8>)]) -> Result<String, String> {
    let stored = |id: u64| {
        json!({"id": id, "peerURLs": [format!("db{id}")]})
            .to_string()
            .into()
    };
    let database = RaftMetadata {
        index: 5,
        release,
        members: vec![stored(1), stored(2)],
        ..RaftMetadata::default()
    };
    let read = || {
        let members = Membership::of(&database, [Ok(snap)].into_iter())?;
        let mut reader = WalReader::new(LogPosition { term: 2, index: 5 }, members.index);
        reader.read(&segment(wal.to_vec())[..], true)?;
        members.after(&database, &reader.finish()?)
    };
    let members = read().map_err(|it| it.to_string())?;
    Ok(Vec::from_iter(members.into_values().flat_map(|it| it.peer_urls)).join(" "))
}

#[test]
fn the_members_of_3_5_come_from_the_snap_file_and_the_wal() {
    let found = |wal: &[_]| urls(Release::V3_5, snap_file(&[]), wal);
    let moved = [change(4, UPDATE, 1, "moved"), entry(2, 5, 4)];
    assert_eq!(found(&moved).unwrap(), "moved");
    assert_eq!(
        urls(Release::V3_6, snap_file(&[]), &moved).unwrap(),
        "db1 db2"
    );
    let overwritten = [
        change(4, UPDATE, 1, "moved"),
        entry(2, 4, 4),
        entry(2, 5, 4),
    ];
    assert_eq!(found(&overwritten).unwrap(), "snap");
    assert!(
        found(&moved[1..])
            .unwrap_err()
            .contains("entry 4 is missing")
    );
    let mut damaged = snap_file(&[]);
    damaged[20] ^= 1;
    let error = urls(Release::V3_5, damaged, &moved).unwrap_err();
    assert!(error.contains("entry 1 is missing"), "{error}");
}

#[test]
fn only_the_database_tells_whether_etcd_has_accepted_a_second_learner() {
    let found = |wal: &[_]| urls(Release::V3_5, snap_file(&[]), wal);
    let [known, unknown] =
        [2, 3].map(|id| move |index| change(index, ADD_LEARNER, id, &id.to_string()));
    assert_eq!(found(&[known(4), unknown(5)]).unwrap(), "snap 2");
    assert_eq!(found(&[unknown(4), known(5)]).unwrap(), "snap 2 3");
    let error = found(&[known(4), entry(2, 5, 4), unknown(6)]).unwrap_err();
    assert!(error.contains("limit of learners"), "{error}");
}

/// After a `member update`, etcd 3.5.16 lists a learner as a voter, although raft still gives it no vote.
#[test]
fn raft_decides_who_is_a_learner() {
    let database = |release| RaftMetadata {
        index: 3,
        release,
        members: vec![json!({"id": 1}).to_string().into()],
        learners: vec![1],
        ..RaftMetadata::default()
    };
    for database in [Release::V3_5, Release::V3_6].map(database) {
        let members = Membership::of(&database, [Ok(snap_file(&[1]))].into_iter()).unwrap();
        let mut reader = WalReader::new(LogPosition { term: 2, index: 3 }, 3);
        reader.read(&segment([])[..], true).unwrap();
        let members = members.after(&database, &reader.finish().unwrap()).unwrap();
        assert!(members[&1].is_learner);
    }
}
