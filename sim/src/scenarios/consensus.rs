//! Scenarios for bugs in elections, forwarded proposals, linearizable reads and membership changes.

use std::time::Duration;

use metastore_core::api::error::KvError;
use metastore_core::api::error::RequestError;

use super::{Scenario, bare, repeat_fault};
use crate::cluster::Cluster;
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::sometimes::Situation;
use crate::runner::world::{Options, World};
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "nothing_is_left_of_a_removed_member",
        bug: "A member kept the request numbers of every removed member until its process ended. And the view with a \
              removal still listed the removed member, if an operator or a peer had named it.",
        etcd_issues: &[],
        seeds: 1..=4,
        options: Options::default,
        // Members forward requests and are removed, and no crash makes the others forget them.
        shape: |world| {
            bare(world);
            world.key_clients = 3;
            world.membership_clients = 3;
            world.pause_ms_max = 100;
        },
        coverage: |cluster| cluster.counts.removed.get(),
    },
    Scenario {
        name: "a_write_whose_answer_a_snapshot_replaced_is_not_repeated",
        bug: "None so far. A follower that missed the answer to a forwarded write, and then got a snapshot from a new \
              leader, could take the write for lost and send it again.",
        etcd_issues: &[],
        seeds: 1..=8,
        options: Options::default,
        shape: |world| {
            bare(world);
            world.key_clients = 1;
            world.snapshot_entries = 20;
            world.coincidence_permille = 1000;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::AnswerLostBehindSnapshot),
    },
    Scenario {
        name: "a_cut_off_leader_rests_between_tries",
        bug: "A leader without a quorum tried to promote a reachable member, was refused at once, and retried without a \
              pause until the quorum was back. It kept a whole core busy.",
        etcd_issues: &[],
        seeds: 1..=40,
        options: Options::default,
        // Members are added all the time. The initial members take turns in being left alone with the new ones.
        shape: |world| {
            world.members = 3;
            world.key_clients = 3;
            world.membership_clients = 3;
            world.pause_ms_max = 100;
            world.sync_ms_max = 4;
            world.crash_permille = 0;
            world.start_crash_permille = 0;
            world.loss_permille = 0;
            world.message_ms_max = 5;
            world.fault_phase = Duration::from_secs(30);
            let alone = [[2, 3], [1, 3], [1, 2], [2, 3]];
            let splits = (1..).zip(alone).map(|(number, others)| Fault {
                number,
                at: Duration::from_secs(6 * number - 2),
                duration: Duration::from_secs(4),
                kind: FaultKind::Split(others.to_vec()),
            });
            world.schedule = splits.collect();
        },
        coverage: |cluster| cluster.sometimes.count(Situation::AloneWithPromotionDue),
    },
    Scenario {
        name: "a_forwarded_proposal_is_executed_once",
        bug: "A forwarded proposal was executed twice. Either a copy of its message reached a later incarnation of the \
              leader than the one that had rejected it, or a copy of such a rejection was taken for the response to a \
              later attempt.",
        etcd_issues: &[],
        seeds: 681..=700,
        options: || Options {
            fixed: true,
            ..Options::default()
        },
        // The drawn worlds with their crashes and splits, many duplicate messages on slow links, and short downtimes: all
        // of these are needed.
        shape: |world| {
            world.start_crash_permille = 0;
            world.stall_permille = 0;
            world.members = world.members.max(3);
            world.key_clients = 6;
            world.duplicate_permille = 200;
            world.message_ms_max = 40;
            world.down_ms_max = 20;
            world.crash_permille = world.crash_permille.max(5);
        },
        coverage: |cluster| cluster.sometimes.count(Situation::ForwardedTwice),
    },
    Scenario {
        name: "a_leader_that_left_begins_nothing",
        bug: "A leader that had removed itself went on to promote a member that had just caught up, before it stepped \
              down. An assertion of consensus failed.",
        etcd_issues: &[],
        seeds: 1..=30,
        options: Options::default,
        // Members are added and removed all the time, without other faults.
        shape: |world| {
            world.schedule.clear();
            world.members = 3;
            world.key_clients = 3;
            world.membership_clients = 2;
            world.pause_ms_max = 100;
            world.sync_ms_max = 4;
            world.crash_permille = 0;
            world.start_crash_permille = 0;
            world.loss_permille = 0;
            world.message_ms_max = 5;
            world.fault_phase = Duration::from_secs(30);
        },
        coverage: |cluster| cluster.sometimes.count(Situation::LeftWithPromotionDue),
    },
    Scenario {
        name: "a_lost_message_does_not_stop_replication",
        bug: "A call to a peer had no timeout. One silently lost message stopped replication to that peer for good.",
        etcd_issues: &[],
        seeds: 1..=5,
        options: || Options {
            silent_loss: true,
            ..Options::default()
        },
        shape: |world| {
            world.schedule.clear();
            world.crash_permille = 0;
            world.loss_permille = 30;
            world.message_ms_max = 5;
            world.members = 3;
            world.membership_clients = 0;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::AppendLost),
    },
    Scenario {
        name: "a_member_list_shows_what_is_agreed_on",
        bug: "The member list contained changes that were in the member's log and not committed. Some never were.",
        etcd_issues: &[],
        seeds: 1..=10,
        options: Options::default,
        // Members are added and removed all the time, on slow disks, and crash.
        shape: |world| {
            world.schedule.clear();
            world.members = 3;
            world.key_clients = 3;
            world.membership_clients = 2;
            world.pause_ms_max = 100;
            world.sync_ms_max = 25;
            world.crash_permille = 5;
            world.down_ms_max = 500;
            world.start_crash_permille = 0;
            world.loss_permille = 0;
            world.message_ms_max = 5;
            world.fault_phase = Duration::from_secs(30);
        },
        coverage: |cluster| cluster.sometimes.count(Situation::ListedInChange),
    },
    Scenario {
        name: "a_removed_leader_is_not_elected_again",
        bug: "A leader removed itself and crashed before it knew that this was committed. It then requested votes, and \
              members that had applied its removal granted them: they still considered it the leader.",
        etcd_issues: &[],
        seeds: 1..=60,
        options: Options::default,
        shape: members_change_and_crash,
        coverage: |cluster| cluster.sometimes.count(Situation::CrashedLeaving),
    },
    Scenario {
        name: "everybody_hears_what_came_of_a_removal",
        bug: "A removed member reported success to all clients that had asked it for its removal, also to those whose \
              request the leader had rejected. Its list of members was its own, too.",
        etcd_issues: &[],
        seeds: 51..=60,
        options: Options::default,
        shape: members_change_and_crash,
        coverage: |cluster| cluster.sometimes.count(Situation::AnsweredByRemoved),
    },
    Scenario {
        name: "a_transaction_depends_on_replicated_state_alone",
        bug: "A transaction read at a revision that only some members had compacted already, and the members' states \
              diverged.",
        etcd_issues: &[18667, 21432],
        seeds: 1..=8,
        options: Options::default,
        // Transactions read past revisions and write, while compactions follow the newest revision closely.
        shape: |world| {
            bare(world);
            world.key_clients = 5;
            world.pause_ms_max = 20;
            world.mixed_txn_permille = 400;
            world.compaction_back_max = 10;
            world.crash_permille = 5;
            world.down_ms_max = 500;
        },
        coverage: transactions_refused_as_compacted,
    },
    Scenario {
        name: "a_read_index_from_before_a_pause_serves_no_read",
        bug: "A process was paused while the others elected a leader. Afterwards it answered reads as if it still led.",
        etcd_issues: &[20418, 21417],
        seeds: 1..=8,
        options: Options::default,
        // Processes are paused for seconds, one after the other, while clients read from all members.
        shape: |world| {
            bare(world);
            world.key_clients = 6;
            world.pause_ms_max = 5;
            repeat_fault(world, 4000, 3000, FaultKind::Pause);
        },
        coverage: |cluster| cluster.sometimes.count(Situation::PausedThroughElection),
    },
    Scenario {
        name: "a_read_index_counts_under_its_leader_alone",
        bug: "A read used a read index of a leader that had been replaced in the meantime.",
        etcd_issues: &[21378],
        seeds: 1..=8,
        options: Options::default,
        // Leadership is transferred every second, messages are slow, and clients read from all members.
        shape: |world| {
            bare(world);
            world.key_clients = 6;
            world.pause_ms_max = 5;
            world.message_ms_max = 40;
            repeat_fault(world, 1000, 500, FaultKind::Transfer);
        },
        coverage: |cluster| {
            let some = &cluster.sometimes;
            some.count(Situation::ReadSurvivedLeaderChange)
                + some.count(Situation::ReadIndexRefused)
        },
    },
    Scenario {
        name: "a_deposed_leader_repeats_a_proposal_once",
        bug: "A deposed leader learned from its log and from raft that a proposal was not appended, and repeated it twice.",
        etcd_issues: &[],
        seeds: 222..=222,
        options: Options::default,
        // The smallest world in which the bug was seen.
        shape: |world| {
            world.fault_phase = Duration::from_millis(1481);
            world.membership_clients = 1;
            world.auto_promote_learners = 0;
            world.watch_clients = 1;
            world.lock_clients = 3;
            world.sticky_read_clients = 0;
            world.general_clients = 0;
            world.retention_ms = 0;
            world.watch_resume_clients = 0;
            world.lease_clients = 0;
            world.transfer_clients = 2;
            world.key_clients = 0;
            world.crash_permille = 0;
            world.start_crash_permille = 197;
            world.loss_permille = 0;
            world.silent_loss = false;
            world.duplicate_permille = 0;
            world.connections = 0;
            world.disk_restarts = 0;
            world.stall_permille = 0;
            world.mixed_txn_permille = 0;
            world.read_txn_permille = 0;
            world.targeted_fault_permille = 88;
            world.hung_disk_ms = 0;
            world.coincidence_permille = 0;
            world.backup_clients = 0;
            world.other_quota_permille = 0;
            world.older_release_permille = 0;
            world.measures_costs = 0;
            world.drills = 0;
            world.corrupt_members = 0;
            world.wiped_members = 0;
            world.machine_faults = 1;
            world.managed_changes = 0;
            world.careless_mistakes = 0;
            world.clock_rate_ppm_max = 0;
            world.quota_bytes = None;
            world.members = 5;
            world.keys = 1;
            world.sync_ms_max = 1;
            world.message_ms_max = 1;
            world.down_ms_max = 494;
            world.pause_ms_max = 20;
            world.segment_bytes = 2048;
            world.checkpoint_wal_bytes = 16_384;
            world.snapshot_entries = 20;
            world.catch_up_entries = 5;
            world.lease_storm_size = 0;
            world.values_seed = 0;
            world.network_seed = 0;
            world.size_seed = 0;
            world.constants_seed = 0;
            world.election_ms = 500;
            world.slow_permille = 0;
            world.compaction_back_max = 50;
            world.fragment_bytes = 64;
            world.skips_reference = 0;
            world.schedule.clear();
        },
        coverage: |cluster| cluster.sometimes.count(Situation::SuspendedLeader),
    },
];

/// Members are added and removed all the time, and crash for a moment.
fn members_change_and_crash(world: &mut World) {
    world.schedule.clear();
    world.members = 3;
    world.key_clients = 2;
    world.membership_clients = 2;
    world.pause_ms_max = 400;
    world.sync_ms_max = 25;
    world.crash_permille = 30;
    world.start_crash_permille = 0;
    world.down_ms_max = 20;
    world.loss_permille = 0;
    world.message_ms_max = 5;
    world.fault_phase = Duration::from_secs(30);
}

/// Transactions that were refused because the revision that they read at was compacted.
fn transactions_refused_as_compacted(cluster: &Cluster) -> u64 {
    let history = cluster.history.borrow();
    let refused = history.iter().filter(|record| {
        let ending = record.ended.as_ref().map(|(_, ending)| ending);
        let compacted = matches!(
            ending,
            Some(Ending::Refused(RequestError::Kv(KvError::Compacted)))
        );
        compacted && matches!(record.op, Op::ReadAndPut { .. })
    });
    refused.count() as u64
}
