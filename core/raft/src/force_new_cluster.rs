//! Disaster recovery (`--force-new-cluster`): continues the log with a single member after the others are lost.

use std::collections::{BTreeMap, BTreeSet};

use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};

use super::lineage::position;
use super::log_storage::RecoveredLog;
use super::types::{Entry, LogId, Peer, Vote};
use crate::layout;
use metastore_store::api::auth::Caller;
use metastore_store::api::command::{Command, NewHistory, Request};
use metastore_store::api::history::{Fork, Position};
use metastore_store::api::standing::Standing;
use metastore_store::storage::wal::Record;

/// The member to force, and what its operator gives up.
#[derive(Debug, Clone, Default)]
pub struct Force {
    /// The result of [`standing_of`](super::standing_of), with the member's id and its advertised peer URLs.
    pub own: Standing,
    /// The id of the history to which the member has yielded, or 0.
    pub overrides: u64,
    /// The last writes of other survivors, which they reported before the force.
    pub given_up: Vec<Position>,
}

/// Appends two entries to a recovered log and marks them as committed: a membership with only this member, and the
/// start of a new history. Returns the records that must be durable in the WAL before the member starts.
///
/// `history_id` must be random and nonzero, because several copies of one data directory may be forced and then
/// diverge.
///
/// All entries after the checkpoint are kept, even those not known to be committed. The commit index on disk lags, so
/// the end of the log may hold acknowledged writes. If the member was stopped before it joined, the log is empty and
/// starts with the new membership.
pub fn force_new_cluster(log: &mut RecoveredLog, force: &Force, history_id: u64) -> Vec<Record> {
    let mut records = log.follow_checkpoint();
    let id = force.own.member.id;
    let last = log.entries.last().map(RaftEntry::log_id).or(log.purged);
    let vote_term = log.vote.map_or(0, |vote: Vote| vote.leader_id.term);
    let last_term = last.map_or(0, |last: LogId| last.committed_leader_id().term);
    let leader = Vote::new_committed(vote_term.max(last_term), id).leader_id;
    let index = last.map_or(0, |last| last.index() + 1);
    let peer = Peer {
        urls: force.own.member.peer_urls.clone(),
        added_as_voter: true,
    };
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, peer)]));
    let membership = membership.expect("the one voter is a member");
    let history = Request::NewHistory(NewHistory {
        id: history_id,
        fork: fork(log, force).into(),
    });
    let payloads = [
        EntryPayload::Membership(membership),
        EntryPayload::Normal(Command::new(history, Caller::Server)),
    ];
    for (payload, index) in payloads.into_iter().zip(index..) {
        let entry = Entry::new(LogId::new(leader.to_committed(), index), payload);
        records.push(Record::Entry {
            index,
            payload: layout::encode(&entry),
        });
        log.entries.push(entry);
    }
    let position = LogId::new(leader.to_committed(), index + 1);
    records.push(Record::Committed(layout::encode(&position)));
    log.committed = Some(position);
    records
}

fn fork(log: &RecoveredLog, force: &Force) -> Fork {
    let own = &force.own;
    let committed_term = position(log.committed.max(log.purged)).term;
    let entries = log.entries.iter().map(RaftEntry::log_id);
    let positions = log
        .purged
        .into_iter()
        .chain(entries)
        .map(Some)
        .map(position);
    let mut last_of_term = BTreeMap::new();
    for it in positions.chain(force.given_up.iter().copied()) {
        let index = last_of_term.entry(it.term).or_default();
        *index = it.index.max(*index);
    }
    let earlier = last_of_term.split_off(&committed_term).into_iter();
    let others = own.members.iter().filter(|it| it.id != own.member.id);
    Fork {
        parent: own.history.id,
        member_id: own.member.id,
        overrides: force.overrides,
        index: log.last_position().1,
        committed_term,
        earlier: earlier
            .map(|(term, index)| Position { term, index })
            .collect(),
        left: others.cloned().collect(),
        missed_membership: 0,
        membership_index: own.membership_index,
    }
}
