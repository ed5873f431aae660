//! Runs one seed from start to result. Anything may fail in the fault phase, and the cluster must recover in the
//! recovery phase.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use madsim::Config;
use madsim::runtime::{Handle, Runtime};
use madsim::time::sleep;
use metastore_core::api::command::Request;

use super::{constants, panics, rounds};
use crate::clients::client::Client;
use crate::cluster::channel::Channel;
use crate::cluster::disk::restarts;
use crate::cluster::driver::{Call, StateSummary};
use crate::cluster::watch_streams::PROGRESS_MIN;
use crate::cluster::{Cluster, PendingRequest};
use crate::drills::{final_phase, hung_disk, majority, overload};
use crate::runner::recovery::{Tries, check_removed_are_told, repair_membership};
use crate::runner::rng::Rng;
use crate::runner::sometimes::{self, COVERED, Situation};
use crate::runner::trace::{Telling, follow_clock, now};
use crate::runner::world::World;
use crate::story::Story;
use crate::story::event::Kind;
use crate::{clients, faults};
use metastore_checkers::history::Ending;
use metastore_checkers::linearizability::check_history;
use metastore_checkers::model::Op;
use metastore_checkers::{
    Failure, fairness, leases, locks, membership_changes, registers, stream_order, waste, watches,
};

/// Runs a world, printing the world first and the result last. Returns whether all checks passed. `replay` holds the
/// arguments that reproduce the run.
pub(crate) fn run(world: World, telling: Telling, replay: &str) -> bool {
    println!("{world}");
    let replay = &mutant().map_or(replay.to_owned(), |name| {
        format!("{replay} --inject {name}")
    });
    constants::lower(world.constants_seed);
    let cluster = Cluster::new(world.clone(), telling);
    panics::keep_first();
    let runtime = Runtime::with_seed_and_config(world.seed, Config::default());
    let run_rounds = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(begin(Rc::clone(&cluster)))
    }));
    let (time, verdict) = run_rounds.unwrap_or_else(|_| panics::verdict(&cluster));
    // From here on a panic is a bug of the report, and is printed as usual.
    drop(std::panic::take_hook());
    cluster.trace.flush();
    constants::count(&cluster.sometimes);
    if cluster.world.counts {
        cluster
            .sometimes
            .lines()
            .for_each(|line| println!("{line}"));
    }
    if let Some(coverage) = cluster.world.coverage {
        println!("{}", sometimes::line(coverage(&cluster), COVERED));
    }
    let kept = verdict.is_ok();
    match verdict {
        Ok(()) => print_success(&cluster, time),
        Err(failure) => report(&cluster, time, &failure, replay),
    }
    kept
}

/// The name of the mutant that `cargo x` has enabled in this build. It is used only in reports.
pub(crate) fn mutant() -> Option<String> {
    std::env::var("MUTANT").ok().filter(|name| !name.is_empty())
}

fn print_success(cluster: &Cluster, time: Duration) {
    let (counts, checkers) = (&cluster.counts, cluster.checkers.borrow());
    println!(
        "ok seed={} members={} virtual={:.3}s events={} responses={} revisions={} crashes={} checkpoints={} messages={} watched={} leases={} registers={} given-up={} cut={} memberships={} removed={} lock-handovers={} quota-errors={}",
        cluster.world.seed,
        cluster.world.members,
        time.as_secs_f64(),
        cluster.trace.events(),
        counts.answers.get(),
        checkers.revision_history.last(),
        counts.crashes.get(),
        counts.checkpoints.get(),
        counts.messages.get(),
        counts.events.get(),
        counts.leases_ended.get(),
        counts.registers.get(),
        counts.registers_given_up.get(),
        counts.registers_cut.get(),
        checkers.memberships.committed().count(),
        counts.removed.get(),
        counts.lock_handovers.get(),
        counts.full.get(),
    );
}

fn report(cluster: &Cluster, time: Duration, failure: &Failure, replay: &str) {
    println!(
        "FAILED {} seed={} commit={} t={:.6}s",
        failure.checker,
        cluster.world.seed,
        commit(),
        time.as_secs_f64()
    );
    if let Some(events) = cluster.trace.take_story() {
        return Story::new(&cluster.world, events, (time, failure), replay).tell();
    }
    for line in failure.details.lines() {
        println!("  {line}");
    }
    println!("  the last events of the run:");
    for line in cluster.trace.recent() {
        println!("    {line}");
    }
    let scheduled = cluster.scheduled.borrow();
    if !scheduled.is_empty() {
        println!("  scheduled in round {}:", cluster.round.get() + 1);
        scheduled
            .iter()
            .for_each(|fault| println!("{SCHEDULED}{fault}"));
    }
    println!("  replay: cargo x sim {replay}");
    println!("  story:  cargo x sim {replay} --story");
    println!("  trace:  cargo x sim {replay} --log full");
}

