//! The thread that scrubs the value files, and tells the member how much disk space and memory it has. It also
//! returns free memory to the system.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use metastore_core::member::Input;
use metastore_core::state::disk_quota::{DiskQuota, DiskSpace};
use metastore_core::state::published::Published;
use metastore_disk::data_dir::etcd::write_marker;
use metastore_disk::store::Scrub;

use super::options;
use crate::config::Config;
use crate::member::handle::MemberHandle;
use crate::memory::{MemoryBudget, pressure};
use crate::overload::Budgets;
use crate::{background, metrics};

/// How often the free space is checked between two passes of the scrub.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the memory limit is read.
const LIMIT_INTERVAL: Duration = Duration::from_secs(2);
/// The scrub reads at most 10 MiB, and visits at most 10,240 records, in a second.
const SCRUB_INTERVAL: Duration = Duration::from_millis(100);
const SCRUB_BYTES: usize = 1 << 20;
const SCRUB_RECORDS: usize = 1024;
/// After a pass it pauses for this many times as long as the pass took.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(10);

/// Free memory is returned after this long with at most so many entries between two checks.
const QUIET_TIME: Duration = Duration::from_secs(5);
const QUIET_ENTRIES: u64 = 100;

/// Starts the thread, which exits when the result is dropped. `dir` is on the disk of the checkpoints.
pub(super) fn spawn(
    member: MemberHandle,
    dir: PathBuf,
    mut limit: MemoryLimit,
) -> io::Result<Sender<()>> {
    let (config, memory) = (&limit.config, limit.memory);
    let mut quota = DiskQuota::new(config.quota_backend_bytes, memory.disk_reserve_bytes());
    let mut unmarked = Some(config.data_dir.clone());
    let (running, stopped) = channel();
    background::spawn("disk-monitor", move || {
        let (mut scrub, mut pass_at, mut has_warned) =
            (Scrub::default(), Instant::now() + IDLE_INTERVAL, false);
        let (mut log_room, mut applied) = (quota.log_room(0), 0);
        let mut quiet_since = Instant::now();
        loop {
            let published = Arc::clone(&member.published());
            mark(&mut unmarked, &published);
            follow_free_space(&member, &published, &dir, &mut quota);
            limit.follow(&member);
            if std::mem::replace(&mut log_room, quota.log_room(published.usage.bytes)) != log_room {
                member.report(Input::LogRoom(log_room));
            }
            let entries = published
                .applied
                .saturating_sub(std::mem::replace(&mut applied, published.applied));
            let is_filling = entries > 0 && quota.lowered().is_some();
            manage_memory(entries, &mut quiet_since);
            has_warned = has_warned || warn_of_index_limit(&published);
            // The last pass may have read some values of a broken file before it broke.
            if published.view.files().has_broken_value_file() {
                pass_at = pass_at.min(Instant::now() + PAUSE_MIN);
            }
            let is_scrubbing = pass_at <= Instant::now();
            if is_scrubbing
                && scrub
                    .step(&published.view, SCRUB_BYTES, SCRUB_RECORDS)
                    .is_none()
            {
                for error in published.view.files().verify() {
                    report_broken_file(&member, &error);
                }
                metrics::SCRUBS.inc();
                pass_at = Instant::now() + PAUSE_MIN.max(pass_at.elapsed() * PAUSE_FACTOR);
            }
            let is_starting = published.cluster.version == 0;
            drop(published);
            let pause = if is_scrubbing || is_filling || is_starting {
                SCRUB_INTERVAL
            } else {
                IDLE_INTERVAL
            };
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            // A pass that begins late must not count the delay as its own duration.
            if !is_scrubbing {
                pass_at = pass_at.max(Instant::now());
            }
        }
    })?;
    Ok(running)
}

/// Follows a limit that changes under the running process, as it does when Kubernetes resizes a pod.
pub(super) struct MemoryLimit {
    config: Config,
    memory: MemoryBudget,
    /// Those of the client listeners.
    budgets: Budgets,
    read_at: Instant,
}

impl MemoryLimit {
    pub(super) fn new(config: &Config, memory: MemoryBudget, budgets: Budgets) -> Self {
        Self {
            config: config.clone(),
            memory,
            budgets,
            read_at: Instant::now(),
        }
    }

    fn follow(&mut self, member: &MemberHandle) {
        if self.read_at.elapsed() < LIMIT_INTERVAL {
            return;
        }
        self.read_at = Instant::now();
        if self.memory.is_outdated() {
            let config = &self.config;
            self.memory =
                MemoryBudget::find(config.value_memory_bytes).on_disk(smallest_disk(config));
            member.report(Input::Memory(self.memory.shares()));
            self.budgets
                .resize(options::load_limits(config, self.memory));
        }
    }
}

