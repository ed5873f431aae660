//! The features that a world can have, and the subset that a seed omits.
//!
//! This is swarm testing. A world with every feature never reaches some situations: for example, no log grows long if
//! members crash all the time. Half of all seeds therefore omit a random set of faults and kinds of clients.

use std::collections::BTreeSet;
use std::fmt;

use crate::runner::rng::Rng;
use crate::runner::world::World;

/// One kind of fault or client that can be omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    Splits,
    OneWayCuts,
    HeldMessages,
    PowerLosses,
    FailingLogs,
    FailingCheckpoints,
    SlowDisks,
    Pauses,
    Suspensions,
    Transfers,
    RollingRestarts,
    DiskDamage,
    Crashes,
    StartCrashes,
    Losses,
    SilentLosses,
    Duplicates,
    Stalls,
    TargetedFaults,
    TransferClients,
    LeaseClients,
    MembershipClients,
    WatchClients,
    NonMembers,
}

use Feature::*;

/// All features, with the names that the world line uses.
const ALL: [(Feature, &str); 24] = [
    (Splits, "splits"),
    (OneWayCuts, "one-way-cuts"),
    (HeldMessages, "held-messages"),
    (PowerLosses, "power-losses"),
    (FailingLogs, "failing-logs"),
    (FailingCheckpoints, "failing-checkpoints"),
    (SlowDisks, "slow-disks"),
    (Pauses, "pauses"),
    (Suspensions, "suspensions"),
    (Transfers, "transfers"),
    (RollingRestarts, "rolling-restarts"),
    (DiskDamage, "disk-damage"),
    (Crashes, "crashes"),
    (StartCrashes, "start-crashes"),
    (Losses, "losses"),
    (SilentLosses, "silent-losses"),
    (Duplicates, "duplicates"),
    (Stalls, "stalls"),
    (TargetedFaults, "targeted-faults"),
    (TransferClients, "transfer-clients"),
    (LeaseClients, "lease-clients"),
    (MembershipClients, "membership-clients"),
    (WatchClients, "watch-clients"),
    (NonMembers, "non-members"),
];

/// The features that a seed omits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OmittedFeatures(BTreeSet<Feature>);

impl OmittedFeatures {
    /// Draws the omitted features. Half of the worlds omit none, and the others omit a random subset.
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = Rng::new(seed, "left out");
        let odds = [0, 0, 250, 600][rng.index(4)];
        let all = ALL.iter().map(|(feature, _)| *feature);
        Self(all.filter(|_| rng.permille(odds)).collect())
    }

    /// Whether this feature is omitted.
    pub(crate) fn holds(&self, feature: Feature) -> bool {
        self.0.contains(&feature)
    }

    /// Removes the omitted features from a world.
    pub(crate) fn apply(&self, world: &mut World) {
        world
            .schedule
            .retain(|fault| !self.holds(fault.kind.feature()));
        let numbers = [
            (Crashes, &mut world.crash_permille),
            (StartCrashes, &mut world.start_crash_permille),
            (Losses, &mut world.loss_permille),
            (Duplicates, &mut world.duplicate_permille),
            (Stalls, &mut world.stall_permille),
            (TargetedFaults, &mut world.targeted_fault_permille),
            (TargetedFaults, &mut world.coincidence_permille),
            (TransferClients, &mut world.transfer_clients),
            (LeaseClients, &mut world.lease_clients),
            (MembershipClients, &mut world.membership_clients),
            (WatchClients, &mut world.watch_clients),
        ];
        for (feature, number) in numbers {
            if self.holds(feature) {
                *number = 0;
            }
        }
        world.silent_loss &= !self.holds(SilentLosses);
    }
}

impl fmt::Display for OmittedFeatures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("nothing");
        }
        let names = ALL.iter().filter(|(feature, _)| self.holds(*feature));
        for (place, (_, name)) in names.enumerate() {
            let comma = if place > 0 { "," } else { "" };
            write!(f, "{comma}{name}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::world::Options;

    #[test]
    fn half_of_the_worlds_omit_nothing_and_every_feature_is_omitted_somewhere() {
        let drawn: Vec<OmittedFeatures> = (1..=400).map(OmittedFeatures::draw).collect();
        let whole = drawn.iter().filter(|out| out.0.is_empty()).count();
        assert!((160..240).contains(&whole), "{whole}");
        for (feature, name) in ALL {
            assert!(drawn.iter().any(|out| out.holds(feature)), "{name}");
        }
    }

    #[test]
    fn omitted_features_are_in_no_world() {
        for seed in 1..=200 {
            let world = World::draw(seed, &Options::default());
            let out = OmittedFeatures::draw(seed);
            let mut schedule = world.schedule.iter();
            assert!(
                schedule.all(|fault| !out.holds(fault.kind.feature())),
                "{seed}"
            );
            assert!(!out.holds(Crashes) || world.crash_permille == 0, "{seed}");
            assert!(
                !out.holds(WatchClients) || world.watch_clients == 0,
                "{seed}"
            );
            assert!(!out.holds(SilentLosses) || !world.silent_loss, "{seed}");
        }
    }
}
