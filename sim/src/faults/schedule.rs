//! The fault schedule, a list of faults with their times. It is generated before the run starts, so that the shrinker
//! can remove individual faults from a failing run.

use std::fmt;
use std::time::Duration;

use crate::runner::features::Feature;
use crate::runner::rng::Rng;

/// One scheduled fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    /// The fault's number in the schedule, which `--without` refers to.
    pub(crate) number: u64,
    pub(crate) at: Duration,
    pub(crate) duration: Duration,
    pub(crate) kind: FaultKind,
}

/// The kinds of faults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// These members are cut off from all others, but can reach each other.
    Split(Vec<u64>),
    /// Messages from the first member to the second are dropped. The other direction works.
    OneWay(u64, u64),
    /// Messages from the first member to the second are held back, and arrive in a different order when the fault ends.
    HoldMessages(u64, u64),
    /// The member loses power until the fault ends.
    PowerLoss(u64),
    /// The next WAL write fails. The member stops, and is restarted when the fault ends.
    LogWriteFails(u64, DiskError),
    /// Checkpoints fail, while WAL writes keep working.
    CheckpointsFail(u64),
    /// The member's fsyncs are slower by the given factor.
    SlowDisk(u64, u64),
    /// No write to the WAL or to a checkpoint completes until the fault ends.
    HungDisk(u64),
    /// The process is paused, as by a debugger.
    Pause(u64),
    /// The process is paused together with its clock, as on a suspended virtual machine.
    Suspend(u64),
    /// The leader is asked to transfer leadership to this member.
    Transfer(u64),
    /// All members are stopped and restarted, one after the other.
    RollingRestart,
    /// A bit flips in old data of a member's disk.
    BitRot(u64),
    /// While a member is down, a file of its log is truncated, lost or swapped with another.
    LostFiles(u64),
    /// A sender whose id belongs to no member tells this member that it was removed and that it has a different leader.
    NonMember(u64),
}

/// How a log write fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskError {
    /// An I/O error. Nothing or a part of the write is on the disk.
    Io,
    /// No space.
    Full,
    /// The sync fails. Any part of the write may be on the disk.
    Sync,
}

impl DiskError {
    /// All kinds.
    pub(crate) const ALL: [DiskError; 3] = [DiskError::Io, DiskError::Full, DiskError::Sync];
}

/// Draws the faults of a phase of this length.
pub(crate) fn draw(seed: u64, members: u64, phase: Duration, count: u64) -> Vec<Fault> {
    let mut rng = Rng::new(seed, "plan");
    let phase_ms = u64::try_from(phase.as_millis()).unwrap_or(u64::MAX);
    let faults = (0..count).map(|_| {
        let at = Duration::from_millis(rng.between(500, phase_ms));
        let duration = Duration::from_millis(match rng.index(3) {
            0 => rng.between(20, 500),
            1 => rng.between(500, 3000),
            _ => rng.between(3000, 8000),
        });
        (at, duration, kind(&mut rng, members))
    });
    let mut faults: Vec<_> = faults.collect();
    faults.sort_by_key(|(at, ..)| *at);
    let numbered = faults.into_iter().zip(1..);
    numbered
        .map(|((at, duration, kind), number)| Fault {
            number,
            at,
            duration,
            kind,
        })
        .collect()
}

/// Draws maintenance operations and the rarer faults. They are numbered after `scheduled`.
pub(crate) fn draw_more(seed: u64, members: u64, phase: Duration, scheduled: u64) -> Vec<Fault> {
    let mut rng = Rng::new(seed, "more faults");
    let phase_ms = u64::try_from(phase.as_millis()).unwrap_or(u64::MAX);
    let count = [0, 1, 3, 6][rng.index(4)];
    let mut faults = Vec::new();
    for number in 1..=count {
        let one = rng.between(1, members);
        let kind = match rng.index(8) {
            0 | 1 => FaultKind::Suspend(one),
            2 | 3 => FaultKind::Transfer(one),
            4 | 5 => FaultKind::RollingRestart,
            _ => FaultKind::BitRot(one),
        };
        faults.push(Fault {
            number: scheduled + number,
            at: Duration::from_millis(rng.between(500, phase_ms)),
            duration: Duration::from_millis(rng.between(20, 8000)),
            kind,
        });
    }
    let mut rare = Rng::new(seed, "files of the log");
    if rare.permille(150) {
        faults.push(Fault {
            number: scheduled + LOST_FILES,
            at: Duration::from_millis(rare.between(500, phase_ms)),
            duration: Duration::from_millis(rare.between(20, 8000)),
            kind: FaultKind::LostFiles(rare.between(1, members)),
        });
    }
    // A random stream of its own leaves the rest of the schedule as it is.
    let mut add_few = |stream, offset, duration_ms_min, kind: fn(u64) -> FaultKind| {
        let mut rng = Rng::new(seed, stream);
        for number in 1..=[0, 0, 1, 3][rng.index(4)] {
            faults.push(Fault {
                number: scheduled + offset + number,
                at: Duration::from_millis(rng.between(500, phase_ms)),
                duration: Duration::from_millis(rng.between(duration_ms_min, 8000)),
                kind: kind(rng.between(1, members)),
            });
        }
    };
    add_few("hung disks", LOST_FILES, 300, FaultKind::HungDisk);
    add_few("strangers", count, 20, FaultKind::NonMember);
    faults
}