/// The size in bytes of the data disk, or of the WAL's if that is smaller.
pub(super) fn smallest_disk(config: &Config) -> u64 {
    // The directory of the WAL may not exist yet.
    let wal = config.wal_dir.iter().flat_map(|it| it.ancestors());
    let disks = space(&config.data_dir)
        .into_iter()
        .chain(wal.filter_map(space).take(1));
    disks.map(|it| it.total_bytes).min().unwrap_or(u64::MAX)
}

/// Allows huge pages during a burst, and returns free memory after it.
fn manage_memory(new_entries: u64, quiet_since: &mut Instant) {
    if new_entries > QUIET_ENTRIES {
        match pressure::is_half_used() {
            true => metastore_allocator::avoid_huge_pages(),
            false => metastore_allocator::follow_growth(),
        }
        *quiet_since = Instant::now();
    } else if quiet_since.elapsed() >= QUIET_TIME {
        metastore_allocator::release_free_memory();
        *quiet_since = Instant::now();
    }
}

/// Lets a large store load into huge pages. `dir` has its checkpoint.
pub(super) fn prepare_memory(dir: &Path) {
    let files = dir.read_dir().into_iter().flatten().flatten();
    if files
        .flat_map(|it| it.metadata())
        .map(|it| it.len())
        .sum::<u64>()
        >= metastore_allocator::HUGE_PAGES_FROM_BYTES
    {
        metastore_allocator::allow_huge_pages();
    }
}

/// Makes the next checkpoint replace a file that has failed its verification.
pub(super) fn report_broken_file(member: &MemberHandle, error: &str) {
    tracing::error!(
        error,
        "found a broken file, and will replace it; check the disk"
    );
    metrics::VALUES_DAMAGED.inc();
    member.report(Input::BrokenFile);
}

/// Writes the marker into the data directory, once its member has been a part of the cluster.
fn mark(unmarked: &mut Option<PathBuf>, published: &Published) {
    if let Some(root) = unmarked.take_if(|_| published.cluster.version > 0)
        && let Err(error) = write_marker(&root)
    {
        tracing::warn!(%error, "cannot write member/snap/db, so installers may take this member for an empty one");
    }
}

/// The size of the file system of `dir`. Some network and FUSE file systems report none.
pub(super) fn space(dir: &Path) -> Option<DiskSpace> {
    let stats = rustix::fs::statvfs(dir).ok().filter(|it| it.f_blocks > 0)?;
    let [free_bytes, total_bytes] =
        [stats.f_bavail, stats.f_blocks].map(|it| it.saturating_mul(stats.f_frsize));
    Some(DiskSpace {
        free_bytes,
        total_bytes,
    })
}

fn follow_free_space(
    member: &MemberHandle,
    published: &Published,
    dir: &Path,
    quota: &mut DiskQuota,
) {
    let Some(space) = space(dir) else { return };
    let (free_bytes, was_lowered) = (space.free_bytes, quota.lowered().is_some());
    let Some(room) = quota.update(
        space,
        published.usage.bytes,
        published.view.files().index_bytes(),
    ) else {
        return;
    };
    member.report(Input::DiskRoom(room));
    match (was_lowered, quota.lowered().is_some()) {
        (false, true) => tracing::warn!(
            dir = %dir.display(), free_bytes, quota = room.quota_bytes,
            "the free disk space lowers the quota of the store; free some space, or use a larger disk"
        ),
        (true, false) => tracing::info!(
            free_bytes,
            "the free disk space no longer lowers the quota of the store"
        ),
        _ => {}
    }
}

/// Warns if half of the memory for the index is used, and the rest will not last until the backend quota is reached.
fn warn_of_index_limit(Published { usage, limits, .. }: &Published) -> bool {
    let Some(memory) = limits.memory.filter(|it| usage.memory_bytes > it.bytes / 2) else {
        return false;
    };
    let quota = usage.bytes_max(*limits);
    let is_lower = limits.backend.is_none_or(|it| quota < Some(it.bytes));
    if is_lower {
        tracing::warn!(
            quota,
            member_id = format!("{:x}", memory.member),
            "the memory for keys and short values lowers the quota of the store; raise the memory limit of that member"
        );
    }
    is_lower
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    fn has_huge_pages() -> bool {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        status.contains("THP_enabled:\t1")
    }

    /// With its default settings, Linux's khugepaged fills up every 2 MiB in which one page is still in use.
    #[test]
    fn huge_pages_are_off_from_the_return_of_free_memory_until_the_next_burst() {
        // They are never turned on against the wish of the parent process.
        let is_allowed = has_huge_pages();
        let bytes = usize::try_from(metastore_allocator::HUGE_PAGES_FROM_BYTES).unwrap();
        let _large_store = std::hint::black_box(vec![1_u8; bytes]);
        let mut quiet_since = Instant::now() - QUIET_TIME;
        for (entries, expected) in [
            (0, false),
            (QUIET_ENTRIES, false),
            (QUIET_ENTRIES + 1, is_allowed),
        ] {
            manage_memory(entries, &mut quiet_since);
            assert_eq!(has_huge_pages(), expected, "after {entries} entries");
        }
    }
}
