//! etcd's state machine. It gives each entry the verdict that etcd gave it, and fails where that verdict is not certain.
//!
//! A directory tells only the minor release of its cluster, and patch releases have added checks. So an entry with an effect
//! is applied if all possible releases allow it, and skipped if all reject it. The differences were read from the sources of
//! 3.5.0, 3.5.16, 3.5.37, 3.6.0, 3.6.18, 3.7.0 and 3.7.5.

use std::collections::BTreeSet;

use metastore_proto::authpb::Permission;
use metastore_proto::authpb::permission::Type;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{AlarmType, PutRequest, TxnRequest};

use super::entry::Header;
use crate::api::auth::{AuthChange, Caller, Credential};
use crate::api::command::Request;
use crate::auth::{Access, AuthStore, StoredAuth, has_valid_range};
use crate::etcd_snapshot::{RaftMetadata, Release};
use crate::mvcc::missing_values::for_each_put;
use crate::mvcc::work::Work;
use crate::mvcc::{Changes, Store};

/// Why the result of an entry is not certain.
type Doubt = &'static str;

const DEPENDS_ON_RELEASE: Doubt = "its result depends on the release of etcd";
const DEPENDS_ON_PERMISSIONS: Doubt =
    "its result depends on how etcd has stored the permissions of a role";
const DEPENDS_ON_MEMBER: Doubt = "one of its ranges fails, and before 3.7 that fails a transaction only on the member where \
    its client waits";

pub(super) struct Applier {
    pub(super) store: Store,
    auth: AuthStore,
    /// Unlike ours, etcd's also counts a permission that is granted twice.
    auth_revision: u64,
    release: Release,
    alarms: BTreeSet<(u64, i32)>,
    /// etcd 3.5 keeps only the effect of the last change to either kind of alarm.
    had_both_alarms: bool,
    /// The role, key and end of permissions that etcd may hold twice. It then changes only one of them.
    doubled: BTreeSet<(String, Vec<u8>, Vec<u8>)>,
    /// The roles with a range that only early releases of 3.5 accept.
    irregular_roles: BTreeSet<String>,
}

/// Whether etcd executed the request in an entry.
#[derive(Clone, Copy, PartialEq)]
enum EntryVerdict {
    Allowed,
    Rejected,
    Unsure(Doubt),
}

impl EntryVerdict {
    /// The verdict if a request passes the strictest check or not, and the most lenient one or not.
    fn between(passes_strict: bool, passes_lenient: bool, doubt: Doubt) -> Self {
        match (passes_strict, passes_lenient) {
            (true, _) => Self::Allowed,
            (false, true) => Self::Unsure(doubt),
            (false, false) => Self::Rejected,
        }
    }

    fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Allowed, _) | (_, Self::Rejected) => other,
            _ => self,
        }
    }
}

impl Applier {
    pub(super) fn new(store: Store, auth: AuthStore, database: &RaftMetadata) -> Self {
        let (mut doubled, mut irregular_roles) = (BTreeSet::new(), BTreeSet::new());
        for (role, permissions) in &database.roles {
            let mut seen = BTreeSet::new();
            for it in permissions {
                if !seen.insert((&it.key, &it.range_end)) {
                    doubled.insert((role.clone(), it.key.clone(), it.range_end.clone()));
                }
                irregular_roles.extend((!has_valid_range(it)).then(|| role.clone()));
            }
        }
        Self {
            store,
            auth_revision: auth.revision(),
            auth,
            release: database.release,
            alarms: database.alarms.clone(),
            had_both_alarms: false,
            doubled,
            irregular_roles,
        }
    }

    pub(super) fn auth(&self) -> AuthStore {
        AuthStore::from_stored(StoredAuth {
            revision: self.auth_revision,
            ..self.auth.to_stored()
        })
    }

    pub(super) fn has_alarm(&self, kind: AlarmType) -> bool {
        self.alarms.iter().any(|it| it.1 == kind as i32)
    }

    /// After an error, the state is of no use.
    pub(super) fn apply(&mut self, header: &Header, request: &Request) -> Result<(), Doubt> {
        let has_changed_keys = self.judge_and_execute(header, request)?;
        // The other members, and any member that replays its WAL, first drop the ranges of a transaction.
        if let Request::Txn(txn) = request
            && !has_changed_keys
            && self.release < Release::V3_7
        {
            let writes = Request::Txn(retain(txn, |it| !matches!(it, Op::RequestRange(_))));
            if self.judge_and_execute(header, &writes)? {
                return Err(DEPENDS_ON_MEMBER);
            }
        }
        Ok(())
    }