impl FaultKind {
    /// The feature that this fault belongs to.
    pub(crate) fn feature(&self) -> Feature {
        match self {
            FaultKind::Split(_) => Feature::Splits,
            FaultKind::OneWay(..) => Feature::OneWayCuts,
            FaultKind::HoldMessages(..) => Feature::HeldMessages,
            FaultKind::PowerLoss(_) => Feature::PowerLosses,
            FaultKind::LogWriteFails(..) => Feature::FailingLogs,
            FaultKind::CheckpointsFail(_) => Feature::FailingCheckpoints,
            FaultKind::SlowDisk(..) | FaultKind::HungDisk(_) => Feature::SlowDisks,
            FaultKind::Pause(_) => Feature::Pauses,
            FaultKind::Suspend(_) => Feature::Suspensions,
            FaultKind::Transfer(_) => Feature::Transfers,
            FaultKind::RollingRestart => Feature::RollingRestarts,
            FaultKind::BitRot(_) | FaultKind::LostFiles(_) => Feature::DiskDamage,
            FaultKind::NonMember(_) => Feature::NonMembers,
        }
    }
}

fn kind(rng: &mut Rng, members: u64) -> FaultKind {
    let one = rng.between(1, members);
    let alone = match rng.index(5) {
        0 => FaultKind::PowerLoss(one),
        1 => FaultKind::LogWriteFails(one, DiskError::ALL[rng.index(3)]),
        2 => FaultKind::CheckpointsFail(one),
        3 => FaultKind::SlowDisk(one, rng.between(5, 60)),
        _ => FaultKind::Pause(one),
    };
    if members == 1 {
        return alone;
    }
    let other = 1 + (one - 1 + rng.between(1, members - 1)) % members;
    match rng.index(8) {
        0 => FaultKind::Split(vec![one]),
        1 => {
            let mut side: Vec<u64> = (1..=members).filter(|_| rng.permille(500)).collect();
            if side.len() as u64 == members {
                side.pop();
            }
            FaultKind::Split(if side.is_empty() { vec![other] } else { side })
        }
        2 => FaultKind::OneWay(one, other),
        3 => FaultKind::HoldMessages(one, other),
        _ => alone,
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (number, at, duration) = (self.number, self.at.as_millis(), self.duration.as_millis());
        write!(
            f,
            "fault {number} at {at}ms for {duration}ms: {}",
            self.kind
        )
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultKind::Split(side) => {
                f.write_str("cut off")?;
                side.iter().try_for_each(|id| write!(f, " m{id}"))
            }
            FaultKind::OneWay(from, to) => write!(f, "nothing arrives from m{from} at m{to}"),
            FaultKind::HoldMessages(from, to) => {
                write!(f, "messages from m{from} to m{to} are held back")
            }
            FaultKind::PowerLoss(id) => write!(f, "power loss of m{id}"),
            FaultKind::LogWriteFails(id, error) => {
                write!(f, "a log write of m{id} fails ({error:?})")
            }
            FaultKind::CheckpointsFail(id) => write!(f, "checkpoints of m{id} fail"),
            FaultKind::SlowDisk(id, times) => {
                write!(f, "the disk of m{id} is {times} times as slow")
            }
            FaultKind::HungDisk(id) => write!(f, "the disk of m{id} hangs"),
            FaultKind::Pause(id) => write!(f, "m{id} is paused"),
            FaultKind::Suspend(id) => write!(f, "m{id} is suspended with its clock"),
            FaultKind::Transfer(id) => write!(f, "leadership is transferred to m{id}"),
            FaultKind::RollingRestart => f.write_str("all members are restarted in turn"),
            FaultKind::BitRot(id) => write!(f, "a bit flips on the disk of m{id}"),
            FaultKind::LostFiles(id) => write!(f, "the log of m{id} loses or swaps files"),
            FaultKind::NonMember(id) => write!(f, "a non-member sends to m{id}"),
        }
    }
}

/// The offset of this fault's number, above the numbers of the others. Those of hung disks follow it.
const LOST_FILES: u64 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_is_sorted_and_depends_on_the_seed() {
        let phase = Duration::from_secs(20);
        let schedule = draw(7, 3, phase, 30);
        assert_eq!(schedule, draw(7, 3, phase, 30));
        assert_ne!(schedule, draw(8, 3, phase, 30));
        assert!(schedule.is_sorted_by_key(|fault| (fault.at, fault.number)));
        assert!(schedule.iter().all(|fault| fault.at <= phase));
    }

    #[test]
    fn a_single_member_is_never_cut_off_and_no_split_has_all_members() {
        let schedule = |members| draw(3, members, Duration::from_secs(20), 300);
        let between = |kind: &FaultKind| {
            matches!(
                kind,
                FaultKind::Split(_) | FaultKind::OneWay(..) | FaultKind::HoldMessages(..)
            )
        };
        assert!(!schedule(1).iter().any(|fault| between(&fault.kind)));
        for fault in schedule(5) {
            match fault.kind {
                FaultKind::Split(side) => assert!((1..5).contains(&side.len()), "{side:?}"),
                FaultKind::OneWay(from, to) | FaultKind::HoldMessages(from, to) => {
                    assert_ne!(from, to)
                }
                _ => {}
            }
        }
    }
}
