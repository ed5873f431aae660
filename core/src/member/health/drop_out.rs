//! Dropping out: keeps the trouble of one member's disks or memory with that member.
//!
//! A member whose trouble gets worse with every entry stops taking entries, but only while the others are a sound quorum. It
//! tells the leader of its trouble with a [`Notice`](crate::raft::message::Notice), and decides by the [`Outlook`] that comes back. None of this decides
//! what is committed: a member that drops out at the wrong moment is like one that is slow.
//!
//! `docs/internals/drop-out.md` has the rules.

pub(crate) mod notices;
pub(crate) mod quorum;

use std::time::Duration;

use crate::api::trouble::{Disk, Trouble};
use crate::member::context::Context;
use crate::member::storage::checkpoints::Checkpoints;
use crate::raft::message::Outlook;
use crate::raft::metrics;
use crate::raft::snapshot_send::Chunk;
use crate::state::disk_quota::DiskRoom;
use crate::state::quota::{Limit, Limits, Usage};

/// A leader hands over at most once in so many election timeouts if its successor may be no better.
const PAUSE_TIMEOUTS: u32 = 60;

/// A member without its files is replaced after the others have been a sound quorum for so many election timeouts, and for
/// long enough to have checked their own files several times.
const SPARED_TIMEOUTS: u32 = 10;
const SPARED_TIME_MIN: Duration = Duration::from_secs(10);

/// A member can take so many bytes more into memory, whatever its budget for values.
const SLACK_BYTES_MIN: u64 = 1 << 20;

/// This member's trouble, and whether it has dropped out because of it.
#[derive(Default)]
pub(crate) struct DropOut {
    /// What the caller has last reported about the disks.
    fault: Option<Trouble>,
    room: Option<DiskRoom>,
    /// The room before the values of an incoming snapshot began to take it, and when the last chunk came.
    room_before_snapshot: Option<(DiskRoom, Duration)>,
    /// The applied index at which a leader had only a snapshot for this member, and that leader's term.
    needs_snapshot_at: Option<(u64, u64)>,
    /// The wait of apply for the disk, and when it began.
    wait: Option<((u64, u64), Duration)>,
    /// The leader's last outlook, and when it came.
    outlook: Option<(Outlook, Duration)>,
    trouble: Option<Trouble>,
    is_out: bool,
    /// Since when the outlooks have shown a sound quorum without a break.
    spared_since: Option<Duration>,
    handed_over_at: Option<Duration>,
}

impl DropOut {
    pub(crate) fn handle_room(&mut self, room: DiskRoom) {
        self.room = Some(room);
    }

    pub(crate) fn handle_fault(&mut self, fault: Option<Trouble>) {
        self.fault = fault;
    }

    /// The most urgent trouble.
    pub(crate) fn trouble(&self) -> Option<Trouble> {
        self.trouble
    }

    /// Whether this member has trouble, or apply waits for its disk.
    pub(crate) fn is_degraded(&self, cx: &Context) -> bool {
        self.trouble.is_some() || self.is_apply_stalled(cx)
    }

    /// Whether a restart would forget this member's votes and acknowledgements.
    pub(crate) fn has_lost_files(&self) -> bool {
        matches!(self.fault, Some(Trouble::Missing(_)))
    }

    /// Whether this member takes no entries, and so no requests that need one.
    pub(crate) fn refuses_clients(&self) -> bool {
        self.is_out || self.has_lost_files()
    }

