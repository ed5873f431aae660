//! A model of the whole replicated state. It uses the core's data types, but none of its logic.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use metastore_checkers::memberships::Configuration;
use metastore_core::api::alarm::{Alarm, AlarmChange};
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, MemberAttributes, Request};
use metastore_core::api::error::{AuthError, KvError, LeaseError, MembershipError, RequestError};
use metastore_core::api::lease::{LeaseTerms, RemainingTime};
use metastore_core::api::response::{CommandResponse, MemberInfo};
use metastore_core::auth::Access;
use metastore_core::state::cluster::ClusterState;
use metastore_model::Error;
use metastore_proto::etcdserverpb::{
    AlarmType, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeResponse, ResponseHeader,
};
use metastore_proto::metastorepb::Quotas;

use super::auth::Auth;
use super::records::Sizes;
use super::{Outcome, error_text};

/// The state at one index. Cloning is cheap.
#[derive(Clone, Default)]
pub(crate) struct Model {
    pub(crate) kv: metastore_model::Model,
    pub(crate) leases: Rc<BTreeMap<i64, LeaseTerms>>,
    pub(crate) auth: Rc<Auth>,
    pub(crate) cluster: ClusterState,
    /// The quotas by prefix, and the rate limits by user.
    pub(crate) prefix_quotas: Rc<BTreeMap<Vec<u8>, u64>>,
    pub(crate) rate_limits: Rc<BTreeMap<String, u32>>,
    pub(super) attributes: Rc<BTreeMap<u64, MemberAttributes>>,
    /// The members as clients see them.
    pub(super) members: Rc<Vec<MemberInfo>>,
    pub(super) non_voters: Rc<BTreeSet<u64>>,
    pub(super) removed: Rc<BTreeSet<u64>>,
    pub(super) sizes: Sizes,
}

impl Model {
    /// Applies a command. With `is_too_costly`, a transaction that is allowed and fits is rejected for its work.
    pub(super) fn apply(&mut self, index: u64, command: &Command, is_too_costly: bool) -> Outcome {
        let revision = self.kv.revision();
        let outcome = self.check(command).and_then(|()| match command.request() {
            Request::Txn(_) if is_too_costly => Err(Error::of(KvError::TooManyOperations)),
            request => self.execute(index, request, command.caller()),
        });
        match command.request() {
            Request::Compact(_) | Request::Quotas(_) => {
                self.sizes = Sizes::of(&self.kv, &self.prefix_quotas)
            }
            _ if self.kv.revision() > revision => self.sizes.add_revision(&self.kv),
            _ => {}
        }
        self.end_alarms();
        outcome
    }

    /// Applies a membership. Nothing changes for the members that stay, except their URLs and roles.
    pub(super) fn change_membership(&mut self, membership: &Configuration) {
        let ids: Vec<u64> = self.members.iter().map(|it| it.id).collect();
        let is_unchecked = |id: &&u64| self.cluster.version > 0 && !ids.contains(id);
        let added = Vec::from_iter(membership.members.keys().filter(is_unchecked));
        self.cluster.unchecked.extend(added);
        self.cluster
            .unchecked
            .retain(|id| membership.members.contains_key(id));
        for id in ids
            .into_iter()
            .filter(|id| !membership.members.contains_key(id))
        {
            Rc::make_mut(&mut self.attributes).remove(&id);
            Rc::make_mut(&mut self.removed).insert(id);
            self.cluster.absent.retain(|it| *it != id);
        }
        let members = membership.members.iter().map(|(id, peer)| MemberInfo {
            id: *id,
            name: String::new(),
            peer_urls: peer.urls.clone(),
            client_urls: Vec::new(),
            is_learner: !peer.added_as_voter && !membership.is_voter(*id),
        });
        self.members = Rc::new(members.collect());
        let ids = membership.members.keys().copied();
        self.non_voters = Rc::new(ids.filter(|id| !membership.is_voter(*id)).collect());
        self.follow_attributes();
        self.end_alarms();
    }

    /// Checks that `caller` is allowed `access`.
    pub(crate) fn authorize(&self, caller: &Caller, access: Access<'_>) -> Result<(), AuthError> {
        self.auth.authorize(caller, access, &self.kv)
    }

