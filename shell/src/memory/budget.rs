//! Divides the available memory between the state, its large values and the raft log.
//!
//! The state and the reserve for its tombstones may take about four fifths of the limit. The rest is for the program, the raft
//! log, the values and the calls. `pressure.rs` notices if old views or gaps in the allocator's pages use it up.

use metastore_core::config::ValueConfig;
use metastore_core::config::{MemberConfig, MemoryShares};
use metastore_core::state::quota::with_tombstone_reserve;

use super::{MemoryLimit, find_limit, pressure};

/// How much memory the state and the raft log may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    /// The limit that it was derived from, in bytes.
    limit_bytes: Option<u64>,
    /// The budget of the state in bytes, which is never 0, or `None` if no limit is known.
    pub(crate) state_bytes: Option<u64>,
    /// The memory that a full state leaves until its keys are deleted, in bytes. The budgets of the calls and of a start follow it.
    pub(crate) spare_bytes: Option<u64>,
    /// The budget in bytes for the WAL since the last checkpoint, and for the raft log in memory. A large state can
    /// raise both.
    pub(crate) log_bytes: u64,
    /// Which large values stay in memory. They are not part of `state_bytes`.
    pub(crate) values: ValueConfig,
    /// The size of the index beyond which a start is refused. It includes the reserves for overwrites and tombstones.
    pub(crate) index_bytes_max: u64,
}

impl MemoryBudget {
    /// Detects the memory limit of this process and logs it. `value_bytes` is `--value-memory-bytes`.
    pub(crate) fn find(value_bytes: Option<u64>) -> Self {
        let limit = find_limit();
        pressure::set_limit(
            limit
                .as_ref()
                .map_or(u64::MAX, |it| match it.counts_mappings() {
                    true => it.usable().saturating_sub(PROGRAM_BYTES),
                    false => it.usable(),
                }),
        );
        let Some(limit) = limit else {
            tracing::warn!(
                "found no memory limit for this process, so no request is rejected for lack of memory"
            );
            return Self::unlimited().with_value_bytes(value_bytes);
        };
        let budget = Self::within(&limit).with_value_bytes(value_bytes);
        let for_keys = budget.state_bytes.unwrap_or_default();
        match for_keys > LOW_BYTES {
            true => {
                tracing::info!(limit = limit.bytes, set_by = %limit.source, for_keys, for_values = budget.values.budget_bytes, "detected the memory limit")
            }
            false => tracing::warn!(
                limit = limit.bytes,
                set_by = %limit.source,
                for_keys,
                "the memory limit is so low that almost no data can be stored; raise the limit"
            ),
        }
        budget
    }

    /// Whether the limit has changed since. One that cannot be read has not gone away.
    pub(crate) fn is_outdated(&self) -> bool {
        // Elsewhere, finding the limit starts a program.
        cfg!(target_os = "linux")
            && find_limit().is_some_and(|it| Some(it.bytes) != self.limit_bytes)
    }

    /// Like [`MemoryBudget::find`], without logging.
    pub(crate) fn find_quietly(value_bytes: Option<u64>) -> Self {
        find_limit()
            .map_or_else(Self::unlimited, |it| Self::within(&it))
            .with_value_bytes(value_bytes)
    }

    /// Shrinks the WAL and the unwritten values, so that they leave most of a small disk to the store.
    pub(crate) fn on_disk(self, total_bytes: u64) -> Self {
        let share = (total_bytes / 32).max(1 << 20).next_multiple_of(1 << 20);
        let values = ValueConfig {
            budget_bytes: self.values.budget_bytes.min(2 * share),
            slack_bytes: self.values.slack_bytes.min(share),
            file_bytes: self.values.file_bytes.min(share / 2),
            ..self.values
        };
        Self {
            log_bytes: self.log_bytes.min(share),
            values,
            ..self
        }
    }

    /// The disk space for two more WAL segments, for one round of collection, and for the WAL of the unwritten values.
    pub(crate) fn disk_reserve_bytes(&self) -> u64 {
        2 * (self.log_bytes + self.values.file_bytes)
            + self.values.budget_bytes.min(2 * VALUE_BYTES_MAX)
    }

