//! Divergence: the leader's log lacks an entry that this member has applied.
//!
//! An applied entry is committed, and every later leader has it, as long as no disk loses what it has acknowledged. If disks
//! did, or were replaced by older copies, a quorum may have gone on without entries that other members have applied. Raft
//! assumes that a leader has them: it would follow that leader and serve another history than the other members do. So the
//! member stops at once. Its disk may be the only one that still has the lost entries.

use super::context::Context;
use crate::mvcc::View;
use crate::raft::metrics;
use crate::raft::types::{Append, LogId, Snapshot, Vote, log_ids};

/// The index of a committed entry that conflicts with the log of the leader that sent this append, if there is one.
pub(super) fn conflict_with_append(cx: &Context, append: &Append) -> Option<u64> {
    let committed = committed_before(cx, append.vote)?;
    let is_new = |id: &LogId| id.index() > committed.index();
    let known = log_ids(append).take_while(|id| !is_new(id));
    // The first new entry is enough: terms never decrease along a log.
    let first_new = log_ids(append).find(is_new);
    let mut ids = known.chain(first_new).chain(append.leader_commit);
    ids.find_map(|id| conflict(cx, committed, id))
}

/// The same for a leader that sends a snapshot. Its history has to continue the one here.
pub(super) fn conflict_with_snapshot(cx: &Context, vote: Vote, snapshot: &Snapshot) -> Option<u64> {
    let committed = committed_before(cx, vote)?;
    let last = snapshot.meta.last_log_id?;
    let state_machine = cx.state_machine.borrow();
    let applied = state_machine.last_applied.map_or(0, |id| id.index());
    let (own, theirs) = (state_machine.state.kv(), &snapshot.snapshot.view.kv);
    let continues = last.index() < applied || continues(&own.view(), theirs);
    conflict(cx, committed, last).or((!continues).then_some(applied))
}

/// The last entry known to be committed, if a leader with this vote must have it. Leaders of earlier terms may lack it.
fn committed_before(cx: &Context, vote: Vote) -> Option<LogId> {
    let (term, committed) = metrics::term_and_committed(&cx.raft);
    let leads = vote.committed && vote.leader_id.term >= term;
    // A snapshot counts as committed before it is installed. Until then the log may hold the entries that it replaces.
    let is_in_log = committed.is_none_or(|id| cx.log.id_at(id.index()) == Some(id));
    let committed = match is_in_log {
        true => committed,
        false => cx.state_machine.borrow().last_applied,
    };
    committed.filter(|_| leads)
}

/// The committed index at which a log with the entry `id` differs from the log here.
fn conflict(cx: &Context, committed: LogId, id: LogId) -> Option<u64> {
    let term = |id: LogId| id.committed_leader_id().term;
    // Terms never decrease along a log.
    let agrees = match cx.log.id_at(id.index()) {
        _ if id.index() > committed.index() => term(id) >= term(committed),
        Some(own) => id == own,
        None => term(id) <= term(committed),
    };
    (!agrees).then_some(id.index().min(committed.index()))
}

/// Whether a later state has the newest revision of this one unchanged, as far as compaction lets it tell.
fn continues(own: &View, theirs: &View) -> bool {
    let newest = own.revision();
    if theirs.revision() < newest || theirs.compact_revision() < own.compact_revision() {
        return false;
    }
    // A compaction keeps only what is still valid of a revision.
    newest <= theirs.compact_revision() || own.log.records(newest) == theirs.log.records(newest)
}
