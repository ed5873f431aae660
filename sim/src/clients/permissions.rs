//! A user who may read some keys and write others. Each member must allow exactly the requests that these permissions
//! cover.

use std::ops::Range;

use metastore_checkers::Failure;
use metastore_core::api::auth::{Caller, Credential};
use metastore_core::api::command::Request;
use metastore_core::auth::Access;
use metastore_core::mvcc::leases::Leases;
use metastore_proto::authpb::permission;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::auth::{add_user, grant_permission};
use super::client::Client;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;

/// The key space is cut at these keys. The last one ends the last section.
const BOUNDS: &[u8] = b"abcdef";
const SECTIONS: usize = BOUNDS.len() - 1;
const REQUESTS: usize = 30;

/// The user, and its permission for each section of the keys.
pub(super) struct Permissions {
    caller: Caller,
    sections: [Option<permission::Type>; SECTIONS],
    /// The auth revision from which the user has all its permissions.
    auth_revision: u64,
}

impl Permissions {
    /// Adds a user with random permissions. Returns `None` if the outcome of a change is unknown.
    pub(super) async fn grant(admin: &mut Client, name: &str) -> Option<Self> {
        use permission::Type::{Read, Readwrite, Write};
        let kinds = [
            None,
            Some(Read),
            Some(Write),
            Some(Readwrite),
            Some(Readwrite),
        ];
        let sections = [(); SECTIONS].map(|()| kinds[admin.rng.index(kinds.len())]);
        let mut auth_revision = add_user(admin, name).await?;
        for (at, kind) in sections.iter().enumerate() {
            let Some(kind) = kind else { continue };
            let (key, range_end) = ([BOUNDS[at]], [BOUNDS[at + 1]]);
            auth_revision = grant_permission(admin, name, *kind, (&key, &range_end)).await?;
        }
        Some(Self {
            caller: Caller::User(name.into(), Credential::Certificate),
            sections,
            auth_revision,
        })
    }

    /// Runs random requests through the permission check of the client's member, if that member has applied the grants.
    pub(super) fn check(&self, client: &mut Client) -> Result<(), Failure> {
        let Some(process) = client.cluster.process(client.member) else {
            return Ok(());
        };
        let auth = &process.published.borrow().auth;
        if auth.revision() < self.auth_revision {
            return Ok(());
        }
        for _ in 0..REQUESTS {
            let (request, is_allowed) = self.request(&mut client.rng);
            let access = Access::Execute(&request);
            let found = auth.authorize(&self.caller, access, &Leases::default());
            let sometimes = &client.cluster.sometimes;
            sometimes.saw_if(!is_allowed, Situation::PermissionMissing);
            if found.is_ok() != is_allowed {
                let (id, permissions) = (process.id, self.sections);
                let details =
                    format!("m{id}: with {permissions:?} from a on, {request:?} gets {found:?}");
                return Err(Failure::new("auth", details));
            }
        }
        Ok(())
    }

    /// A request, and whether it is allowed.
    fn request(&self, rng: &mut Rng) -> (Request, bool) {
        loop {
            match self.operation(rng, 2) {
                (Op::RequestPut(it), is_allowed) => return (Request::Put(it), is_allowed),
                (Op::RequestTxn(it), is_allowed) => return (Request::Txn(it), is_allowed),
                (Op::RequestDeleteRange(it), is_allowed) => {
                    return (Request::DeleteRange(it), is_allowed);
                }
                (Op::RequestRange(_), _) => {}
            }
        }
    }

    /// Generates an operation, and whether it is allowed. As in etcd, previous values need read permission, and a
    /// transaction needs the permissions for both branches.
    fn operation(&self, rng: &mut Rng, depth: u64) -> (Op, bool) {
        let (first, prev_kv) = (rng.index(SECTIONS), rng.permille(500));
        let (kind, more) = (rng.index(if depth > 0 { 5 } else { 3 }), rng.index(3));
        let is_one_key = kind == 0 || more == 0;
        let end = (first + if is_one_key { 1 } else { more }).min(SECTIONS);
        let key = vec![BOUNDS[first]];
        let range_end = Vec::from_iter((!is_one_key).then_some(BOUNDS[end]));
        let may_read = self.covers(first..end, permission::Type::Read);
        let may_write = self.covers(first..end, permission::Type::Write) && (may_read || !prev_kv);
        match kind {
            0 => {
                let put = PutRequest {
                    key,
                    prev_kv,
                    ..PutRequest::default()
                };
                (Op::RequestPut(put), may_write)
            }
            1 => {
                let delete = DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv,
                };
                (Op::RequestDeleteRange(delete), may_write)
            }
            2 => {
                let range = RangeRequest {
                    key,
                    range_end,
                    ..RangeRequest::default()
                };
                (Op::RequestRange(range), may_read)
            }
            _ => {
                let compare = Compare {
                    key,
                    range_end,
                    ..Compare::default()
                };
                let (success, may_succeed) = self.operation(rng, depth - 1);
                let (failure, may_fail) = self.operation(rng, depth - 1);
                let txn = TxnRequest {
                    compare: vec![compare],
                    success: vec![RequestOp {
                        request: Some(success),
                    }],
                    failure: vec![RequestOp {
                        request: Some(failure),
                    }],
                };
                (Op::RequestTxn(txn), may_read && may_succeed && may_fail)
            }
        }
    }

    fn covers(&self, sections: Range<usize>, needed: permission::Type) -> bool {
        let enough = [Some(needed), Some(permission::Type::Readwrite)];
        self.sections[sections].iter().all(|it| enough.contains(it))
    }
}
