//! Permission checks. The errors, and the order in which they are checked, match etcd 3.7.

use std::cell::RefCell;
use std::collections::BTreeSet;

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

use super::interval_set::IntervalSet;
use super::store::{AuthStore, Permissions, User};
use crate::api::auth::{Caller, Credential};
use crate::api::command::Request;
use crate::api::error::AuthError;
use crate::api::key::{KeyRange, Keys};
use crate::mvcc::leases::Leases;
use crate::mvcc::txn::is_read_only;

/// The kind of access that a request needs.
#[derive(Debug, Clone, Copy)]
pub enum Access<'a> {
    /// Needs no authentication. Only an invalid token is rejected.
    Public,
    /// Allowed for any authenticated user.
    AnyUser,
    /// Allowed only for users with the root role.
    Root,
    /// Reads the roles of this user. Allowed for root and for that user.
    GetUser(&'a str),
    /// Reads the permissions of this role. Allowed for root and for users who have the role.
    GetRole(&'a str),
    /// Reads or watches a range. Needs read permission for the whole range.
    Read(KeyRange<'a>),
    /// Lists the keys of a lease. Needs read permission for all of them.
    ReadKeys(&'a Keys),
    /// Renews or revokes this lease. Needs write permission for every key attached to it.
    WriteLease(i64),
    /// Executes a request. A transaction needs permission for both branches, including nested transactions.
    Execute(&'a Request),
    /// Applies a request that was admitted with `Execute`. The check is the same, except that a range whose end lies below
    /// its key needs only the permission for that key. It selects nothing.
    Apply(&'a Request),
}

impl AuthStore {
    /// Checks that `caller` is allowed `access`. `leases` must come from the same log index as this store.
    ///
    /// # Errors
    /// If auth is enabled and the caller is not a valid user or lacks permission.
    pub fn authorize(
        &self,
        caller: &Caller,
        access: Access<'_>,
        leases: &Leases,
    ) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        let identity = match caller {
            Caller::Server => return Ok(()),
            Caller::InvalidToken => return Err(AuthError::InvalidToken),
            Caller::Anonymous => None,
            Caller::User(name, credential) => Some(self.identify(name, *credential)?),
        };
        Check {
            identity,
            leases,
            passed_leases: RefCell::default(),
            is_applying: matches!(access, Access::Apply(_)),
        }
        .access(access)
    }

    /// The owner id under which this caller's leases are counted against the per-owner lease budget. Returns `None`,
    /// meaning no limit, for root and while auth is disabled. All users without any write permission share one owner
    /// id.
    pub fn lease_owner(&self, caller: &Caller) -> Option<u32> {
        let Caller::User(name, _) = caller else {
            return None;
        };
        match self.users.get(&**name).map(|user| &user.permissions) {
            _ if !self.enabled => None,
            Some(permissions) if permissions.is_root => None,
            Some(permissions) if !permissions.write.is_empty() => {
                Some(crc32c::crc32c(name.as_bytes()))
            }
            _ => Some(0),
        }
    }

    fn identify<'a>(
        &'a self,
        name: &'a str,
        credential: Credential,
    ) -> Result<Identity<'a>, AuthError> {
        let user = self.users.get(name).map(|user| &**user);
        let has_same_password = |revision| {
            user.is_some_and(|user| user.password_revision <= revision) && revision <= self.revision
        };
        match credential {
            Credential::Login(revision)
                if !has_same_password(revision) || revision < self.disabled_revision =>
            {
                Err(AuthError::InvalidToken)
            }
            // Unlike in etcd, such a JWT is good for nothing, also if it is root's.
            Credential::Jwt(revision) if !has_same_password(revision) => {
                Err(AuthError::OldRevision)
            }
            _ => {
                let is_old =
                    matches!(credential, Credential::Jwt(revision) if revision != self.revision);
                Ok(Identity { name, user, is_old })
            }
        }
    }
}

#[derive(Clone, Copy)]
struct Identity<'a> {
    name: &'a str,
    /// `None` for a certificate whose name is that of no user.
    user: Option<&'a User>,
    /// Whether it is a JWT of an earlier auth revision.
    is_old: bool,
}

/// One check of one caller.
struct Check<'a> {
    identity: Option<Identity<'a>>,
    leases: &'a Leases,
    /// The leases of earlier puts of a transaction. A batch may name one thousands of times.
    passed_leases: RefCell<BTreeSet<i64>>,
    is_applying: bool,
}

type Checked = Result<(), AuthError>;

impl<'a> Check<'a> {
    fn access(&self, access: Access<'_>) -> Checked {
        match access {
            Access::Public => Ok(()),
            Access::AnyUser => self.identity().map(drop),
            Access::GetUser(name) if self.identity()?.name == name => Ok(()),
            Access::GetRole(name)
                if self
                    .identity()?
                    .user
                    .is_some_and(|it| it.roles.contains(name)) =>
            {
                Ok(())
            }
            Access::Root | Access::GetUser(_) | Access::GetRole(_) => self.root(),
            Access::Read(range) => self.read(range),
            Access::ReadKeys(keys) => self.all_keys(Some(keys), |permissions| &permissions.read),
            Access::WriteLease(id) => self.write_lease(id),
            Access::Execute(request) | Access::Apply(request) => self.request(request),
        }
    }

