//! Divides the available memory between the state and the raft log.
//!
//! The state may need twice its size: a lagging member receives a snapshot while it still holds its own state, and
//! readers and checkpoints retain data that has been compacted or overwritten. The raft log needs memory on top of
//! that, and twice its size at startup, when it exists both as bytes and as decoded entries.

use metastore_core::api::command::MemberAttributes;
use metastore_core::config::{MemberConfig, MemberLimits};

use super::{MemoryLimit, find_limit};

/// How much memory the state and the raft log may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    /// The budget of the state in bytes, which is never 0, or `None` if no limit is known.
    pub(crate) state_bytes: Option<u64>,
    /// The budget in bytes for the WAL since the last checkpoint, and for the raft log in memory. A large state can
    /// raise both.
    pub(crate) log_bytes: u64,
}

impl MemoryBudget {
    /// Detects the memory limit of this process and logs it.
    pub(crate) fn find() -> Self {
        let Some(limit) = find_limit() else {
            tracing::warn!(
                "found no memory limit for this process, so no request is rejected for lack of memory"
            );
            return Self::unlimited();
        };
        let budget = Self::within(&limit);
        let for_keys = budget.state_bytes.unwrap_or_default();
        match for_keys > LOW_BYTES {
            true => {
                tracing::info!(limit = limit.bytes, set_by = %limit.source, for_keys, "detected the memory limit")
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

    /// Adjusts a member's settings to fit this budget.
    pub(crate) fn apply_to(self, settings: MemberConfig) -> MemberConfig {
        let held = usize::try_from(self.log_bytes).unwrap_or(usize::MAX);
        MemberConfig {
            attributes: settings.attributes.map(|attributes| MemberAttributes {
                memory_quota_bytes: self.state_bytes.unwrap_or_default(),
                ..attributes
            }),
            checkpoint_wal_bytes: settings.checkpoint_wal_bytes.min(self.log_bytes),
            limits: MemberLimits {
                log_bytes_held_max: settings.limits.log_bytes_held_max.min(held),
                ..settings.limits
            },
            ..settings
        }
    }

    pub(crate) fn unlimited() -> Self {
        Self {
            state_bytes: None,
            log_bytes: LOG_BYTES_MAX,
        }
    }

    pub(super) fn within(limit: &MemoryLimit) -> Self {
        let log_bytes = (limit.usable() / 16).clamp(LOG_BYTES_MIN, LOG_BYTES_MAX);
        let rest = limit.usable().saturating_sub(PROGRAM_BYTES + 2 * log_bytes);
        // A third, because the state needs it twice, and the allocator adds to that. Measured with values of 16 bytes
        // to 100 kB.
        Self {
            state_bytes: Some((rest / 3).max(1)),
            log_bytes,
        }
    }
}

/// Bytes of a server without data but with some clients.
const PROGRAM_BYTES: u64 = 64 << 20;

/// The limits of the log's share, in bytes. With more, starts would only be slower; with less, checkpoints would never
/// end.
const LOG_BYTES_MAX: u64 = 64 << 20;
const LOG_BYTES_MIN: u64 = 4 << 20;

/// With less than this for keys, a warning is logged.
const LOW_BYTES: u64 = 16 << 20;
