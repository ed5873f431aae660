//! WAL stalls: what a member does while an fsync of its WAL does not complete.
//!
//! The WAL is *stalled* when a write has waited for half an election timeout. Raft continues as far as it can: a leader
//! can still commit using its followers' disks. But it must keep all unwritten entries in memory, and it tolerates one
//! follower failure fewer. A stalled leader therefore hands over leadership if that would help, that is, if a quorum
//! without it has synced the same write much faster.
//!
//! Raft blocks while it waits for a vote to be synced. A member whose disk hangs thus cannot be elected, because it
//! requests votes only after its own vote is durable. It cannot follow a new leader either, so it rejects clients,
//! which can then try another member.

use std::collections::VecDeque;
use std::time::Duration;

use crate::api::condition::WalHealth;
use crate::config::MemberConfig;
use crate::storage::wal::Record;

/// A leader hands over if it has waited this many times as long as a quorum without it. If all disks are equally slow,
/// another leader would be no better.
const TIMES_SLOWER: u32 = 4;

/// For this many election timeouts after a handover, a member hands over again only after the second number of them. So
/// disks that take turns in being slow do not pass the leadership round.
const PAUSE_TIMEOUTS: u32 = 60;
const PAUSE_WAIT_TIMEOUTS: u32 = 2;

/// Tracks the WAL writes that are waiting for an fsync.
pub(crate) struct WalStall {
    election_timeout: Duration,
    request_timeout: Duration,
    /// Half an election timeout.
    step: Duration,
    /// Oldest first.
    writes: VecDeque<UnsyncedWrite>,
    /// The number of writes at the front whose entries are committed.
    committed_writes: usize,
    /// The ticket of the newest vote among them.
    vote: Option<u64>,
    handed_over_at: Option<Duration>,
}

struct UnsyncedWrite {
    ticket: u64,
    began: Duration,
    /// Its last entry. None for a vote.
    index: Option<u64>,
    /// How long the other members took to commit it.
    committed_after: Option<Duration>,
}

impl WalStall {
    pub(crate) fn new(config: &MemberConfig) -> Self {
        Self {
            election_timeout: config.election_timeout,
            request_timeout: config.request_timeout,
            step: config.election_timeout / 2,
            writes: VecDeque::new(),
            committed_writes: 0,
            vote: None,
            handed_over_at: None,
        }
    }

    /// Records the start of a write whose fsync raft waits for.
    pub(crate) fn handle_write(&mut self, now: Duration, ticket: u64, records: &[Record]) {
        let index = match records.last() {
            Some(Record::Entry { index, .. }) => Some(*index),
            Some(Record::Vote(_)) => {
                self.vote = Some(ticket);
                None
            }
            _ => None,
        };
        self.writes.push_back(UnsyncedWrite {
            ticket,
            began: now,
            index,
            committed_after: None,
        });
    }

    /// Records that the writes of the step that began at `began` reach the disk only `now`. The time that this member
    /// spent on that step says nothing about its disk.
    pub(crate) fn handle_step_ended(&mut self, began: Duration, now: Duration) {
        let newest = self.writes.iter_mut().rev();
        for write in newest.take_while(|it| it.began == began) {
            write.began = now;
        }
    }

    /// Records that all writes up to ticket `up_to` are durable.
    pub(crate) fn handle_synced(&mut self, up_to: u64) {
        while self.writes.pop_front_if(|it| it.ticket <= up_to).is_some() {
            self.committed_writes = self.committed_writes.saturating_sub(1);
        }
        self.vote.take_if(|ticket| *ticket <= up_to);
    }

    /// Records the commit index. A committed entry that is not yet durable here was synced by a quorum without this
    /// member.
    pub(crate) fn handle_committed(&mut self, now: Duration, committed: u64) {
        while let Some(write) = self.writes.get_mut(self.committed_writes)
            && write.index.is_some_and(|index| index <= committed)
        {
            write.committed_after = Some(now - write.began);
            self.committed_writes += 1;
        }
    }

