//! Entries on which the releases of etcd agree, and entries on which they do not.

use metastore_proto::authpb::permission::Type;
use metastore_proto::authpb::{Permission, Role, User};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};

use crate::api::auth::AuthChange;
use crate::api::command::Request;
use crate::auth::{AuthStore, StoredAuth};
use crate::conversion::applier::Applier;
use crate::conversion::entry::Header;
use crate::etcd_snapshot::Release::{V3_5, V3_6, V3_7};
use crate::etcd_snapshot::{RaftMetadata, Release};
use crate::mvcc::Store;

fn permission(kind: Type, key: &str, end: &str) -> Permission {
    Permission {
        perm_type: kind.into(),
        key: key.into(),
        range_end: end.into(),
    }
}

/// Whether `request` writes a key, or `None` if that is not certain. The user `app` has these permissions.
fn verdict(release: Release, granted: &[Permission], user: &str, request: Request) -> Option<bool> {
    let with_role = |name: &str| {
        let user = User {
            roles: vec![name.into()],
            ..User::default()
        };
        (name.to_owned(), user)
    };
    let role = Role {
        name: "app".into(),
        key_permission: granted.to_vec(),
    };
    let auth = AuthStore::from_stored(StoredAuth {
        enabled: true,
        revision: 1,
        users: ["app", "root"].map(with_role).into(),
        roles: [("app".to_owned(), role)].into(),
    });
    let database = RaftMetadata {
        release,
        roles: [("app".to_owned(), granted.to_vec())].into(),
        ..RaftMetadata::default()
    };
    let header = Header {
        user: user.into(),
        auth_revision: 1,
    };
    let mut applier = Applier::new(Store::new(), auth, &database);
    applier.apply(&header, &request).ok()?;
    Some(applier.store.revision() > 1)
}

fn put(key: &str) -> Op {
    Op::RequestPut(PutRequest {
        key: key.into(),
        ..PutRequest::default()
    })
}

fn txn(operations: &[Op]) -> TxnRequest {
    let success = operations.iter().map(|it| RequestOp {
        request: Some(it.clone()),
    });
    TxnRequest {
        success: success.collect(),
        ..TxnRequest::default()
    }
}

#[test]
fn a_transaction_is_replayed_only_if_all_releases_agree_on_it() {
    let granted =
        [("a", "b"), ("c", "d"), ("e", "f")].map(|it| permission(Type::Readwrite, it.0, it.1));
    let delete = |key: &str, end: &str| {
        Op::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: false,
        })
    };
    let future = Op::RequestRange(RangeRequest {
        key: "a".into(),
        revision: 99,
        ..RangeRequest::default()
    });
    let nested = |operation| Op::RequestTxn(txn(&[operation]));
    let (yes, no) = (Some(true), Some(false));
    for (operations, expected) in [
        (vec![put("a"), nested(put("c"))], [yes, yes, yes]),
        (vec![put("b"), nested(put("c"))], [no, no, no]),
        (vec![put("a"), nested(put("b"))], [None, None, no]),
        (vec![put("a"), future.clone()], [None, None, no]),
        (vec![put("b"), future], [no, no, no]),
        (vec![put("a"), delete("e", "d")], [yes, yes, yes]),
        // A whole permission lies between the end and the key.
        (vec![put("a"), delete("e", "b")], [None, None, None]),
        (vec![delete("e", "b")], [no, no, no]),
    ] {
        let request = || Request::Txn(txn(&operations));
        let found = [V3_5, V3_6, V3_7].map(|it| verdict(it, &granted, "app", request()));
        assert_eq!(found, expected, "{operations:?}");
    }
}

#[test]
fn a_grant_is_replayed_only_if_etcds_list_of_permissions_does_not_matter() {
    let is_certain = |release, granted: &[Permission], new| {
        let grant = AuthChange::RoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: "app".into(),
            perm: Some(new),
        });
        verdict(release, granted, "root", grant.into()).is_some()
    };
    let [read, write, both] =
        [Type::Read, Type::Write, Type::Readwrite].map(|it| permission(it, "a", "b"));
    let twice = [read.clone(), write];
    assert!(is_certain(V3_7, std::slice::from_ref(&both), read.clone()));
    assert!(is_certain(V3_7, &twice, both));
    assert!(!is_certain(V3_7, &twice, read));
    let inverted = permission(Type::Read, "b", "a");
    assert!(is_certain(V3_6, &[], inverted.clone()));
    assert!(!is_certain(V3_5, &[], inverted));
}
