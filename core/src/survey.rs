//! The rules that keep the listed members in one cluster. `docs/internals/survey.md` has the table of answers and actions.
//!
//! Every process asks the addresses that it knows who is there. A process without data does so through [`joiner`], one that
//! is about to be forced through [`forcer`], and a running member through `member/cluster/survey.rs`. All of them judge the answers
//! with the functions here, which compare two [`Standing`]s and depend on nothing else.

pub mod forcer;
pub mod joiner;

use std::cmp::Ordering;

use crate::api::history::{Fork, Position};
use crate::api::join::MemberList;
use crate::api::standing::Standing;
use crate::quorum::is_majority;

/// The election timeouts for which a process listens before it bootstraps or is forced. A member calls once in each.
const LISTEN_TIMEOUTS: u32 = 2;

/// Why one history must give way to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precedence {
    /// An operator has forced the other one to leave it.
    Force,
    /// The other one has a quorum, and the better claim to the listed members.
    Majority,
}

/// Whether `own` must yield to `other`, whose answer came from an address that `own` knows. Two standings never yield to each
/// other. If neither yields, no winner can be named safely.
pub fn must_yield(own: &Standing, other: &Standing) -> Option<Precedence> {
    if !own.history.differs_from(other.history) || other.has_yielded || is_retired(other, own) {
        return None;
    }
    if has_left(other, own) {
        return Some(Precedence::Force);
    }
    // A member that is catching up describes its cluster as it once was.
    let is_serving = other.has_leader && other.history.id != 0;
    let loses = is_serving && !has_left(own, other) && has_weaker_claim(own, other);
    loses.then_some(Precedence::Majority)
}

/// The member that was forced out of the history of `own` or an earlier one, if `other` goes back to such a force. Its
/// removal voids a yield.
pub fn forced_member(own: &Standing, other: &Standing) -> Option<u64> {
    // A force also removes the members that it leaves, but an operator may still decide for one of those.
    let was_gone = |it: &Fork, ours: &Fork| {
        let mut members = ours.left.iter().map(|it| it.id).chain([ours.member_id]);
        ours.is_force() && ours.parent == it.parent && members.all(|id| id != it.member_id)
    };
    let mut forces = other.forks.iter().filter(|it| it.is_force());
    let fork = forces.find(|it| {
        it.parent == own.history.id || own.forks.iter().any(|ours| was_gone(it, ours))
    })?;
    (own.history.cluster_id == other.history.cluster_id).then_some(fork.member_id)
}

/// Whether `forced` goes back to a member that `old` has removed. That is a retired machine, which may have been started only
/// to read its data. Neither its force, nor a later one, nor its size may stop `old`.
fn is_retired(forced: &Standing, old: &Standing) -> bool {
    forced_member(old, forced).is_some_and(|it| old.removed.contains(&it))
}

/// Whether `own` can give up its data and join `winner`, without losing a write that was acknowledged after the two parted.
/// `checksums` are those of its newest revisions, as in [`Standing::callers_checksums`].
pub fn may_rejoin(own: &Standing, checksums: &[u32], winner: &Standing) -> bool {
    let write = own.last_write;
    // A member that was itself forced may have made its last write in an earlier history.
    let later_fork = own.forks.iter().find(|it| it.index >= write.index);
    let written_in = later_fork.map_or(own.history.id, |it| it.parent);
    // Terms and indexes repeat after one voter's disk has been rolled back, so the data must agree too. That cannot be checked
    // for the writes of a survivor that was ahead of the forced member.
    let mut pairs = checksums.iter().zip(&winner.callers_checksums);
    let has_data = pairs.len() > 0 && pairs.all(|(own, theirs)| own == theirs);
    let covers = |fork: &Fork| {
        let is_reported = write.index > fork.index && fork.has_later(write);
        fork.covers(write, own.membership_index) && (has_data || is_reported)
    };
    let mut forks = winner.forks.iter();
    let is_covered = own.history.cluster_id == winner.history.cluster_id
        && forks.any(|it| it.parent == written_in && covers(it));
    // Restored or converted data count as writes, because nothing proves that the winner has them.
    is_covered || write == Position::default()
}

/// Whether `other` is in a history that a fork of `own` has left, or is a member of one and has since left it too.
pub fn is_left_behind(other: &Standing, own: &Standing) -> bool {
    let has_left = |fork: &Fork| {
        let was_member = fork.left.iter().any(|it| it.id == other.member.id);
        other.history.id == fork.parent
            || was_member && other.forks.iter().any(|it| it.parent == fork.parent)
    };
    own.history.cluster_id == other.history.cluster_id && own.forks.iter().any(has_left)
}

