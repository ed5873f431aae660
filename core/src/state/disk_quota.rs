//! Derives the backend quota that a member publishes from its free disk space.
//!
//! A failed write of the WAL stops a member. So the cluster must refuse puts while there is still room for the deletes, the
//! compaction and the garbage collection that free the disk.

/// The size of a file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// The bytes that this member may still write.
    pub free_bytes: u64,
    /// The capacity in bytes.
    pub total_bytes: u64,
}

/// The quota of one member.
#[derive(Clone, Copy, Debug)]
pub struct DiskQuota {
    configured: Option<u64>,
    reserve_bytes: u64,
    lowered: Option<u64>,
}

impl DiskQuota {
    /// `configured` is `--quota-backend-bytes`. `reserve_bytes` covers the growth of the WAL and one round of collection.
    pub fn new(configured: Option<u64>, reserve_bytes: u64) -> Self {
        Self {
            configured,
            reserve_bytes,
            lowered: None,
        }
    }

    /// Whether the disk allows less than the configuration.
    pub fn is_lowered(&self) -> bool {
        self.lowered.is_some()
    }

    /// The bytes of entries that may stay on disk for lagging followers. They give way as the store fills the disk.
    pub fn log_room(&self, used_bytes: u64) -> u64 {
        let room = self
            .lowered
            .map_or(u64::MAX, |it| it.saturating_sub(used_bytes) / 8);
        // A power of two changes rarely.
        1 << room.max(1).ilog2()
    }

    /// Returns the quota to publish if it has changed noticeably, with 0 for none. `used_bytes` is what counts against it.
    /// `index_bytes` is the size of the index files, which need their space twice while they are rewritten.
    pub fn update(&mut self, space: DiskSpace, used_bytes: u64, index_bytes: u64) -> Option<u64> {
        let reserve = self.reserve_bytes.min(space.total_bytes / 3) + index_bytes;
        // Overwrites may exceed a quota by a twentieth.
        let allowed = (used_bytes
            .saturating_add(space.free_bytes)
            .saturating_sub(reserve)
            / 21
            * 20)
            .max(1);
        // Without a configured quota, one is published only when the disk could fill up soon.
        let wanted = self
            .configured
            .unwrap_or(used_bytes + 16 * self.reserve_bytes);
        let lowered = (allowed < wanted).then_some(allowed);
        // Each change is a log entry, so the tolerance grows with the room that is left.
        let tolerance = reserve / 16 + allowed.saturating_sub(used_bytes) / 8;
        let is_close = self
            .lowered
            .is_some_and(|it| it.abs_diff(allowed) <= tolerance);
        (lowered != self.lowered && !is_close).then(|| {
            self.lowered = lowered;
            lowered.or(self.configured).unwrap_or(0)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_follows_the_free_space_in_steps() {
        let space = |free_bytes| DiskSpace {
            free_bytes,
            total_bytes: 100_000,
        };
        for configured in [Some(10_000), None] {
            let mut quota = DiskQuota::new(configured, 1000);
            assert_eq!(quota.update(space(50_000), 2100, 0), None);
            assert_eq!(quota.update(space(3100), 2100, 0), Some(4000));
            assert_eq!([2100, 4000].map(|it| quota.log_room(it)), [128, 1]);
            assert_eq!(
                quota.update(space(2050), 3100, 0),
                None,
                "the store has taken the space"
            );
            assert_eq!(
                quota.update(space(500), 3100, 500),
                Some(2000),
                "puts are refused"
            );
            assert_eq!(
                quota.update(space(0), 0, 0),
                Some(1),
                "0 would mean no quota"
            );
            assert_eq!(
                quota.update(space(50_000), 0, 0),
                Some(configured.unwrap_or(0))
            );
        }
    }
}
