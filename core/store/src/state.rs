//! The replicated state. It depends only on the log.
//!
//! Members that applied the same entries have equal states; compare them with [`State::hash`]. Local data (timers,
//! waiting clients, files) is kept elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metastore_proto::etcdserverpb::TxnRequest;
use metastore_proto::metastorepb::Quotas;
use sha1::{Digest as _, Sha1};

use crate::api::auth::AuthRequest;
use crate::api::command::{Command, MemberAttributes, NewHistory, Request};
use crate::api::error::{ApplyError, AuthError, KvError, MembershipError};
use crate::api::history::Fork;
use crate::api::lease::LeaseTerms;
use crate::api::response::CommandResponse;
use crate::auth::{Access, AuthStore};
use crate::mvcc::leases::Leases;
use crate::mvcc::values::ComparedValues;
use crate::mvcc::work::Work;
use crate::mvcc::{Changes, CompactionProgress, Store, View};
use crate::state::cluster::ClusterState;
use crate::state::quota::Limits;

pub mod activity;
mod charge;
pub mod checkpoint;
pub mod cluster;
pub mod concurrency;
mod digest;
pub mod disk_quota;
mod large_delete;
pub mod prefix_quota;
pub mod published;
pub mod quota;
mod reserve;
mod space;
mod values;
#[cfg(feature = "simulation")]
pub mod whole;

pub use charge::PUT_BYTES_MIN;
pub use digest::Digest;
pub use digest::StateHasher;
pub use large_delete::LargeDelete;

/// A change of a role may merge thousands of permissions, so it counts like a large transaction.
const AUTH_CHANGE_WORK: u64 = 1000 * Work::WRITE;

/// The replicated state of a cluster at one log index.
pub struct State {
    kv: Store,
    auth: Arc<AuthStore>,
    cluster: ClusterState,
    quotas: Arc<Quotas>,
    members: Arc<BTreeMap<u64, MemberAttributes>>,
    /// The members without a vote in the applied membership.
    non_voters: BTreeSet<u64>,
    /// It follows from `members` and `non_voters`.
    limits: Limits,
    /// The ids of all removed members. Shared with the views.
    removed: Arc<BTreeSet<u64>>,
    digest: Digest,
    /// The index of the last applied entry. `None` if the log is empty.
    applied: Option<u64>,
    /// The work since the last [`State::take_work`]. Local, not replicated.
    work: u64,
    activity: activity::Activity,
    /// What the next entry needs to compare evicted values. Local, not replicated.
    compared: Option<Box<ComparedValues>>,
}

/// An immutable copy of the state at one index. Taking it is O(1) in the number of keys.
#[derive(Clone)]
pub struct StateView {
    /// The index of the last applied entry. 0 if there is none.
    pub applied: u64,
    /// The keys and their history.
    pub kv: View,
    /// The approximate size of the keys in bytes, excluding leases. See [`Store::bytes_in_use`].
    pub bytes_in_use: u64,
    /// See [`Store::peak_bytes`].
    pub peak_bytes: u64,
    /// The leases with their keys.
    pub leases: Leases,
    /// The users and roles.
    pub auth: Arc<AuthStore>,
    /// The cluster version and the alarms.
    pub cluster: ClusterState,
    /// The prefix quotas and the per-user rate limits, both sorted.
    pub quotas: Arc<Quotas>,
    /// The published attributes of the members, by member id.
    pub members: Arc<BTreeMap<u64, MemberAttributes>>,
    /// The ids of all removed members.
    pub removed: Arc<BTreeSet<u64>>,
    /// The checksum of the effects of all entries so far.
    pub digest: Digest,
}

