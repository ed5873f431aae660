//! Detects divergence: the leader's log lacks an entry that this member has applied.
//!
//! An applied entry is committed, so every later leader has it, provided that no disk loses acknowledged writes. If
//! disks do lose writes, or are replaced with older copies, a quorum may continue without entries that other members
//! have applied. Raft does not detect this: the member would follow the new leader and serve a different history than
//! its peers. The member therefore never follows that leader. Its disk may hold the only copy of the lost entries.
//!
//! A member does not always know that its last entries are committed, because the client may get its response before
//! the commit index reaches this member or its disk. Normally, a leader that lacks those entries proves that they were
//! not committed. The proof fails if the leader and this member have recorded different data directory ids for some
//! member. In that case every entry is treated as possibly committed.

use std::collections::BTreeMap;
use std::time::Duration;

use super::corruption_check::Comparison;
use crate::member::Stop;
use crate::member::context::Context;
use crate::raft::network::Reply;
use crate::raft::snapshot_receive::Received;
use crate::raft::types::{Append, LogId, Vote, log_ids};
use crate::raft::{RESTORED_INDEX, metrics};

/// The election timeouts without a message after which a refused leader is forgotten. Its id may then return with the right volume.
const SILENT_TIMEOUTS: u32 = 3;

/// The leaders that have diverged, and which this member refuses instead of stopping.
#[derive(Default)]
pub(crate) struct Refusals(BTreeMap<u64, Refusal>);

struct Refusal {
    vote: Vote,
    last_message: Duration,
}

impl Refusals {
    /// Handles the call of a leader that has diverged for this `reason`.
    ///
    /// # Errors
    /// That reason, if this member must stop.
    pub(crate) fn handle_divergence(
        &mut self,
        cx: &Context,
        (leader, call): (u64, u64),
        vote: Vote,
        reason: Stop,
    ) -> Result<(), Stop> {
        // Without an earlier membership, the leader was elected by the current voters, so most of them have lost data.
        let applied = *cx.state_machine.borrow().membership.log_id();
        if applied.is_none_or(|it| it.index() <= RESTORED_INDEX) {
            return Err(reason);
        }
        // The old volumes of an earlier membership can elect a leader in any term, which must not stop the current one.
        let last_message = cx.now;
        self.0.insert(leader, Refusal { vote, last_message });
        self.refuses(cx, (leader, call), vote);
        Ok(())
    }

    /// Returns whether this leader is known to have diverged. Its call has then been handled. Even heartbeats are refused, so
    /// that this member can elect another leader.
    pub(crate) fn refuses(&mut self, cx: &Context, (leader, call): (u64, u64), vote: Vote) -> bool {
        let Some(refusal) = self.0.get_mut(&leader).filter(|it| it.vote == vote) else {
            return false;
        };
        refusal.last_message = cx.now;
        let reply = Reply::Failed("the leader lacks entries of this member".into());
        cx.reply(leader, call, reply);
        true
    }

    /// Forgets the leaders that have fallen silent.
    pub(crate) fn poll(&mut self, cx: &Context) {
        let silence_max = cx.config.election_timeout * SILENT_TIMEOUTS;
        self.0
            .retain(|_, it| cx.now <= it.last_message + silence_max);
    }

    /// The ids of the leaders that are refused.
    pub(crate) fn leaders(&self) -> Vec<u64> {
        self.0.keys().copied().collect()
    }
}

/// The sender of an append or a snapshot.
#[derive(Clone, Copy)]
pub(crate) struct Leader {
    pub(crate) id: u64,
    /// A member for which the leader and this member have recorded different data directory ids.
    pub(crate) disputed: Option<u64>,
}

impl Leader {
    fn diverged(self, index: Option<u64>) -> Result<(), Stop> {
        let leader = self.id;
        index.map_or(Ok(()), |index| Err(Stop::Diverged { leader, index }))
    }

    /// Finds an election that raft rules out. The logs may then have different entries with equal terms and indexes.
    fn check_election(self, cx: &Context, vote: Vote) -> Result<(), Stop> {
        let Some(last) = cx.log.last_id().filter(|_| vote.committed) else {
            return Ok(());
        };
        let (term, own) = (
            last.committed_leader_id().term,
            metrics::vote(&cx.raft).leader_id,
        );
        // A member that starts from the leader's snapshot may still have its vote for a loser of that term.
        let has_followed = cx.log.knows_leader() || cx.log.contains(last);
        // A member that has lost data may vote twice in a term.
        let is_second_leader = has_followed
            && term == vote.leader_id.term
            && term == own.term
            && own != vote.leader_id;
        // This leader has grown from another copy of this member's data.
        let follows_sole_voter =
            term <= vote.leader_id.term && cx.led_terms.contains(&term) && cx.is_only_voter();
        self.diverged((is_second_leader || follows_sole_voter).then_some(last.index()))
    }

