//! The phases of a run: faults, recovery, and the checks of the recorded history.

use std::rc::Rc;
use std::time::Duration;

use metastore_checkers::history::Ending;
use metastore_checkers::model::{Keys, Op};
use metastore_checkers::{Failure, leases, linearizability, registers, watches};
use metastore_proto::etcdserverpb::HashKvRequest;
use metastore_test_support::connection::Connection;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::client::Client;
use super::plan::Plan;
use super::run::Run;
use super::{faults, health, watchers, workload};

/// Runs all phases.
pub(crate) async fn run_phases(
    run: &Rc<Run>,
    plan: Plan,
    (seed, length): (u64, Duration),
) -> Result<(), Failure> {
    for index in 0..run.members.count() {
        run.members.start(index);
    }
    let mut probe = Client::new(Rc::clone(run), PROBE);
    writes_are_served(&mut probe, START_LIMIT).await?;
    run.log("the cluster serves");
    let recorder = Client::new(Rc::clone(run), RECORDER);
    let recorder = spawn_local(watchers::revision_history(recorder));
    workload::begin(run);
    let faults = faults::start(run, plan);
    let end = Instant::now() + length;
    while Instant::now() < end {
        sleep(Duration::from_millis(100)).await;
        check_failures(run)?;
    }
    run.log("everything heals");
    run.faulty.set(false);
    for schedule in faults {
        schedule.await.expect("a schedule does not panic");
    }
    check_failures(run)?;
    for index in 0..run.members.count() {
        run.members.start(index);
    }
    writes_are_served(&mut probe, HEAL_LIMIT).await?;
    run.log("the cluster serves again");
    health::is_reported_truly(run, seed).await?;
    writes_are_served(&mut probe, HEAL_LIMIT).await?;
    sleep(SETTLE).await;
    leases_end(run, &mut probe).await?;
    members_agree(run, &mut probe).await?;
    run.at_rest.set(true);
    recorder.await.expect("the recorder does not panic");
    sleep(SETTLE).await;
    check_failures(run)?;
    check_history(run)
}

/// The first failure so far.
fn check_failures(run: &Run) -> Result<(), Failure> {
    if let Some(crashed) = run.members.crashed().into_iter().next() {
        run.fail(Failure::new("stands", crashed));
    }
    run.failure.borrow().clone().map_or(Ok(()), Err)
}