    /// When the present wait of apply becomes a stall, or trouble.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let (_, since) = self.wait?;
        let times = [stall_time(cx), cx.config.request_timeout].map(|it| since + it);
        times.into_iter().filter(|at| *at > cx.now).min()
    }

    /// Records the outlook of the leader of `term`. Returns whether this member may give up its id.
    pub(crate) fn handle_outlook(&mut self, cx: &Context, term: u64, outlook: Outlook) -> bool {
        if term < metrics::vote(&cx.raft).leader_id.term {
            return false;
        }
        // Another leader may still have the entries.
        self.needs_snapshot_at.take_if(|it| it.1 != term);
        let is_unbroken = |it: (_, Duration)| cx.now <= it.1 + cx.config.election_timeout;
        let since = self
            .spared_since
            .filter(|_| self.outlook.is_some_and(is_unbroken));
        let is_spared = outlook.has_quorum && self.has_lost_files();
        self.spared_since = is_spared.then(|| since.unwrap_or(cx.now));
        self.outlook = Some((outlook, cx.now));
        self.may_be_replaced(cx)
    }

    /// Forgets what has become old. A member that is behind keeps its outlook, because it still lacks what that describes.
    fn handle_heartbeat(&mut self, cx: &Context) {
        let is_behind = self.is_out || self.needs_snapshot_at.is_some();
        self.outlook
            .take_if(|it| !is_behind && it.1 + cx.config.election_timeout < cx.now);
        self.room_before_snapshot
            .take_if(|it| it.1 + cx.config.request_timeout < cx.now);
    }

    /// Records that this member takes a chunk of a snapshot.
    fn handle_chunk(&mut self, cx: &Context, chunk: &Chunk) {
        if chunk.number == 0 {
            self.needs_snapshot_at = Some((applied(cx), chunk.vote().leader_id.term));
        }
        self.room_before_snapshot = self.room().zip(Some(cx.now));
    }

    /// Finds the trouble, and drops out or returns. Also brings up to date what this member publishes about its disks.
    pub(crate) fn poll(&mut self, cx: &mut Context, checkpoints: &Checkpoints, is_leader: bool) {
        let wait = cx.state_machine.borrow().disk_wait();
        let same = self.wait.filter(|it| Some(it.0) == wait);
        self.wait = same.or(wait.zip(Some(cx.now)));
        self.needs_snapshot_at
            .take_if(|it| is_leader || it.0 != applied(cx));
        self.outlook.take_if(|_| is_leader);
        // A leader gets no heartbeats, which would end this.
        self.room_before_snapshot.take_if(|_| is_leader);
        let is_hung = self.has_waited(cx, cx.config.request_timeout);
        let fault = self
            .fault
            .or(checkpoints
                .has_failed()
                .then_some(Trouble::Fails(Disk::Data)))
            .or(is_hung.then_some(Trouble::Hangs(Disk::Data)));
        // A full disk also fails, so a shortage is the better explanation.
        let shortage = self.shortage(cx);
        self.trouble = shortage.filter(|_| !self.has_lost_files()).or(fault);
        let is_fault_pressing = match fault {
            None | Some(Trouble::Missing(_)) => false,
            Some(Trouble::Fails(_) | Trouble::Hangs(_)) => {
                is_hung || self.needs_snapshot_at.is_some() || checkpoints.are_overdue(cx)
            }
            Some(_) => true,
        };
        let is_pressing = is_fault_pressing || shortage.is_some() || self.has_lost_files();
        self.is_out = is_pressing
            && self.outlook.is_some_and(|(it, _)| {
                let gains = is_fault_pressing || self.gains_by_leaving(cx, it.limits);
                it.has_quorum && gains || self.is_out_of_reach(cx, it.usage)
            });
        if let Some(attributes) = &mut cx.config.attributes {
            // Further entries make such a fault worse.
            attributes.has_broken_disk = is_fault_pressing;
            attributes.disk_quota_bytes = self.room().map_or(0, |it| it.quota_bytes);
        }
    }

    /// Records that this leader has given way.
    pub(crate) fn handle_handover(&mut self, now: Duration) {
        self.handed_over_at = Some(now);
    }

    /// The room that is lacking for this member's store, or for that of the leader.
    fn shortage(&self, cx: &Context) -> Option<Trouble> {
        let own = usage(cx);
        let theirs = self.outlook.map_or(own, |it| it.0.usage);
        let exceeds = |trouble, quota: u64, bytes: fn(Usage) -> u64| {
            // A store that hovers around a quota must not make its member come and go.
            let margin = if self.is_out && self.trouble == Some(trouble) {
                quota / 20
            } else {
                0
            };
            let used = bytes(own).max(bytes(theirs));
            (quota > 0 && used + 1 + margin >= quota).then_some(trouble)
        };
        let disk_quota = self.room().map_or(0, |it| it.quota_bytes);
        let is_refused = self.needs_snapshot_at.is_some() && !self.takes_snapshot(cx, theirs);
        exceeds(Trouble::Full(Disk::Data), disk_quota, |it| it.bytes)
            .or_else(|| {
                exceeds(Trouble::MemoryFull, cx.config.memory().quota_bytes, |it| {
                    it.memory_bytes
                })
            })
            .or((is_refused && self.outlook.is_some()).then_some(Trouble::NoRoomForSnapshot))
    }

    /// Whether these limits let the store grow well beyond what this member can hold. Otherwise puts stop soon anyway, and
    /// the member must stay for the deletes.
    fn gains_by_leaving(&self, cx: &Context, limits: Limits) -> bool {
        let allows_more = |limit: Option<Limit>, bytes| limit.is_none_or(|it| it.bytes > bytes);
        match (self.trouble, self.room().filter(|it| it.quota_bytes > 0)) {
            (Some(Trouble::Full(Disk::Data)), Some(room)) => {
                let half_reserve = room.capacity_bytes.saturating_sub(room.reserve_bytes / 2);
                allows_more(limits.on_disk(), half_reserve.max(room.quota_bytes))
            }
            (Some(Trouble::MemoryFull), _) => {
                let quota = cx.config.memory().quota_bytes;
                allows_more(limits.memory, quota + quota / 10)
            }
            _ => true,
        }
    }

    /// Whether catching up with a store of this size would exceed even the reserve. The member could not help a quorum then.
    fn is_out_of_reach(&self, cx: &Context, theirs: Usage) -> bool {
        let (own, memory) = (usage(cx), cx.config.memory());
        let slack = (memory.value_bytes + memory.slack_bytes).max(SLACK_BYTES_MIN);
        let needs_snapshot = self.needs_snapshot_at.is_some();
        let lacks_disk = self.room().is_some_and(|it| match needs_snapshot {
            true => theirs.bytes + own.bytes > it.capacity_bytes,
            false => theirs.bytes > it.capacity_bytes.max(own.bytes) + it.reserve_bytes / 4,
        });
        lacks_disk
            || match self.trouble {
                // It lacks only the entries that are under way.
                _ if !self.is_out && !needs_snapshot => false,
                Some(Trouble::MemoryFull) => {
                    theirs.memory_bytes > own.memory_bytes.max(memory.quota_bytes) + slack
                }
                // All new values would stay in memory.
                Some(Trouble::Fails(_) | Trouble::Hangs(_)) => theirs.bytes > own.bytes + slack,
                _ => false,
            }
    }

    /// Whether only a snapshot can bring this member back: its own store leaves it no room, but the leader's has shrunk.
    fn wants_snapshot(&self, cx: &Context) -> bool {
        let fits = |used, quota: u64| quota == 0 || used < quota - quota / 10;
        self.is_out
            && matches!(
                self.trouble,
                Some(Trouble::Full(Disk::Data) | Trouble::MemoryFull)
            )
            && self
                .outlook
                .is_some_and(|(Outlook { usage: theirs, .. }, _)| {
                    let own = usage(cx);
                    (theirs.bytes < own.bytes || theirs.memory_bytes < own.memory_bytes)
                        && fits(theirs.bytes, self.room().map_or(0, |it| it.quota_bytes))
                        && fits(theirs.memory_bytes, cx.config.memory().quota_bytes)
                        && self.takes_snapshot(cx, theirs)
                })
    }

    fn takes_snapshot(&self, cx: &Context, theirs: Usage) -> bool {
        self.room()
            .is_none_or(|it| it.takes_snapshot(usage(cx).bytes, theirs.bytes))
    }

    /// Whether this leader should give way to a sound quorum of the others.
    pub(crate) fn should_hand_over(&self, cx: &Context) -> bool {
        let pause = cx.config.election_timeout * PAUSE_TIMEOUTS;
        let may_try = self.handed_over_at.is_none_or(|at| cx.now >= at + pause);
        let is_hindered = match self.trouble {
            None => may_try && self.is_apply_stalled(cx),
            Some(_) => self.fault.is_some() || self.gains_by_leaving(cx, cx.published.limits),
        };
        is_hindered && quorum::has_sound_quorum(cx, Some(cx.id))
    }

    /// Whether this member may give up its id. No process starts with only one of two directories, so one with `--wal-dir`
    /// waits for its operator.
    fn may_be_replaced(&self, cx: &Context) -> bool {
        let time = (cx.config.election_timeout * SPARED_TIMEOUTS).max(SPARED_TIME_MIN);
        !cx.config.survey.has_wal_dir && self.spared_since.is_some_and(|at| cx.now >= at + time)
    }

    fn is_apply_stalled(&self, cx: &Context) -> bool {
        self.has_waited(cx, stall_time(cx))
    }

    fn has_waited(&self, cx: &Context, time: Duration) -> bool {
        self.wait.is_some_and(|(_, since)| cx.now >= since + time)
    }

    fn room(&self) -> Option<DiskRoom> {
        self.room_before_snapshot.map(|it| it.0).or(self.room)
    }
}

/// The wait of apply after which a leader hands over. If the other disks are as slow, their notices have arrived by then.
fn stall_time(cx: &Context) -> Duration {
    cx.config.election_timeout * 5 / 4
}

/// The trouble is part of the next view, so it follows the state and not the last view.
fn usage(cx: &Context) -> Usage {
    cx.state_machine.borrow().state.usage()
}

fn applied(cx: &Context) -> u64 {
    cx.state_machine.borrow().applied().unwrap_or(0)
}
