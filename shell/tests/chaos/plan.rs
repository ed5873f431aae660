//! The fault schedule, drawn from a seed before the cluster starts.

use std::fmt;
use std::time::Duration;

use metastore_test_support::random::Random;

/// The member that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The member with this index.
    Member(usize),
    /// The leader at the start of the fault.
    Leader,
}

/// A fault.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// SIGKILL, and a restart after a while.
    Kill(Target),
    /// SIGKILL for all at once: a power cut.
    KillAll,
    /// SIGSTOP, and SIGCONT after a while.
    Pause(Target),
    /// SIGTERM, and a restart as soon as it has exited.
    Restart(Target),
    /// The member loses its disk and is replaced by a new one.
    Replace(Target),
    /// A leader transfer.
    Transfer,
    /// Drops all messages from and to the member.
    Isolate(Target),
    /// Drops all messages from the member, or all messages to it.
    HalfIsolate {
        /// The member.
        target: Target,
        /// True for the messages from it.
        outgoing: bool,
    },
    /// Drops all messages from one member to another.
    Cut {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
    },
    /// Delays all messages from and to the member.
    Delay {
        /// The member.
        target: Target,
        /// The delay.
        by: Duration,
    },
    /// Limits the bandwidth from and to the member.
    Throttle {
        /// The member.
        target: Target,
        /// The bandwidth of each link in each direction.
        bytes_per_second: u64,
    },
}

/// An entry of the schedule.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Planned {
    /// Time since the end of the fault before it.
    pub(crate) after: Duration,
    pub(crate) fault: Fault,
    /// Its duration.
    pub(crate) lasts: Duration,
    /// Whether the affected connections are closed at its end.
    pub(crate) resets: bool,
}

/// Two schedules that run in parallel.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plan {
    /// Faults of processes.
    pub(crate) processes: Vec<Planned>,
    /// Faults of links.
    pub(crate) links: Vec<Planned>,
}

impl Plan {
    /// Draws a plan that lasts at least `length`.
    pub(crate) fn draw(seed: u64, members: usize, length: Duration) -> Self {
        let mut rng = Random::seeded(seed);
        Self {
            processes: schedule(&mut rng, length, |rng| of_processes(rng, members)),
            links: schedule(&mut rng, length, |rng| of_links(rng, members)),
        }
    }
}

fn schedule(
    rng: &mut Random,
    length: Duration,
    mut draw: impl FnMut(&mut Random) -> Fault,
) -> Vec<Planned> {
    let mut planned = Vec::new();
    let mut time = Duration::ZERO;
    while time < length {
        let after = Duration::from_millis(300 + rng.below(3000));
        let lasts = match rng.below(3) {
            0 => 20 + rng.below(300),
            1 => 300 + rng.below(2000),
            _ => 2000 + rng.below(5000),
        };
        let lasts = Duration::from_millis(lasts);
        time += after + lasts;
        planned.push(Planned {
            after,
            fault: draw(rng),
            lasts,
            resets: rng.percent(50),
        });
    }
    planned
}

fn of_processes(rng: &mut Random, members: usize) -> Fault {
    match rng.below(100) {
        0..=29 => Fault::Kill(target(rng, members)),
        30..=34 => Fault::KillAll,
        35..=59 => Fault::Pause(target(rng, members)),
        60..=74 => Fault::Restart(target(rng, members)),
        75..=84 => Fault::Replace(target(rng, members)),
        _ => Fault::Transfer,
    }
}

fn of_links(rng: &mut Random, members: usize) -> Fault {
    match rng.below(100) {
        0..=29 => Fault::Isolate(target(rng, members)),
        30..=49 => Fault::HalfIsolate {
            target: target(rng, members),
            outgoing: rng.percent(50),
        },
        50..=74 => {
            let from = rng.index(members);
            let to = (from + 1 + rng.index(members - 1)) % members;
            Fault::Cut { from, to }
        }
        75..=89 => Fault::Delay {
            target: target(rng, members),
            by: Duration::from_millis(5 + rng.below(200)),
        },
        _ => Fault::Throttle {
            target: target(rng, members),
            bytes_per_second: 2_000 << rng.below(6),
        },
    }
}

fn target(rng: &mut Random, members: usize) -> Target {
    match rng.percent(50) {
        true => Target::Leader,
        false => Target::Member(rng.index(members)),
    }
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} for {:?}", self.fault, self.lasts)
    }
}

#[test]
fn one_seed_is_one_plan() {
    let draw = |seed| Plan::draw(seed, 3, Duration::from_secs(60));
    assert_eq!(draw(7), draw(7));
    assert_ne!(draw(7), draw(8));
    let plan = draw(7);
    assert!(plan.processes.len() > 5 && plan.links.len() > 5, "{plan:?}");
}
