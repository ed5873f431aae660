//! Decodes a database in etcd's format with arbitrary damage. Only its meta pages have checksums, so the damage reaches
//! every check of the decoder.

#![no_main]

use std::io::{self, Cursor};
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use metastore_core::api::auth::{AuthChange, AuthRequest, UserPassword};
use metastore_core::api::command::Request;
use metastore_core::etcd_snapshot::{Contents, Database, Export, Import, LeaseTime, RevisionCheck};
use metastore_core::raft::{self, RecoveredLog};
use metastore_core::state::State;
use metastore_core::storage::checkpoint;
use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
};

/// It has a branch, a value above a page, deletes, a compaction, a lease, a user and a role.
static VALID: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let auth = [
        AuthChange::RoleAdd("r".into()),
        AuthChange::UserAdd(UserPassword {
            name: "u".into(),
            hash: None,
        }),
    ];
    let mut requests = Vec::from(auth.map(|it| Request::Auth(AuthRequest { change: Some(it) })));
    requests.push(Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 9 }));
    requests.extend((1..40_u8).map(|n| match n % 9 {
        0 => Request::DeleteRange(DeleteRangeRequest {
            key: vec![4],
            range_end: vec![0],
            prev_kv: false,
        }),
        _ => Request::Put(PutRequest {
            key: vec![n % 7],
            value: vec![0; if n == 30 { 4100 } else { 1 }],
            lease: (n % 2).into(),
            ..PutRequest::default()
        }),
    }));
    requests.push(Request::Compact(CompactionRequest {
        revision: 19,
        physical: false,
    }));
    let mut state = State::new();
    for (index, request) in (0..).zip(requests) {
        state
            .apply(index, &request.into())
            .expect("a valid request");
    }
    export(&state)
});

/// Most bytes are padding. These are near one that is not.
static PLACES: LazyLock<Vec<usize>> = LazyLock::new(|| {
    (8..VALID.len() - 8)
        .filter(|at| VALID[at - 8..at + 8] != [0; 16])
        .collect()
});

fn export(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    Export::snapshot(&state.view(), LeaseTime::Remaining)
        .write(&mut bytes)
        .expect("memory");
    bytes
}

fn restore(bytes: &Vec<u8>) -> io::Result<State> {
    let (database, metadata) = Database::open(bytes, Contents::Snapshot)?;
    let (mut check, mut records) = (RevisionCheck::new(metadata.compact_revision), Vec::new());
    database.records(|it| check.push(&it).map(|()| records.push(it)))?;
    records.sort_by(|a, b| a.key().cmp(b.key()));
    let mut checkpoint = Cursor::new(Vec::new());
    let mut import = Import::new(&mut checkpoint, metadata, 1)?;
    records.into_iter().try_for_each(|it| import.push(it))?;
    import.finish(raft::placeholder_metadata())?;
    let decoded =
        checkpoint::decode(checkpoint.get_ref()).expect("a restore writes what a start reads");
    Ok(raft::replay(Some(decoded), RecoveredLog::default()).expect("its metadata too"))
}

fuzz_target!(|edits: &[u8]| {
    let mut bytes = VALID.clone();
    let mut length = bytes.len();
    for &[kind, low, high, value] in edits.as_chunks().0 {
        let at = PLACES[usize::from(u16::from_le_bytes([low, high])) % PLACES.len()];
        match kind {
            0 => length = at,
            1..32 => bytes.copy_within(at..at + 8, at.saturating_sub(value.into())),
            _ => bytes[at] = bytes[at].wrapping_add(value),
        }
    }
    // The checksum of the first meta page, which is FNV-1a.
    let checksum = bytes[16..72]
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, it| {
            (hash ^ u64::from(*it)).wrapping_mul(0x100_0000_01b3)
        });
    bytes[72..80].copy_from_slice(&u64::to_le_bytes(checksum));
    bytes.truncate(length);
    match restore(&bytes) {
        Ok(state) => {
            state.validate();
            assert_eq!(
                restore(&export(&state)).expect("an export is valid").hash(),
                state.hash()
            );
        }
        Err(error) => assert!(
            bytes != *VALID && error.kind() == io::ErrorKind::InvalidData,
            "{error}"
        ),
    }
});
