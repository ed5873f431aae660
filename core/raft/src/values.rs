//! Gets evicted values for the tasks of a member: from its own disk, or from a peer if they are damaged.

use std::sync::Arc;
use std::time::Duration;

use super::disk_op::{DiskOp, DiskReply, Read};
use super::network::{Reply, Request};
use super::outbox::SharedOutbox;
use super::rpc::Call;
use metastore_store::mvcc::values::{needs_files, places, unloaded};
use metastore_store::mvcc::{FileSet, Record};

/// Replaces evicted records with loaded ones. Returns whether none is left, which means that no value is damaged.
pub async fn load(outbox: &SharedOutbox, files: &Arc<FileSet>, records: &mut [Record]) -> bool {
    let evicted = Vec::from_iter(unloaded(&*records).cloned());
    if evicted.is_empty() {
        return true;
    }
    let reply = outbox
        .borrow_mut()
        .call_disk(|call| DiskOp::Read(call, Read::Values(Arc::clone(files), evicted)));
    if let Ok(DiskReply::Values(loaded)) = reply.await {
        let pairs = places(records).zip(loaded);
        pairs.for_each(|(place, record)| *place = record);
    }
    !needs_files(&*records)
}

/// Asks the peers in turn for the values of the evicted records. A value is taken only if it matches its checksum.
pub async fn fetch(
    outbox: &SharedOutbox,
    peers: &[u64],
    records: &mut [Record],
    timeout: Duration,
) {
    for peer in peers {
        let wanted = Vec::from_iter(unloaded(&*records).cloned());
        if wanted.is_empty() {
            return;
        }
        if let Ok(Reply::Values(found)) =
            Call::start(outbox, *peer, Request::Values(wanted), timeout).await
        {
            places(records)
                .zip(found)
                .filter(|(own, found)| **own == *found)
                .for_each(|(own, found)| *own = found);
        }
    }
}

/// Asks the leader for a snapshot that includes the entry at `index`.
pub async fn request_snapshot(outbox: SharedOutbox, leader: u64, index: u64, timeout: Duration) {
    drop(Call::start(&outbox, leader, Request::Snapshot(index), timeout).await);
}
