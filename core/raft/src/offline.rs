//! Raft support for tools that work on data without a running member: restore and check.

use std::collections::{BTreeMap, BTreeSet};

use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};

use super::RecoveredLog;
use super::state_machine::{StateMachineData, decode_metadata};
use super::types::{Entry, LogId, Peer, SnapshotMeta, StoredMembership, Vote};
use crate::layout;
use metastore_store::mvcc::Store;
use metastore_store::mvcc::ValueError;
use metastore_store::state::State;

/// The log index of a restored checkpoint. Its term is 0, so the first election proceeds as in any new cluster.
pub const RESTORED_INDEX: u64 = 1;

fn restored_position() -> LogId {
    LogId::new(
        Vote::new_committed(0, 0).leader_id.to_committed(),
        RESTORED_INDEX,
    )
}

/// Raft's part of the checkpoint that all members of a restored cluster start from, for
/// [`Import::finish`](metastore_store::etcd_snapshot::Import::finish). `members` maps the id of each member to its peer URLs.
/// Those that are not in `learners` are voters, and there must be at least one.
pub fn restored_metadata(
    members: &BTreeMap<u64, Vec<String>>,
    learners: &BTreeSet<u64>,
) -> Vec<u8> {
    let peers: BTreeMap<_, _> = members
        .iter()
        .map(|(id, urls)| {
            (
                *id,
                Peer {
                    urls: urls.clone(),
                    added_as_voter: !learners.contains(id),
                },
            )
        })
        .collect();
    let membership = Membership::new(vec![&members.keys().copied().collect() - learners], peers)
        .expect("all voters are members");
    let last_log_id = Some(restored_position());
    let meta = SnapshotMeta {
        last_log_id,
        last_membership: StoredMembership::new(last_log_id, membership),
    };
    layout::encode(&meta)
}

/// Like [`restored_metadata`], for a checkpoint that is only read, and on which no member will start.
pub fn placeholder_metadata() -> Vec<u8> {
    restored_metadata(&BTreeMap::from([(1, Vec::new())]), &BTreeSet::new())
}

/// The peer URLs of all members by id, if the data comes from a restore and no member has run on it yet.
pub fn restored_members(log: &RecoveredLog, metadata: &[u8]) -> Option<BTreeMap<u64, Vec<String>>> {
    if log.purged != Some(restored_position()) || !log.entries.is_empty() {
        return None;
    }
    let (_, meta) = decode_metadata(metadata).ok()?;
    let members = meta.last_membership.membership().nodes();
    Some(members.map(|(id, peer)| (*id, peer.urls.clone())).collect())
}

/// Why [`replay`] has failed: invalid metadata, or a damaged value that an entry needs.
pub type ReplayError = Box<dyn std::error::Error + Send + Sync>;

/// The state after all entries of a log, committed or not.
///
/// # Errors
/// See [`ReplayError`].
pub fn replay(
    checkpoint: Option<(Store, Vec<u8>)>,
    mut log: RecoveredLog,
) -> Result<State, ReplayError> {
    let mut data = StateMachineData::of(checkpoint)?;
    log.follow_checkpoint();
    log.entries
        .iter()
        .try_for_each(|it| data.apply_offline(it))?;
    Ok(data.state)
}

impl RecoveredLog {
    /// The term and index of the last entry, or zeros. Among the stopped members of a cluster, the log with the highest pair
    /// has every committed entry.
    pub fn last_position(&self) -> (u64, u64) {
        let last = self.entries.last().map(RaftEntry::log_id).max(self.purged);
        last.map_or((0, 0), |it| (it.committed_leader_id().term, it.index()))
    }
}

impl StateMachineData {
    /// Applies the next entry synchronously, without building a response.
    pub(crate) fn apply_offline(&mut self, entry: &Entry) -> Result<(), ValueError> {
        match &entry.payload {
            EntryPayload::Normal(command) => {
                self.state.load_values(command, false)?;
                drop(self.state.apply_without_response(entry.index(), command))
            }
            EntryPayload::Blank => self.state.skip(entry.index()),
            EntryPayload::Membership(it) => self.apply_membership(entry.log_id(), it),
        }
        self.last_applied = Some(entry.log_id());
        Ok(())
    }
}
