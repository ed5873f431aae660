//! Disaster recovery: the log continues with one member after the others are lost.

use std::collections::{BTreeMap, BTreeSet};

use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};

use super::log_storage::RecoveredLog;
use super::types::{Entry, LogId, Peer, Vote};
use crate::storage::codec;
use crate::storage::wal::Record;

/// Appends a membership with only this member to a recovered log, and marks it as committed. Returns the records that
/// must be durable in the log before the member starts.
///
/// All entries after the checkpoint are kept, also those that are not known to be committed. The commit position on the
/// disk lags, so the end of the log may hold acknowledged writes. The log is empty if the member was stopped before it
/// joined. Then it begins with this membership.
pub fn force_new_cluster(log: &mut RecoveredLog, id: u64, peer_urls: Vec<String>) -> Vec<Record> {
    let mut records = log.follow_checkpoint();
    let last = log.entries.last().map(RaftEntry::log_id).or(log.purged);
    let vote_term = log.vote.map_or(0, |vote: Vote| vote.leader_id.term);
    let last_term = last.map_or(0, |last: LogId| last.committed_leader_id().term);
    let leader = Vote::new_committed(vote_term.max(last_term), id).leader_id;
    let index = last.map_or(0, |last| last.index() + 1);
    let position = LogId::new(leader.to_committed(), index);
    let peer = Peer {
        urls: peer_urls,
        auto_promote: true,
    };
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, peer)]));
    let membership = membership.expect("the one voter is a member");
    let entry = Entry::new(position, EntryPayload::Membership(membership));
    records.push(Record::Entry {
        index: position.index(),
        payload: codec::encode(&entry),
    });
    records.push(Record::Committed(codec::encode(&position)));
    log.entries.push(entry);
    log.committed = Some(position);
    records
}
