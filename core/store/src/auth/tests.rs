use metastore_proto::authpb::Permission;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserGrantRoleRequest,
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use proptest::collection::vec;
use proptest::prelude::*;

use super::token::{Claims, SimpleToken, from_metadata, sign_jwt};
use super::*;
use crate::api::auth::{AuthChange, AuthRequest, Caller, Credential, UserPassword};
use crate::api::command::{Command, CommandError, Origin, Request};
use crate::api::error::{ApplyError, AuthError};
use crate::api::key::{KeyRange, Keys};
use crate::mvcc::leases::Leases;
use crate::state::State;

const READ: i32 = 0;
const WRITE: i32 = 1;
const BOTH: i32 = 2;

fn password(name: &str) -> UserPassword {
    UserPassword {
        name: name.into(),
        hash: Some(b"hash".into()),
    }
}

fn grant(role: &str, perm_type: i32, key: &[u8], end: &[u8]) -> AuthChange {
    let perm = Some(Permission {
        perm_type,
        key: key.into(),
        range_end: end.into(),
    });
    AuthChange::RoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm,
    })
}

/// Enables auth, with root, and with alice who has the empty roles `one` and `two`.
fn setup() -> Vec<AuthChange> {
    let role = |user: &str, role: &str| {
        AuthChange::UserGrantRole(AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        })
    };
    vec![
        AuthChange::UserAdd(password(ROOT)),
        role(ROOT, ROOT),
        AuthChange::UserAdd(password("alice")),
        AuthChange::RoleAdd("one".into()),
        AuthChange::RoleAdd("two".into()),
        role("alice", "one"),
        role("alice", "two"),
        AuthChange::SetEnabled(true),
    ]
}

fn store() -> AuthStore {
    let mut store = AuthStore::default();
    setup().iter().for_each(|it| store.apply(it).unwrap());
    store
}

fn alice(credential: Credential) -> Caller {
    Caller::User("alice".into(), credential)
}

fn check(store: &AuthStore, credential: Credential, access: Access<'_>) -> Result<(), AuthError> {
    store.authorize(&alice(credential), access, &Leases::default())
}

fn may(store: &AuthStore, access: Access<'_>) -> bool {
    check(store, Credential::Certificate, access).is_ok()
}

fn put(key: &str) -> PutRequest {
    PutRequest {
        key: key.into(),
        ..PutRequest::default()
    }
}

fn delete(key: &[u8], end: &[u8]) -> Request {
    Request::DeleteRange(DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    })
}

#[test]
fn the_permissions_of_all_roles_add_up() {
    let mut store = store();
    store.apply(&grant("one", READ, b"a", b"m")).unwrap();
    store.apply(&grant("two", BOTH, b"m", b"z")).unwrap();
    assert!(may(&store, Access::Read(KeyRange::Between(b"a", b"z"))));
    assert!(!may(&store, Access::Read(KeyRange::One(b"z"))));
    assert!(!may(&store, Access::Read(KeyRange::From(b"a"))));
    assert!(!may(&store, Access::Execute(&delete(b"a", b"z"))));
}

#[test]
fn a_transaction_needs_the_permissions_of_both_branches_at_all_depths() {
    let mut store = store();
    store.apply(&grant("one", WRITE, b"a", b"")).unwrap();
    let failure = |op| TxnRequest {
        failure: vec![RequestOp { request: Some(op) }],
        ..TxnRequest::default()
    };
    for (put, is_allowed) in [
        (put("a"), true),
        (put("b"), false),
        (
            PutRequest {
                prev_kv: true,
                ..put("a")
            },
            false,
        ),
    ] {
        let nested = failure(Op::RequestTxn(failure(Op::RequestPut(put))));
        assert_eq!(
            may(&store, Access::Execute(&Request::Txn(nested))),
            is_allowed
        );
    }
}

