//! A model of users, roles and permission checks. It keeps nothing derived, and searches all permissions for each key.

use std::collections::{BTreeMap, BTreeSet};

use metastore_core::api::auth::{AuthChange, Caller, Credential};
use metastore_core::api::command::Request;
use metastore_core::api::error::AuthError::{self, *};
use metastore_core::api::key::KeyRange;
use metastore_core::auth::Access;
use metastore_model::Model;
use metastore_proto::authpb::permission::Type;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

/// The type of each permission, by its key and range end.
type Role = BTreeMap<(Vec<u8>, Vec<u8>), i32>;

type Checked = Result<(), AuthError>;

#[derive(Clone)]
pub(crate) struct Auth {
    pub(crate) is_enabled: bool,
    pub(crate) revision: u64,
    /// The revision after auth was last disabled.
    disabled_at: u64,
    pub(crate) users: BTreeMap<String, User>,
    pub(crate) roles: BTreeMap<String, Role>,
}

#[derive(Clone, PartialEq)]
pub(crate) struct User {
    pub(crate) hash: Option<Vec<u8>>,
    /// The revision from which its password is valid.
    since: u64,
    pub(crate) roles: BTreeSet<String>,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            is_enabled: false,
            revision: 1,
            disabled_at: 0,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

impl Auth {
    /// The state after a change. The revision rises if a user or role differs afterwards, or if auth was disabled.
    pub(super) fn changed(&self, change: &AuthChange) -> Result<Self, AuthError> {
        let locks_root_out = match change {
            AuthChange::UserDelete(name) | AuthChange::RoleDelete(name) => name == "root",
            AuthChange::UserRevokeRole(it) => it.name == "root" && it.role == "root",
            _ => false,
        };
        require(!self.is_enabled || !locks_root_out, InvalidManagement)?;
        let mut next = self.clone();
        next.edit(change)?;
        if self.is_enabled && !next.is_enabled {
            next.disabled_at = self.revision + 1;
        }
        let is_same = (&next.users, &next.roles, next.disabled_at)
            == (&self.users, &self.roles, self.disabled_at);
        next.revision += u64::from(!is_same);
        Ok(next)
    }

    fn edit(&mut self, change: &AuthChange) -> Checked {
        let (users, roles, since) = (&mut self.users, &mut self.roles, self.revision + 1);
        match change {
            AuthChange::SetEnabled(is_enabled) => {
                if *is_enabled {
                    require(
                        users
                            .get("root")
                            .ok_or(RootUserMissing)?
                            .roles
                            .contains("root"),
                        RootRoleMissing,
                    )?;
                }
                self.is_enabled = *is_enabled;
            }
            AuthChange::UserAdd(new) => {
                require(!new.name.is_empty(), UserEmpty)?;
                let user = User {
                    hash: new.hash.clone(),
                    since,
                    roles: BTreeSet::new(),
                };
                require(users.insert(new.name.clone(), user).is_none(), UserExists)?;
            }
            AuthChange::UserDelete(name) => drop(users.remove(name).ok_or(UserNotFound)?),
            AuthChange::UserChangePassword(new) => {
                let user = users.get_mut(&new.name).ok_or(UserNotFound)?;
                user.hash = user
                    .hash
                    .take()
                    .map(|_| new.hash.clone().unwrap_or_default());
                user.since = since;
            }
            AuthChange::UserGrantRole(grant) => {
                let user = users.get_mut(&grant.user).ok_or(UserNotFound)?;
                require(
                    grant.role == "root" || roles.contains_key(&grant.role),
                    RoleNotFound,
                )?;
                user.roles.insert(grant.role.clone());
            }
            AuthChange::UserRevokeRole(revoke) => {
                let user = users.get_mut(&revoke.name).ok_or(UserNotFound)?;
                require(user.roles.remove(&revoke.role), RoleNotGranted)?;
            }
            _ => return self.edit_role(change),
        }
        Ok(())
    }