    /// Whether a CORRUPT alarm is active.
    pub(super) fn is_corrupt(&self) -> bool {
        let alarms = &self.cluster.alarms;
        alarms.iter().any(|it| it.kind() == AlarmType::Corrupt)
    }

    fn check(&mut self, command: &Command) -> Result<(), Error> {
        use Request::{Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
        let request = command.request();
        let is_of_client = matches!(
            request,
            Put(_) | DeleteRange(_) | Txn(_) | Compact(_) | LeaseGrant(_) | LeaseRevoke(_)
        );
        if is_of_client && self.is_corrupt() {
            return Err(Error::of(RequestError::Corrupt));
        }
        self.authorize(command.caller(), Access::Apply(request))
            .map_err(Error::of)?;
        let space = self.space(self.limits());
        let Err(error) = space.check(command) else {
            return Ok(());
        };
        let alarm = space.alarm_after(command, &error);
        self.cluster.alarms.extend(alarm);
        Err(error_text(&RequestError::NoSpace(error)))
    }

    fn execute(&mut self, index: u64, request: &Request, caller: &Caller) -> Outcome {
        Ok(match request {
            Request::Put(put) => CommandResponse::Put(self.kv.put(put)?),
            Request::DeleteRange(delete) => {
                CommandResponse::DeleteRange(self.kv.delete_range(delete))
            }
            Request::Txn(txn) => CommandResponse::Txn(self.kv.txn(txn)?),
            Request::Compact(compact) => CommandResponse::Compact {
                response: self.kv.compact(compact.revision)?,
                physical: compact.physical,
            },
            Request::LeaseGrant(grant) => self.grant(index, grant, caller)?,
            Request::LeaseRevoke(revoke) => self.revoke(revoke.id)?,
            Request::LeaseExpire(expiry) => match self.leases.get(&expiry.id) {
                Some(lease) if lease.granted_index == expiry.granted_index => {
                    self.revoke(expiry.id)?
                }
                _ => return Err(Error::of(LeaseError::NotFound)),
            },
            Request::LeaseRemaining(times) => {
                times.leases.iter().for_each(|it| self.record_remaining(it));
                CommandResponse::LeaseRemainingRecorded
            }
            Request::Auth(request) => {
                let change = request
                    .change
                    .as_ref()
                    .expect("a decoded request has a change");
                self.auth = Rc::new(self.auth.changed(change).map_err(Error::of)?);
                CommandResponse::AuthChanged {
                    auth_revision: self.auth.revision,
                    revision: self.kv.revision(),
                }
            }
            Request::Login(_) => CommandResponse::LoggedIn { index },
            Request::Alarm(change) => CommandResponse::AlarmChanged {
                was_active: self.change_alarm(change),
            },
            Request::Quotas(change) => CommandResponse::QuotasChanged {
                is_accepted: self.change_quotas(change),
            },
            Request::Publish(attributes) => self.publish(attributes.clone()).map_err(Error::of)?,
            Request::CopyChecked(copy) => {
                self.cluster.unchecked.retain(|id| *id != copy.member_id);
                CommandResponse::MemberAnnounced
            }
            Request::Absence(absence) => {
                self.cluster.absent.clone_from(&absence.member_ids);
                self.cluster.absent.retain(|id| !self.removed.contains(id));
                CommandResponse::MemberAnnounced
            }
            Request::BackupStamp(_) => unreachable!("only the forked backups have this entry"),
            Request::CutOver(_) => unreachable!("only the target of a migration has this entry"),
            Request::NewHistory(_) => unreachable!("only a forced new cluster has this entry"),
        })
    }

    fn grant(&mut self, index: u64, grant: &LeaseGrantRequest, caller: &Caller) -> Outcome {
        match grant {
            LeaseGrantRequest { id: 0, .. } => return Err(Error::of(LeaseError::NotFound)),
            LeaseGrantRequest {
                ttl: 9_000_000_001..,
                ..
            } => return Err(Error::of(LeaseError::TtlTooLarge)),
            _ => self.kv.grant(grant.id)?,
        }
        let (id, ttl) = (grant.id, grant.ttl.max(1));
        let lease = LeaseTerms {
            id,
            granted_index: index,
            ttl_seconds: ttl,
            remaining_seconds: 0,
            owner: self.auth.lease_owner(caller),
        };
        Rc::make_mut(&mut self.leases).insert(id, lease);
        let (header, error) = (self.header(), String::new());
        Ok(CommandResponse::LeaseGranted(LeaseGrantResponse {
            header,
            id,
            ttl,
            error,
        }))
    }

    fn revoke(&mut self, id: i64) -> Outcome {
        self.kv.revoke(id)?;
        Rc::make_mut(&mut self.leases).remove(&id);
        Ok(CommandResponse::LeaseRevoked(LeaseRevokeResponse {
            header: self.header(),
        }))
    }

    fn record_remaining(&mut self, time: &RemainingTime) {
        let lease = Rc::make_mut(&mut self.leases).get_mut(&time.id);
        if let Some(lease) = lease.filter(|it| it.granted_index == time.granted_index) {
            lease.remaining_seconds = time.seconds.clamp(0, lease.ttl_seconds);
        }
    }

    fn change_alarm(&mut self, AlarmChange { alarm, is_active }: &AlarmChange) -> bool {
        let alarms = &mut self.cluster.alarms;
        let place = alarms
            .iter()
            .position(|it| it.member_id == alarm.member_id && it.kind == alarm.kind);
        let is_by_operator = |it: &Alarm| it.until_bytes.is_none();
        if is_by_operator(alarm) || !place.is_some_and(|at| is_by_operator(&alarms[at])) {
            place.map(|at| alarms.remove(at));
            alarms.extend(is_active.then_some(alarm));
        }
        place.is_some()
    }

    fn end_alarms(&mut self) {
        self.cluster.alarms = self.space(self.limits()).alarms();
    }

    /// A quota or rate limit of 0 is removed. At most 1,024 of each may remain.
    fn change_quotas(&mut self, change: &Quotas) -> bool {
        let (mut prefixes, mut users) =
            ((*self.prefix_quotas).clone(), (*self.rate_limits).clone());
        prefixes.extend(
            change
                .prefixes
                .iter()
                .map(|it| (it.prefix.clone(), it.bytes)),
        );
        users.extend(
            change
                .users
                .iter()
                .map(|it| (it.user.clone(), it.calls_per_second)),
        );
        prefixes.retain(|_, bytes| *bytes > 0);
        users.retain(|_, calls| *calls > 0);
        let is_accepted = prefixes.len() <= 1024 && users.len() <= 1024;
        if is_accepted {
            (self.prefix_quotas, self.rate_limits) = (Rc::new(prefixes), Rc::new(users));
        }
        is_accepted
    }

    fn publish(&mut self, new: MemberAttributes) -> Result<CommandResponse, MembershipError> {
        if self.removed.contains(&new.member_id) {
            return Err(MembershipError::NotFound);
        }
        match self.attributes.get(&new.member_id) {
            Some(old) if old.directory_id != new.directory_id => {
                return Err(MembershipError::IdExists);
            }
            _ => {}
        }
        if self.cluster.history_id == 0 {
            self.cluster.history_id = new.directory_id;
        }
        Rc::make_mut(&mut self.attributes).insert(new.member_id, new);
        self.follow_attributes();
        Ok(CommandResponse::MemberAnnounced)
    }

    /// Updates the member list and the cluster version, which never falls.
    fn follow_attributes(&mut self) {
        for member in Rc::make_mut(&mut self.members) {
            let published = self.attributes.get(&member.id).cloned().unwrap_or_default();
            (member.name, member.client_urls) = (published.name, published.client_urls);
        }
        let oldest = self.attributes.values().map(|it| it.version).min();
        self.cluster.version = self.cluster.version.max(oldest.unwrap_or(0));
        // These members have no list, so any voter is enough.
        let mut started = self.attributes.keys();
        self.cluster.has_had_majority |= started.any(|id| !self.non_voters.contains(id));
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.kv.revision(),
            ..ResponseHeader::default()
        })
    }
}
