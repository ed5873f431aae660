//! The member thread, which runs the core, and the queues that lead to and from it.

pub(crate) mod compacted_views;
pub(crate) mod compaction_hashes;
pub(crate) mod conflicts;
pub(crate) mod driver;
pub(crate) mod group_commit;
pub(crate) mod handle;
pub(crate) mod lock_call;
pub(crate) mod membership_log;
pub(crate) mod outbound_queue;
pub(crate) mod pending_calls;
pub(crate) mod queue;
mod space_alarm;
pub(crate) mod view_feed;
pub(crate) mod waiter;
pub(crate) mod wal_queue;
mod wal_stall;