/// The commit that the failure belongs to, and whether files differ from it.
fn commit() -> String {
    let git = |words: &[&str]| {
        let output = Command::new("git").args(words).output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| text.trim().to_owned())
    };
    let Some(hash) = git(&["rev-parse", "--short=12", "HEAD"]) else {
        return "unknown".to_owned();
    };
    let changed = git(&["status", "--porcelain", "--untracked-files=no"]);
    match changed {
        Some(changes) if !changes.is_empty() => format!("{hash}+changes"),
        _ => hash,
    }
}

/// Starts the rounds. A long run gets a node of the runtime for itself: on the main node the runtime never forgets a
/// task, and each message is one.
async fn begin(cluster: Rc<Cluster>) -> Verdict {
    follow_clock();
    if cluster.world.duration.is_zero() {
        return run_rounds(cluster).await;
    }
    let verdict = Channel::new();
    NODE_INPUT.set(Some((cluster, verdict.clone())));
    let runtime = Handle::current();
    let node = runtime.create_node();
    // The runtime accepts only tasks for a node that could be sent to another thread.
    let _node = node
        .init(|| async {
            let (cluster, verdict) = NODE_INPUT.take().expect("there is one task");
            verdict.push(run_rounds(cluster).await);
        })
        .build();
    verdict.recv().await
}

async fn run_rounds(cluster: Rc<Cluster>) -> Verdict {
    if cluster.world.careless_mistakes > 0 {
        return crate::careless::run(&cluster);
    }
    let mut rng = Rng::new(cluster.world.seed, "restarts of a disk");
    if let Err(details) = restarts::run(cluster.world.disk_restarts, &mut rng) {
        let details = format!(
            "before the cluster starts, a lone disk fails its test of crashes (`disk_restarts`): {details}"
        );
        return (now(), Err(Failure::new("recovery", details)));
    }
    loop {
        let verdict = round(&cluster).await;
        if verdict.is_err() {
            return (now(), verdict);
        }
        if now() >= cluster.world.duration {
            let verdict = final_phase::run(&cluster).await;
            return (now(), verdict);
        }
        if let Err(failure) = rounds::wait_for_clients(&cluster).await {
            return (now(), Err(failure));
        }
        rounds::begin_next(&cluster);
    }
}

/// Both phases, and the checks of the client history.
async fn round(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    safety(cluster).await?;
    liveness(cluster).await?;
    let checked = || {
        (
            Kind::HistoryChecked,
            "the client history is checked".to_owned(),
        )
    };
    cluster.trace.keep(None, checked);
    check(cluster)
}

/// Checks what the clients recorded.
fn check(cluster: &Cluster) -> Result<(), Failure> {
    let history = cluster.history.borrow();
    let checkers = cluster.checkers.borrow();
    let revision_history = &checkers.revision_history;
    let ends = check_history(&history, revision_history)?;
    let ran_out = ends.len() as u64;
    let leases_ended = &cluster.counts.leases_ended;
    leases_ended.set(leases_ended.get() + ran_out);
    cluster
        .sometimes
        .saw_times(Situation::LeaseExpired, ran_out);
    let clocks = cluster.world.clock_rate_ppm_max;
    leases::check(&history, revision_history, &ends, clocks)?;
    let (terms, healed) = (cluster.terms.borrow(), cluster.healed.get());
    leases::check_late_ends(&history, &ends, &terms, healed, clocks)?;
    let (reports, ownerships) = (
        cluster.position_reports.borrow(),
        cluster.ownerships.borrow(),
    );
    let changes_hands = locks::check(&history, revision_history, &reports, &ownerships, clocks)?;
    let lock_handovers = &cluster.counts.lock_handovers;
    lock_handovers.set(lock_handovers.get() + changes_hands);
    if cluster.world.lease_storm_size > 0 {
        let mut shown: Vec<Duration> = ends.iter().map(|end| end.shown_at).collect();
        shown.sort_unstable();
        if let (Some(first), Some(last)) = (shown.first(), shown.last()) {
            fairness::check(&history, (*first, *last), STORM_WAIT_MAX)?;
        }
    }
    if let Some(timeout) = cluster.world.latency_max {
        // From the election of the first leader to the end of the fault phase.
        let began = cluster.round_began.get();
        let within = (began + WITHOUT_LEADER, began + cluster.world.fault_phase);
        fairness::check(&history, within, timeout)?;
    }
    hung_disk::check_handovers(cluster)?;
    let auto_promotes = cluster.world.auto_promote_learners > 0;
    membership_changes::check(&history, &checkers.memberships, auto_promotes)?;
    check_watches(cluster)?;
    let at_first = revision_history
        .keys(revision_history.base())
        .unwrap_or_default();
    let searched = registers::check(&history, &at_first)?;
    let counts = &cluster.counts;
    let more = |count: &Cell<u64>, by| count.set(count.get() + by);
    more(&counts.registers, searched.decided);
    more(&counts.registers_given_up, searched.given_up);
    more(&counts.registers_cut, searched.cut);
    let found = Situation::OrderFound;
    cluster.sometimes.saw_times(found, searched.decided);
    Ok(())
}

