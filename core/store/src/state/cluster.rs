//! Cluster-wide state: the cluster version and the alarms.
//!
//! The cluster version lets members of different releases work together. Each member publishes the highest version that
//! it and its peers support. The cluster version rises with the entry after which all members have published a higher one,
//! and it never falls. Changes to the code must follow these rules:
//!
//! - Release 0.4 is the first that later ones must accept. Until it is made, formats and protocols may change without a gate.
//! - After that, a new kind of entry, field or peer message needs a new [`VERSION`], and must not be sent at lower cluster
//!   versions. The version rises at most once in a release.
//! - A change to how entries are applied also needs a new version, and must keep the old behaviour at lower ones, so
//!   that an old log still replays to the same state.
//! - A member stops if the cluster version is higher than its own.
//! - Each release names the oldest one that it upgrades from, as [`OLDEST_VERSION`]. What only older ones send or expect is
//!   deleted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use metastore_proto::etcdserverpb::AlarmType;
use prost::Message;

use crate::api::alarm::{Alarm, AlarmChange};
use crate::api::command::{MemberAttributes, Request};
use crate::api::history::{Fork, Forks, Stamp, Stamps};
use crate::api::join::MemberList;
use crate::quorum::is_majority;

/// The highest cluster version that this release supports. A cluster has version 0 until its first member has published one.
/// The versions 1 to 11 belong to the releases before 0.4, and must not be used again.
pub const VERSION: u32 = 12;

/// The cluster version of the oldest release whose data this release opens, and whose members it works with.
pub const OLDEST_VERSION: u32 = 12;

/// The version of an imaginary next release, with which tests upgrade clusters and roll them back. No release has it.
pub const TEST_VERSION: u32 = 999;

/// The one feature of [`TEST_VERSION`] is a rate limit for the user with this name.
pub const TEST_VERSION_USER: &str = "metastore-test-next-version";

/// The number of stamps that are remembered: two each for the 256 series that were written last.
const STAMPS_MAX: usize = 512;

/// The number of forks that are remembered. A forgotten `--force-new-cluster` adds one at every start.
const FORKS_MAX: usize = 16;

/// The cluster version and the alarms.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ClusterState {
    /// See [`VERSION`].
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The active alarms, in the order in which they were raised.
    #[prost(message, repeated, tag = "2")]
    pub alarms: Vec<Alarm>,
    /// Distinguishes this cluster's history from that of other clusters started with the same flags. It is the first
    /// data directory id that any member publishes, and 0 until then. A force replaces it with a random number.
    #[prost(uint64, tag = "3")]
    pub history_id: u64,
    /// The [`MemberList`] that a majority of the members last had. If it is empty, only
    /// operators change the membership.
    #[prost(string, tag = "4")]
    pub desired_list: String,
    /// The revision at which a live migration to this cluster ended, or 0.
    #[prost(int64, tag = "5")]
    pub cut_over_revision: i64,
    /// See [`ClusterState::forks`]. They are encoded, because every published view copies this struct.
    #[prost(bytes = "bytes", tag = "6")]
    pub encoded_forks: Bytes,
    /// The added members whose state has not been compared with more than its source. They have no vote in a corruption check.
    #[prost(fixed64, repeated, tag = "7")]
    pub unchecked: Vec<u64>,
    /// The voters that the leader has last found silent or taking no entries, in ascending order. Their disks and memory count
    /// as having no room. It is updated only if that changes a limit, or if one of them returns.
    #[prost(fixed64, repeated, tag = "8")]
    pub absent: Vec<u64>,
    // Tag 9 was used before release 0.4.
    /// See [`ClusterState::stamps`]. They are encoded like the forks.
    #[prost(bytes = "bytes", tag = "10")]
    pub encoded_stamps: Bytes,
    /// Whether the voters have been a majority of the desired list, or there was no list, at any time since the last force,
    /// restore or bootstrap. Until then, members in the state `auto` refuse clients.
    #[prost(bool, tag = "11")]
    pub has_had_majority: bool,
}

impl ClusterState {
    /// The forks that have led to this history, oldest first.
    pub fn forks(&self) -> Vec<Fork> {
        Forks::decode(&*self.encoded_forks).unwrap_or_default().all
    }

    /// Records a fork. If there are too many, one that has left no member is the first to be forgotten.
    pub(crate) fn add_fork(&mut self, fork: Fork) {
        let mut all = self.forks();
        if all.len() >= FORKS_MAX {
            let is_lone = |it: &Fork| it.left.is_empty();
            all.remove(all.iter().position(is_lone).unwrap_or(0));
        }
        all.push(fork);
        self.encoded_forks = Forks { all }.encode_to_vec().into();
    }