    fn edit_role(&mut self, change: &AuthChange) -> Checked {
        let (users, roles) = (&mut self.users, &mut self.roles);
        match change {
            AuthChange::RoleAdd(name) => {
                require(!name.is_empty(), RoleEmpty)?;
                require(
                    roles.insert(name.clone(), BTreeMap::new()).is_none(),
                    RoleExists,
                )?;
            }
            AuthChange::RoleDelete(name) => {
                roles.remove(name).ok_or(RoleNotFound)?;
                users
                    .values_mut()
                    .for_each(|user| user.roles.retain(|it| it != name));
            }
            AuthChange::RoleGrantPermission(grant) => {
                let permission = grant.perm.clone().ok_or(PermissionNotGiven)?;
                let (key, end) = (permission.key, permission.range_end);
                require(
                    !key.is_empty() && (matches!(end[..], [] | [0]) || key < end),
                    InvalidManagement,
                )?;
                roles
                    .get_mut(&grant.name)
                    .ok_or(RoleNotFound)?
                    .insert((key, end), permission.perm_type);
            }
            AuthChange::RoleRevokePermission(revoke) => {
                let role = roles.get_mut(&revoke.role).ok_or(RoleNotFound)?;
                role.remove(&(revoke.key.clone(), revoke.range_end.clone()))
                    .ok_or(PermissionNotGranted)?;
            }
            _ => unreachable!("this is no change of a role"),
        }
        Ok(())
    }

    pub(super) fn authorize(&self, caller: &Caller, access: Access<'_>, kv: &Model) -> Checked {
        let (name, credential) = match caller {
            _ if !self.is_enabled => return Ok(()),
            Caller::Server => return Ok(()),
            Caller::InvalidToken => return Err(InvalidToken),
            Caller::Anonymous => (Err(UserEmpty), Credential::Certificate),
            Caller::User(name, credential) => (Ok(&**name), *credential),
        };
        let user = name.ok().and_then(|name| self.users.get(name));
        let knew_password = |at| user.is_some_and(|it| (it.since..=self.revision).contains(&at));
        match credential {
            Credential::Login(at) => {
                require(knew_password(at) && at >= self.disabled_at, InvalidToken)?
            }
            Credential::Jwt(at) => require(knew_password(at), OldRevision)?,
            Credential::Certificate => {}
        }
        let is_old = matches!(credential, Credential::Jwt(at) if at < self.revision);
        let is_applying = matches!(access, Access::Apply(_));
        Check {
            auth: self,
            kv,
            name,
            user,
            is_old,
            is_applying,
        }
        .access(access)
    }

    /// Whose budget the leases of a caller use. Users who cannot write any key share one.
    pub(super) fn lease_owner(&self, caller: &Caller) -> Option<u32> {
        let (true, Caller::User(name, _)) = (self.is_enabled, caller) else {
            return None;
        };
        match self.users.get(&**name) {
            Some(user) if user.roles.contains("root") => None,
            Some(user) if !self.ranges(user, Type::Write).is_empty() => {
                Some(crc32c::crc32c(name.as_bytes()))
            }
            _ => Some(0),
        }
    }

    /// The ranges in which a user has a permission.
    fn ranges(&self, user: &User, needed: Type) -> Vec<Bounds> {
        let all = user
            .roles
            .iter()
            .filter_map(|it| self.roles.get(it))
            .flatten();
        let enough =
            all.filter(|(_, kind)| [needed, Type::Readwrite].map(i32::from).contains(kind));
        enough
            .map(|((key, end), _)| bounds(KeyRange::new(key, end)))
            .collect()
    }
}

/// The first key of a range and the first key after it.
type Bounds = (Vec<u8>, Vec<u8>);

fn bounds(range: KeyRange<'_>) -> Bounds {
    match range {
        KeyRange::One(key) => (key.into(), [key, &[0]].concat()),
        KeyRange::Between(key, end) => (key.into(), end.into()),
        KeyRange::From(key) => (key.into(), AFTER_ALL_KEYS.into()),
    }
}

/// No client uses this byte.
const AFTER_ALL_KEYS: &[u8] = &[0xff];

/// The check of a caller whose credential is valid.
struct Check<'a> {
    auth: &'a Auth,
    kv: &'a Model,
    /// An error for an anonymous caller.
    name: Result<&'a str, AuthError>,
    user: Option<&'a User>,
    /// Whether the caller has a JWT of an earlier revision, which gives no access to keys.
    is_old: bool,
    is_applying: bool,
}