    /// Returns whether keys have changed. A doubt about a request that changes none does not matter.
    fn judge_and_execute(&mut self, header: &Header, request: &Request) -> Result<bool, Doubt> {
        let verdict = self
            .judge_alarms(request)
            .and(self.judge_permissions(header, request));
        let before = (self.store.revision(), self.store.leases().len());
        if verdict != EntryVerdict::Rejected {
            self.execute(request)?;
        }
        let after = (self.store.revision(), self.store.leases().len());
        match verdict {
            EntryVerdict::Unsure(doubt)
                if after != before || matches!(request, Request::Compact(_)) =>
            {
                Err(doubt)
            }
            _ => Ok(after.0 != before.0),
        }
    }

    /// A request that fails here has failed in etcd too, so its error is dropped.
    fn execute(&mut self, request: &Request) -> Result<(), Doubt> {
        self.had_both_alarms |=
            self.has_alarm(AlarmType::Corrupt) && self.has_alarm(AlarmType::Nospace);
        let (store, changes) = (&mut self.store, &mut Changes::new());
        match request {
            Request::Put(put) => _ = store.put(put, changes),
            Request::DeleteRange(delete) => _ = store.delete_range(delete, changes),
            Request::Txn(txn) => {
                _ = store.txn_with_limit(txn, changes, &mut Work::unbounded(), false)
            }
            Request::Compact(it) if it.revision > store.revision() => {}
            Request::Compact(it) => {
                store.view.compact_revision = store.compact_revision().max(it.revision)
            }
            Request::LeaseGrant(grant) => _ = store.grant_lease(0, grant),
            Request::LeaseRevoke(revoke) => _ = store.revoke_lease(revoke.id, changes),
            Request::LeaseRemaining(times) => store.record_remaining(times),
            Request::Alarm(it) if it.is_active => {
                _ = self.alarms.insert((it.alarm.member_id, it.alarm.kind))
            }
            Request::Alarm(it) => _ = self.alarms.remove(&(it.alarm.member_id, it.alarm.kind)),
            Request::Auth(it) => it.change.iter().try_for_each(|it| self.change_auth(it))?,
            _ => unreachable!("etcd's log has no such request"),
        }
        Ok(())
    }

    fn judge_alarms(&self, request: &Request) -> EntryVerdict {
        let [is_corrupt, is_full] =
            [AlarmType::Corrupt, AlarmType::Nospace].map(|it| self.has_alarm(it));
        let adds = |request: &Request| {
            let mut adds = matches!(request, Request::LeaseGrant(_));
            for_each_put(request, &mut |_| adds = true);
            adds
        };
        match request {
            Request::Alarm(_) | Request::Auth(_) | Request::LeaseRemaining(_) => {
                EntryVerdict::Allowed
            }
            _ if !(is_corrupt || is_full && adds(request)) => EntryVerdict::Allowed,
            _ if self.release == Release::V3_5
                && (self.had_both_alarms || is_corrupt && is_full) =>
            {
                EntryVerdict::Unsure(DEPENDS_ON_RELEASE)
            }
            // Up to 3.7.0 at least, a put in a nested transaction costs no space.
            Request::Txn(txn) if !is_corrupt && !adds(&Request::Txn(without_nested(txn))) => {
                EntryVerdict::Unsure(DEPENDS_ON_RELEASE)
            }
            _ => EntryVerdict::Rejected,
        }
    }

