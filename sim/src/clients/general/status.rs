//! Checks what a server derives from a view for its maintenance and auth API: permissions, hashes and reports of space.

use std::collections::BTreeMap;

use metastore_core::api::auth::Caller;
use metastore_core::api::command::Request;
use metastore_core::api::error::KvError;
use metastore_core::api::key::KeyRange;
use metastore_core::auth::Access;
use metastore_core::mvcc::{Store, View};
use metastore_core::state::published::Published;
use metastore_core::state::{prefix_quota, quota};
use metastore_proto::etcdserverpb::HashKvResponse;

use super::reads::compare;
use super::requests::Draw;
use crate::cluster::Process;
use crate::reference::difference::same;
use crate::reference::{Model, hash_kv, is_nearly_full, retained};

pub(super) fn check(mut draw: Draw<'_>, process: &Process, caller: &Caller) {
    let (name, lease, (key, end)) = (draw.name(), draw.lease(), draw.read_interval());
    let keys = process
        .published
        .borrow()
        .leases
        .get(lease)
        .map(|it| it.keys.clone())
        .unwrap_or_default();
    let (user, role, read) = (
        Access::GetUser(&name),
        Access::GetRole(&name),
        Access::Read(KeyRange::new(&key, &end)),
    );
    for access in [
        Access::Public,
        Access::AnyUser,
        Access::Root,
        user,
        role,
        read,
        Access::ReadKeys(&keys),
        Access::WriteLease(lease),
    ] {
        check_permission(&draw, process, caller, access);
    }
    // A check of permissions needs no log entry, so it can be tried far more often than a write.
    for _ in 0..10 * usize::from(draw.model.auth.is_enabled) {
        let (request, caller) = (Request::Txn(draw.txn(1)), draw.caller(false));
        for access in [Access::Execute(&request), Access::Apply(&request)] {
            check_permission(&draw, process, &caller, access);
        }
    }
    // These read the whole store.
    if draw.odds(700) {
        return;
    }
    let revision = draw.revision() * i64::from(draw.odds(700));
    compare(
        draw.client,
        process,
        &format_args!("the status and the hash at revision {revision}"),
        |published, model| {
            let limit = model.rate_limits.get(&name).copied();
            same(
                "rate limit",
                &prefix_quota::rate_limit(&published.quotas, &name),
                &limit,
            )?;
            same(
                "hash",
                &published.view.hash_kv(revision),
                &hash(&model.kv, revision),
            )?;
            check_events(&published.view, &model.kv, revision)?;
            check_api_hash(published, model)?;
            check_space(published, model)
        },
    );
}

fn check_permission(draw: &Draw<'_>, process: &Process, caller: &Caller, access: Access<'_>) {
    compare(
        draw.client,
        process,
        &(access, caller),
        |published, model| {
            same(
                "permission",
                &published.authorize(caller, access),
                &model.authorize(caller, access),
            )
        },
    );
}

fn hash(model: &metastore_model::Model, asked: i64) -> Result<HashKvResponse, KvError> {
    let (compacted, newest) = (model.compact_revision(), model.revision());
    match asked {
        0 => Ok(hash_kv(model, compacted, newest)),
        _ if asked > newest => Err(KvError::FutureRevision),
        _ if 0 < asked && asked < compacted => Err(KvError::Compacted),
        _ => Ok(hash_kv(model, compacted, asked)),
    }
}

/// Compares the changes of three revisions, with their previous records.
fn check_events(view: &View, model: &metastore_model::Model, from: i64) -> Result<(), String> {
    let found = view.events(from, 3).map(|revisions| {
        let changes = revisions.flat_map(|it| it.changes);
        changes
            .map(|it| {
                (
                    view.key_value(&it.record).ok(),
                    it.previous.and_then(|it| view.key_value(&it).ok()),
                )
            })
            .collect::<Vec<_>>()
    });
    let events = (from.max(2)..=model.revision())
        .take(3)
        .flat_map(|it| model.events(it));
    let expected = match from < model.compact_revision() {
        true => Err(KvError::Compacted),
        false => Ok(events.map(|it| (it.kv, it.prev_kv)).collect()),
    };
    same("events", &found, &expected)
}

/// The Hash method has no specified value, but it must depend on the keys and on the users.
fn check_api_hash(published: &Published, model: &Model) -> Result<(), String> {
    let hash_of = |view| Published::at_start(view, 0).hash();
    let of_keys = hash_of(published.view.clone());
    let has_keys = !model.kv.newest().is_empty();
    let has_users = !published.auth.user_names().is_empty();
    same(
        "the hash ignores the keys",
        &(has_keys && of_keys == hash_of(Store::new().view())),
        &false,
    )?;
    same(
        "the hash ignores the users",
        &(has_users && of_keys == published.hash()),
        &false,
    )
}

fn check_space(published: &Published, model: &Model) -> Result<(), String> {
    let (usage, limits) = (model.usage(), published.limits);
    same(
        "keys",
        &published.view.key_count(),
        &model.kv.newest().len(),
    )?;
    let is_near =
        |used, limit: Option<quota::Limit>| limit.is_some_and(|it| is_nearly_full(used, it.bytes));
    let is_full = limits.broken_disk.is_some()
        || is_near(usage.bytes, limits.backend)
        || is_near(usage.memory_bytes, limits.memory);
    same("is_nearly_full", &usage.is_nearly_full(limits), &is_full)?;
    let by_memory = limits.memory.map(|it| {
        // The rest of the memory holds as many bytes for each of its own as the part in use, and at first 64.
        let assumed = (it.bytes / 16).saturating_sub(usage.memory_bytes) / 4;
        usage.bytes
            + it.bytes.saturating_sub(usage.memory_bytes) * (usage.bytes + 64 * assumed).max(1)
                / (usage.memory_bytes + assumed).max(1)
    });
    let bytes_max = [by_memory, limits.backend.map(|it| it.bytes)]
        .into_iter()
        .flatten()
        .min();
    same("bytes_max", &usage.bytes_max(limits), &bytes_max)?;
    // The report includes compacted records until they are removed.
    if published.bytes_in_use > usage.bytes {
        return Ok(());
    }
    let mut sizes = BTreeMap::<&[u8], u64>::new();
    for record in retained(&model.kv) {
        let key = &record.kv.key;
        let parts = key
            .split_inclusive(|it| *it == b'/')
            .take(2)
            .filter(|it| it.ends_with(b"/"));
        *sizes
            .entry(&key[..parts.map(<[u8]>::len).sum()])
            .or_default() += record.bytes();
    }
    let mut largest: Vec<_> = sizes
        .into_iter()
        .map(|(prefix, bytes)| (bytes, prefix))
        .collect();
    largest.sort_unstable_by(|one, other| other.cmp(one));
    largest.truncate(3);
    same(
        "largest prefixes",
        &quota::largest_prefixes(&published.view, 3),
        &largest,
    )
}
