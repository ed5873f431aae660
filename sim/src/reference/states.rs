//! Compares states: the replica's with the model, and those that members hold and publish with the replica's.

use std::collections::BTreeSet;
use std::rc::Rc;

use metastore_core::api::error::AuthError;
use metastore_core::api::lease::LeaseTerms;
use metastore_core::auth::AuthStore;
use metastore_core::mvcc::leases::Leases;
use metastore_core::state::published::Published;
use metastore_core::state::whole::WholeState;
use metastore_proto::authpb::{Permission, permission};

use super::auth::Auth;
use super::difference::{differences, same};
use super::{Model, Reference};

/// Compares the replica with the model after an entry. `before` is the model before that entry.
pub(super) fn check_model(state: &WholeState, model: &Model, before: &Model) -> Result<(), String> {
    same("revision", &state.revision, &model.kv.revision())?;
    same(
        "compact_revision",
        &state.compact_revision,
        &model.kv.compact_revision(),
    )?;
    same("cluster", &state.cluster, &model.cluster)?;
    same("members", &state.members, &model.attributes)?;
    same("removed", &*state.removed, &model.removed)?;
    same("non_voters", &state.non_voters, &model.non_voters)?;
    same("limits", &state.limits, &model.limits())?;
    same("usage", &state.usage, &model.usage())?;
    let sizes = state
        .prefix_sizes
        .iter()
        .map(|(key, bytes)| (key.as_bytes().to_vec(), bytes));
    same("prefix_sizes", &sizes.collect(), &model.sizes.prefixes)?;
    let quotas = state
        .quotas
        .prefixes
        .iter()
        .map(|it| (it.prefix.clone(), it.bytes));
    same("quotas.prefixes", &quotas.collect(), &*model.prefix_quotas)?;
    let limits = state
        .quotas
        .users
        .iter()
        .map(|it| (it.user.clone(), it.calls_per_second));
    same("quotas.users", &limits.collect(), &*model.rate_limits)?;
    check_leases(&state.leases, model)?;
    same(
        "auth.revision",
        &state.auth.revision(),
        &model.auth.revision,
    )?;
    match Rc::ptr_eq(&model.auth, &before.auth) {
        true => Ok(()),
        false => check_auth(&state.auth, &model.auth),
    }
}

fn check_leases(leases: &Leases, model: &Model) -> Result<(), String> {
    let terms = leases.iter().map(|(id, it)| {
        let (granted_index, owner) = (it.granted_index, it.owner);
        let (ttl_seconds, remaining_seconds) = (it.ttl_seconds, it.remaining_seconds);
        (
            id,
            LeaseTerms {
                id,
                granted_index,
                ttl_seconds,
                remaining_seconds,
                owner,
            },
        )
    });
    same(
        "the number of leases",
        &(leases.len(), leases.is_empty()),
        &(model.leases.len(), model.leases.is_empty()),
    )?;
    same("leases", &terms.collect(), &*model.leases)?;
    let found = leases
        .iter()
        .flat_map(|(id, it)| it.keys.iter().map(move |key| (id, key)));
    let expected = model.kv.newest().values().filter(|it| it.lease != 0);
    let expected: BTreeSet<_> = expected.map(|it| (it.lease, &*it.key)).collect();
    same("the keys of leases", &found.collect(), &expected)
}