    /// Whether a write has waited for half an election timeout.
    pub(crate) fn is_stalled(&self, now: Duration) -> bool {
        self.writes
            .front()
            .is_some_and(|it| now - it.began >= self.step)
    }

    /// How long the WAL has been stalled, rounded down to a multiple of half an election timeout. `None` if it is not
    /// stalled.
    pub(crate) fn stalled_for(&self, now: Duration) -> Option<Duration> {
        self.is_stalled(now).then(|| {
            let steps = self.waited(now).as_nanos() / self.step.as_nanos();
            self.step
                .saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX))
        })
    }

    /// Whether raft waits for a vote to be synced.
    pub(crate) fn has_unsynced_vote(&self) -> bool {
        self.vote.is_some()
    }

    /// Whether the WAL is stalled while raft waits for a vote to be synced. Raft's view of the leader is then out of
    /// date.
    pub(crate) fn blocks_raft(&self, now: Duration) -> bool {
        self.vote.is_some() && self.is_stalled(now)
    }

    /// Whether a write has waited for an election timeout. By then no leader sends this member new entries.
    pub(crate) fn stops_replication(&self, now: Duration) -> bool {
        self.waited(now) >= self.election_timeout
    }

    /// Whether a write has waited for a full request timeout. The member then accepts nothing that would have to wait
    /// for the disk, which keeps its memory bounded.
    pub(crate) fn is_hung(&self, now: Duration) -> bool {
        self.waited(now) >= self.request_timeout
    }

    /// The worst that can be said of the WAL.
    pub(crate) fn health(&self, now: Duration) -> WalHealth {
        match self.is_stalled(now) {
            true if self.is_hung(now) => WalHealth::Hung,
            true if self.blocks_raft(now) => WalHealth::Blocked,
            true if self.stops_replication(now) => WalHealth::Stalled,
            _ => WalHealth::Sound,
        }
    }

    /// Whether this leader's disk is so much slower than its followers' that it should hand over leadership.
    pub(crate) fn should_hand_over(&self, now: Duration) -> bool {
        if self.committed_writes == 0 {
            return false;
        }
        let pause = self.election_timeout * PAUSE_TIMEOUTS;
        let least = match self.handed_over_at.is_some_and(|at| now < at + pause) {
            true => self.election_timeout * PAUSE_WAIT_TIMEOUTS,
            false => self.step,
        };
        // Every write counts, because shared storage may have stalled for the others a moment later.
        let mut others = self
            .writes
            .iter()
            .map(|it| it.committed_after.unwrap_or(now - it.began));
        let waited = self.waited(now);
        let is_slower = waited >= least && others.all(|took| waited >= took * TIMES_SLOWER);
        is_slower || self.is_hung(now) && !self.others_hang_too(now)
    }

    /// Whether the other members have failed to commit an entry for half a request timeout.
    fn others_hang_too(&self, now: Duration) -> bool {
        self.writes
            .get(self.committed_writes)
            .is_some_and(|it| it.index.is_some() && now - it.began >= self.request_timeout / 2)
    }

    /// Records that this leader has handed over because of its disk.
    pub(crate) fn handle_handover(&mut self, now: Duration) {
        self.handed_over_at = Some(now);
    }

    /// When the result of [`WalStall::stalled_for`] or of [`WalStall::health`] next changes.
    pub(crate) fn deadline(&self, now: Duration) -> Option<Duration> {
        let began = self.writes.front()?.began;
        let next = self.stalled_for(now).unwrap_or_default() + self.step;
        Some(
            began
                + if self.is_hung(now) {
                    next
                } else {
                    next.min(self.request_timeout)
                },
        )
    }

    /// How long the oldest write has waited.
    pub(crate) fn waited(&self, now: Duration) -> Duration {
        self.writes
            .front()
            .map_or(Duration::ZERO, |it| now - it.began)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn write_entry(stall: &mut WalStall, at: u64, index: u64) {
        let payload = Vec::new();
        stall.handle_write(ms(at), index, &[Record::Entry { index, payload }]);
    }

    /// The first millisecond at which a leader hands over, if the others commit its write after so many.
    fn hands_over_after(stall: &mut WalStall, began: u64, others: Option<u64>) -> Option<u64> {
        write_entry(stall, began, 1);
        let found = (0..20_000).find(|waited| {
            let committed = others.is_some_and(|others| *waited >= others);
            stall.handle_committed(ms(began + waited), committed.into());
            stall.should_hand_over(ms(began + waited))
        });
        stall.handle_synced(1);
        found
    }

    #[test]
    fn a_leader_hands_over_only_if_a_quorum_without_it_is_much_faster() {
        let stall = &mut WalStall::new(&MemberConfig::usual(1));
        assert_eq!(hands_over_after(stall, 0, Some(2)), Some(500));
        assert_eq!(hands_over_after(stall, 0, Some(250)), Some(1000));
        assert_eq!(hands_over_after(stall, 0, Some(600)), Some(2400));
        assert_eq!(hands_over_after(stall, 0, Some(10_000)), Some(10_000));
        assert_eq!(hands_over_after(stall, 0, None), None);
    }

    #[test]
    fn a_leader_stays_if_the_other_disks_stall_a_moment_later_and_recover_first() {
        let stall = &mut WalStall::new(&MemberConfig::usual(1));
        write_entry(stall, 0, 1);
        stall.handle_committed(ms(2), 1);
        write_entry(stall, 50, 2);
        assert!(!stall.should_hand_over(ms(1400)));
        stall.handle_committed(ms(1400), 2);
        assert!(!stall.should_hand_over(ms(1401)));
    }

    #[test]
    fn a_hung_leader_stays_as_long_as_the_other_disks_hang_too() {
        let stall = &mut WalStall::new(&MemberConfig::usual(1));
        write_entry(stall, 0, 1);
        stall.handle_committed(ms(2), 1);
        write_entry(stall, 50, 2);
        assert!(stall.is_hung(ms(7000)) && !stall.should_hand_over(ms(7000)));
        stall.handle_committed(ms(9000), 2);
        assert!(stall.should_hand_over(ms(9000)));
    }

    #[test]
    fn for_a_minute_after_a_handover_a_leader_waits_longer() {
        let stall = &mut WalStall::new(&MemberConfig::usual(1));
        stall.handle_handover(ms(0));
        assert_eq!(hands_over_after(stall, 50_000, Some(2)), Some(2000));
        assert_eq!(hands_over_after(stall, 60_000, Some(2)), Some(500));
    }

    #[test]
    fn a_long_step_does_not_count_for_its_own_writes() {
        let stall = &mut WalStall::new(&MemberConfig::usual(1));
        write_entry(stall, 100, 1);
        write_entry(stall, 200, 2);
        stall.handle_step_ended(ms(200), ms(2200));
        assert_eq!(stall.stalled_for(ms(2200)), Some(ms(2000)));
        stall.handle_synced(1);
        assert_eq!(stall.stalled_for(ms(2699)), None);
        assert_eq!(stall.stalled_for(ms(2700)), Some(ms(500)));
    }

    #[test]
    fn a_stall_counts_from_the_oldest_unsynced_write() {
        let stall = &mut WalStall::new(&MemberConfig::usual(1));
        assert_eq!(stall.deadline(ms(0)), None);
        write_entry(stall, 100, 1);
        stall.handle_write(ms(400), 2, &[Record::Vote(Vec::new())]);
        assert_eq!(stall.stalled_for(ms(599)), None);
        assert!(!stall.blocks_raft(ms(599)) && stall.blocks_raft(ms(600)));
        assert_eq!(stall.stalled_for(ms(1599)), Some(ms(1000)));
        assert_eq!(stall.deadline(ms(1599)), Some(ms(1600)));
        assert!(!stall.is_hung(ms(7099)) && stall.is_hung(ms(7100)));
        stall.handle_synced(1);
        assert_eq!(stall.stalled_for(ms(1399)), Some(ms(500)));
        stall.handle_synced(2);
        assert!(!stall.blocks_raft(ms(9000)) && !stall.is_hung(ms(9000)));
    }
}
