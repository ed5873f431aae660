//! Decides when the members of a stopped etcd cluster convert, and whose data they take.
//!
//! This is a two-phase commit without a coordinator. The member with the newest log prepares the first checkpoint of the
//! new cluster, and the others copy it. A member commits once all have it, or once the new cluster exists, which proves
//! that all had it. Until then etcd's files are untouched.
//!
//! An operator may return a member to etcd at any time before its commit. A checkpoint counts only while the member's log
//! is unchanged. A write to etcd changes the logs of a majority, so a checkpoint that lacks it never gets a quorum.
//!
//! After `etcdutl snapshot restore` a quorum is enough, because no member can have a write that a whole quorum lacks. Each
//! member then builds the checkpoint itself, so that one which comes later arrives at the same cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use super::{EtcdMember, LogPosition};
use crate::quorum::is_majority;

/// What a member tells the others about its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// etcd's id of the cluster.
    pub cluster_id: u64,
    /// The id of the member.
    pub member_id: u64,
    /// The last entry of its log.
    pub last: LogPosition,
    /// The members at that entry, by id.
    pub members: BTreeMap<u64, EtcdMember>,
    /// The index of the last entry that its database has applied.
    pub applied: u64,
    /// A summary of that database, which is the same for all members that have applied the same entries.
    pub fingerprint: u32,
    /// The checkpoint that the member has stored durably.
    pub prepared: Option<Prepared>,
}

impl Offer {
    /// Whether the directory holds nothing but a restore for several members. The first election begins term 2.
    fn is_restore(&self) -> bool {
        self.last.term == 1 && self.members.len() > 1 && self.members.contains_key(&self.member_id)
    }

    /// The id of the cluster for which this member builds a checkpoint with this [fingerprint](crate::etcd_snapshot::Import::fingerprint).
    pub fn new_cluster_id(&self, fingerprint: &str, random: u64) -> u64 {
        let hash = Sha1::digest(format!("{:x} {fingerprint}", self.cluster_id));
        let derived = u64::from_le_bytes(*hash.first_chunk().expect("it has 20 bytes"));
        if self.is_restore() { derived } else { random }.max(1)
    }
}

/// The first checkpoint of the new cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// The id of the new cluster. Its terms begin again, which clients accept only from another cluster.
    pub cluster_id: u64,
    /// The last of etcd's entries that it includes.
    pub last: LogPosition,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the file.
    pub checksum: u32,
    /// The least memory that a member needs for it, in bytes.
    pub index_bytes: u64,
}

/// What answers at the peer URL of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// A member that has not committed.
    Offer(Offer),
    /// A running member of the MetaStore cluster with this id.
    Running(u64),
}

/// The next step of a member. The numbers are member ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Ask these members, which have not answered.
    Ask(Vec<EtcdMember>),
    /// Wait until the others have the checkpoint.
    Wait,
    /// Build the checkpoint from the own data.
    Build,
    /// Copy the checkpoint from this member.
    Copy(u64, Prepared),
    /// Replace etcd's files with the prepared checkpoint.
    Commit,
    /// Give up: the newest log does not list this member.
    Removed,
    /// Do not go on: that member's data cannot have come from the same history as those of the others.
    Diverged(u64),
    /// Do not go on: that member runs in a cluster that was not converted from these data.
    OtherCluster(u64),
}

