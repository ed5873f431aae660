//! Disaster recovery by force: continues the log with a single member after the others are lost.

use std::collections::{BTreeMap, BTreeSet};

use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};

use super::lineage::Lineage;
use super::log_storage::RecoveredLog;
use super::types::{Entry, LogId, Peer, Vote};
use crate::layout;
use metastore_store::api::auth::Caller;
use metastore_store::api::command::{Command, NewHistory, Request};
use metastore_store::api::history::{Address, Fork};
use metastore_store::storage::wal::Record;

/// The member that an operator forces.
#[derive(Debug, Clone, Default)]
pub struct Force {
    /// Its id.
    pub member_id: u64,
    /// The peer URLs that its process advertises.
    pub peer_urls: Vec<String>,
    /// Whether the operator has given those URLs. Otherwise they are only a default.
    pub has_given_urls: bool,
}

impl Force {
    /// Returns the peer URLs of the forced member, and the fork with which it leaves the history `parent` and its `members`.
    pub fn leave(&self, parent: u64, members: Vec<Address>) -> (Vec<String>, Fork) {
        let member_id = self.member_id;
        let (own, left): (Vec<_>, _) = members.into_iter().partition(|it| it.id == member_id);
        // The flag is often dropped after the first start, because etcd needs it only then.
        let kept = own.into_iter().find(|_| !self.has_given_urls);
        let urls = kept.map_or_else(|| self.peer_urls.clone(), |it| it.peer_urls);
        let fork = Fork {
            parent,
            member_id,
            left,
        };
        (urls, fork)
    }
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
///
/// # Panics
/// If `history_id` is 0 or is that of `lineage`, which must describe `log`.
pub fn force_new_cluster(
    log: &mut RecoveredLog,
    lineage: Lineage,
    force: &Force,
    history_id: u64,
) -> Vec<Record> {
    assert!(
        history_id != 0 && history_id != lineage.history_id,
        "a force begins a history of its own"
    );
    let (urls, fork) = force.leave(lineage.history_id, lineage.members);
    let mut records = log.follow_checkpoint();
    let id = force.member_id;
    let last = log.entries.last().map(RaftEntry::log_id).or(log.purged);
    let vote_term = log.vote.map_or(0, |vote: Vote| vote.leader_id.term);
    let last_term = last.map_or(0, |last: LogId| last.committed_leader_id().term);
    let leader = Vote::new_committed(vote_term.max(last_term), id).leader_id;
    let index = last.map_or(0, |last| last.index() + 1);
    let peer = Peer {
        urls,
        added_as_voter: true,
    };
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, peer)]));
    let membership = membership.expect("the one voter is a member");
    let history = Request::NewHistory(NewHistory {
        id: history_id,
        fork: fork.into(),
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