    /// If there is a dispute, `conflict` gets the last entry of the log and returns one that the leader would replace.
    fn check_dispute(
        self,
        cx: &Context,
        vote: Vote,
        conflict: impl FnOnce(LogId) -> Option<u64>,
    ) -> Result<(), Stop> {
        let Some(member) = self.disputed else {
            return Ok(());
        };
        let own = metrics::vote(&cx.raft).leader_id;
        let leads = vote.committed && vote.leader_id.term >= own.term;
        let Some(last) = cx.log.last_id().filter(|_| leads) else {
            return Ok(());
        };
        let index = conflict(last);
        let leader = self.id;
        index.map_or(Ok(()), |index| {
            Err(Stop::Disputed {
                leader,
                index,
                member,
            })
        })
    }
}

/// Checks that the leader that sent `append` has every entry of this member that may be committed.
///
/// # Errors
/// The reason for which this member must stop.
pub(crate) fn check_append(cx: &Context, leader: Leader, append: &Append) -> Result<(), Stop> {
    let committed = committed_before(cx, append.vote);
    leader.diverged(committed.and_then(|it| conflict_with_append(cx, it, append)))?;
    leader.check_dispute(cx, append.vote, |last| {
        conflict_with_append(cx, last, append)
    })?;
    leader.check_election(cx, append.vote)
}

/// Like [`check_append`], but for a leader that sends a snapshot.
pub(crate) fn check_snapshot(
    cx: &Context,
    leader: Leader,
    vote: Vote,
    snapshot: &Received,
) -> Result<(), Stop> {
    leader.diverged(conflict_with_snapshot(cx, vote, snapshot))?;
    // A snapshot does not show whether it includes the entries that are not applied here.
    let is_in_log = || snapshot.position.is_some_and(|id| cx.log.contains(id));
    let is_applied = |last| cx.state_machine.borrow().last_applied >= Some(last);
    leader.check_dispute(cx, vote, |last| {
        (!is_applied(last) && !is_in_log()).then_some(last.index())
    })?;
    leader.check_election(cx, vote)
}

/// Checks that this member does not disagree with the leader about both a state hash and some member's data directory id. A
/// member that lost its data may vote twice in one term, so that different entries get the same term and index. Only the
/// hashes reveal this.
///
/// # Errors
/// The reason for which this member must stop.
pub(crate) fn check_hash(leader: Leader, comparison: Option<&Comparison>) -> Result<(), Stop> {
    match comparison.filter(|it| !it.is_equal).zip(leader.disputed) {
        Some((comparison, member)) => Err(Stop::Disputed {
            leader: leader.id,
            index: comparison.index,
            member,
        }),
        None => Ok(()),
    }
}

/// Whether two votes name different elected leaders for one term.
pub(crate) fn has_other_leader(own: Vote, vote: Vote) -> bool {
    let (one, other) = (own.leader_id, vote.leader_id);
    own.committed && vote.committed && one.term == other.term && one != other
}

/// The index of an entry up to `committed` that conflicts with this append, if there is one.
fn conflict_with_append(cx: &Context, committed: LogId, append: &Append) -> Option<u64> {
    let is_new = |id: &LogId| id.index() > committed.index();
    let known = log_ids(append).take_while(|id| !is_new(id));
    // The first new entry is enough: terms never decrease along a log.
    let first_new = log_ids(append).find(is_new);
    let mut ids = known.chain(first_new).chain(append.leader_commit);
    ids.find_map(|id| conflict(cx, committed, id))
}

/// The history of a snapshot has to continue the one here.
fn conflict_with_snapshot(cx: &Context, vote: Vote, snapshot: &Received) -> Option<u64> {
    let committed = committed_before(cx, vote)?;
    let last = snapshot.position?;
    let state_machine = cx.state_machine.borrow();
    let applied = state_machine.last_applied.map_or(0, |id| id.index());
    let continues = last.index() < applied || snapshot.continues;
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
