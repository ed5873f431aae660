//! Tells the member how a Lock or Campaign call ends. The member decides what happens to the call's key.

use std::sync::LazyLock;

use metastore_core::api::lock::LockCallEnd;

use super::handle::MemberCall;
use super::queue::CallQueue;
use crate::sync::atomic::{AtomicU64, Ordering};

/// A call that the member knows about. Dropping it ends the call.
pub(crate) struct LockCall {
    pub(super) queue: CallQueue,
    pub(super) id: u64,
    /// What the member is told when this is dropped.
    pub(crate) end: LockCallEnd,
}

/// Returns an id that no other call of this process has.
pub(crate) fn next_id() -> u64 {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(0));
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Drop for LockCall {
    fn drop(&mut self) {
        let ended = MemberCall::LockCallEnded(self.id, self.end);
        // A member that has stopped leaves the key to its lease.
        let _ = self.queue.send(ended);
    }
}
