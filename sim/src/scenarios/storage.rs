//! Scenarios for bugs in the WAL, checkpoints, snapshots and compaction.

use std::time::Duration;

use super::{Scenario, bare, damage_disks, repeat_fault};
use crate::cluster::Cluster;
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::sometimes::Situation;
use crate::runner::world::Options;
use metastore_checkers::model::Key;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "a_checkpoint_ahead_of_the_log_is_no_gap",
        bug: "A checkpoint can become durable before the log entries that it covers. After two restarts the log was \
              refused because of a gap.",
        etcd_issues: &[],
        seeds: 1..=40,
        options: Options::default,
        // Three members on slow disks write checkpoints all the time and crash often.
        shape: |world| {
            world.schedule.clear();
            world.silent_loss = false;
            world.key_clients = 4;
            world.pause_ms_max = 20;
            world.sync_ms_max = 25;
            world.crash_permille = 15;
            world.down_ms_max = 500;
            world.message_ms_max = 5;
            world.segment_bytes = 2048;
            world.checkpoint_wal_bytes = 4096;
            world.snapshot_entries = 20;
            world.catch_up_entries = 5;
            world.members = 3;
            world.membership_clients = 0;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::CheckpointAhead),
    },
    Scenario {
        name: "a_failed_checkpoint_does_not_end_consensus",
        bug: "The checkpoint of a snapshot that is being installed can fail. Consensus then ended, and the member never \
              caught up.",
        etcd_issues: &[],
        seeds: 1..=5,
        options: Options::default,
        // Three members with short logs. One is cut off, and its checkpoints fail when it is back.
        shape: |world| {
            world.members = 3;
            world.membership_clients = 0;
            world.key_clients = 4;
            world.pause_ms_max = 20;
            world.sync_ms_max = 1;
            world.crash_permille = 0;
            world.loss_permille = 0;
            world.silent_loss = false;
            world.message_ms_max = 5;
            world.fault_phase = Duration::from_secs(20);
            world.snapshot_entries = 20;
            world.catch_up_entries = 5;
            let fault = |number, at, duration, kind| Fault {
                number,
                at: Duration::from_secs(at),
                duration: Duration::from_secs(duration),
                kind,
            };
            world.schedule = vec![
                fault(1, 4, 8, FaultKind::Split(vec![3])),
                fault(2, 5, 12, FaultKind::CheckpointsFail(3)),
            ];
        },
        coverage: |cluster| {
            let some = &cluster.sometimes;
            some.count(Situation::InstallFailed)
                .min(some.count(Situation::Installed))
        },
    },
    Scenario {
        name: "a_log_that_lost_a_file_or_its_end_is_refused",
        bug: "A truncated log file looked like one whose last write was torn. Its acknowledged entries were lost.",
        etcd_issues: &[],
        seeds: 1..=20,
        options: Options::default,
        shape: |world| {
            damage_disks(world, FaultKind::LostFiles);
            world.segment_bytes = 4096;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::LostFilesRefused),
    },
    Scenario {
        name: "a_lost_last_chunk_of_a_snapshot_is_made_up_for",
        bug: "The leader waited a minute for the response to the last chunk of a snapshot. If the chunk or its response \
              was lost silently, the member lagged for that long.",
        etcd_issues: &[],
        seeds: 1..=20,
        options: || Options {
            silent_loss: true,
            members: Some(3),
            ..Options::default()
        },
        // Many messages are lost silently. A member was cut off for so long that it needs a snapshot just before the
        // recovery phase.
        shape: |world| {
            let duration = Duration::from_millis(8_000);
            world.schedule = vec![Fault {
                number: 1,
                at: world.fault_phase - duration - Duration::from_millis(600),
                duration,
                kind: FaultKind::Split(vec![2]),
            }];
            world.crash_permille = 0;
            world.loss_permille = 40;
            world.message_ms_max = 5;
            world.pause_ms_max = 5;
            world.sync_ms_max = 4;
            world.key_clients = 6;
            world.snapshot_entries = 20;
            world.catch_up_entries = 5;
        },
        coverage: |cluster| {
            let some = &cluster.sometimes;
            some.count(Situation::ChunkLost)
                .min(some.count(Situation::Installed))
        },
    },
    Scenario {
        name: "a_snapshot_leaves_a_log_that_has_its_last_entry",
        bug: "While a snapshot was sent to a member and written to its disk, the entries arrived after all, and later \
              ones too. Consensus then took the snapshot's last entry for the last entry written to the disk.",
        etcd_issues: &[],
        seeds: 1..=24,
        options: Options::default,
        // Many clients write, and the leader keeps few entries for lagging members.
        shape: |world| {
            bare(world);
            world.members = 4;
            world.key_clients = 8;
            world.pause_ms_max = 5;
            world.sync_ms_max = 4;
            world.message_ms_max = 5;
            world.size_seed = 518_322;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::Installed),
    },
    Scenario {
        name: "who_needs_what_goes_is_sent_the_state",
        bug: "When the log in memory was too large to keep for lagging members, the leader no longer waited for them. The \
              log was not compacted yet because too little would have gone. So they were sent the same entry again and \
              again, and never a snapshot.",
        etcd_issues: &[],
        seeds: 371_750_292_552..=371_750_292_555,
        options: Options::default,
        // Few entries are kept for lagging members, and the log is compacted as rarely as on a server.
        shape: |world| world.size_seed = 185_692,
        coverage: |cluster| cluster.sometimes.count(Situation::Installed),
    },
    Scenario {
        name: "what_a_replayed_compaction_gave_up_goes",
        bug: "After a restart that replayed a compaction from the log, the compacted records stayed in memory until the \
              next compaction. They counted against the quota on that member alone.",
        etcd_issues: &[],
        seeds: 1..=8,
        options: Options::default,
        // Checkpoints are rare, so that restarts replay compactions, and the store is nearly full.
        shape: |world| {
            bare(world);
            world.key_clients = 4;
            world.pause_ms_max = 20;
            world.quota_bytes = Some(40_000);
            world.checkpoint_wal_bytes = 131_072;
            world.crash_permille = 5;
            world.down_ms_max = 500;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::CompactionReplayed),
    },
    Scenario {
        name: "a_large_delete_is_there_whole_or_not_at_all",
        bug: "A delete of many keys is applied in steps. Readers, checkpoints, snapshots and restarts must see the state \
              before it or after it.",
        etcd_issues: &[],
        seeds: 1..=16,
        options: Options::default,
        // Deletes take one leaf of the index a step while members crash. Logs are short, so that snapshots are needed.
        shape: |world| {
            bare(world);
            // With this seed `World::limits` draws small steps of a delete.
            world.size_seed = 3;
            world.key_clients = 6;
            world.keys = 150;
            world.pause_ms_max = 10;
            world.crash_permille = 15;
            world.down_ms_max = 300;
            world.snapshot_entries = 20;
            world.catch_up_entries = 5;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::CrashedDeleting),
    },
    Scenario {
        name: "a_key_that_changes_twice_in_a_revision_keeps_what_follows",
        bug: "A compaction at a revision in which a key had changed twice lost later records of the key. It happened where \
              a chunk of the key's records ended within that revision.",
        etcd_issues: &[],
        seeds: 1..=8,
        options: Options::default,
        // Two keys are created and deleted in one revision all the time, and compactions follow closely.
        shape: |world| {
            bare(world);
            world.key_clients = 5;
            world.watch_clients = 2;
            world.pause_ms_max = 5;
            world.mixed_txn_permille = 900;
            world.compaction_back_max = 12;
        },
        coverage: compactions_at_a_double_change,
    },
    Scenario {
        name: "crashes_under_load_leave_members_equal",
        bug: "A member that crashed under load restarted with data and a log position of different times. Its revisions \
              differed from those of the other members.",
        etcd_issues: &[13766],
        seeds: 1..=8,
        options: Options::default,
        // Clients write much, checkpoints are frequent, and members crash at disk operations.
        shape: |world| {
            bare(world);
            world.key_clients = 6;
            world.transfer_clients = 2;
            world.pause_ms_max = 5;
            world.crash_permille = 15;
            world.start_crash_permille = 300;
            world.down_ms_max = 500;
            world.checkpoint_wal_bytes = 4096;
            world.segment_bytes = 2048;
            world.snapshot_entries = 20;
            world.catch_up_entries = 5;
        },
        coverage: |cluster| {
            let some = &cluster.sometimes;
            let crashed = some.count(Situation::CrashedWithWrites);
            crashed.min(some.count(Situation::ReplayedBehindCheckpoint))
        },
    },
    Scenario {
        name: "a_lone_member_loses_no_acknowledged_write",
        bug: "A cluster of one member acknowledged a write before it was synced, and a crash lost it.",
        etcd_issues: &[14370],
        seeds: 1..=8,
        options: Options::default,
        // One member on a slow disk crashes before, during and after syncs.
        shape: |world| {
            bare(world);
            world.members = 1;
            world.key_clients = 4;
            world.pause_ms_max = 20;
            world.sync_ms_max = 25;
            world.crash_permille = 15;
            world.down_ms_max = 20;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::CrashedWithWrites),
    },
    Scenario {
        name: "revisions_never_go_back_when_the_newest_is_compacted",
        bug: "The newest record was a deletion and was compacted. After a crash the revision was derived from the records \
              that were left.",
        etcd_issues: &[17780],
        seeds: 1..=8,
        options: Options::default,
        // Compactions go up to the newest revision, which is often a deletion, and the member crashes.
        shape: |world| {
            bare(world);
            world.members = 1;
            world.key_clients = 4;
            world.keys = 2;
            world.pause_ms_max = 20;
            world.compaction_back_max = 0;
            world.crash_permille = 15;
            world.down_ms_max = 20;
            world.checkpoint_wal_bytes = 4096;
        },
        coverage: compacted_deletions_and_crashes,
    },
    Scenario {
        name: "snapshot_after_snapshot_is_installed",
        bug: "Two snapshots in quick succession crashed the follower that received them.",
        etcd_issues: &[18055],
        seeds: 1..=8,
        options: Options::default,
        // A follower is cut off again and again, each time for so long that it needs a snapshot.
        shape: |world| {
            bare(world);
            world.key_clients = 6;
            world.pause_ms_max = 5;
            world.snapshot_entries = 20;
            world.catch_up_entries = 5;
            repeat_fault(world, 4500, 3700, |_| FaultKind::Split(vec![2]));
        },
        coverage: |cluster| cluster.sometimes.count(Situation::InstalledTwice),
    },
    Scenario {
        name: "damage_is_named_where_it_is_found",
        bug: "A damaged page was read long after the damage, and crashed the server elsewhere.",
        etcd_issues: &[20271],
        seeds: 1..=8,
        options: Options::default,
        shape: |world| damage_disks(world, FaultKind::BitRot),
        coverage: |cluster| {
            let some = &cluster.sometimes;
            some.count(Situation::DamagedLogRefused)
                + some.count(Situation::DamagedCheckpointRefused)
        },
    },
];