impl Check<'_> {
    fn access(&self, access: Access<'_>) -> Checked {
        match access {
            Access::Public => Ok(()),
            Access::AnyUser => self.name.map(drop),
            Access::GetUser(name) if self.name == Ok(name) => Ok(()),
            Access::GetRole(role) if self.has_role(role) => Ok(()),
            Access::Root | Access::GetUser(_) | Access::GetRole(_) => {
                require(!self.name?.is_empty(), UserEmpty)?;
                require(self.user.is_some(), UserNotFound)?;
                require(self.has_role("root"), PermissionDenied)
            }
            Access::Read(range) => self.keys(Type::Read, range),
            Access::ReadKeys(keys) => self.each_key(Type::Read, keys.iter()),
            Access::WriteLease(0) => self.access(Access::AnyUser),
            Access::WriteLease(id) => self.each_key(Type::Write, self.kv.keys_of(id).into_iter()),
            Access::Execute(request) | Access::Apply(request) => match request {
                Request::Put(put) => self.put(put),
                Request::DeleteRange(delete) => self.delete(delete),
                Request::Txn(txn) => {
                    require(!self.is_old, OldRevision)?;
                    require(self.name.is_ok() || only_reads(txn), UserEmpty)?;
                    self.txn(txn)
                }
                Request::LeaseGrant(_) => self.access(Access::AnyUser),
                Request::LeaseRevoke(revoke) => self.access(Access::WriteLease(revoke.id)),
                Request::Compact(_) | Request::Auth(_) | Request::Alarm(_) | Request::Quotas(_) => {
                    self.access(Access::Root)
                }
                _ => Ok(()),
            },
        }
    }

    /// A transaction needs the permissions for both branches.
    fn txn(&self, txn: &TxnRequest) -> Checked {
        for it in &txn.compare {
            self.keys(Type::Read, KeyRange::new(&it.key, &it.range_end))?;
        }
        let mut operations = txn
            .success
            .iter()
            .chain(&txn.failure)
            .filter_map(|it| it.request.as_ref());
        operations.try_for_each(|operation| match operation {
            Op::RequestRange(it) => self.keys(Type::Read, KeyRange::new(&it.key, &it.range_end)),
            Op::RequestPut(put) => self.put(put),
            Op::RequestDeleteRange(delete) => self.delete(delete),
            Op::RequestTxn(nested) => self.txn(nested),
        })
    }

    fn put(&self, put: &PutRequest) -> Checked {
        self.write(KeyRange::One(&put.key), put.prev_kv)?;
        match put.lease {
            0 => Ok(()),
            id => self.access(Access::WriteLease(id)),
        }
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Checked {
        self.write(
            KeyRange::new(&delete.key, &delete.range_end),
            delete.prev_kv,
        )
    }

    fn write(&self, range: KeyRange<'_>, returns_values: bool) -> Checked {
        self.keys(Type::Write, range)?;
        match returns_values {
            true => self.keys(Type::Read, range),
            false => Ok(()),
        }
    }

    fn each_key<'k>(&self, needed: Type, mut keys: impl Iterator<Item = &'k [u8]>) -> Checked {
        self.name?;
        match self.has_role("root") {
            true => Ok(()),
            false => keys.try_for_each(|key| self.keys(needed, KeyRange::One(key))),
        }
    }

    fn keys(&self, needed: Type, range: KeyRange<'_>) -> Checked {
        self.name?;
        require(!self.is_old, OldRevision)?;
        let (allowed, (key, end)) = (
            self.auth.ranges(self.user.ok_or(PermissionDenied)?, needed),
            bounds(range),
        );
        let has = |key: &Vec<u8>| allowed.iter().any(|(from, to)| from <= key && key < to);
        // A gap can begin only at the first key, or where a permission ends.
        let mut ends_within = allowed
            .iter()
            .map(|it| &it.1)
            .filter(|it| key < **it && **it < end);
        // As in etcd, a range is denied if a whole permission lies between its end and its higher start.
        let is_inverted = allowed.iter().any(|(from, to)| end <= *from && *to <= key);
        let is_covered = has(&key) && ends_within.all(has) && (self.is_applying || !is_inverted);
        require(is_covered || self.has_role("root"), PermissionDenied)
    }

    fn has_role(&self, role: &str) -> bool {
        self.user.is_some_and(|it| it.roles.contains(role))
    }
}

/// Whether a transaction has only range requests. A nested transaction counts as a write.
pub(super) fn only_reads(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.all(|it| matches!(it.request, Some(Op::RequestRange(_))))
}

fn require(holds: bool, otherwise: AuthError) -> Checked {
    holds.then_some(()).ok_or(otherwise)
}
