//! Logs when the cluster raises or clears the NOSPACE alarm.

use metastore_core::state::published::Published;

/// Logs what has changed between two views.
pub(super) fn report(before: &Published, now: &Published) {
    let automatic = |it: &Published| it.alarms().find(|it| it.until_bytes.is_some()).copied();
    let alarm = match (automatic(before), automatic(now)) {
        (None, Some(alarm)) => alarm,
        (Some(_), None) => {
            return tracing::info!("the store has free space again, and NOSPACE is cleared");
        }
        _ => return,
    };
    let member_id = format!("{:x}", alarm.member_id);
    if now.limits.broken_disk.is_some() {
        return tracing::warn!(
            member_id,
            "writes that add data are rejected, because a quorum needs member {member_id}, whose disk is broken. Mend \
             that disk, or bring back the members that are missing; `metastore status` names them"
        );
    }
    if !now.usage.is_nearly_full(now.limits) {
        return tracing::warn!(
            needed = alarm.refused_bytes,
            in_use = now.usage.bytes,
            quota = now.usage.bytes_max(now.limits),
            member_id,
            "NOSPACE is raised, because one large write does not fit; smaller writes continue. Make space for it, or \
             raise --quota-backend-bytes or the memory limit, or run `etcdctl alarm disarm`"
        );
    }
    let (backend, memory) = (now.limits.backend, now.limits.memory);
    match backend.filter(|it| Some(it.bytes) <= now.usage.bytes_max(now.limits)) {
        Some(quota) => tracing::warn!(
            in_use = now.usage.bytes,
            quota = quota.bytes,
            member_id,
            "the store is full, so writes that add data are rejected. Delete keys and compact, or raise \
             --quota-backend-bytes; the smallest value among the voters applies, unless the disk of that member allows less"
        ),
        None => tracing::warn!(
            in_use = now.usage.memory_bytes,
            quota = memory.map(|it| it.bytes),
            member_id,
            "the store has reached the memory limit of member {member_id}, so writes that add data are rejected. \
             Delete keys and compact, or raise that member's memory limit"
        ),
    }
}