    /// The stamps of the last backups of each series, oldest first.
    pub fn stamps(&self) -> Vec<Stamp> {
        Stamps::decode(&*self.encoded_stamps)
            .unwrap_or_default()
            .all
    }

    /// Records a stamp. Its backup may never be completed, so the stamp of the backup before it stays.
    pub(super) fn add_stamp(&mut self, stamp: Stamp, digest: u32) {
        let mut all = self.stamps();
        all.retain(|it| it.series != stamp.series || it.number.abs_diff(stamp.number) == 1);
        all.push(Stamp { digest, ..stamp });
        all.drain(..all.len().saturating_sub(STAMPS_MAX));
        self.encoded_stamps = Stamps { all }.encode_to_vec().into();
    }

    /// Records members that will copy their state from a leader. Those that bootstrap the cluster do not, and they are
    /// added before it has a version.
    pub(super) fn add_unchecked(&mut self, ids: impl Iterator<Item = u64>) {
        if self.version > 0 {
            self.unchecked.extend(ids);
        }
    }

    /// Whether all members can apply this request.
    pub fn supports(&self, request: &Request) -> bool {
        match request {
            Request::Quotas(change)
                if change.users.iter().any(|it| it.user == TEST_VERSION_USER) =>
            {
                self.version >= TEST_VERSION
            }
            _ => true,
        }
    }

    /// Whether there is a CORRUPT alarm.
    pub fn stops_writes(&self) -> bool {
        self.alarms.iter().any(|it| it.kind() == AlarmType::Corrupt)
    }