/// How often a revision became the compact revision in which a key had changed twice, and the key changed again later.
fn compactions_at_a_double_change(cluster: &Cluster) -> u64 {
    let checkers = cluster.checkers.borrow();
    let history = &checkers.revision_history;
    let twice = |compact_revision: &i64| {
        let changes = history.revision(*compact_revision).map(|it| &it.changes);
        let changed = |key: &Key| {
            let all = changes.into_iter().flatten();
            all.filter(|(other, _)| other == key).count()
        };
        let mut keys = changes.into_iter().flatten().map(|(key, _)| key);
        let again = |key: &Key| {
            let mut later =
                (compact_revision + 1..=history.last()).filter_map(|it| history.revision(it));
            later.any(|it| it.changes.iter().any(|(other, _)| other == key))
        };
        keys.any(|key| changed(key) > 1 && again(key))
    };
    history.compact_revisions().filter(twice).count() as u64
}

/// How often a revision of deletions alone became the compact revision, or how many crashes there were, if those are fewer.
fn compacted_deletions_and_crashes(cluster: &Cluster) -> u64 {
    let checkers = cluster.checkers.borrow();
    let history = &checkers.revision_history;
    let compacted = history
        .compact_revisions()
        .filter_map(|it| history.revision(it));
    let deletions = compacted.filter(|it| it.changes.iter().all(|(_, record)| record.is_none()));
    (deletions.count() as u64).min(cluster.counts.crashes.get())
}
