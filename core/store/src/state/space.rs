//! Enforces the quotas at apply: rejects entries that do not fit, and raises and clears the NOSPACE alarm.

use std::collections::BTreeSet;

use metastore_proto::etcdserverpb::LeaseGrantRequest;

use super::State;
use super::cluster::OLDEST_VERSION;
use super::quota::{CHECKED_AT_APPLY_SINCE, FOOTPRINT_SINCE, Limits, Space, Usage, needed_credit};
use crate::api::auth::Caller;
use crate::api::command::{Absence, Command};
use crate::api::error::ApplyError;
use crate::api::response::CommandResponse;

impl State {
    /// The limits that follow from what the voters have published.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// The usage that counts against the limits.
    pub fn usage(&self) -> Usage {
        Usage::of(&self.kv, &self.cluster)
    }

    /// Tells the state which members are learners. Their limits do not count until they are promoted.
    pub fn set_learners(&mut self, learners: BTreeSet<u64>) {
        self.learners = learners;
        self.update_limits();
    }

    pub(super) fn raise_version(&mut self) {
        let had_old_charge = (OLDEST_VERSION..FOOTPRINT_SINCE).contains(&self.cluster.version);
        self.cluster.raise_version(&self.members);
        if had_old_charge && self.cluster.version >= FOOTPRINT_SINCE {
            self.cluster.memory_credit_bytes = needed_credit(&self.kv);
        }
    }

    pub(super) fn reduce_credit(&mut self) {
        let credit = &mut self.cluster.memory_credit_bytes;
        *credit = needed_credit(&self.kv).min(*credit);
    }

    pub(super) fn update_limits(&mut self) {
        self.limits = self.limits_without(&self.cluster.absent);
    }

    /// The limits if these voters were absent.
    pub fn limits_without(&self, absent: &[u64]) -> Limits {
        let members = self.members.values();
        let voters = Vec::from_iter(members.filter(|it| !self.learners.contains(&it.member_id)));
        Limits::of(&voters, absent, self.cluster.version)
    }

    /// A member may have been removed since the entry was proposed.
    pub(super) fn record_absence(&mut self, absence: &Absence) -> CommandResponse {
        let ids = absence.member_ids.iter().copied();
        self.cluster.absent = ids.filter(|id| !self.removed.contains(id)).collect();
        self.update_limits();
        CommandResponse::MemberAnnounced
    }

    /// Rejects a command that does not fit, and raises the NOSPACE alarm if the store has no space for it.
    pub(super) fn check_space(&mut self, command: &Command) -> Result<(), ApplyError> {
        let Some(space) = self.enforced_space() else {
            return Ok(());
        };
        let Err(error) = space.check(command) else {
            return Ok(());
        };
        let alarm = space.alarm_after(command, &error);
        self.cluster.alarms.extend(alarm);
        Err(ApplyError::NoSpace(error))
    }

    /// Clears the NOSPACE alarms whose cause is gone. Call this after every entry that may free space or raise a limit.
    pub fn end_alarms(&mut self) {
        if !self.cluster.alarms.is_empty()
            && let Some(space) = self.enforced_space()
        {
            let alarms = self.cluster.alarms.iter().copied();
            self.cluster.alarms = alarms.filter(|it| !space.has_ended(it)).collect();
        }
    }

    pub(super) fn grant_lease(
        &mut self,
        index: u64,
        grant: &LeaseGrantRequest,
        caller: &Caller,
    ) -> Result<CommandResponse, ApplyError> {
        let response = self.kv.grant_lease(index, grant)?;
        if self.cluster.version >= CHECKED_AT_APPLY_SINCE
            && let Some(owner) = self.auth.lease_owner(caller)
        {
            self.kv.leases.set_owner(grant.id, owner);
        }
        Ok(CommandResponse::LeaseGranted(response))
    }

    /// `None` for the entries that were applied without a check.
    fn enforced_space(&self) -> Option<Space<'_>> {
        (self.cluster.version >= CHECKED_AT_APPLY_SINCE).then(|| Space {
            view: &self.kv.view,
            leases: self.kv.leases(),
            auth: &self.auth,
            cluster: &self.cluster,
            quotas: &self.quotas,
            prefix_sizes: self.kv.prefix_sizes(),
            usage: self.usage(),
            limits: self.limits,
        })
    }
}