/// Checks each watcher, and each stream as a whole.
fn check_watches(cluster: &Cluster) -> Result<(), Failure> {
    let (sessions, streams) = (cluster.watch_sessions.borrow(), cluster.streams.borrow());
    let history = &cluster.checkers.borrow().revision_history;
    watches::check(&sessions, &streams, history)?;
    let single = sessions
        .iter()
        .map(|it| ((it.client, it.member), &it.responses, &it.notes));
    let shared = streams
        .iter()
        .map(|it| ((it.client, it.member), &it.responses, &it.notes));
    let some = &cluster.sometimes;
    for (ends, responses, notes) in single.chain(shared) {
        let prompt = waste::check_progress(ends, responses, notes, history, PROGRESS_MIN)?;
        some.saw_times(Situation::ProgressInWindow, prompt);
        let ordered = stream_order::check(ends, responses, notes, history)?;
        some.saw_times(Situation::OrderedAcrossWatchers, ordered);
    }
    Ok(())
}

async fn safety(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    // In later rounds all members run, except those that crash just now.
    for id in cluster.serving() {
        cluster.start(id);
    }
    clients::begin(cluster);
    faults::start_schedule(cluster);
    let end = now() + cluster.world.fault_phase;
    let first = cluster.failures.recv_until(Some(end)).await;
    first.map_or(Ok(()), Err)
}

/// All faults end. Soon there is a leader, new writes are acknowledged, leases without renewals expire, and all members
/// agree. After a restart they find the same state on their disks.
async fn liveness(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    cluster
        .trace
        .tell(None, Kind::Phase, format_args!("the recovery phase begins"));
    cluster.faults_enabled.set(false);
    crate::cluster::values::undo_rot(cluster);
    crate::cluster::machine::mend_all(cluster);
    cluster.lift_outgrown_limits();
    cluster.network.borrow_mut().stop_losses();
    // The tasks of the scheduled faults notice.
    sleep(Duration::from_millis(100)).await;
    for id in cluster.serving() {
        cluster.start(id);
    }
    cluster.finish_upgrade().await;
    if cluster.world.membership_changes() {
        let repaired = repair_membership(cluster).await;
        repaired.map_err(|failure| first_failure_or(cluster, failure))?;
    }
    let cleaned = clients::general::clean_up(cluster).await;
    cleaned.map_err(|failure| first_failure_or(cluster, failure))?;
    if cluster.world.quota_bytes.is_some() {
        make_room(cluster).await;
    }
    let probe = Client::new(Rc::clone(cluster), PROBE);
    if !probe.probe(PROBES).await {
        let details = "no write is acknowledged without faults";
        return Err(first_failure_or(cluster, Failure::new("liveness", details)));
    }
    // Until now the leader may not have had a quorum with its log, and may not have counted down leases.
    cluster.healed.set(now());
    // Requests of clients that are still in flight are completed.
    sleep(SETTLE).await;
    if cluster.world.lock_clients > 0 {
        let client = Client::new(Rc::clone(cluster), LOCK_CLIENT);
        let round = clients::locks::recover(client).await;
        round.map_err(|failure| first_failure_or(cluster, failure))?;
    }
    let ended = leases_end(cluster).await;
    ended.map_err(|failure| first_failure_or(cluster, failure))?;
    all_voters_serve(cluster).await?;
    let served = serves_under_stress(cluster).await;
    served.map_err(|failure| first_failure_or(cluster, failure))?;
    if cluster.world.membership_changes() {
        let told = check_removed_are_told(cluster).await;
        told.map_err(|failure| first_failure_or(cluster, failure))?;
    }
    let published = cluster.check_published_attributes().await;
    published.map_err(|failure| first_failure_or(cluster, failure))?;
    agreement(cluster).await?;
    cluster.quiescent.set(true);
    sleep(SETTLE).await;
    let before = agreement_without_leftovers(cluster).await?;
    cluster.check_auto_compaction()?;
    for id in cluster.serving() {
        let at = "so that its recovery is checked";
        cluster.crash(id, at, cluster.down_time());
    }
    sleep(Duration::from_millis(cluster.world.down_ms_max) + SETTLE).await;
    let after = agreement(cluster).await?;
    is_replayed(cluster, before, after)?;
    let last = cluster.failures.recv_until(Some(now())).await;
    last.map_or(Ok(()), Err)
}