/// Waits until every member serves a write.
async fn writes_are_served(probe: &mut Client, limit: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + limit;
    for index in 0..probe.run.members.count() {
        loop {
            check_failures(&probe.run)?;
            if probe.is_served_by(index).await {
                break;
            }
            if Instant::now() > deadline {
                let story = format!("member {index} serves no write after {limit:?}");
                return Err(Failure::new("liveness", story));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// Waits until all leases have expired and deleted their keys. No client renews them any more.
async fn leases_end(run: &Run, probe: &mut Client) -> Result<(), Failure> {
    let deadline = Instant::now() + LEASES_LIMIT;
    loop {
        catch_up(run, probe).await?;
        let result = {
            let revision_history = run.revision_history.borrow();
            let keys = revision_history.keys(revision_history.last());
            leases::all_ended(&keys.unwrap_or_default())
        };
        if result.is_ok() || Instant::now() > deadline {
            return result;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Waits until the revision history has the newest revision.
async fn catch_up(run: &Run, probe: &mut Client) -> Result<(), Failure> {
    let deadline = Instant::now() + HEAL_LIMIT;
    loop {
        check_failures(run)?;
        let read = probe.perform(Op::read(b"k00".to_vec(), Vec::new())).await;
        let newest = read.and_then(|ending| ending.revision());
        if newest.is_some_and(|newest| newest <= run.revision_history.borrow().last()) {
            return Ok(());
        }
        if Instant::now() > deadline {
            let story = format!(
                "revision {newest:?} was read, but no watch of everything got beyond {}",
                run.revision_history.borrow().last()
            );
            return Err(Failure::new("liveness", story));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Checks that every member has the same history and the same keys.
async fn members_agree(run: &Run, probe: &mut Client) -> Result<(), Failure> {
    catch_up(run, probe).await?;
    let revision = run.revision_history.borrow().last();
    let mut hashes = Vec::new();
    for index in 0..run.members.count() {
        probe.reconnect(index);
        let from = revision - COMPARED_REVISIONS.min(revision - 1);
        let compactions_so_far = compactions(run).map(|(compacted_at, _)| compacted_at);
        let compacted = compactions_so_far.max().unwrap_or(0);
        watchers::read_on(probe, from.max(compacted + 1), |_| true).await?;
        let hash = hash_of(run, index, revision).await;
        hashes.push(hash.map_err(|why| Failure::new("equal-states", format!("{index}: {why}")))?);
    }
    if hashes.windows(2).all(|pair| pair[0] == pair[1]) {
        return Ok(());
    }
    let story =
        format!("at revision {revision} the members' hashes and compact revisions are {hashes:?}");
    Err(Failure::new("equal-states", story))
}

async fn hash_of(run: &Run, index: usize, revision: i64) -> Result<(u32, i64), String> {
    let address = run.members.client_address(index);
    let mut connection = Connection::open(address).await?;
    let call = connection.maintenance.hash_kv(HashKvRequest { revision });
    let response = timeout(HEAL_LIMIT, call).await;
    let response = response.map_err(|_| "no response".to_owned())?;
    let response = response.map_err(|status| status.to_string())?.into_inner();
    Ok((response.hash, response.compact_revision))
}

/// The revision and the start of each compaction that happened or may have happened.
fn compactions(run: &Run) -> impl Iterator<Item = (i64, Duration)> {
    let history = run.history.borrow();
    let call = history.iter().filter_map(|record| match record.op {
        Op::Compact { revision, .. } => {
            let ending = record.ended.as_ref().map(|(_, ending)| ending);
            let compacted_at = (revision, record.begun.time);
            (!ending.is_some_and(Ending::had_no_effect)).then_some(compacted_at)
        }
        _ => None,
    });
    call.collect::<Vec<_>>().into_iter()
}

fn check_history(run: &Run) -> Result<(), Failure> {
    let mut revision_history = run.revision_history.borrow_mut();
    for (compacted_at, since) in compactions(run) {
        revision_history.compacted(compacted_at, since);
    }
    let history = run.history.borrow();
    let ends = linearizability::check_history(&history, &revision_history)?;
    leases::check(
        &history,
        &revision_history,
        &ends,
        leases::CLOCK_RATE_PPM_MAX,
    )?;
    let watch_sessions = run.watch_sessions.borrow();
    watches::check(&watch_sessions, &[], &revision_history)?;
    let searched = registers::check(&history, &Keys::new())?;
    let registers = searched.decided;
    let answered = history
        .iter()
        .filter(|record| matches!(&record.ended, Some((_, ending)) if ending.revision().is_some()));
    let watched: usize = watch_sessions.iter().map(|it| it.responses.len()).sum();
    let at_rest = watch_sessions.iter().filter(|it| it.to_the_end).count();
    let answered = answered.count();
    println!(
        "ok seed={} calls={} answered={answered} revisions={} leases ended={} watched={watched} in {} watch_sessions, {at_rest} \
         to the end; registers={registers} given-up={} cut={}",
        run.seed,
        history.len(),
        revision_history.last(),
        ends.len(),
        watch_sessions.len(),
        searched.given_up,
        searched.cut,
    );
    if answered == 0 || watched == 0 || at_rest == 0 || registers == 0 {
        return Err(Failure::new("work", "too little to check"));
    }
    Ok(())
}

/// The numbers of the run's own clients.
const PROBE: u64 = 1000;
const RECORDER: u64 = 1001;
const START_LIMIT: Duration = Duration::from_secs(30);
/// Long enough to send a snapshot over a link that was throttled.
const HEAL_LIMIT: Duration = Duration::from_secs(30);
const SETTLE: Duration = Duration::from_secs(4);
/// Longer than any TTL, plus the time that new leaders add.
const LEASES_LIMIT: Duration = Duration::from_secs(30);
/// The number of revisions that are read again from each member.
const COMPARED_REVISIONS: i64 = 2000;