#[test]
fn no_token_outlives_its_password() {
    use AuthChange::{SetEnabled, UserAdd, UserChangePassword, UserDelete};
    for changes in [
        vec![UserChangePassword(password("alice"))],
        vec![UserDelete("alice".into()), UserAdd(password("alice"))],
        vec![
            SetEnabled(false),
            UserChangePassword(password("alice")),
            SetEnabled(true),
        ],
    ] {
        let mut store = store();
        let tokens = [
            Credential::Login(store.revision()),
            Credential::Jwt(store.revision()),
        ];
        assert_eq!(
            tokens.map(|it| check(&store, it, Access::AnyUser)),
            [Ok(()); 2]
        );
        changes.iter().for_each(|it| store.apply(it).unwrap());
        let restored = AuthStore::decode(store.encode()).unwrap();
        assert_eq!(
            tokens.map(|it| check(&restored, it, Access::AnyUser)),
            [Err(AuthError::InvalidToken), Err(AuthError::OldRevision)]
        );
    }
}

#[test]
fn a_grant_that_changes_nothing_ends_no_jwt() {
    let mut store = store();
    store.apply(&grant("one", READ, b"a", b"")).unwrap();
    let (jwt, read) = (
        Credential::Jwt(store.revision()),
        Access::Read(KeyRange::One(b"a")),
    );
    store.apply(&grant("one", READ, b"a", b"")).unwrap();
    assert_eq!(check(&store, jwt, read), Ok(()));
    store.apply(&grant("one", BOTH, b"a", b"")).unwrap();
    assert_eq!(check(&store, jwt, read), Err(AuthError::OldRevision));
}

#[test]
fn an_entry_is_checked_at_its_index_also_if_it_is_a_large_delete() {
    let mut state = State::new();
    let requests = ["a", "b", "c"]
        .map(|key| Request::Put(put(key)))
        .into_iter()
        .chain(setup().into_iter().map(Request::from));
    for (request, index) in requests.zip(0..) {
        state.apply(index, &request.into()).unwrap();
    }
    let by = |caller| Command::new(delete(b"a", b"z"), caller);
    assert!(
        state
            .begin_large_delete(&by(Caller::Server), true, 1)
            .is_some()
    );
    let denied = by(alice(Credential::Certificate));
    assert!(state.begin_large_delete(&denied, true, 1).is_none());
    let result = state.apply(state.applied().unwrap() + 1, &denied);
    assert_eq!(
        (result, state.kv().revision()),
        (Err(ApplyError::Auth(AuthError::PermissionDenied)), 4)
    );
}

#[test]
fn commands_keep_their_caller_and_their_change() {
    let users = [
        Credential::Certificate,
        Credential::Login(7),
        Credential::Jwt(8),
    ]
    .map(alice);
    for caller in [Caller::Anonymous, Caller::InvalidToken, Caller::Server]
        .into_iter()
        .chain(users)
    {
        for change in setup().into_iter().chain([AuthChange::SetEnabled(false)]) {
            let command = Command::new(change.into(), caller.clone()).with_origin(Origin {
                member: 1,
                number: 2,
            });
            assert_eq!(command.encode().len(), command.encoded_len());
            assert_eq!(Command::decode(&command.encode()), Ok(command));
        }
    }
    let newer = Command::from(Request::Auth(AuthRequest::default()));
    assert_eq!(Command::decode(&newer.encode()), Err(CommandError::Unknown));
    assert_eq!(
        format!("{:?}", password("a")),
        "UserPassword { name: \"a\", .. }"
    );
}