    fn with_value_bytes(self, asked: Option<u64>) -> Self {
        let Some(asked) = asked else { return self };
        let bytes = self.spare_bytes.map_or(asked, |it| it.min(asked));
        if bytes < asked {
            tracing::warn!(
                asked,
                bytes,
                "reduced --value-memory-bytes to what the memory limit allows"
            );
        } else if bytes < LOG_BYTES_MIN {
            tracing::warn!(
                bytes,
                "--value-memory-bytes is so low that checkpoints will be very frequent; -1 selects the default"
            );
        }
        let values = ValueConfig {
            slack_bytes: self.values.slack_bytes,
            ..ValueConfig::with_budget(bytes)
        };
        let added = bytes.saturating_sub(self.values.budget_bytes);
        let state_bytes = self
            .state_bytes
            .zip(self.spare_bytes)
            .map(|(state, spare)| {
                state
                    .saturating_sub(added)
                    .max(state_bytes_min(spare).min(state))
            });
        Self {
            values,
            state_bytes,
            ..self
        }
    }

    /// Adjusts a member's settings to fit this budget.
    pub(crate) fn apply_to(self, settings: MemberConfig) -> MemberConfig {
        let mut settings = MemberConfig {
            values: self.values,
            ..settings
        };
        settings.set_memory(self.shares());
        settings
    }

    /// The part of this budget that a running member can change.
    pub(crate) fn shares(self) -> MemoryShares {
        MemoryShares {
            quota_bytes: self.state_bytes.unwrap_or_default(),
            value_bytes: self.values.budget_bytes,
            slack_bytes: self.values.slack_bytes,
            wal_bytes: self.log_bytes,
            log_bytes: usize::try_from(self.log_bytes).unwrap_or(usize::MAX),
        }
    }

    pub(crate) fn unlimited() -> Self {
        Self {
            limit_bytes: None,
            state_bytes: None,
            spare_bytes: None,
            log_bytes: LOG_BYTES_MAX,
            values: ValueConfig::with_budget(VALUE_BYTES_MAX),
            index_bytes_max: u64::MAX,
        }
    }

    pub(super) fn within(limit: &MemoryLimit) -> Self {
        let log_bytes = (limit.usable() / 16).clamp(LOG_BYTES_MIN, LOG_BYTES_MAX);
        let rest = limit.usable().saturating_sub(PROGRAM_BYTES + 2 * log_bytes);
        let spare_bytes = (rest / 3).max(1);
        let state_bytes = match limit.counts_mappings() {
            true => 0,
            false => (limit.usable() / 100 * 58)
                .min(limit.usable().saturating_sub(HEADROOM_BYTES) / 7 * 5),
        }
        .max(state_bytes_min(spare_bytes));
        // This lowers only the quota. A larger store still starts.
        let mapped_bytes_max = match limit.counts_mappings() {
            true => (limit.usable().saturating_sub(MAPPED_HEADROOM_BYTES) / 7 * 5).max(spare_bytes),
            false => u64::MAX,
        };
        Self {
            limit_bytes: Some(limit.bytes),
            state_bytes: Some(state_bytes.min(mapped_bytes_max)),
            spare_bytes: Some(spare_bytes),
            log_bytes,
            values: ValueConfig {
                slack_bytes: log_bytes / 4,
                ..ValueConfig::with_budget(
                    (limit.usable() / 32).clamp(LOG_BYTES_MIN, VALUE_BYTES_MAX),
                )
            },
            index_bytes_max: with_tombstone_reserve(state_bytes + state_bytes / 9)
                .max(limit.usable() / 4),
        }
    }
}

/// The floor of the budget for the state. It decides under small limits, and under those that count mappings.
fn state_bytes_min(spare_bytes: u64) -> u64 {
    spare_bytes + spare_bytes * 2 / 3
}

/// The bytes that the index of a store may take at a start under the memory limit of this process.
pub fn index_bytes_max() -> u64 {
    find_limit().map_or(u64::MAX, |it| MemoryBudget::within(&it).index_bytes_max)
}

/// The largest default budget for values. The page cache holds the others almost as well, and the kernel can reclaim it.
/// Values can take up to twice their budget, because the view of a running checkpoint retains those that are evicted.
const VALUE_BYTES_MAX: u64 = 128 << 20;

/// Bytes of a server without data but with some clients.
const PROGRAM_BYTES: u64 = 64 << 20;

/// The bytes that a full state and its tombstones leave of a low limit.
const HEADROOM_BYTES: u64 = 96 << 20;

/// The same under a `ulimit`. That also counts 34 MiB of stacks, and up to 45 MiB that mimalloc has mapped but not touched.
const MAPPED_HEADROOM_BYTES: u64 = 144 << 20;

/// The limits of the log's share, in bytes. With more, starts would only be slower; with less, checkpoints would never
/// end.
const LOG_BYTES_MAX: u64 = 64 << 20;
const LOG_BYTES_MIN: u64 = 4 << 20;

/// With less than this for keys, a warning is logged.
const LOW_BYTES: u64 = 16 << 20;