/// Decides from one round of answers, which are listed under the id of the member that was asked.
pub fn decide(own: &Offer, answers: &BTreeMap<u64, Answer>) -> Decision {
    // A member that has just joined may not find itself in its own log yet.
    let has_left = !own.members.contains_key(&own.member_id)
        && own.prepared.is_some_and(|it| it.last == own.last);
    let commit = if has_left {
        Decision::Removed
    } else {
        Decision::Commit
    };
    // Collect the offers of this cluster's members. One that already runs on this member's checkpoint settles everything: it
    // has committed, so all members had that checkpoint.
    let mut offers = BTreeMap::from([(own.member_id, own)]);
    for (id, answer) in answers {
        match answer {
            Answer::Running(cluster)
                if own.prepared.is_some_and(|it| it.cluster_id == *cluster) =>
            {
                return commit;
            }
            Answer::Offer(it) if (it.cluster_id, it.member_id) == (own.cluster_id, *id) => {
                _ = offers.insert(*id, it)
            }
            _ => {}
        }
    }
    if offers.values().all(|it| it.is_restore()) {
        match own.prepared {
            None => return Decision::Build,
            Some(prepared) if has_quorum(own, prepared, &offers) => return commit,
            Some(_) => {}
        }
    }
    // The newest log has every committed write, and says who the members are. Of equal logs, that of a member wins over that
    // of a process which has been removed. Nothing is decided until all those members have answered, because an absent one
    // may have a newer log.
    let rank = |it: &&Offer| (it.last, it.members.contains_key(&it.member_id));
    let newest = offers.values().copied().max_by_key(rank).unwrap_or(own);
    let absent = || (newest.members.values()).filter(|it| !offers.contains_key(&it.id));
    let is_running = |it: &&EtcdMember| matches!(answers.get(&it.id), Some(Answer::Running(_)));
    if let Some(member) = absent().find(is_running) {
        return Decision::OtherCluster(member.id);
    }
    if absent().next().is_some() {
        return Decision::Ask(absent().cloned().collect());
    }
    // A removed member still has to hand over its log, if no other is as new.
    if !newest.members.contains_key(&own.member_id) && newest.member_id != own.member_id {
        return Decision::Removed;
    }
    let all = Vec::from_iter(newest.members.keys().map(|id| offers[id]));
    if let Some(other) = find_diverged(newest, &all) {
        return Decision::Diverged(other);
    }
    // The first phase: the owner of the newest log builds the checkpoint, and the others copy it. A checkpoint from before
    // the end of that log does not count. The second phase: a member commits when it sees that all have the same one.
    match newest.prepared.filter(|it| it.last == newest.last) {
        None if newest.member_id == own.member_id => Decision::Build,
        Some(prepared) if own.prepared != Some(prepared) => {
            Decision::Copy(newest.member_id, prepared)
        }
        Some(prepared) if all.iter().all(|it| it.prepared == Some(prepared)) => commit,
        _ => Decision::Wait,
    }
}

/// Whether most voters have prepared the same restore. The id of the cluster stands for the data, so a member that was given
/// another snapshot does not count.
fn has_quorum(own: &Offer, prepared: Prepared, offers: &BTreeMap<u64, &Offer>) -> bool {
    let voters = own.members.values().filter(|it| !it.is_learner);
    let all = voters.clone().filter_map(|it| offers.get(&it.id)?.prepared);
    let agreeing = all.filter(|it| it.cluster_id == prepared.cluster_id);
    is_majority(agreeing.count(), voters.count())
}

/// A restore keeps the ids of a cluster and begins its log again, so the position of a log alone can mislead.
fn find_diverged(newest: &Offer, all: &[&Offer]) -> Option<u64> {
    // An applied entry was committed, so no majority can lack it.
    let voters = all
        .iter()
        .filter(|it| !newest.members[&it.member_id].is_learner);
    if 2 * voters
        .clone()
        .filter(|it| it.last.index < newest.applied)
        .count()
        > voters.count()
    {
        return Some(newest.member_id);
    }
    // Members that have applied the same entries must have the same data. If some differ, the one that disagrees with the
    // most others is named.
    let opponents = |own: &Offer| {
        all.iter()
            .filter(|it| it.applied == own.applied && it.fingerprint != own.fingerprint)
            .count()
    };
    all.iter()
        .filter(|it| opponents(it) > 0)
        .max_by_key(|it| opponents(it))
        .map(|it| it.member_id)
}