#[test]
fn tokens_are_read_strictly() {
    assert_eq!(from_metadata(Some(b""), Some(b"x")), Some(&b""[..]));
    assert_eq!(from_metadata(None, Some(b"Bearer x")), Some(&b"x"[..]));
    assert!(SimpleToken::parse(b"abcdefghijklmnop.12").is_some_and(|it| it.index == 12));
    for end in ["", ".", ".0", ".+1", ".01", ".1.1", "q.1"] {
        assert!(SimpleToken::parse(format!("abcdefghijklmnop{end}").as_bytes()).is_none());
    }
    let token = sign_jwt(("alice", 3), 100, "HS256", |_| Ok::<_, ()>(vec![1])).unwrap();
    let verify =
        |algorithm, key: u8| Claims::verify(token.as_bytes(), algorithm, |_, it| it == [key]);
    assert!(verify("HS256", 1).is_some_and(|it| it.is_valid_at(99.9) && !it.is_valid_at(100.0)));
    assert_eq!((verify("HS256", 2), verify("RS256", 1)), (None, None));
}

/// Few keys, so that ranges meet; some are equal in more bytes than the search compares as a number.
fn any_key() -> impl Strategy<Value = Vec<u8>> {
    let parts = vec(
        prop::sample::select(vec!["\0", "a", "b", "aaaaaaa", "aaaaaaaaaaaaaaaaa"]),
        1..4,
    );
    parts.prop_map(|it| it.concat().into_bytes())
}

fn any_range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
    (any_key(), prop_oneof![Just(Vec::new()), any_key()])
}

/// Whether a whole permission lies between the end of a range and its start.
fn is_inverted_across(all: &[Permission], wanted: i32, range: KeyRange<'_>) -> bool {
    let KeyRange::Between(start, end) = range else {
        return false;
    };
    let mut all = all
        .iter()
        .filter(|it| [wanted, BOTH].contains(&it.perm_type));
    all.any(|it| match KeyRange::new(&it.key, &it.range_end) {
        KeyRange::One(key) => end <= key && key < start,
        KeyRange::Between(from, to) => end <= from && to <= start,
        KeyRange::From(_) => false,
    })
}

/// A gap in the permissions begins at the start of the range, or right after a permission.
fn scan(all: &[Permission], wanted: i32, range: KeyRange<'_>) -> bool {
    let ends = all
        .iter()
        .flat_map(|it| [it.range_end.clone(), [&it.key[..], &[0]].concat()]);
    let mut keys = ends
        .filter(|key| range.contains(key))
        .chain([range.start().to_vec()]);
    keys.all(|key| {
        all.iter().any(|it| {
            [wanted, BOTH].contains(&it.perm_type)
                && KeyRange::new(&it.key, &it.range_end).contains(&key)
        })
    })
}

proptest! {
    #[test]
    fn the_compiled_table_answers_as_a_scan_of_all_permissions(
        changes in vec((0..2_usize, 0..4, any_range()), 0..24),
        ranges in vec(any_range(), 24),
    ) {
        let mut store = store();
        for (role, kind, (key, range_end)) in changes {
            let role = ["one", "two"][role];
            let _ = store.apply(&grant(role, kind % 3, &key, &range_end));
            if kind == 3 {
                let revoke = AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
                let _ = store.apply(&AuthChange::RoleRevokePermission(revoke));
            }
        }
        let all = ["one", "two"].map(|it| store.permissions_of(it).unwrap()).concat();
        for store in [&AuthStore::decode(store.encode()).unwrap(), &store] {
            for (key, end) in &ranges {
                let range = KeyRange::new(key, end);
                let admits = |kind| scan(&all, kind, range) && !is_inverted_across(&all, kind, range);
                prop_assert_eq!(may(store, Access::Read(range)), admits(READ));
                prop_assert_eq!(may(store, Access::Execute(&delete(key, end))), admits(WRITE));
                prop_assert_eq!(may(store, Access::Apply(&delete(key, end))), scan(&all, WRITE, range));
            }
            for some in ranges.windows(3) {
                let keys: Keys = some.iter().map(|it| &it.0[..]).collect();
                let expected = keys.iter().all(|key| scan(&all, READ, KeyRange::One(key)));
                prop_assert_eq!(may(store, Access::ReadKeys(&keys)), expected);
            }
        }
    }
}
