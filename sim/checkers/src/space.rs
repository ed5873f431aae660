//! Checks that no write takes the store or a prefix over its quota. Only overwrites may use the reserve.

use metastore_core::mvcc::Record;
use metastore_core::state::published::Published;
use metastore_core::state::quota::CHECKED_AT_APPLY_SINCE;

use crate::Failure;

/// The view with the highest index so far.
#[derive(Default)]
pub(crate) struct Space(Option<Published>);

impl Space {
    /// Checks the revisions that are new in this view. The check runs only if every new entry created a revision,
    /// because only then can neither a limit nor the compact revision have changed in between.
    pub(crate) fn observe(&mut self, now: &Published) -> Result<(), Failure> {
        if self.0.as_ref().is_some_and(|it| it.applied >= now.applied) {
            return Ok(());
        }
        let Some(before) = self.0.replace(now.clone()) else {
            return Ok(());
        };
        let revisions = now.view.revision() - before.view.revision();
        if before.cluster.version < CHECKED_AT_APPLY_SINCE
            || now.applied - before.applied != revisions.unsigned_abs()
        {
            return Ok(());
        }
        let (usage, limits) = (before.usage, before.limits);
        let store = [
            (usage.bytes, limits.backend),
            (usage.memory_bytes, limits.memory),
        ];
        let store = store
            .into_iter()
            .filter_map(|(used, limit)| Some((&[][..], used, limit?.bytes)));
        let prefixes = before
            .quotas
            .prefixes
            .iter()
            .zip(before.prefix_sizes.iter());
        let prefixes = prefixes.map(|(quota, (_, used))| (&*quota.prefix, used, quota.bytes));
        for (prefix, mut used, quota) in store.chain(prefixes) {
            for revision in before.view.revision() + 1..=now.view.revision() {
                used = check_revision(now.view.records(revision), prefix, used, quota)?;
            }
        }
        Ok(())
    }
}

/// Returns the least bytes that are used after the revision.
fn check_revision(
    records: &[Record],
    prefix: &[u8],
    used: u64,
    quota: u64,
) -> Result<u64, Failure> {
    let under_prefix = records.iter().filter(|it| it.key().starts_with(prefix));
    let puts: Vec<&Record> = under_prefix.filter(|it| !it.is_tombstone()).collect();
    let Some(first) = puts.first() else {
        return Ok(used.saturating_sub(LEASE_BYTES_MAX));
    };
    let after = used + puts.iter().map(|it| it.size()).sum::<u64>();
    let reserve = match puts.iter().all(|it| it.version() > 1) {
        true => reserve_bytes(quota),
        false => 0,
    };
    if after <= quota + reserve || first.key() == b"compact_rev_key" {
        return Ok(after);
    }
    let details = format!(
        "revision {} takes \"{}\" from {used} to {after} bytes, and the quota is {quota}",
        first.mod_revision(),
        prefix.escape_ascii()
    );
    Err(Failure::new("space", details))
}

/// The number of bytes by which overwrites may exceed a quota of `quota` bytes. See `docs/operating/quotas.md`.
pub fn reserve_bytes(quota: u64) -> u64 {
    (quota / 20).max((quota / 4).min(256 << 10))
}

/// What a revision without puts may free: it may be the end of a lease.
const LEASE_BYTES_MAX: u64 = 256;

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::Store;
    use metastore_core::state::quota::Limit;

    use super::*;
    use crate::revision_history::tests::{shown_by, store_with};

    #[test]
    fn a_new_key_beyond_the_quota_is_noticed() {
        let passes = |bytes, version| {
            let mut before = shown_by(&Store::new(), 1, 1);
            before.cluster.version = version;
            before.limits.backend = Some(Limit { member: 1, bytes });
            let mut space = Space(Some(before));
            let after = shown_by(&store_with(&"v".repeat(1000)), 2, 1);
            space.observe(&after).is_ok()
        };
        assert!(passes(1100, 3) && !passes(1000, 3));
        assert!(passes(1000, 2), "older releases check nothing at apply");
    }
}
