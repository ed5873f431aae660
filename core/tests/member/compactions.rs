//! Compactions: when they are answered, and when the old records are removed.

use super::*;

impl Cluster {
    fn compact(&mut self, at: u64, token: u64, request: CompactionRequest) {
        let command = Request::Compact(request).into();
        self.handle(at, client::propose(vec![Proposal { token, command }]));
    }

    /// Whether a member has removed all compacted records.
    fn is_compaction_done(&self, at: u64) -> bool {
        self.members[&at]
            .inspect()
            .shared_state()
            .borrow()
            .state
            .kv()
            .is_compaction_finished()
    }
}

#[test]
fn a_physical_compaction_is_answered_when_the_background_compaction_is_done() {
    let mut cluster = Cluster::new(1);
    for token in 0..500 {
        cluster.put(1, token, &format!("k{}", token % 100));
    }
    let compact = CompactionRequest {
        revision: 400,
        physical: true,
    };
    cluster.compact(1, 900, compact);
    assert_eq!(
        cluster.answers.get(&900),
        None,
        "a hundred keys take several slices"
    );
    cluster.pass(Duration::from_millis(10));
    assert!(matches!(
        cluster.answers.get(&900),
        Some(Ok(CommandResponse::Compact { .. }))
    ));
    cluster.members[&1].inspect().validate();
}

#[test]
fn a_restart_that_replays_a_compaction_removes_the_old_records() {
    let mut cluster = Cluster::new(1);
    cluster.pass(Duration::from_secs(1));
    (0..50).for_each(|token| cluster.put(1, token, "k"));
    let compact = CompactionRequest {
        revision: 51,
        physical: true,
    };
    cluster.compact(1, 100, compact);
    cluster.pass(Duration::from_secs(1));
    assert!(matches!(cluster.answers.get(&100), Some(Ok(_))));
    // Writes the commit index of the compaction to the log.
    cluster.put(1, 101, "k");
    cluster.pass(Duration::from_secs(1));
    let before = cluster.members[&1].published().bytes_in_use;
    let mut recovered = cluster.disks[&1].recovered();
    recovered.log.committed = cluster.disks[&1].committed;
    let member = Member::new(settings(1, 1, 1), recovered, cluster.now);
    let member = member.expect("no checkpoint");
    assert_eq!(member.published().view.compact_revision(), 51, "replayed");
    cluster.members.insert(1, member);
    cluster.pass(Duration::from_secs(1));
    let after = cluster.members[&1].published();
    assert_eq!(after.bytes_in_use, before);
}

#[test]
fn auto_compaction_removes_old_records_on_every_member() {
    let mut cluster = Cluster::new(0);
    for id in 1..=3 {
        let settings = MemberConfig {
            auto_compaction: AutoCompaction::Periodic(Duration::from_secs(100)),
            ..settings(id, 3, 0)
        };
        let member = Member::new(settings, Recovered::default(), cluster.now);
        cluster.members.insert(id, member.expect("no checkpoint"));
    }
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    for token in 0..100 {
        cluster.put(leader, token, "k");
    }
    let grown = cluster.members[&leader].published().bytes_in_use;
    cluster.pass(Duration::from_secs(220));
    for member in cluster.members.values() {
        let published = member.published();
        assert_eq!(published.view.compact_revision(), 101);
        member.inspect().validate();
    }
    cluster.put(leader, 200, "k");
    cluster.pass(Duration::from_secs(1));
    for member in cluster.members.values() {
        assert!(
            member.published().bytes_in_use < grown / 10,
            "compacted everywhere"
        );
    }
}

#[test]
fn a_new_leader_does_not_repeat_an_auto_compaction_that_it_has_yet_to_apply() {
    let mut cluster = Cluster::new(0);
    let start = |cluster: &mut Cluster, id, incarnation| {
        cluster.start_with(MemberConfig {
            auto_compaction: AutoCompaction::Periodic(Duration::from_millis(100)),
            ..settings(id, 3, incarnation)
        });
    };
    (1..=3).for_each(|id| start(&mut cluster, id, 0));
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    cluster.put(leader, 1, "k");
    cluster.latency = Duration::from_millis(50);
    // The leader dies before the others hear that its compaction is committed.
    while cluster.members[&leader].published().view.compact_revision() < 2 {
        cluster.pass(Duration::from_millis(1));
    }
    cluster.members.remove(&leader);
    cluster.in_flight.clear();
    cluster.pass(Duration::from_secs(10));
    let next = cluster.leader().expect("a new leader");
    let entries = cluster
        .disks
        .get_mut(&next)
        .expect("it ran")
        .entries
        .values_mut();
    let commands = entries.filter_map(metastore_core::raft::types::command_in);
    let compactions =
        commands.filter(|it| matches!(it.request(), Request::Compact(it) if it.revision == 2));
    assert_eq!(compactions.count(), 1);
}

#[test]
fn a_physical_compaction_waits_for_the_background_compaction_before_it() {
    let mut cluster = Cluster::new(1);
    for token in 0..1000 {
        cluster.put(1, token, &format!("k{}", token % 100));
    }
    cluster.put(1, 1000, "fresh");
    let compact = |revision, physical| CompactionRequest { revision, physical };
    cluster.compact(1, 2000, compact(1001, false));
    assert!(matches!(cluster.answers.get(&2000), Some(Ok(_))));
    assert!(
        !cluster.is_compaction_done(1),
        "a thousand changes take several slices"
    );
    // This put is the first version of its key, so the second compaction itself removes nothing.
    cluster.compact(1, 2001, compact(1002, true));
    let limit = cluster.now + Duration::from_secs(1);
    while !cluster.is_compaction_done(1) {
        assert_eq!(cluster.answers.get(&2001), None, "at {:?}", cluster.now);
        assert!(cluster.now < limit, "the compaction comes to its end");
        cluster.pass(Duration::from_micros(100));
    }
    assert!(matches!(
        cluster.answers.get(&2001),
        Some(Ok(CommandResponse::Compact { .. }))
    ));
    cluster.members[&1].inspect().validate();
}