/// Asks the store everything that the auth API can ask it, also about a user and a role that do not exist.
fn check_auth(store: &AuthStore, auth: &Auth) -> Result<(), String> {
    same("auth.enabled", &store.is_enabled(), &auth.is_enabled)?;
    same(
        "auth.users",
        &store.user_names(),
        &auth.users.keys().cloned().collect(),
    )?;
    same(
        "auth.roles",
        &store.role_names(),
        &auth.roles.keys().cloned().collect(),
    )?;
    for name in auth.users.keys().chain(auth.roles.keys()) {
        let user = auth.users.get(name);
        let roles = user.map(|it| it.roles.iter().cloned().collect());
        same(
            &format!("the roles of {name}"),
            &store.roles_of(name),
            &roles.ok_or(AuthError::UserNotFound),
        )?;
        let hash = match user {
            _ if !auth.is_enabled => Err(AuthError::NotEnabled),
            None => Err(AuthError::AuthFailed),
            Some(user) => user.hash.as_deref().ok_or(AuthError::NoPasswordUser),
        };
        same(
            &format!("the password of {name}"),
            &store.password_hash(name),
            &hash,
        )?;
        let permission = |(key, range_end), perm_type| Permission {
            perm_type,
            key,
            range_end,
        };
        let permissions = auth.roles.get(name).map(|role| match name.as_str() {
            "root" => vec![permission(
                (vec![], vec![0]),
                permission::Type::Readwrite.into(),
            )],
            _ => role
                .iter()
                .map(|(range, kind)| permission(range.clone(), *kind))
                .collect(),
        });
        let expected = permissions.ok_or(AuthError::RoleNotFound);
        same(
            &format!("the permissions of {name}"),
            &store.permissions_of(name),
            &expected,
        )?;
    }
    Ok(())
}

impl Reference {
    /// Compares every field of a member's state with that of the replica at the same index.
    pub(super) fn check_state(&self, state: &WholeState) -> Result<(), String> {
        let Some((index, step)) = state.applied.and_then(|it| Some((it, self.step(it)?))) else {
            return Ok(());
        };
        same("state", state, &step.state).map_err(|why| {
            let path = differences("state", state, &step.state).swap_remove(0).path;
            let changes_it = |index: &u64| {
                let states = self.step(index - 1).zip(self.step(*index));
                let changed =
                    states.map(|(before, after)| differences("state", &before.state, &after.state));
                let is_within = |inner: &str, outer: &str| {
                    format!("{inner}.").starts_with(&format!("{outer}."))
                };
                changed
                    .into_iter()
                    .flatten()
                    .any(|it| is_within(&it.path, &path) || is_within(&path, &it.path))
            };
            match (1..=index).rev().find(changes_it) {
                Some(cause) => {
                    format!("{why}\nThe last change of {path}: {}", self.describe(cause))
                }
                None => why,
            }
        })
    }

    /// Compares what a member publishes with the replica. A new field does not compile until it is listed here.
    pub(super) fn check_published(&self, published: &Published) -> Result<(), String> {
        let Published {
            applied,
            view,
            auth,
            cluster,
            quotas,
            prefix_sizes,
            leases,
            usage,
            limits,
            committed_members,
            bytes_in_use,
            compactions,
            // The log does not determine these. Other checkers watch them.
            removed_bytes: _,
            resident_value_bytes: _,
            committed: _,
            term: _,
            leader: _,
            reads_need_no_quorum: _,
            condition: _,
            wal_stalled_for: _,
            members: _,
            trouble: _,
            released_bytes_min: _,
        } = published;
        let Some(super::Step { state, model, .. }) = self.step(*applied).filter(|_| *applied > 0)
        else {
            return Ok(());
        };
        same("revision", &view.revision(), &state.revision)?;
        same(
            "compact_revision",
            &view.compact_revision(),
            &state.compact_revision,
        )?;
        same("auth", auth, &state.auth)?;
        same("cluster", cluster, &state.cluster)?;
        same("quotas", quotas, &state.quotas)?;
        same("prefix_sizes", prefix_sizes, &state.prefix_sizes)?;
        same("usage", usage, &state.usage)?;
        same("members", &**committed_members, &model.members[..])?;
        same(
            "alarms",
            &published.alarms().copied().collect(),
            &model.space(*limits).alarms(),
        )?;
        if auth.is_enabled() {
            same("leases", leases, &state.leases)?;
        }
        same("limits", limits, &state.limits)?;
        if let Some(last) = compactions.last() {
            same(
                "the last compaction",
                &last.revision,
                &state.compact_revision,
            )?;
        }
        same(
            "bytes_in_use",
            bytes_in_use,
            &usage.bytes.max(*bytes_in_use),
        )
    }
}
