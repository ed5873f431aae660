//! Regression scenarios: worlds that recreate the conditions of a bug in MetaStore or in etcd. Each is named after the
//! property that it protects.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::run;
use crate::runner::trace::Telling;
use crate::runner::world::{Options, World};

mod consensus;
mod slow_disks;
pub(crate) mod source;
mod storage;
mod watches_and_leases;

/// One property, and the worlds that test it.
pub(crate) struct Scenario {
    /// The property, which is also the scenario's name.
    pub(crate) name: &'static str,
    /// A description of the bug that violated the property.
    pub(crate) bug: &'static str,
    /// The numbers of etcd's issues; empty for a bug of this store.
    pub(crate) etcd_issues: &'static [u32],
    /// The seeds of its worlds.
    pub(crate) seeds: RangeInclusive<u64>,
    /// The options with which a world is drawn.
    pub(crate) options: fn() -> Options,
    /// Adjusts the generated world to the conditions of the bug.
    pub(crate) shape: fn(&mut World),
    /// How often a run reached the situation that the scenario is for. A scenario fails if none of its worlds did.
    pub(crate) coverage: fn(&Cluster) -> u64,
}

/// All scenarios, by topic.
pub(crate) fn all() -> impl Iterator<Item = &'static Scenario> {
    let tables = [
        storage::SCENARIOS,
        consensus::SCENARIOS,
        slow_disks::SCENARIOS,
        watches_and_leases::SCENARIOS,
    ];
    tables.into_iter().flatten()
}

/// The scenario of this name.
pub(crate) fn named(name: &str) -> Option<&'static Scenario> {
    all().find(|scenario| scenario.name == name)
}

impl Scenario {
    /// Runs one of its worlds. Returns whether every check passed.
    pub(crate) fn run(&self, seed: u64, telling: Telling) -> bool {
        let options = Options {
            plain: true,
            ..(self.options)()
        };
        let mut world = World::draw(seed, &options);
        (self.shape)(&mut world);
        world.coverage = Some(self.coverage);
        run::run(world, telling, &format!("scenario {} {seed}", self.name))
    }
}

/// Leaves three members at moderate speed, without clients and faults.
fn bare(world: &mut World) {
    world.schedule.clear();
    world.members = 3;
    (world.key_clients, world.transfer_clients) = (0, 0);
    (world.lease_clients, world.membership_clients) = (0, 0);
    world.watch_clients = 0;
    world.keys = 6;
    world.fault_phase = Duration::from_secs(20);
    world.stall_permille = 0;
    world.sync_ms_max = 4;
    (world.crash_permille, world.start_crash_permille) = (0, 0);
    world.message_ms_max = 5;
    (world.loss_permille, world.duplicate_permille) = (0, 0);
    world.silent_loss = false;
}

/// Schedules one kind of fault every `every_ms` for `duration_ms`, at one member after the other.
fn repeat_fault(world: &mut World, every_ms: u64, duration_ms: u64, kind: fn(u64) -> FaultKind) {
    let phase_ms = u64::try_from(world.fault_phase.as_millis()).unwrap_or(u64::MAX);
    let times = phase_ms.saturating_sub(duration_ms) / every_ms;
    let fault = |number| Fault {
        number,
        at: Duration::from_millis(number * every_ms - every_ms / 2),
        duration: Duration::from_millis(duration_ms),
        kind: kind(1 + number % world.members),
    };
    world.schedule = (1..=times).map(fault).collect();
}

/// Schedules damage to the members' disks again and again, while members sometimes crash and restart.
fn damage_disks(world: &mut World, kind: fn(u64) -> FaultKind) {
    bare(world);
    world.members = 5;
    world.key_clients = 4;
    world.pause_ms_max = 20;
    world.crash_permille = 5;
    world.down_ms_max = 500;
    world.fault_phase = Duration::from_secs(30);
    repeat_fault(world, 6000, 1000, kind);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_scenario_is_found_by_its_name_and_has_a_seed() {
        for scenario in all() {
            assert!(named(scenario.name).is_some());
            assert!(!scenario.seeds.is_empty() && !scenario.bug.is_empty());
        }
        assert!(named("nothing").is_none());
        let names: BTreeSet<&str> = all().map(|scenario| scenario.name).collect();
        assert_eq!(names.len(), all().count());
        assert!(names.len() >= 34);
    }
}