    /// Whether an active CORRUPT alarm blocks this request.
    pub(super) fn stops(&self, request: &Request) -> bool {
        use Request::{Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
        self.stops_writes()
            && matches!(
                request,
                Put(_) | DeleteRange(_) | Txn(_) | Compact(_) | LeaseGrant(_) | LeaseRevoke(_)
            )
    }

    /// Raises the cluster version to the highest one that all members support. Members that have never started are
    /// ignored.
    pub(super) fn raise_version(&mut self, members: &BTreeMap<u64, MemberAttributes>) {
        let common = members.values().map(|it| it.version).min();
        self.version = self.version.max(common.unwrap_or(0));
    }

    /// Adopts the list that a member has just published, if a majority of the members have it. An unchanged list needs all
    /// of them, because stale lists can be a majority while another member is being replaced. A learner with another list
    /// does not count: it may be gone for good, and only the new list can remove or replace it.
    pub(super) fn update_desired_list(
        &mut self,
        list: String,
        is_changed: bool,
        members: &BTreeMap<u64, MemberAttributes>,
        non_voters: &BTreeSet<u64>,
    ) {
        let agreeing = members.values().filter(|it| it.member_list == list).count();
        let others = members.iter().filter(|it| it.1.member_list != list);
        let objecting = others.filter(|it| !non_voters.contains(it.0)).count();
        if objecting == 0 || is_changed && agreeing > objecting {
            self.desired_list = list;
        }
    }

    /// Brings [`Self::has_had_majority`] up to date. Two clusters with one list cannot both be a majority of it.
    pub(super) fn count_voters(
        &mut self,
        members: &BTreeMap<u64, MemberAttributes>,
        non_voters: &BTreeSet<u64>,
    ) {
        // A force resets the directory ids. Until the survivor has published again, the desired list is that of the old cluster.
        let has_published = |it: &&MemberAttributes| it.directory_id != 0;
        let published = members.values().filter(has_published);
        let voters = published.filter(|it| !non_voters.contains(&it.member_id));
        let voters = BTreeSet::from_iter(voters.map(|it| &*it.name));
        let listed = MemberList(&self.desired_list).names();
        self.has_had_majority |= match listed.len() {
            0 => !voters.is_empty(),
            count => is_majority(listed.intersection(&voters).count(), count),
        };
    }

    /// Records a cut-over if nothing was written since its verification. Returns whether it is recorded, so that a repeated
    /// request succeeds too.
    pub(super) fn cut_over(&mut self, verified_revision: i64, revision: i64) -> bool {
        if verified_revision == revision {
            self.cut_over_revision = revision;
        }
        verified_revision > 0 && self.cut_over_revision == verified_revision
    }

    /// Raises or disarms an alarm. Returns whether it was active before.
    pub(super) fn change_alarm(&mut self, change: &AlarmChange) -> bool {
        let is_same =
            |it: &Alarm| (it.member_id, it.kind) == (change.alarm.member_id, change.alarm.kind);
        let before = self.alarms.iter().copied().find(is_same);
        // A member neither replaces nor ends the alarm of an operator.
        if change.alarm.until_bytes.is_none() || before.is_none_or(|it| it.until_bytes.is_some()) {
            self.alarms.retain(|it| !is_same(it));
            self.alarms.extend(change.is_active.then_some(change.alarm));
        }
        before.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::State;

    #[test]
    fn the_version_rises_when_the_last_member_is_upgraded_or_removed_and_never_falls() {
        let mut state = State::new();
        let (old, new) = (VERSION, TEST_VERSION);
        let starts = [
            (1, old, old),
            (2, old, old),
            (1, new, old),
            (1, old, old),
            (2, new, old),
            (1, new, new),
            (2, old, new),
            (1, new + 1, new),
        ];
        for ((member_id, version, expected), index) in starts.into_iter().zip(0..) {
            let attributes = MemberAttributes {
                member_id,
                version,
                ..MemberAttributes::default()
            };
            state
                .apply(index, &Request::Publish(attributes).into())
                .unwrap();
            assert_eq!(state.cluster.version, expected, "entry {index}");
        }
        state.remove_members(8, &[2]);
        assert_eq!(state.cluster.version, new + 1);
    }

    #[test]
    fn stale_lists_undo_nothing_while_a_member_is_replaced() {
        let mut state = State::new();
        let publish = |state: &mut State, member_id, list: &str| {
            let attributes = MemberAttributes {
                member_id,
                directory_id: member_id,
                member_list: list.into(),
                ..MemberAttributes::default()
            };
            state.publish(&attributes).unwrap();
            state.cluster.desired_list.clone()
        };
        (1..=5).for_each(|id| assert_eq!(publish(&mut state, id, "old"), "old"));
        assert_eq!(
            [5, 4, 3].map(|id| publish(&mut state, id, "new")),
            ["old", "old", "new"]
        );
        state.remove_members(0, &[5, 3]);
        assert_eq!(publish(&mut state, 1, "old"), "new");
        assert_eq!(publish(&mut state, 6, "new"), "new");
    }

    #[test]
    fn after_a_force_only_the_voters_of_the_new_list_count() {
        let mut state = State::new();
        let publish = |state: &mut State, member_id: u64, list: &str| {
            let attributes = MemberAttributes {
                member_id,
                directory_id: member_id,
                name: member_id.to_string(),
                member_list: list.into(),
                ..MemberAttributes::default()
            };
            state.publish(&attributes).unwrap();
            state.cluster.has_had_majority
        };
        assert!(publish(&mut state, 1, "1=A"));
        state.begin_history(&Default::default());
        state.set_non_voters([2].into());
        for member_id in [1, 2] {
            assert!(!publish(&mut state, member_id, "1=A,2=B,3=C"));
        }
        state.set_non_voters([].into());
        assert!(publish(&mut state, 1, "1=A,2=B,3=C"));
        state.remove_members(0, &[2]);
        assert!(publish(&mut state, 1, "1=A,2=B,3=C"));
    }

    #[test]
    fn a_learner_neither_blocks_nor_dictates_the_list() {
        let mut state = State::new();
        state.set_non_voters([2].into());
        for (member_id, list) in [(1, "old"), (2, "stale"), (1, "new")] {
            assert_ne!(state.cluster.desired_list, "stale");
            let attributes = MemberAttributes {
                member_id,
                directory_id: member_id,
                member_list: list.into(),
                ..MemberAttributes::default()
            };
            state.publish(&attributes).unwrap();
        }
        assert_eq!(state.cluster.desired_list, "new");
    }

    #[test]
    fn retries_keep_the_stamp_of_the_last_backup_and_the_oldest_series_are_forgotten() {
        let mut cluster = ClusterState::default();
        let mut add = |series, number| {
            cluster.add_stamp(
                Stamp {
                    series,
                    number,
                    ..Stamp::default()
                },
                0,
            );
            Vec::from_iter(cluster.stamps().iter().map(|it| (it.series, it.number)))
        };
        let [.., retried] = [1, 2, 3, 3, 3].map(|number| add(0, number));
        assert_eq!(retried, [(0, 2), (0, 3)]);
        (1..600).for_each(|series| drop(add(series, 1)));
        assert_eq!(add(600, 1), Vec::from_iter((89..=600).map(|it| (it, 1))));
    }

    #[test]
    fn only_an_operator_ends_the_alarm_of_an_operator() {
        let mut cluster = ClusterState::default();
        for (until_bytes, is_active, alarms) in [
            (None, true, 1),
            (Some(5), true, 1),
            (Some(5), false, 1),
            (None, false, 0),
        ] {
            cluster.change_alarm(&AlarmChange {
                alarm: Alarm {
                    until_bytes,
                    ..Alarm::default()
                },
                is_active,
            });
            assert_eq!(cluster.alarms.len(), alarms);
        }
    }
}