/// Whether the voters of a cluster are a majority of its list. A cluster without a list always is.
pub fn has_majority(cluster: &Standing) -> bool {
    cluster.list.is_empty() || is_majority_of(cluster, MemberList(&cluster.list))
}

fn is_majority_of(cluster: &Standing, list: MemberList<'_>) -> bool {
    let is_member = |name: &&str| {
        let has_url = |urls: &[String]| list.urls_of(name).iter().any(|it| urls.contains(it));
        let mut voters = cluster.voters();
        voters.any(|it| it.name == *name || has_url(&it.peer_urls))
    };
    let names = list.names();
    is_majority(names.iter().copied().filter(is_member).count(), names.len())
}

/// Whether an operator has forced `forced` to leave the history of `old`.
fn has_left(forced: &Standing, old: &Standing) -> bool {
    let is_related = forced.history.cluster_id == old.history.cluster_id;
    let is_listed = || {
        let mut addresses = old.addresses();
        addresses.any(|address| forced.members.iter().any(|it| it.is(address)))
    };
    let binds = |fork: &Fork| match fork.overrides == old.history.id {
        true => old.voters().count() == 1 || is_listed(),
        false => is_related && fork.parent == old.history.id,
    };
    old.history.id != 0
        && !is_retired(forced, old)
        && forced.forks.iter().any(|it| it.is_force() && binds(it))
}

/// Whether `own` goes on from old volumes, and `other` has the membership that those have missed.
fn is_rollback_of(own: &Standing, other: &Standing) -> bool {
    let is_missed = |it: &Fork| (1..=other.membership_index).contains(&it.missed_membership);
    let mut forks = own.forks.iter().filter(|it| is_missed(it));
    own.history.cluster_id == other.history.cluster_id
        && forks.any(|it| it.parent == other.history.id)
}

fn has_weaker_claim(own: &Standing, other: &Standing) -> bool {
    // The index of a membership is only a hint at which side is the old one, so the sizes come first.
    let size = |it: &Standing| (has_majority(it), it.voters().count());
    if is_rollback_of(own, other) {
        return size(own) <= size(other);
    }
    if is_rollback_of(other, own) {
        return size(own) < size(other);
    }
    if !other.addresses().any(|it| own.member.is(it)) {
        // That cluster makes no claim to this member. It may be a retired machine that was forced, or have been bootstrapped by
        // mistake on the machines to which this one is growing or moving.
        let list = MemberList(&own.list);
        return !has_majority(own)
            && list.names().contains(&*own.member.name)
            && is_majority_of(other, list)
            && own.revision <= other.revision;
    }
    match (has_majority(own), has_majority(other)) {
        // A list of old and new machines also makes a minority of a cluster beside one that was bootstrapped by mistake.
        // That one has nothing to lose, so it yields although it is the majority.
        (false, true) => other.revision > 1 || own.revision == 1,
        (true, false) => own.is_unused() && other.revision > 1,
        (false, false) => rank(own, other).is_lt(),
        (true, true) => is_forced_relative(own, other) && rank(own, other).is_lt(),
    }
}

/// Whether `own` was forced out of a history that `other` is in, or was also forced out of.
fn is_forced_relative(own: &Standing, other: &Standing) -> bool {
    let theirs = other.forks.iter().map(|it| it.parent);
    let mut theirs = theirs.chain([other.history.id]);
    own.history.cluster_id == other.history.cluster_id
        && theirs.any(|id| own.forks.iter().any(|it| it.is_force() && it.parent == id))
}

/// Breaks a tie between two clusters with equal claims.
///
/// Each side compares its present state with an older answer of the other, so both would yield if a criterion could fall. A
/// revision never falls on one member, but a follower's may be behind that of its leader. Later writes do not count, because
/// two sides that take turns at them would both stay ahead.
fn rank(one: &Standing, other: &Standing) -> Ordering {
    let key = |it: &Standing| {
        let size = (it.voters().count(), it.members.len());
        let revision = it.contested_revision.unwrap_or(it.revision);
        let revision = (it.members.len() == 1).then_some(revision);
        (it.revision > 1, size, revision, it.history)
    };
    key(one).cmp(&key(other))
}

#[cfg(test)]
mod tests;
