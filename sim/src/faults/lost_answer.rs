//! Scripts a coincidence that random faults almost never produce:
//!
//! 1. A follower forwards a write. The leader commits it, but no reply reaches the follower.
//! 2. Other clients write so much that the entry is compacted out of the other members' logs.
//! 3. The client sends its write again, to a different member.
//! 4. A different member becomes the leader.
//! 5. The follower receives a snapshot from the new leader while the first request is still pending.
//!
//! The follower then sees an entry of a later term without ever having seen its own entry. It must not conclude that
//! the write was lost.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;

use super::schedule::{Fault, FaultKind};
use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::cluster::network::Route;
use crate::drills::majority::voters;
use crate::runner::features::Feature;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

/// Whether a follower in this world can fall far enough behind to need a snapshot before its request times out.
pub(super) fn is_possible(cluster: &Cluster) -> bool {
    let world = &cluster.world;
    cluster.serving().len() >= 3
        && world.snapshot_entries <= 100
        && world.message_ms_max <= 5
        && !world.omitted.holds(Feature::OneWayCuts)
}

/// Runs the steps, as far as the other faults allow.
pub(super) async fn run(cluster: Rc<Cluster>, mut rng: Rng) {
    sleep(Duration::from_millis(rng.between(100, 500))).await;
    let mut others = voters(&cluster);
    let leader = cluster.leader().filter(|_| cluster.faults_enabled.get());
    others.retain(|id| Some(*id) != leader && cluster.process(*id).is_some());
    let Some(leader) = leader.filter(|_| others.len() >= 2) else {
        return;
    };
    let follower = others.swap_remove(rng.index(others.len()));
    let next_leader = others[rng.index(others.len())];
    let (began, term) = (now(), cluster.coverage.newest_led.get());
    // The link from the next leader opens first, so that the old one cannot tell the follower.
    let steps_done = Rc::new(Cell::new(0));
    for from in cluster.serving().into_iter().filter(|id| *id != follower) {
        let (steps_done, opens_after) = (
            Rc::clone(&steps_done),
            if from == next_leader { 3 } else { 5 },
        );
        let is_over = move || steps_done.get() >= opens_after;
        spawn_local(cut(Rc::clone(&cluster), (from, follower), is_over));
    }
    let mut first = client(&cluster, 0, follower);
    let value = first.unique_word();
    let write = Op::put(KEY.into(), value.clone());
    let first = spawn_local(async move {
        first.perform(write).await;
        now()
    });
    fill_log(&cluster, leader, began + FILL_MAX).await;
    let was_applied = {
        let history = &cluster.checkers.borrow().revision_history;
        let keys = history.keys(history.last()).unwrap_or_default();
        keys.get(KEY).is_some_and(|kv| kv.value == value)
    };
    let mut retried_at = None;
    if cluster.faults_enabled.get() {
        let mut retry = client(&cluster, 1, next_leader);
        let write = Op::put(KEY.into(), retry.unique_word());
        retried_at = matches!(retry.perform(write).await, Ending::Wrote(_)).then(now);
    }
    steps_done.set(3);
    if cluster.faults_enabled.get() {
        let kind = FaultKind::Transfer(next_leader);
        let (at, duration) = (Duration::ZERO, Duration::ZERO);
        super::run_fault(
            &cluster,
            &Fault {
                number: 0,
                at,
                duration,
                kind,
            },
        )
        .await;
    }
    let ended = first.await.expect("no panic");
    steps_done.set(5);
    let installed = cluster.coverage.installed_at(follower);
    let is_complete = was_applied
        && cluster.coverage.newest_led.get() > term
        && retried_at
            .zip(installed)
            .is_some_and(|(retried, at)| retried < at && at <= ended);
    cluster
        .sometimes
        .saw_if(is_complete, Situation::AnswerLostBehindSnapshot);
}

/// Appends entries that change nothing, until the log is compacted past what was in it, or the time is over.
async fn fill_log(cluster: &Rc<Cluster>, leader: u64, until: Duration) {
    let world = &cluster.world;
    let needed =
        2 * world.snapshot_entries + world.catch_up_entries + world.limits().compaction_entries;
    let left = Rc::new(Cell::new(needed));
    let write = |number| {
        let (mut client, left) = (client(cluster, number, leader), Rc::clone(&left));
        spawn_local(async move {
            while left.get() > 0 && now() < until && client.is_active() {
                left.set(left.get() - 1);
                client.member = leader;
                if !matches!(client.delete_missing_key().await, Ending::Wrote(_)) {
                    return;
                }
            }
        })
    };
    let writers: Vec<_> = (2..CLIENTS).map(write).collect();
    for writer in writers {
        writer.await.expect("no panic");
    }
}

/// Each run has numbers of its own, so that its values are unique. Runs are seconds apart.
fn client(cluster: &Rc<Cluster>, number: u64, member: u64) -> Client {
    let mut client = Client::new(
        Rc::clone(cluster),
        FIRST_CLIENT + now().as_secs() * CLIENTS + number,
    );
    client.member = member;
    client
}

/// Cuts a link until it `is_over`, or the fault phase is.
async fn cut(cluster: Rc<Cluster>, route: Route, is_over: impl Fn() -> bool) {
    let (trace, kind) = (&cluster.trace, FaultKind::OneWay(route.0, route.1));
    trace.tell(
        None,
        Kind::FaultBegan(kind.clone()),
        format_args!("a fault begins: {kind}"),
    );
    cluster.network.borrow_mut().cut(route);
    while !is_over() && cluster.faults_enabled.get() {
        sleep(Duration::from_millis(2)).await;
    }
    cluster.network.borrow_mut().repair(route);
    trace.tell(
        None,
        Kind::FaultEnded(kind.clone()),
        format_args!("a fault ends: {kind}"),
    );
}

/// This leaves a second of the request timeout for the other steps.
const FILL_MAX: Duration = Duration::from_secs(2);
/// The number of clients in one sequence: for the first request, for its retry, and for filling the log.
pub(crate) const CLIENTS: u64 = 10;
const FIRST_CLIENT: u64 = 10_000;
const KEY: &[u8] = b"k98";
