//! Derives the disk quota that a member publishes from its free disk space.
//!
//! A failed write of the WAL stops a member. So it must drop out, or the cluster must refuse puts, while there is still room for the deletes, the
//! compaction and the garbage collection that free the disk.

/// The size of a file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// The bytes that this member may still write.
    pub free_bytes: u64,
    /// The capacity in bytes.
    pub total_bytes: u64,
}

/// The room that a disk has for the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRoom {
    /// The size of the store and the free space together, in bytes.
    pub capacity_bytes: u64,
    /// The part of that which should stay free.
    pub reserve_bytes: u64,
    /// The [quota to publish](crate::api::command::MemberAttributes::disk_quota_bytes).
    pub quota_bytes: u64,
}

impl DiskRoom {
    /// Whether the files of a store of `bytes` fit beside those of one of `used_bytes`, and leave room for the WAL.
    pub fn takes_snapshot(self, used_bytes: u64, bytes: u64) -> bool {
        used_bytes + bytes + bytes / 10 + self.reserve_bytes / 4 < self.capacity_bytes
    }
}

/// The quota of one member.
#[derive(Clone, Copy, Debug)]
pub struct DiskQuota {
    configured: Option<u64>,
    reserve_bytes: u64,
    reported: Option<DiskRoom>,
}

impl DiskQuota {
    /// `configured` is `--quota-backend-bytes`. `reserve_bytes` covers the growth of the WAL and one round of collection.
    pub fn new(configured: Option<u64>, reserve_bytes: u64) -> Self {
        Self {
            configured,
            reserve_bytes,
            reported: None,
        }
    }

    /// The quota, if the disk allows less than the configuration.
    pub fn lowered(&self) -> Option<u64> {
        self.reported.map(|it| it.quota_bytes).filter(|it| *it > 0)
    }

    /// The bytes of entries that may stay on disk for lagging followers. They give way as the store fills the disk.
    pub fn log_room(&self, used_bytes: u64) -> u64 {
        let room = self
            .lowered()
            .map_or(u64::MAX, |it| it.saturating_sub(used_bytes) / 8);
        // A power of two changes rarely.
        1 << room.max(1).ilog2()
    }

    /// Returns the room if it has changed noticeably. `used_bytes` is what counts against the quota. `index_bytes` is the size
    /// of the index files, which need their space twice while they are rewritten.
    pub fn update(
        &mut self,
        space: DiskSpace,
        used_bytes: u64,
        index_bytes: u64,
    ) -> Option<DiskRoom> {
        let reserve = self.reserve_bytes.min(space.total_bytes / 3) + index_bytes;
        let capacity = used_bytes.saturating_add(space.free_bytes);
        // Overwrites may exceed a quota by a twentieth.
        let allowed = (capacity.saturating_sub(reserve) / 21 * 20).max(1);
        // Without a configured quota, one is published only when the disk could fill up soon.
        let wanted = self
            .configured
            .unwrap_or(used_bytes + 16 * self.reserve_bytes);
        let room = DiskRoom {
            capacity_bytes: capacity,
            reserve_bytes: reserve,
            quota_bytes: if allowed < wanted { allowed } else { 0 },
        };
        // Each change of the quota is a log entry, so the tolerance grows with the room that is left.
        let tolerance = reserve / 16 + allowed.saturating_sub(used_bytes) / 8;
        let is_close = |it: DiskRoom| {
            it.capacity_bytes.abs_diff(capacity) + it.reserve_bytes.abs_diff(reserve) <= tolerance
                && (it.quota_bytes > 0 || room.quota_bytes == 0)
        };
        (!self.reported.is_some_and(is_close)).then(|| *self.reported.insert(room))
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
            let mut update = |free, used, index| {
                let room = quota.update(space(free), used, index);
                (room.map(|it| it.quota_bytes), quota.log_room(used))
            };
            assert_eq!(update(50_000, 2100, 0), (Some(0), 1 << 63));
            assert_eq!(update(3100, 2100, 0), (Some(4000), 128));
            let taken = update(1200, 4000, 0);
            assert_eq!(taken, (None, 1), "the store has taken the space");
            assert_eq!(update(500, 3100, 500).0, Some(2000), "puts are refused");
            assert_eq!(update(0, 0, 0).0, Some(1), "0 would mean no quota");
            assert_eq!(update(50_000, 0, 0).0, Some(0));
        }
    }
}
