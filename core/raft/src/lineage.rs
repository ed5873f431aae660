//! Reads from a raft log which history it belongs to, who its members are, and which cluster version it has reached.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;

use super::log_storage::{LogStorage, RecoveredLog};
use super::state_machine::{StateMachineData, decode_metadata};
use super::types::Entry;
use metastore_store::api::command::Request;
use metastore_store::api::history::Address;
use metastore_store::state::checkpoint::BadMetadata;

/// The cluster at the end of a log, whether or not that is committed.
pub struct Lineage {
    /// See [`ClusterState::history_id`](metastore_store::state::cluster::ClusterState::history_id).
    pub history_id: u64,
    /// The members.
    pub members: Vec<Address>,
}

/// Whether one of the entries of `log` that `data` has not applied yet begins a new history.
pub fn has_unapplied_fork(log: &LogStorage, data: &StateMachineData) -> bool {
    let entries = log.entries_from(data.applied().map_or(0, |it| it + 1));
    let is_fork = |it: &Entry| matches!(request(it), Some(Request::NewHistory(_)));
    entries.iter().any(is_fork)
}

/// The cluster version at the end of a log. `metadata` is that of its checkpoint, if it has one. `None` if no member has
/// published its version yet.
///
/// # Errors
/// If the metadata cannot be decoded.
pub fn cluster_version_of(
    log: &RecoveredLog,
    metadata: Option<&[u8]>,
) -> Result<Option<u32>, BadMetadata> {
    let (state, _) = metadata
        .map(decode_metadata)
        .transpose()?
        .unwrap_or_default();
    let mut versions =
        BTreeMap::from_iter(state.members.iter().map(|it| (it.member_id, it.version)));
    let mut version = (!versions.is_empty()).then_some(state.cluster.version);
    for entry in log
        .entries
        .iter()
        .filter(|it| Some(it.log_id()) > log.purged)
    {
        if let EntryPayload::Membership(next) = &entry.payload {
            versions.retain(|id, _| next.get_node(id).is_some());
        }
        if let Some(Request::Publish(it)) = request(entry) {
            versions.insert(it.member_id, it.version);
        }
        version = version.max(versions.values().copied().min());
    }
    Ok(version)
}

/// Reads the log of a member that has not started. `metadata` is that of its checkpoint, if it has one.
///
/// # Errors
/// If the metadata cannot be decoded.
pub fn lineage_of(log: &RecoveredLog, metadata: Option<&[u8]>) -> Result<Lineage, BadMetadata> {
    let (state, meta) = metadata
        .map(decode_metadata)
        .transpose()?
        .unwrap_or_default();
    let mut names = BTreeMap::from_iter(state.members.iter().map(|it| (it.member_id, &it.name)));
    let (mut membership, mut id) = (meta.last_membership.membership(), state.cluster.history_id);
    for entry in log
        .entries
        .iter()
        .filter(|it| Some(it.log_id()) > log.purged)
    {
        if let EntryPayload::Membership(next) = &entry.payload {
            membership = next;
        }
        match request(entry) {
            Some(Request::Publish(it)) => {
                names.insert(it.member_id, &it.name);
                id = if id == 0 { it.directory_id } else { id };
            }
            Some(Request::NewHistory(it)) => id = it.id,
            _ => {}
        }
    }
    let members = membership.nodes().map(|(id, peer)| Address {
        id: *id,
        name: names.get(id).copied().cloned().unwrap_or_default(),
        peer_urls: peer.urls.clone(),
    });
    Ok(Lineage {
        history_id: id,
        members: members.collect(),
    })
}

fn request(entry: &Entry) -> Option<&Request> {
    match &entry.payload {
        EntryPayload::Normal(command) => Some(command.request()),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}
