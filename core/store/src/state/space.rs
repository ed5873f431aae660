//! Enforces the quotas at apply: rejects entries that do not fit, and raises and clears the NOSPACE alarm.

use std::collections::BTreeSet;

use metastore_proto::etcdserverpb::LeaseGrantRequest;

use super::State;
use super::quota::{Limits, Space, Usage};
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
        Usage::of(&self.kv)
    }

    /// Tells the state which members have no vote: learners, and added voters that are still catching up. No quorum needs
    /// them, so their limits do not count.
    pub fn set_non_voters(&mut self, non_voters: BTreeSet<u64>) {
        self.non_voters = non_voters;
        self.cluster.count_voters(&self.members, &self.non_voters);
        self.update_limits();
    }

    pub(super) fn update_limits(&mut self) {
        self.limits = self.limits_without(&self.cluster.absent);
    }

    /// The limits if these voters were absent.
    pub fn limits_without(&self, absent: &[u64]) -> Limits {
        let members = self.members.values();
        let voters = Vec::from_iter(members.filter(|it| !self.non_voters.contains(&it.member_id)));
        Limits::of(&voters, absent)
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
        let space = self.space();
        let Err(error) = space.check(command) else {
            return Ok(());
        };
        let alarm = space.alarm_after(command, &error);
        self.cluster.alarms.extend(alarm);
        Err(ApplyError::NoSpace(error))
    }

    /// Clears the NOSPACE alarms whose cause is gone. Call this after every entry that may free space or raise a limit.
    pub fn end_alarms(&mut self) {
        if !self.cluster.alarms.is_empty() {
            let space = self.space();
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
        if let Some(owner) = self.auth.lease_owner(caller) {
            self.kv.leases.set_owner(grant.id, owner);
        }
        Ok(CommandResponse::LeaseGranted(response))
    }

    fn space(&self) -> Space<'_> {
        Space {
            view: &self.kv.view,
            leases: self.kv.leases(),
            auth: &self.auth,
            cluster: &self.cluster,
            quotas: &self.quotas,
            prefix_sizes: self.kv.prefix_sizes(),
            usage: self.usage(),
            limits: self.limits,
        }
    }
}