    fn request(&self, request: &Request) -> Checked {
        match request {
            Request::Put(put) => self.put(put, false),
            Request::DeleteRange(delete) => self.delete(delete),
            // Also if it is empty.
            Request::Txn(_) if self.identity.is_some_and(|it| it.is_old) => {
                Err(AuthError::OldRevision)
            }
            // Nested and empty, it would need no right and still be an entry of the log.
            Request::Txn(txn) if self.identity.is_none() && !is_read_only(txn) => {
                Err(AuthError::UserEmpty)
            }
            Request::Txn(txn) => self.txn(txn),
            Request::LeaseGrant(_) => self.identity().map(drop),
            Request::LeaseRevoke(revoke) => self.write_lease(revoke.id),
            Request::Compact(_)
            | Request::Auth(_)
            | Request::Alarm(_)
            | Request::Quotas(_)
            | Request::CutOver(_) => self.root(),
            // No client can send these: members make them.
            Request::Publish(_)
            | Request::NewHistory(_)
            | Request::CopyChecked(_)
            | Request::Absence(_)
            | Request::BackupStamp(_)
            | Request::LeaseExpire(_)
            | Request::LeaseRemaining(_)
            | Request::Login(_) => Ok(()),
        }
    }

    fn txn(&self, txn: &TxnRequest) -> Checked {
        for compare in &txn.compare {
            self.read(KeyRange::new(&compare.key, &compare.range_end))?;
        }
        let mut operations = txn.success.iter().chain(&txn.failure);
        operations.try_for_each(|operation| match &operation.request {
            Some(Op::RequestRange(range)) => self.read(KeyRange::new(&range.key, &range.range_end)),
            Some(Op::RequestPut(put)) => self.put(put, true),
            Some(Op::RequestDeleteRange(delete)) => self.delete(delete),
            Some(Op::RequestTxn(nested)) => self.txn(nested),
            None => Ok(()),
        })
    }

    fn put(&self, put: &PutRequest, in_txn: bool) -> Checked {
        self.write(KeyRange::One(&put.key), put.prev_kv)?;
        // Otherwise a key of this user would lock the owner out of the lease.
        match put.lease {
            0 => Ok(()),
            id if in_txn && !self.passed_leases.borrow_mut().insert(id) => Ok(()),
            id => self.write_lease(id),
        }
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Checked {
        self.write(
            KeyRange::new(&delete.key, &delete.range_end),
            delete.prev_kv,
        )
    }

    fn read(&self, range: KeyRange<'_>) -> Checked {
        let permissions = self.key_permissions()?;
        allow_if(permissions.is_root || self.covers(&permissions.read, range))
    }

    fn write(&self, range: KeyRange<'_>, reads_too: bool) -> Checked {
        let permissions = self.key_permissions()?;
        allow_if(
            permissions.is_root
                || self.covers(&permissions.write, range)
                    && (!reads_too || self.covers(&permissions.read, range)),
        )
    }

    fn covers(&self, keys: &IntervalSet, range: KeyRange<'_>) -> bool {
        keys.covers(range) && (self.is_applying || !keys.is_inverted_across_a_range(range))
    }

    fn write_lease(&self, id: i64) -> Checked {
        self.all_keys(
            self.leases.get(id).map(|lease| &lease.keys),
            |permissions| &permissions.write,
        )
    }

    fn all_keys(&self, keys: Option<&Keys>, allowed: fn(&Permissions) -> &IntervalSet) -> Checked {
        self.identity()?;
        match keys {
            Some(keys) if !keys.is_empty() && self.root().is_err() => {
                allow_if(allowed(self.key_permissions()?).covers_all(keys))
            }
            _ => Ok(()),
        }
    }

    fn root(&self) -> Checked {
        match self.identity()? {
            Identity { name: "", .. } => Err(AuthError::UserEmpty),
            Identity { user, .. } => {
                allow_if(user.ok_or(AuthError::UserNotFound)?.permissions.is_root)
            }
        }
    }

    fn key_permissions(&self) -> Result<&'a Permissions, AuthError> {
        match self.identity()? {
            Identity { is_old: true, .. } => Err(AuthError::OldRevision),
            Identity { user, .. } => Ok(&user.ok_or(AuthError::PermissionDenied)?.permissions),
        }
    }

    fn identity(&self) -> Result<Identity<'a>, AuthError> {
        self.identity.ok_or(AuthError::UserEmpty)
    }
}

fn allow_if(is_allowed: bool) -> Checked {
    is_allowed.then_some(()).ok_or(AuthError::PermissionDenied)
}
