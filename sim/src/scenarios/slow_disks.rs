//! Scenarios with slow or hung disks.

use std::time::Duration;

use super::{Scenario, bare, repeat_fault};
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::sometimes::Situation;
use crate::runner::world::Options;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "a_hung_disk_holds_up_no_client",
        bug: "A leader whose disk hung went on leading. Reads on a member whose disk hung waited until their deadline.",
        etcd_issues: &[],
        seeds: 1..=6,
        options: Options::default,
        shape: |world| {
            bare(world);
            world.members = 3 + 2 * (world.seed % 2);
            (world.key_clients, world.lease_clients) = (3, 1);
            world.pause_ms_max = 100;
            world.message_ms_max = 1;
            world.hung_disk_ms = 5000;
            // Half of the worlds have no earlier stall.
            if world.seed > 3 {
                repeat_fault(world, 5000, 4000, FaultKind::HungDisk);
            }
        },
        coverage: |cluster| cluster.sometimes.count(Situation::HandedOverStalled),
    },
    Scenario {
        name: "equally_slow_disks_do_not_pass_the_leadership_round",
        bug: "None so far. A leader that handed over at each slow sync would do so all the time here.",
        etcd_issues: &[],
        seeds: 1..=10,
        options: Options::default,
        // Each sync takes between 30 and 750 ms.
        shape: |world| {
            bare(world);
            world.key_clients = 3;
            world.pause_ms_max = 100;
            world.sync_ms_max = 25;
            world.fault_phase = Duration::from_secs(50);
            let slow = |id| Fault {
                number: id,
                at: Duration::from_secs(3),
                duration: world.fault_phase,
                kind: FaultKind::SlowDisk(id, 30),
            };
            world.schedule = (1..=world.members).map(slow).collect();
            // By chance each member may once be much slower than the others.
            world.handovers_max = Some(world.members);
        },
        coverage: |cluster| cluster.sometimes.count(Situation::WalStalled),
    },
];
