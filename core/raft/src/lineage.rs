//! Reads from a raft log which history it belongs to, who its members are, and where its last client write is.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;

use super::log_storage::{LogStorage, RecoveredLog};
use super::membership::learners;
use super::state_machine::{StateMachineData, decode_metadata};
use super::types::{Entry, LogId};
use metastore_store::api::command::Request;
use metastore_store::api::history::{Address, History, Position};
use metastore_store::api::standing::Standing;
use metastore_store::state::checkpoint::BadMetadata;

/// What the entries that are not applied yet add to the state.
pub struct Unapplied {
    /// No client write in the log or the state is later than this.
    pub last_write: Position,
    /// Whether one of them begins a new history.
    pub has_fork: bool,
    /// The members that they remove.
    pub removals: Vec<u64>,
}

pub(crate) fn position(id: Option<LogId>) -> Position {
    id.map_or_else(Position::default, |it| Position {
        term: it.committed_leader_id().term,
        index: it.index(),
    })
}

/// What the entries of `log` that `data` has not applied yet say about this member's history.
pub fn unapplied(log: &LogStorage, data: &StateMachineData) -> Unapplied {
    let next = data.applied().map_or(0, |it| it + 1);
    let entries = log.entries_from(next);
    let is_fork = |it: &Entry| matches!(request(it), Some(Request::NewHistory(_)));
    // Entries that are only in the WAL could be anything.
    let last_write = match log.holds(next) {
        true => last_write(&entries).max(data.last_write),
        false => log.last_id().max(data.last_write),
    };
    Unapplied {
        last_write: position(last_write),
        has_fork: entries.iter().any(is_fork),
        removals: removals(data, &entries),
    }
}

fn removals(data: &StateMachineData, entries: &[Entry]) -> Vec<u64> {
    let (mut last, mut removed) = (data.membership.membership(), Vec::new());
    for entry in entries {
        if let EntryPayload::Membership(next) = &entry.payload {
            let ids = last.nodes().map(|it| *it.0);
            removed.extend(ids.filter(|id| next.get_node(id).is_none()));
            last = next;
        }
    }
    removed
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

/// Describes a member that has not started, as of the end of its log. `metadata` is that of its checkpoint, if it has one.
/// The caller fills in the member, the cluster id and the list.
///
/// # Errors
/// If the metadata cannot be decoded.
pub fn standing_of(log: &RecoveredLog, metadata: Option<&[u8]>) -> Result<Standing, BadMetadata> {
    let (state, meta) = metadata
        .map(decode_metadata)
        .transpose()?
        .unwrap_or_default();
    let mut names = BTreeMap::from_iter(state.members.iter().map(|it| (it.member_id, &it.name)));
    let (mut membership, mut id) = (meta.last_membership.membership(), state.cluster.history_id);
    let mut removed = state.removed.clone();
    let mut membership_index = position(*meta.last_membership.log_id()).index;
    for entry in log
        .entries
        .iter()
        .filter(|it| Some(it.log_id()) > log.purged)
    {
        if let EntryPayload::Membership(next) = &entry.payload {
            if Some(entry.log_id()) <= log.committed {
                membership_index = entry.index();
            }
            let before = std::mem::replace(&mut membership, next).nodes();
            removed.extend(
                before
                    .map(|it| *it.0)
                    .filter(|id| next.get_node(id).is_none()),
            );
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
    let (term, index) = log.last_position();
    Ok(Standing {
        history: History { cluster_id: 0, id },
        removed,
        membership_index,
        members: members.collect(),
        learners: learners(membership).collect(),
        forces_from: Some(Position { term, index }),
        last_write: position(last_write(&log.entries).max(log.purged)),
        ..Standing::default()
    })
}

fn last_write(entries: &[Entry]) -> Option<LogId> {
    let is_write = |it: &&Entry| request(it).is_some_and(Request::is_client_write);
    entries.iter().rfind(is_write).map(RaftEntry::log_id)
}

fn request(entry: &Entry) -> Option<&Request> {
    match &entry.payload {
        EntryPayload::Normal(command) => Some(command.request()),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}
