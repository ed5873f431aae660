//! Tells operators when the cluster raises NOSPACE, and when that alarm ends.

use metastore_core::state::published::Published;

/// Logs what has changed between two views.
pub(super) fn report(before: &Published, now: &Published) {
    let automatic = |it: &Published| it.alarms().find(|it| it.until_bytes.is_some()).copied();
    let alarm = match (automatic(before), automatic(now)) {
        (None, Some(alarm)) => alarm,
        (Some(_), None) => return tracing::info!("the store has room again"),
        _ => return,
    };
    let member_id = format!("{:x}", alarm.member_id);
    let (backend, memory) = (now.limits.backend, now.limits.memory);
    match backend.filter(|it| Some(it.bytes) <= now.usage.bytes_max(now.limits)) {
        Some(quota) => tracing::warn!(
            in_use = now.usage.bytes,
            quota = quota.bytes,
            member_id,
            "the store is full: refusing what adds to it. Delete keys and compact, or raise --quota-backend-bytes; \
             the smallest value of any voter applies"
        ),
        None => tracing::warn!(
            in_use = now.usage.memory_bytes,
            quota = memory.map(|it| it.bytes),
            member_id,
            "the store would not fit into the memory of this member: refusing what adds to it. Delete keys and compact, or \
             raise that member's memory limit and restart it"
        ),
    }
}
