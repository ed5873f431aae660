//! Scenarios for bugs in watches and leases.

use std::collections::BTreeSet;
use std::time::Duration;

use metastore_model::watch::guarantees;
use metastore_proto::etcdserverpb::WatchResponse;
use metastore_proto::mvccpb::Event;
use metastore_proto::mvccpb::event::EventType;

use super::{Scenario, bare, repeat_fault};
use crate::cluster::Cluster;
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::sometimes::Situation;
use crate::runner::world::Options;
use metastore_checkers::history::Ending;
use metastore_checkers::model::{Key, Op};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "progress_says_only_what_was_sent",
        bug: "The progress of a stream ran ahead of events that its watchers had not been sent.",
        etcd_issues: &[15220],
        seeds: 1..=6,
        options: Options::default,
        // Each stream has several watchers, some of them far behind, and is asked for its progress during many writes.
        shape: |world| {
            bare(world);
            world.key_clients = 4;
            world.transfer_clients = 1;
            world.watch_resume_clients = 4;
            world.pause_ms_max = 20;
            world.slow_permille = 500;
        },
        coverage: progress_of_lagging_streams,
    },
    Scenario {
        name: "a_watch_never_goes_back_in_time",
        bug: "A watcher resumed on a member that lagged behind a partition, and received old events again.",
        etcd_issues: &[15271],
        seeds: 1..=8,
        options: Options::default,
        // Members are cut off one after the other, and watchers move between members all the time.
        shape: |world| {
            bare(world);
            world.key_clients = 4;
            world.watch_clients = 3;
            world.watch_resume_clients = 2;
            world.pause_ms_max = 20;
            repeat_fault(world, 3500, 2500, |id| FaultKind::Split(vec![id]));
        },
        coverage: resumed_ahead_of_the_member,
    },
    Scenario {
        name: "an_event_of_a_transaction_comes_once",
        bug: "A watcher resumed in the middle of a transaction and received one of its events twice.",
        etcd_issues: &[17247],
        seeds: 1..=6,
        options: Options::default,
        // Transactions write several keys, responses are fragmented within them, streams are slow, and members crash.
        shape: |world| {
            bare(world);
            world.key_clients = 3;
            world.transfer_clients = 3;
            world.watch_clients = 3;
            world.watch_resume_clients = 2;
            world.pause_ms_max = 20;
            world.slow_permille = 500;
            world.fragment_bytes = 64;
            world.crash_permille = 2;
            world.down_ms_max = 500;
        },
        coverage: |cluster| cluster.sometimes.count(Situation::ResumedWithin),
    },
    Scenario {
        name: "a_slow_stream_loses_nothing",
        bug: "A stream that was not read for long lost events.",
        etcd_issues: &[17529],
        seeds: 1..=16,
        options: Options::default,
        // All watchers read slowly, and clients write more than a stream buffers.
        shape: |world| {
            bare(world);
            world.key_clients = 8;
            world.transfer_clients = 3;
            world.watch_clients = 10;
            world.watch_resume_clients = 2;
            world.pause_ms_max = 5;
            world.slow_permille = 1000;
        },
        coverage: watchers_that_fell_behind,
    },
    Scenario {
        name: "a_compaction_keeps_the_deletion_at_its_revision",
        bug: "A compaction at the revision of a deletion dropped the event of that deletion.",
        etcd_issues: &[18089],
        seeds: 1..=16,
        options: Options::default,
        // Compactions follow the newest revision closely, and watchers start at the compact revision.
        shape: |world| {
            bare(world);
            world.key_clients = 5;
            world.keys = 4;
            world.watch_resume_clients = 4;
            world.pause_ms_max = 20;
            world.compaction_back_max = 3;
            world.slow_permille = 500;
        },
        coverage: |cluster| {
            events_at_the_compact_revision(cluster, |event| {
                event.r#type == i32::from(EventType::Delete)
            })
        },
    },
    Scenario {
        name: "a_watch_from_the_compact_revision_on_is_complete",
        bug: "A watcher that started at the compact revision missed the events of that revision.",
        etcd_issues: &[19179],
        seeds: 1..=8,
        options: Options::default,
        // Compactions follow the newest revision closely, members crash and lag, and watchers start at the compact
        // revision.
        shape: |world| {
            bare(world);
            world.key_clients = 5;
            world.keys = 4;
            world.watch_resume_clients = 4;
            world.pause_ms_max = 20;
            world.compaction_back_max = 3;
            world.slow_permille = 500;
            world.crash_permille = 2;
            world.down_ms_max = 500;
        },
        coverage: |cluster| events_at_the_compact_revision(cluster, |_| true),
    },
    Scenario {
        name: "before_its_start_a_watcher_hears_nothing",
        bug: "A watcher of a future revision received progress before that revision, or old events after it moved to \
              another member.",
        etcd_issues: &[20221],
        seeds: 1..=8,
        options: Options::default,
        // Watchers start at future revisions and move between members, some of which lag.
        shape: |world| {
            bare(world);
            world.key_clients = 3;
            world.watch_resume_clients = 5;
            world.pause_ms_max = 100;
            repeat_fault(world, 5000, 2500, |id| FaultKind::Split(vec![id]));
        },
        coverage: |cluster| cluster.counts.future_watches.get(),
    },
    Scenario {
        name: "slow_watchers_hold_nobody_up",
        bug: "Many watchers that did not read filled the memory or delayed writers.",
        etcd_issues: &[22264, 16839, 18109],
        seeds: 1..=12,
        options: Options::default,
        // Many watchers read slowly, and clients write as much as they can.
        shape: |world| {
            bare(world);
            world.key_clients = 6;
            world.watch_clients = 12;
            world.watch_resume_clients = 6;
            world.pause_ms_max = 5;
            world.slow_permille = 1000;
            world.message_ms_max = 1;
            // Even on a slow link four messages and two syncs take half of this at most. Slow readers pause for three
            // times as long.
            world.latency_max = Some(Duration::from_millis(100));
        },
        // That no client was delayed is for the fairness checker.
        coverage: watchers_that_fell_behind,
    },
    Scenario {
        name: "a_revoked_lease_is_not_renewed",
        bug: "A leader that had not applied the revocation of a lease yet answered a renewal as if the lease still existed.",
        etcd_issues: &[20615],
        seeds: 1..=8,
        options: Options::default,
        // Leases are revoked and renewed once more through any member, while leaders change.
        shape: |world| {
            bare(world);
            world.key_clients = 1;
            world.lease_clients = 6;
            world.pause_ms_max = 20;
            world.message_ms_max = 40;
            repeat_fault(world, 2000, 500, FaultKind::Transfer);
        },
        coverage: renewals_after_revocation,
    },
    Scenario {
        name: "leases_that_end_together_starve_nobody",
        bug: "When very many leases expired at once, their expiry delayed all other requests.",
        etcd_issues: &[12105, 9360],
        seeds: 1..=4,
        options: Options::default,
        // Hundreds of leases start anew under another leader, so they all expire at once.
        shape: |world| {
            bare(world);
            world.key_clients = 4;
            world.pause_ms_max = 20;
            world.sync_ms_max = 1;
            world.message_ms_max = 1;
            world.lease_storm_size = 120;
            world.fault_phase = Duration::from_secs(25);
            world.schedule = vec![Fault {
                number: 1,
                at: Duration::from_secs(4),
                duration: Duration::from_millis(500),
                kind: FaultKind::RollingRestart,
            }];
        },
        coverage: leases_that_expired_together,
    },
];

