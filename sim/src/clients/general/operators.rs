//! Draws the requests of operators: changes of users and roles, alarms and quotas.

use metastore_core::api::alarm::{Alarm, AlarmChange};
use metastore_core::api::auth::{AuthChange, UserPassword};
use metastore_core::api::command::Request;
use metastore_core::state::cluster::TEST_VERSION_USER;
use metastore_proto::authpb::Permission;
use metastore_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};
use metastore_proto::metastorepb::{PrefixQuota, Quotas, RateLimit};

use super::PREFIX;
use super::requests::Draw;
use crate::reference::retained;

impl Draw<'_> {
    /// The name of a user or a role.
    pub(super) fn name(&mut self) -> String {
        self.pick(&[
            "ann", "ann", "ann", "ann", "bob", "bob", "bob", "root", "root", "",
        ])
        .into()
    }

    /// Mostly a change that adds something, so that users come to have permissions.
    pub(super) fn auth_change(&mut self) -> AuthChange {
        let (mut user, mut role, mut kind) = (self.name(), self.name(), self.client.rng.index(30));
        // Chance alone would rarely take the three steps that enable auth.
        if !self.model.auth.is_enabled && self.odds(300) {
            let root = self.model.auth.users.get("root");
            kind = root.map_or(3, |it| if it.roles.contains("root") { 0 } else { 9 });
            (user, role) = ("root".into(), "root".into());
        }
        let hash = Some(self.client.unique_word()).filter(|_| self.odds(800));
        let (key, range_end) = match self.odds(150) {
            true => (PREFIX.into(), vec![0]),
            false => self.interval(),
        };
        match kind {
            0 => AuthChange::SetEnabled(true),
            1 => AuthChange::SetEnabled(self.odds(600)),
            2 => AuthChange::UserChangePassword(UserPassword { name: user, hash }),
            3..6 => AuthChange::UserAdd(UserPassword { name: user, hash }),
            6..9 => AuthChange::RoleAdd(role),
            9..13 => {
                // A user with the root role has no permissions to check.
                let role = if role == "root" && user != "root" && self.odds(800) {
                    user.clone()
                } else {
                    role
                };
                AuthChange::UserGrantRole(AuthUserGrantRoleRequest { user, role })
            }
            13 => AuthChange::UserDelete(user),
            14 => AuthChange::RoleDelete(role),
            15 => AuthChange::UserRevokeRole(AuthUserRevokeRoleRequest { name: user, role }),
            16..19 => {
                let granted = self
                    .model
                    .auth
                    .roles
                    .get(&role)
                    .into_iter()
                    .flat_map(|it| it.keys());
                let ranges: Vec<_> = granted.cloned().chain([(key, range_end)]).collect();
                let (key, range_end) = self.pick(&ranges);
                AuthChange::RoleRevokePermission(AuthRoleRevokePermissionRequest {
                    role,
                    key,
                    range_end,
                })
            }
            _ => {
                let permission = Permission {
                    perm_type: self.pick(&[0, 0, 1, 1, 2, 2, 2, 7]),
                    key,
                    range_end,
                };
                let perm = Some(permission).filter(|_| !self.odds(20));
                AuthChange::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: role, perm })
            }
        }
    }

    /// Raises or disarms an alarm about a member, a removed member or an id that never was one.
    pub(super) fn alarm(&mut self) -> Request {
        let mut ids = self.client.cluster.nodes.borrow().all();
        ids.push(2_000_000);
        let mut alarm = Alarm {
            member_id: self.pick(&ids),
            kind: self.pick(&[1, 2]),
            ..Alarm::default()
        };
        let raised = self.model.cluster.alarms.clone();
        let is_active = self.odds(if raised.is_empty() { 700 } else { 300 });
        if !raised.is_empty() && self.odds(if is_active { 400 } else { 900 }) {
            let Alarm {
                member_id, kind, ..
            } = self.pick(&raised);
            (alarm.member_id, alarm.kind) =
                (member_id, if self.odds(800) { kind } else { alarm.kind });
        }
        // A NOSPACE alarm like those that a full store raises, which end when space is freed.
        if alarm.kind == 1 && self.odds(150) {
            alarm.until_bytes = Some(self.model.usage().bytes);
        }
        Request::Alarm(AlarmChange { alarm, is_active })
    }

    /// Most quotas are so close to the stored size that a few bytes decide whether a write fits.
    pub(super) fn quotas(&mut self) -> Request {
        let prefixes = (0..self.pick(&[0, 1, 1, 2])).map(|_| {
            let prefix = [PREFIX, self.pick(&["", "a", "a/", "b"]).as_bytes()].concat();
            let stored = retained(&self.model.kv).filter(|it| it.kv.key.starts_with(&prefix));
            let bytes = stored.map(|it| it.bytes()).sum::<u64>()
                + self.client.rng.between(250, 290) * self.pick(&[1, 1, 3, 20]);
            PrefixQuota {
                prefix,
                bytes: bytes * u64::from(self.odds(600)),
            }
        });
        let prefixes = prefixes.collect();
        let limit = |user, calls_per_second| RateLimit {
            user,
            calls_per_second,
        };
        let users = match self.client.rng.index(100) {
            0 => (0..=1024).map(|it| limit(it.to_string(), 1)).collect(),
            1..40 => vec![limit(self.name(), self.pick(&[0, 1, 50]))],
            40..55 => vec![limit(TEST_VERSION_USER.into(), self.pick(&[0, 50]))],
            _ => Vec::new(),
        };
        Request::Quotas(Quotas { prefixes, users })
    }
}
