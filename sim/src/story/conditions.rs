//! Describes the members, clients and faults of a world in words.

use std::iter;

use crate::runner::run::mutant;
use crate::runner::world::World;

/// The members and clients of a world, and its faults: one line each.
pub(super) fn of(world: &World) -> Vec<String> {
    let clients = clients(world).into_iter().filter(|(count, _)| *count > 0);
    let clients = clients.map(|(count, kind)| counted(count, &format!("{kind} client")));
    let present: Vec<String> = iter::once(counted(world.members, "member"))
        .chain(clients)
        .collect();
    let mut lines = vec![present.join(", ")];
    let random = random_faults(world).into_iter();
    let random = random.filter(|(permille, _)| *permille > 0);
    lines.extend(random.map(|(permille, what)| format!("{what}, with odds of {permille} in 1000")));
    lines.extend(world.quota_bytes.map(|it| format!("a quota of {it} bytes")));
    lines.extend((world.older_release_permille > 0).then(|| "members of two releases".to_owned()));
    lines.extend((world.retention_ms > 0).then(|| "auto compaction".to_owned()));
    lines.extend((world.size_seed > 0).then(|| "small limits".to_owned()));
    lines.extend((world.constants_seed > 0).then(|| "lowered constants".to_owned()));
    lines.extend((world.connections > 0).then(|| "the server's connections".to_owned()));
    lines.extend((world.corrupt_members > 0).then(|| "a corrupt member".to_owned()));
    lines.extend((world.wiped_members > 0).then(|| "a wiped member".to_owned()));
    lines.extend((world.machine_faults > 0).then(|| "faults of disks and memory".to_owned()));
    lines.extend((world.sick_members > 0).then(|| "a sick member".to_owned()));
    // The schedule names members by their positions. The timeline has these faults with the members that they hit.
    let scheduled = world.schedule.len() as u64;
    lines.extend((scheduled > 0).then(|| counted(scheduled, "scheduled fault")));
    lines.extend(mutant().map(|name| format!("the mutant {name}")));
    lines
}

/// Lists what the original world (`drawn`) has and the shrunk `world` lacks.
pub(super) fn left_out(world: &World, drawn: &World) -> Vec<String> {
    let mut words = Vec::new();
    let faults = drawn.schedule.len().saturating_sub(world.schedule.len()) as u64;
    words.extend((faults > 0).then(|| counted(faults, "scheduled fault")));
    let members = drawn.members.saturating_sub(world.members);
    words.extend((members > 0).then(|| counted(members, "more member")));
    let is_gone = |((now, _), (before, _)): &((u64, &str), (u64, &str))| *now == 0 && *before > 0;
    let random = iter::zip(random_faults(world), random_faults(drawn)).filter(is_gone);
    words.extend(random.map(|((_, what), _)| what.to_owned()));
    let clients = iter::zip(clients(world), clients(drawn)).filter(is_gone);
    words.extend(clients.map(|((_, kind), _)| format!("{kind} clients")));
    words
}

fn clients(world: &World) -> [(u64, &'static str); 10] {
    [
        (world.key_clients, "key"),
        (world.transfer_clients, "transfer"),
        (world.lease_clients, "lease"),
        (world.membership_clients, "membership"),
        (world.lock_clients, "lock"),
        (world.watch_clients, "watch"),
        (world.watch_resume_clients, "watch-resume"),
        (world.sticky_read_clients, "sticky-read"),
        (world.general_clients, "general"),
        (world.backup_clients, "backup"),
    ]
}

fn random_faults(world: &World) -> [(u64, &'static str); 6] {
    [
        (world.crash_permille, "crashes at disk writes"),
        (world.start_crash_permille, "crashes during starts"),
        (world.loss_permille, "lost messages"),
        (world.duplicate_permille, "duplicate messages"),
        (world.stall_permille, "stalls of clients"),
        (
            world.targeted_fault_permille,
            "faults aimed at dangerous windows",
        ),
    ]
}

/// A number with its noun.
pub(super) fn counted(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}