/// Progress requests while a watcher of the stream lagged, or progress responses of streams with several watchers, if those
/// are fewer.
fn progress_of_lagging_streams(cluster: &Cluster) -> u64 {
    let streams = cluster.streams.borrow();
    let several = streams.iter().filter(|stream| stream.requested.len() > 1);
    let responses = several.flat_map(|stream| &stream.responses);
    let progress = responses.filter(|it| it.watch_id == -1 && !it.created);
    let requested = cluster.sometimes.count(Situation::ProgressWhileBehind);
    requested.min(progress.count() as u64)
}

/// Watchers that resumed on a member which had not reached their start revision.
fn resumed_ahead_of_the_member(cluster: &Cluster) -> u64 {
    let sessions = cluster.watch_sessions.borrow();
    let ahead = sessions.iter().filter(|session| {
        let first = session.responses.first();
        let header = first.and_then(|first| first.header.as_ref());
        header.is_some_and(|header| header.revision + 1 < session.create.start_revision)
    });
    ahead.count() as u64
}

/// Watchers that started at the compact revision and received such an event of that revision.
fn events_at_the_compact_revision(cluster: &Cluster, such: impl Fn(&Event) -> bool) -> u64 {
    let streams = cluster.streams.borrow();
    let requested = streams.iter().flat_map(|stream| {
        let watchers = guarantees::by_watcher(&stream.responses).unwrap_or_default();
        stream.requested.iter().zip(watchers).collect::<Vec<_>>()
    });
    let received = requested.filter(|(requested, responses)| {
        let start = requested.create.start_revision;
        let mut events = responses.iter().flat_map(|response| &response.events);
        let at = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        start > 0
            && start == requested.compact_revision
            && events.any(|event| at(event) == start && such(event))
    });
    received.count() as u64
}

/// Watchers that received events as they happened, and later several revisions at once, which come from the history.
fn watchers_that_fell_behind(cluster: &Cluster) -> u64 {
    let sessions = cluster.watch_sessions.borrow();
    let behind = sessions.iter().filter(|session| {
        let revisions = |response: &WatchResponse| {
            let kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
            let mut revisions = kvs.map(|kv| kv.mod_revision);
            let first = revisions.next();
            first.map(|first| (first, revisions.next_back().unwrap_or(first)))
        };
        let mut received = session.responses.iter().filter_map(|it| {
            let header = it.header.as_ref().map_or(0, |header| header.revision);
            revisions(it).map(|(first, last)| (first, last, header))
        });
        let live = received.any(|(first, last, header)| first == last && last == header);
        live && received.any(|(first, last, _)| first < last)
    });
    behind.count() as u64
}

/// Answered renewals of leases that had been revoked before.
fn renewals_after_revocation(cluster: &Cluster) -> u64 {
    let history = cluster.history.borrow();
    let mut revoked = BTreeSet::new();
    let mut renewed = 0;
    for record in history.iter() {
        match (&record.op, &record.ended) {
            (Op::Revoke { id }, Some((_, Ending::Wrote(_)))) => drop(revoked.insert(*id)),
            (Op::Renew { id }, Some((_, Ending::Renewed { .. }))) => {
                renewed += u64::from(revoked.contains(id));
            }
            _ => {}
        }
    }
    renewed
}

/// How often a hundred leases expired within a second.
fn leases_that_expired_together(cluster: &Cluster) -> u64 {
    let checkers = cluster.checkers.borrow();
    let history = &checkers.revision_history;
    let mut ends = Vec::new();
    for number in history.known() {
        let revision = history.revision(number).expect("it is known");
        let gone = |(key, record): &(Key, _)| key.starts_with(b"h/80") && Option::is_none(record);
        if revision.changes.iter().any(gone) {
            ends.push(revision.shown_at);
        }
    }
    let together = ends
        .windows(100)
        .filter(|it| it[99] - it[0] < Duration::from_secs(1));
    together.count() as u64
}