/// Compares the states before and after a restart of all members. A leader may record that one of them returns late, which
/// changes the hash of the state but not that of the keys.
fn is_replayed(
    cluster: &Cluster,
    before: StateSummary,
    after: StateSummary,
) -> Result<(), Failure> {
    let reference = cluster.reference.borrow();
    let mut commands = (before.applied + 1..=after.applied).filter_map(|it| reference.command(it));
    let has_absence = commands.any(|it| matches!(it.0.request(), Request::Absence(_)));
    let found = |it: StateSummary| {
        (
            it.revision,
            it.api_hash,
            (!has_absence).then_some(it.state_hash),
        )
    };
    match found(after) == found(before) {
        true => Ok(()),
        false => Err(Failure::new(
            "replay",
            format!("after the restart {after:?}, before it {before:?}"),
        )),
    }
}

/// The recovered cluster gets too many writes, then a disk that hangs, then cut links in two ways.
async fn serves_under_stress(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    overload::is_answered(cluster).await?;
    hung_disk::others_serve(cluster).await?;
    crate::drills::truncated_write::run(cluster).await;
    majority::serves(cluster).await
}

/// Frees space: a full store accepts deletions and compactions, and then everything else again.
async fn make_room(cluster: &Rc<Cluster>) {
    let mut client = Client::new(Rc::clone(cluster), SPACE_CLIENT);
    for _ in 0..PROBES {
        let delete = Op::Delete {
            // Keys that no other checker counts.
            key: b"h".to_vec(),
            end: vec![0],
        };
        let compacted = match client.perform(delete).await {
            Ending::Wrote(_) => {
                let compact = Op::Compact {
                    revision: client.seen,
                    physical: true,
                };
                client.perform(compact).await
            }
            ending => ending,
        };
        if let Ending::Wrote(_) = compacted {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Every voter serves writes and linearizable reads.
async fn all_voters_serve(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let voters: Vec<u64> = {
        let checkers = cluster.checkers.borrow();
        let newest = checkers.memberships.newest();
        let votes = |id: &u64| newest.is_some_and(|newest| newest.is_voter(*id));
        cluster.serving().into_iter().filter(votes).collect()
    };
    let mut client = Client::new(Rc::clone(cluster), VOTER_CLIENT);
    for id in voters {
        let key = b"k00".to_vec();
        for op in [
            Op::put(key.clone(), client.value()),
            Op::read(key, Vec::new()),
        ] {
            let mut endings = Vec::new();
            while !matches!(
                endings.last(),
                Some(Ending::Wrote(_) | Ending::NoSpace | Ending::Read(_))
            ) {
                if endings.len() == VOTER_TRIES {
                    let details = format!("m{id} does not serve {op}: {endings:?}");
                    return Err(first_failure_or(cluster, Failure::new("liveness", details)));
                }
                client.member = id;
                endings.push(client.perform(op.clone()).await);
            }
        }
    }
    Ok(())
}

/// Every lease expires, also those without keys, whose end no view shows.
async fn leases_end(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut verdict = Ok(());
    for _ in 0..LEASE_TRIES {
        let all_ended = {
            let checkers = cluster.checkers.borrow();
            let revision_history = &checkers.revision_history;
            let keys = revision_history.keys(revision_history.last());
            leases::all_ended(&keys.unwrap_or_default())
        };
        verdict = match all_ended {
            Ok(()) => no_leases_listed(cluster).await,
            failure => failure,
        };
        if verdict.is_ok() {
            break;
        }
        sleep(Duration::from_millis(200)).await;
    }
    verdict
}

/// Every member lists no leases.
async fn no_leases_listed(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut client = Client::new(Rc::clone(cluster), LEASE_CLIENT);
    for id in members(cluster) {
        client.member = id;
        let answer = client.perform(Op::Leases).await;
        let checker = match &answer {
            Ending::Leases { ids, .. } if ids.is_empty() => continue,
            Ending::Leases { .. } => "leases",
            _ => "liveness",
        };
        let details = format!("no client renews leases, and m{id} returns: {answer}");
        return Err(Failure::new(checker, details));
    }
    Ok(())
}

/// Waits until all members have the same state and the same leader.
pub(crate) async fn agreement(cluster: &Rc<Cluster>) -> Result<StateSummary, Failure> {
    let mut seen = Vec::new();
    let mut tries = Tries::new(cluster, AGREEMENT_TRIES);
    while tries.take() {
        seen.clear();
        let members = members(cluster);
        for id in &members {
            let Some(process) = cluster.process(*id) else {
                continue;
            };
            let answer = Channel::new();
            process.inbox.push(Call::Summarize(answer.clone()));
            seen.extend(answer.recv_until(Some(now() + SETTLE)).await);
        }
        let complete = seen.len() == members.len() && !seen.is_empty();
        let agree = complete && seen[0].leader.is_some() && seen.iter().all(|it| *it == seen[0]);
        if agree && !members.iter().any(|id| has_pending_campaign(cluster, *id)) {
            return Ok(seen[0]);
        }
        sleep(Duration::from_millis(200)).await;
    }
    let details = format!("the members do not agree: {seen:?}");
    Err(first_failure_or(cluster, Failure::new("liveness", details)))
}

/// Waits until all members agree, and keep nothing about removed ones.
async fn agreement_without_leftovers(cluster: &Rc<Cluster>) -> Result<StateSummary, Failure> {
    let enough = now() + LEFTOVERS_MAX;
    loop {
        let state = agreement(cluster).await?;
        match cluster.check_leftovers() {
            Ok(()) => return Ok(state),
            Err(failure) if now() > enough => return Err(first_failure_or(cluster, failure)),
            Err(_) => sleep(Duration::from_millis(500)).await,
        }
    }
}

/// Whether a member has not yet reported the outcome of a lock request.
fn has_pending_campaign(cluster: &Cluster, id: u64) -> bool {
    let is_stake = |pending: &PendingRequest| matches!(pending.op, Op::Campaign { .. });
    let process = cluster.process(id);
    process.is_some_and(|process| process.pending.borrow().values().any(is_stake))
}

/// The first failure that was reported before, or this one.
fn first_failure_or(cluster: &Cluster, failure: Failure) -> Failure {
    let first = cluster.failures.take_all().into_iter().next();
    first.unwrap_or(failure)
}

/// The members of the newest membership.
pub(crate) fn members(cluster: &Cluster) -> Vec<u64> {
    let checkers = cluster.checkers.borrow();
    let newest = checkers.memberships.newest();
    newest.map_or(Vec::new(), |now| now.members.keys().copied().collect())
}

/// The prefix of the report lines that list the faults of a later round.
pub(crate) const SCHEDULED: &str = "    scheduled: ";

/// When a run ended, and its result.
type Verdict = (Duration, Result<(), Failure>);

thread_local! {
    /// The input of the task on the node.
    static NODE_INPUT: Cell<Option<(Rc<Cluster>, Channel<Verdict>)>> = const { Cell::new(None) };
}

/// The number of the client that checks whether writes are served.
const PROBE: u64 = 1000;
const PROBES: u64 = 150;
/// The numbers of the clients that free space, and that acquire every lock.
const SPACE_CLIENT: u64 = 1002;
const LOCK_CLIENT: u64 = 1003;
/// The number of the client that asks every voter, and how often it does.
const VOTER_CLIENT: u64 = 1004;
const VOTER_TRIES: usize = 3;
/// The number of the client that lists the leases.
const LEASE_CLIENT: u64 = 1005;
const SETTLE: Duration = Duration::from_secs(4);
/// Within this time the initial members elect a leader.
const WITHOUT_LEADER: Duration = Duration::from_secs(5);
/// The longest response time while the leases of a storm expire.
const STORM_WAIT_MAX: Duration = Duration::from_millis(500);
/// A leader sends a removed member ten notices, each with a timeout and a pause of a second.
const LEFTOVERS_MAX: Duration = Duration::from_secs(20);
const AGREEMENT_TRIES: u64 = 100;
/// Five per second, for much longer than any TTL.
const LEASE_TRIES: u64 = 200;