/// Everything in a checkpoint except the keys.
pub struct StateMetadata<'a> {
    /// The published attributes of the members.
    pub members: Vec<MemberAttributes>,
    /// The leases without their keys.
    pub leases: &'a [LeaseTerms],
    /// The users and roles.
    pub auth: AuthStore,
    /// The cluster version and the alarms.
    pub cluster: ClusterState,
    /// The prefix quotas and the per-user rate limits.
    pub quotas: Quotas,
    /// The ids of all removed members.
    pub removed: Vec<u64>,
    /// The checksum of the effects of all entries so far.
    pub digest: Digest,
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    /// The state before the first entry.
    pub fn new() -> Self {
        Self {
            kv: Store::new(),
            auth: Arc::default(),
            cluster: ClusterState::default(),
            quotas: Arc::default(),
            members: Arc::default(),
            non_voters: BTreeSet::new(),
            limits: Limits::default(),
            removed: Arc::default(),
            digest: Digest::default(),
            applied: None,
            work: 0,
            activity: Default::default(),
            compared: None,
        }
    }

    /// Restores the state from a checkpoint. The voters' quotas take effect only after `set_non_voters` is called.
    ///
    /// # Errors
    /// A description of the problem, if the leases do not match the keys or there are too many quotas.
    pub fn restore(
        mut kv: Store,
        applied: Option<u64>,
        rest: StateMetadata<'_>,
    ) -> Result<Self, &'static str> {
        kv.restore_leases(rest.leases)?;
        let quotas =
            prefix_quota::changed(&Quotas::default(), &rest.quotas).ok_or("too many quotas")?;
        kv.count_prefixes(prefixes(&quotas));
        let members = rest.members.into_iter().map(|m| (m.member_id, m));
        Ok(Self {
            kv,
            auth: Arc::new(rest.auth),
            cluster: rest.cluster,
            quotas: Arc::new(quotas),
            members: Arc::new(members.collect()),
            removed: Arc::new(rest.removed.into_iter().collect()),
            digest: rest.digest,
            applied,
            ..Self::new()
        })
    }

    /// Restores the state from an in-memory snapshot. The voters' quotas take effect only after `set_non_voters` is
    /// called.
    pub fn from_view(view: &StateView, applied: u64) -> Self {
        let mut kv = Store::from_view(view.kv.clone(), view.bytes_in_use);
        kv.leases = view.leases.clone();
        kv.count_prefixes(prefixes(&view.quotas));
        Self {
            kv,
            auth: Arc::clone(&view.auth),
            cluster: view.cluster.clone(),
            quotas: Arc::clone(&view.quotas),
            members: Arc::clone(&view.members),
            removed: Arc::clone(&view.removed),
            digest: view.digest,
            applied: Some(applied),
            ..Self::new()
        }
    }

    /// Applies the entry at `index`. Errors are deterministic too: every member gets the same one. A failed entry
    /// changes nothing, except that it raises the NOSPACE alarm if the store is full.
    ///
    /// # Panics
    /// If `index` does not follow the last applied index.
    pub fn apply(&mut self, index: u64, command: &Command) -> Result<CommandResponse, ApplyError> {
        self.apply_entry(index, command, true)
    }

    /// Like [`State::apply`], but for entries without a waiting client. Responses to transactions are not built,
    /// and other responses lack previous values.
    pub fn apply_without_response(
        &mut self,
        index: u64,
        command: &Command,
    ) -> Result<CommandResponse, ApplyError> {
        self.apply_entry(index, command, false)
    }

    fn apply_entry(
        &mut self,
        index: u64,
        command: &Command,
        with_response: bool,
    ) -> Result<CommandResponse, ApplyError> {
        self.skip(index);
        let mut changes = Changes::default();
        let result = self.perform(index, command, &mut changes, with_response);
        self.compared = None;
        match result {
            Ok(_) => self.count(command.request()),
            Err(_) => self.count_operations(),
        }
        self.end_alarms();
        self.work += Work::WRITE * changes.len().max(1) as u64;
        // A new digest makes the next backup due, so an idle cluster would never stop writing them.
        if !matches!(command.request(), Request::BackupStamp(_)) {
            self.digest.add_entry(&self.kv, &changes, &result);
        }
        result
    }

    fn perform(
        &mut self,
        index: u64,
        command: &Command,
        changes: &mut Changes,
        with_response: bool,
    ) -> Result<CommandResponse, ApplyError> {
        self.check_allowed(command)?;
        self.check_space(command)?;
        match command.request() {
            Request::Put(put) => {
                self.kv.check_put(put)?;
                Ok(CommandResponse::Put(self.kv.write(
                    changes,
                    with_response,
                    |it| it.put(put),
                )))
            }
            Request::DeleteRange(delete) => Ok(CommandResponse::DeleteRange(self.kv.write(
                changes,
                with_response,
                |it| it.delete_range(delete),
            ))),
            Request::Txn(txn) => self.perform_txn(txn, changes, with_response),
            Request::Compact(compact) => {
                let response = self.kv.compact(compact)?;
                Ok(CommandResponse::Compact {
                    response,
                    physical: compact.physical,
                })
            }
            Request::Publish(attributes) => Ok(self.publish(attributes)?),
            Request::NewHistory(history) => Ok(self.begin_history(history)),
            Request::CopyChecked(copy) => {
                self.cluster.unchecked.retain(|id| *id != copy.member_id);
                Ok(CommandResponse::MemberAnnounced)
            }
            Request::Absence(absence) => Ok(self.record_absence(absence)),
            Request::BackupStamp(stamp) => {
                self.cluster.add_stamp(*stamp, self.digest.value());
                Ok(CommandResponse::MemberAnnounced)
            }
            Request::CutOver(it) => Ok(CommandResponse::CutOver {
                is_recorded: self.cluster.cut_over(it.revision, self.kv.revision()),
            }),
            Request::LeaseGrant(grant) => self.grant_lease(index, grant, command.caller()),
            Request::LeaseRevoke(revoke) => Ok(CommandResponse::LeaseRevoked(
                self.kv.revoke_lease(revoke.id, changes)?,
            )),
            Request::LeaseExpire(expiry) => Ok(CommandResponse::LeaseRevoked(
                self.kv.expire_lease(expiry, changes)?,
            )),
            Request::LeaseRemaining(times) => {
                self.kv.record_remaining(times);
                Ok(CommandResponse::LeaseRemainingRecorded)
            }
            Request::Auth(request) => Ok(self.change_auth(request)?),
            Request::Alarm(change) => Ok(CommandResponse::AlarmChanged {
                was_active: self.cluster.change_alarm(change),
            }),
            Request::Quotas(change) => Ok(self.change_quotas(change)),
            Request::Login(_) => Ok(CommandResponse::LoggedIn { index }),
        }
    }

    fn perform_txn(
        &mut self,
        txn: &TxnRequest,
        changes: &mut Changes,
        with_response: bool,
    ) -> Result<CommandResponse, ApplyError> {
        let mut work = Work::for_entry();
        work.compared = self.compared.take();
        let response = self
            .kv
            .txn_with_limit(txn, changes, &mut work, with_response);
        // The changes are added for every command, so do not count them twice.
        self.work += work
            .done()
            .saturating_sub(Work::WRITE * changes.len() as u64);
        assert!(
            !matches!(response, Err(KvError::Unreadable)),
            "the compared values are loaded"
        );
        let response = response?;
        let succeeded = response.succeeded;
        Ok(match with_response {
            true => CommandResponse::Txn(response),
            false => CommandResponse::TxnWithoutResponse { succeeded },
        })
    }

    /// Rights and alarms may have changed since the request arrived. Those at its index decide.
    fn check_allowed(&self, command: &Command) -> Result<(), ApplyError> {
        if self.cluster.stops(command.request()) {
            return Err(ApplyError::Corrupt);
        }
        Ok(self.auth.authorize(
            command.caller(),
            Access::Apply(command.request()),
            self.kv.leases(),
        )?)
    }

    fn publish(
        &mut self,
        attributes: &MemberAttributes,
    ) -> Result<CommandResponse, MembershipError> {
        if self.removed.contains(&attributes.member_id) {
            return Err(MembershipError::NotFound);
        }
        let before = self.attributes(attributes.member_id);
        let ids = [
            attributes.directory_id,
            before.map_or(0, |it| it.directory_id),
        ];
        // The member has lost its data. It stops when it finds another directory than its own in the state.
        if !ids.contains(&0) && ids[0] != ids[1] {
            return Err(MembershipError::IdExists);
        }
        if self.cluster.history_id == 0 {
            self.cluster.history_id = attributes.directory_id;
        }
        let list = attributes.member_list.clone();
        let before =
            Arc::make_mut(&mut self.members).insert(attributes.member_id, attributes.clone());
        let is_changed = before.is_none_or(|it| it.member_list != list);
        self.cluster
            .update_desired_list(list, is_changed, &self.members, &self.non_voters);
        self.cluster.count_voters(&self.members, &self.non_voters);
        self.cluster.raise_version(&self.members);
        self.update_limits();
        Ok(CommandResponse::MemberAnnounced)
    }

    /// The survivor of a forced new cluster publishes its directory again, whichever it had before.
    fn begin_history(&mut self, history: &NewHistory) -> CommandResponse {
        self.cluster.history_id = history.id;
        self.cluster.add_fork(Fork::clone(&history.fork));
        self.cluster.has_had_majority = false;
        for attributes in Arc::make_mut(&mut self.members).values_mut() {
            attributes.directory_id = 0;
        }
        CommandResponse::HistoryBegun
    }

    fn change_auth(&mut self, request: &AuthRequest) -> Result<CommandResponse, AuthError> {
        let change = request
            .change
            .as_ref()
            .ok_or(AuthError::InvalidManagement)?;
        Arc::make_mut(&mut self.auth).apply(change)?;
        self.work += AUTH_CHANGE_WORK;
        Ok(CommandResponse::AuthChanged {
            auth_revision: self.auth.revision(),
            revision: self.kv.revision(),
        })
    }

    fn change_quotas(&mut self, change: &Quotas) -> CommandResponse {
        let changed = prefix_quota::changed(&self.quotas, change);
        let is_accepted = changed.is_some();
        if let Some(quotas) = changed {
            self.kv.count_prefixes(prefixes(&quotas));
            self.quotas = Arc::new(quotas);
            // It may have read the whole store.
            self.work += Work::ENTRY_MAX;
        }
        CommandResponse::QuotasChanged { is_accepted }
    }

    /// Skips an entry without a command, such as a blank or membership entry.
    ///
    /// # Panics
    /// See [`State::apply`].
    pub fn skip(&mut self, index: u64) {
        let expected = self.applied.map_or(0, |applied| applied + 1);
        assert_eq!(index, expected, "entries are applied in order without gaps");
        self.applied = Some(index);
    }

    /// Applies an entry that removes members. Their ids are recorded so that they are never reused.
    ///
    /// # Panics
    /// See [`State::apply`].
    pub fn remove_members(&mut self, index: u64, ids: &[u64]) {
        self.skip(index);
        for id in ids {
            Arc::make_mut(&mut self.members).remove(id);
            self.digest.add_removed_member(*id);
        }
        if !ids.is_empty() {
            Arc::make_mut(&mut self.removed).extend(ids);
            self.cluster.unchecked.retain(|id| !ids.contains(id));
            self.cluster.absent.retain(|id| !ids.contains(id));
            self.cluster.raise_version(&self.members);
        }
    }

    /// Records the members that an entry adds to an existing cluster.
    pub fn add_members(&mut self, ids: impl Iterator<Item = u64>) {
        self.cluster.add_unchecked(ids);
    }

    /// Takes a current member, one of `ids`, off the list of removed members. This only happens to the survivor of
    /// a force.
    pub fn readmit_members(&mut self, mut ids: impl Iterator<Item = u64>) {
        if let Some(id) = ids.find(|id| self.removed.contains(id)) {
            Arc::make_mut(&mut self.removed).remove(&id);
        }
    }

    /// The attributes that a member published most recently.
    pub fn attributes(&self, member_id: u64) -> Option<&MemberAttributes> {
        self.members.get(&member_id)
    }

    /// Pairs of member id and data directory id, for the members that have published one.
    pub fn directories(&self) -> impl Iterator<Item = (u64, u64)> {
        let ids = self
            .members
            .values()
            .map(|it| (it.member_id, it.directory_id));
        ids.filter(|(_, directory)| *directory != 0)
    }

    /// The ids of all removed members.
    pub fn removed(&self) -> &Arc<BTreeSet<u64>> {
        &self.removed
    }

    /// The checksum of the effects of all entries so far.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> Option<u64> {
        self.applied
    }

    /// Returns the work since the last call, in the units of [`Work`].
    pub fn take_work(&mut self) -> u64 {
        std::mem::take(&mut self.work)
    }

    /// The cluster version and the alarms.
    pub fn cluster(&self) -> &ClusterState {
        &self.cluster
    }

    /// The keys.
    pub fn kv(&self) -> &Store {
        &self.kv
    }

    /// Removes compacted records, examining at most `changes_max` changes. This is local housekeeping that affects no
    /// response.
    pub fn remove_compacted(&mut self, changes_max: usize) -> CompactionProgress {
        self.kv.remove_compacted(changes_max)
    }

    /// An immutable copy of the state.
    pub fn view(&self) -> StateView {
        StateView {
            applied: self.applied.unwrap_or(0),
            kv: self.kv.view(),
            bytes_in_use: self.kv.bytes_in_use(),
            peak_bytes: self.kv.peak_bytes(),
            leases: self.kv.leases().clone(),
            auth: Arc::clone(&self.auth),
            cluster: self.cluster.clone(),
            quotas: Arc::clone(&self.quotas),
            members: Arc::clone(&self.members),
            removed: Arc::clone(&self.removed),
            digest: self.digest,
        }
    }

    /// A hash of the whole replicated state. At the same index it is equal on every member.
    pub fn hash(&self) -> u64 {
        let mut bytes = self.kv.state_hash().to_le_bytes().to_vec();
        for attributes in self.members.values() {
            bytes.extend(prost::Message::encode_length_delimited_to_vec(attributes));
        }
        for terms in self.kv.leases().terms() {
            bytes.extend(prost::Message::encode_length_delimited_to_vec(&terms));
        }
        bytes.extend(
            self.auth
                .encode()
                .iter()
                .flat_map(prost::Message::encode_to_vec),
        );
        bytes.extend(prost::Message::encode_to_vec(&self.cluster));
        bytes.extend(prost::Message::encode_to_vec(&*self.quotas));
        bytes.extend(self.removed.iter().flat_map(|id| id.to_le_bytes()));
        bytes.extend(self.digest.value().to_le_bytes());
        let digest = Sha1::digest(&bytes);
        u64::from_be_bytes(std::array::from_fn(|i| digest[i]))
    }

    /// Checks the invariants of the state.
    ///
    /// # Panics
    /// If an invariant is broken.
    pub fn validate(&self) {
        self.kv.validate();
        let counted = self.kv.prefix_sizes().iter().map(|(it, _)| it.as_bytes());
        assert!(
            counted.eq(prefixes(&self.quotas)),
            "the prefixes with a quota are counted"
        );
        for (id, lease) in self.kv.leases().iter() {
            assert!(id != 0, "no lease has the id 0");
            let seconds = 1..=crate::api::lease::TTL_SECONDS_MAX;
            assert!(
                seconds.contains(&lease.ttl_seconds),
                "a lease has a valid TTL: {id:x}"
            );
            assert!(
                (0..=lease.ttl_seconds).contains(&lease.remaining_seconds),
                "the remaining time is not above the TTL: {id:x}"
            );
        }
        for (id, attributes) in self.members.iter() {
            assert_eq!(*id, attributes.member_id, "members are stored by their id");
            assert!(
                !self.removed.contains(id),
                "a removed member has no attributes: {id:x}"
            );
        }
    }
}

fn prefixes(quotas: &Quotas) -> impl Iterator<Item = &[u8]> {
    quotas.prefixes.iter().map(|it| &*it.prefix)
}