    fn judge_permissions(&self, header: &Header, request: &Request) -> EntryVerdict {
        if !self.auth.is_enabled() {
            return EntryVerdict::Allowed;
        }
        let caller = Caller::User((*header.user).into(), Credential::Certificate);
        let leases = self.store.leases();
        let allows = |access: Access<'_>| self.auth.authorize(&caller, access, leases).is_ok();
        let (is_root, is_current) = (
            allows(Access::Root),
            header.auth_revision >= self.auth_revision,
        );
        let roles = self.auth.roles_of(&header.user).unwrap_or_default();
        let is_irregular = !is_root && roles.iter().any(|it| self.irregular_roles.contains(it));
        // Only `Execute` denies the inverted ranges on which etcd's verdict depends on the shape of a tree.
        let for_keys = |request: &Request| match is_current {
            true if is_irregular => EntryVerdict::Unsure(DEPENDS_ON_PERMISSIONS),
            true => EntryVerdict::between(
                allows(Access::Execute(request)),
                allows(Access::Apply(request)),
                DEPENDS_ON_PERMISSIONS,
            ),
            false => EntryVerdict::Rejected,
        };
        match request {
            Request::Auth(_) if !is_root => EntryVerdict::Rejected,
            Request::Txn(txn) if self.release < Release::V3_7 => {
                let checked = as_first_checked(txn);
                let is_unchecked = checked == TxnRequest::default();
                match for_keys(request) {
                    EntryVerdict::Rejected => EntryVerdict::between(
                        false,
                        is_unchecked || for_keys(&Request::Txn(checked)) != EntryVerdict::Rejected,
                        DEPENDS_ON_RELEASE,
                    ),
                    verdict => verdict,
                }
            }
            Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => for_keys(request),
            Request::LeaseRevoke(it) if leases.get(it.id).is_none_or(|it| it.keys.is_empty()) => {
                EntryVerdict::Allowed
            }
            // 3.5.0 also rejects root if its token is of an earlier auth revision.
            Request::LeaseRevoke(_) if is_root => EntryVerdict::between(
                is_current || self.release > Release::V3_5,
                true,
                DEPENDS_ON_RELEASE,
            ),
            Request::LeaseRevoke(_) => for_keys(request),
            // etcd checks the others before it proposes them.
            _ => EntryVerdict::Allowed,
        }
    }

    fn change_auth(&mut self, change: &AuthChange) -> Result<(), Doubt> {
        match change {
            AuthChange::RoleGrantPermission(grant) => {
                if let Some(new) = &grant.perm {
                    self.check_grant(&grant.name, new)?;
                }
                self.auth_revision += u64::from(self.auth.apply(change).is_ok());
            }
            AuthChange::RoleRevokePermission(it) if self.irregular_roles.contains(&it.role) => {
                return Err(DEPENDS_ON_PERMISSIONS);
            }
            _ => {
                let before = self.auth.revision();
                let _ = self.auth.apply(change);
                self.auth_revision += self.auth.revision() - before;
            }
        }
        Ok(())
    }

    /// etcd compares a new permission only with the first one that has its key, and otherwise adds it.
    fn check_grant(&mut self, role: &str, new: &Permission) -> Result<(), Doubt> {
        let Ok(mut granted) = self.auth.permissions_of(role) else {
            return Ok(());
        };
        if self.release == Release::V3_5 && !has_valid_range(new) {
            return Err(DEPENDS_ON_RELEASE);
        }
        granted.retain(|it| it.key == new.key);
        let Some(old) = granted.iter().find(|it| it.range_end == new.range_end) else {
            return Ok(());
        };
        let name = (role.to_owned(), new.key.clone(), new.range_end.clone());
        self.doubled
            .extend((granted.len() > 1).then(|| name.clone()));
        let keeps_rights = old == new || new.perm_type == Type::Readwrite as i32;
        match keeps_rights || !self.doubled.contains(&name) {
            true => Ok(()),
            false => Err(DEPENDS_ON_PERMISSIONS),
        }
    }
}

/// A transaction with only some of its own operations.
fn retain(txn: &TxnRequest, is_kept: impl Fn(&Op) -> bool) -> TxnRequest {
    let mut txn = txn.clone();
    for branch in [&mut txn.success, &mut txn.failure] {
        branch.retain(|it| it.request.as_ref().is_some_and(&is_kept));
    }
    txn
}

fn without_nested(txn: &TxnRequest) -> TxnRequest {
    retain(txn, |it| !matches!(it, Op::RequestTxn(_)))
}

/// The part of a transaction for which the first releases of 3.5 and 3.6 check permissions.
fn as_first_checked(txn: &TxnRequest) -> TxnRequest {
    let mut txn = without_nested(txn);
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        if let Some(Op::RequestPut(PutRequest { lease, prev_kv, .. })) = &mut operation.request {
            (*lease, *prev_kv) = (0, false);
        }
    }
    txn
}
