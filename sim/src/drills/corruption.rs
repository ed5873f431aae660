//! Silently corrupts the state of one member. The member must detect this and refuse clients, the others must keep
//! serving, and an operator must be able to replace it.
//!
//! In some worlds, so many voters are cut off at first that the healthy ones are not a majority. A follower that
//! disagrees with its leader must then declare itself corrupt, and this must be corrected when the others return. In
//! other worlds, the leader is corrupt while a follower needs a snapshot, which must not spread the leader's state.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::corruption::{Divergence, Reports};
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_core::api::error::RequestError;
use metastore_core::api::membership::MembershipChange;

use super::majority::voters;
use super::routine::sick_member;
use crate::clients::client::Client;
use crate::clients::membership::{change_membership, remove};
use crate::cluster::{COMPARISON_INTERVAL, Cluster};
use crate::faults::divergence::Difference;
use crate::runner::rng::Rng;
use crate::runner::run::{agreement, members};
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;

/// Who is corrupt, and who is out of reach.
struct Plan {
    member: u64,
    difference: Difference,
    /// The other voters that are not cut off.
    healthy: Vec<u64>,
    cut_off: BTreeSet<u64>,
    voters: usize,
    /// A healthy voter that needs a snapshot from the corrupt leader.
    lagging: Option<u64>,
}

/// Corrupts one member of a cluster whose members agree, and checks the consequences.
pub(crate) async fn is_contained(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    all_copies_are_checked(cluster).await?;
    let Some(plan) = Plan::draw(cluster) else {
        return Ok(());
    };
    let verdict = match plan.lagging {
        Some(lagging) => does_not_spread(cluster, &plan, lagging).await,
        None => follow(cluster, &plan).await,
    };
    let is_unknown = cluster.divergence.is_unknown();
    cluster
        .sometimes
        .saw_if(is_unknown, Situation::SnapshotOfCorruptMember);
    let (member, difference) = (plan.member, plan.difference);
    match verdict {
        Err(why) if !is_unknown => Err(Failure::new(
            "corruption",
            format!("m{member} has applied a command with another {difference:?}: {why}"),
        )),
        _ => Ok(()),
    }
}

/// An added member has no vote in a corruption check until it has been compared, which must not take long.
async fn all_copies_are_checked(cluster: &Cluster) -> Result<(), Failure> {
    let deadline = now() + RECOVERY_MAX;
    let has_unchecked = |id| {
        cluster
            .process(id)
            .is_some_and(|it| !it.published.borrow().cluster.unchecked.is_empty())
    };
    while members(cluster).into_iter().any(has_unchecked) {
        if now() > deadline {
            return Err(Failure::new(
                "corruption",
                "an added member stays unchecked",
            ));
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn follow(cluster: &Rc<Cluster>, plan: &Plan) -> Result<(), String> {
    let (member, some) = (plan.member, &cluster.sometimes);
    let has_led = cluster.leader() == Some(member);
    diverge(cluster, plan).await?;
    if !plan.has_majority() {
        let gives_way = reported(cluster, CHECKS_WITHOUT_MAJORITY, Reports::has_any).await;
        gives_way.map_err(|time| format!("no follower gives way within {time:?}"))?;
        some.saw(Situation::GaveWayToLeader);
    }
    if !plan.cut_off.is_empty() {
        cluster.network.borrow_mut().end_split(&plan.cut_off);
        tell(cluster, format_args!("all links are open again"));
    }
    if plan.has_majority() || !plan.cut_off.is_empty() {
        let is_named = reported(cluster, CHECKS, |it| it.is_confirmed(member)).await;
        if is_named.is_err() && plan.is_tied(cluster) {
            return break_tie(cluster, plan).await;
        }
        is_named.map_err(|time| format!("it does not find out within {time:?}"))?;
        some.saw_if(has_led, Situation::CorruptLeaderFound);
    } else if !cluster.divergence.reports.borrow().has(member) {
        // With two voters, the healthy one has declared itself corrupt. No member can tell which state is correct.
        return Ok(());
    }
    let mut client = Client::new(Rc::clone(cluster), OPERATOR);
    refuses(&mut client, member).await?;
    others_serve(&mut client, member).await?;
    if plan.has_majority() {
        sick_member::beside_corrupt(cluster, member).await;
    }
    if plan.has_majority() && cluster.world.seed.is_multiple_of(2) {
        // The `contract` checker watches when a corrupt member without a leader campaigns.
        let alone = BTreeSet::from([member]);
        cluster.network.borrow_mut().split(alone.clone());
        sleep(11 * Duration::from_millis(cluster.world.election_ms)).await;
        cluster.network.borrow_mut().end_split(&alone);
    }
    match cluster.world.fixed {
        true => Ok(()),
        false => {
            replace(&mut client, member).await?;
            some.saw(Situation::CorruptMemberReplaced);
            Ok(())
        }
    }
}

/// Of three voters, one lags and one contradicts the corrupt leader.
async fn does_not_spread(cluster: &Rc<Cluster>, plan: &Plan, lagging: u64) -> Result<(), String> {
    let world = &cluster.world;
    let mut client = Client::new(Rc::clone(cluster), OPERATOR);
    cluster.power_off(lagging);
    for _ in
        0..world.snapshot_entries + world.catch_up_entries + 2 * world.limits().compaction_entries
    {
        client.member = plan.member;
        client.delete_missing_key().await;
    }
    diverge(cluster, plan).await?;
    // By then the leader has given up the snapshots that it began while it was healthy.
    sleep(16 * Duration::from_millis(world.election_ms)).await;
    cluster.start(lagging);
    sleep(CHECKS * COMPARISON_INTERVAL).await;
    break_tie(cluster, plan).await
}

/// Two of three voters differ, and the third needs a snapshot. The operator does what the log of the leader says: stop
/// the member that is wrong, and restart the other.
async fn break_tie(cluster: &Rc<Cluster>, plan: &Plan) -> Result<(), String> {
    let (mut client, healthy) = (Client::new(Rc::clone(cluster), OPERATOR), plan.healthy[0]);
    cluster.destroy(plan.member);
    cluster.power_off(healthy);
    // The simulated network would deliver the last hashes of the stopped member to the new process.
    sleep(MESSAGES_MAX).await;
    cluster.start(healthy);
    match cluster.world.fixed {
        true => others_serve(&mut client, plan.member).await,
        false => replace(&mut client, plan.member).await,
    }
}

async fn diverge(cluster: &Rc<Cluster>, plan: &Plan) -> Result<(), String> {
    let (member, difference, cut_off) = (plan.member, plan.difference, &plan.cut_off);
    tell(
        cluster,
        format_args!("m{member} gets a command with another {difference:?}; cut off: {cut_off:?}"),
    );
    if !cut_off.is_empty() {
        cluster.network.borrow_mut().split(cut_off.clone());
    }
    cluster.divergence.reports.borrow_mut().divergence = Some(Divergence {
        member,
        since: now(),
        has_majority: plan.has_majority(),
        interval: COMPARISON_INTERVAL,
    });
    let request = cluster.divergence.begin(member, difference);
    for _ in 0..TRIES {
        // A second grant of a lease is rejected, and so is a second role.
        let result = cluster.command(plan.healthy[0], request.clone()).await;
        if let Some(Ok(_) | Err(RequestError::Lease(_) | RequestError::Auth(_))) = result {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
    Err("the command is not acknowledged".into())
}

/// Waits until `is_done`, for at most `checks` corruption checks under one leader. On a timeout, returns the elapsed
/// time.
async fn reported(
    cluster: &Cluster,
    checks: u32,
    is_done: impl Fn(&Reports) -> bool,
) -> Result<(), Duration> {
    // A clock may be slow by a tenth, and hashes take two messages.
    let (began, within) = (now(), checks * COMPARISON_INTERVAL * 10 / 9 + MESSAGES_MAX);
    while !is_done(&cluster.divergence.reports.borrow()) {
        // A new leader starts again.
        let elected = cluster.terms.borrow().last().copied().unwrap_or_default();
        if now() > elected.clamp(began, began + LEADERS_MAX * within) + within {
            return Err(now() - began);
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn refuses(client: &mut Client, member: u64) -> Result<(), String> {
    let (key, end) = (b"k99".to_vec(), Vec::new());
    for op in [Op::read(key.clone(), end.clone()), Op::Delete { key, end }] {
        client.member = member;
        match client.perform(op.clone()).await {
            Ending::Refused(RequestError::Corrupt) => {}
            ending => return Err(format!("it knows that, and {op} gets: {ending}")),
        }
    }
    Ok(())
}

/// Checks that all other members serve, including those that had declared themselves corrupt, and that one of them
/// leads.
async fn others_serve(client: &mut Client, member: u64) -> Result<(), String> {
    let (cluster, mut enough) = (Rc::clone(&client.cluster), now() + RECOVERY_MAX);
    for id in members(&cluster).into_iter().filter(|id| *id != member) {
        loop {
            client.member = id;
            let (ending, leader) = (client.delete_missing_key().await, cluster.leader());
            if matches!(ending, Ending::Wrote(_)) && leader != Some(member) {
                break;
            }
            let problem = format!("the leader is {leader:?}, and m{id} says: {ending}");
            pause_for_recovery(&cluster, &mut enough, &problem).await?;
        }
    }
    Ok(())
}

/// Follows the documented procedure for operators: removes the member, deletes its data, and adds it again.
pub(crate) async fn replace(client: &mut Client, member: u64) -> Result<(), String> {
    let (cluster, mut enough) = (Rc::clone(&client.cluster), now() + RECOVERY_MAX);
    let mut pause = async |problem: &str| pause_for_recovery(&cluster, &mut enough, problem).await;
    let others = voters(&cluster).into_iter().find(|id| *id != member);
    let healthy = others.expect("a healthy voter has sent the command");
    while cluster.is_member(member) {
        client.member = healthy;
        remove(client, member).await;
        pause("it cannot be removed").await?;
    }
    cluster.destroy(member);
    let id = cluster.nodes.borrow_mut().new_id();
    while !cluster.is_member(id) {
        client.member = healthy;
        let add = MembershipChange::Add {
            id,
            peer_urls: vec![format!("http://m{id}")],
            learner: false,
        };
        change_membership(client, add).await;
        pause("no member can be added for it").await?;
    }
    cluster.add_node(id);
    while !voters(&cluster).contains(&id) {
        pause("its replacement does not come to vote").await?;
    }
    agreement(&cluster).await.map_err(|it| it.details)?;
    Ok(())
}

/// Pauses between two attempts, and fails after `deadline`. As in `agreement`, a snapshot that advances moves the deadline.
async fn pause_for_recovery(
    cluster: &Cluster,
    deadline: &mut Duration,
    problem: &str,
) -> Result<(), String> {
    let chunks = cluster.network.borrow().furthest_chunks.clone();
    sleep(PAUSE).await;
    if cluster.network.borrow().furthest_chunks != chunks {
        *deadline = now() + RECOVERY_MAX;
    }
    match now() > *deadline {
        true => Err(format!("after {RECOVERY_MAX:?}, {problem}")),
        false => Ok(()),
    }
}

fn tell(cluster: &Cluster, words: std::fmt::Arguments<'_>) {
    cluster.trace.tell(None, Kind::Phase, words);
}

impl Plan {
    /// None for a single member. A single voter is a majority, so it is never the one that differs.
    fn draw(cluster: &Cluster) -> Option<Self> {
        let mut rng = Rng::new(cluster.world.seed, "corrupt member");
        let (leader, voters) = (cluster.leader()?, voters(cluster));
        let mut followers = members(cluster);
        followers.retain(|id| *id != leader);
        let member = match voters.len() > 1 && rng.permille(400) {
            true => leader,
            false if followers.is_empty() => return None,
            false => followers[rng.index(followers.len())],
        };
        let mut healthy = voters.clone();
        healthy.retain(|id| *id != member);
        healthy.sort_by_key(|id| *id != leader);
        // With the corrupt member, those that are left are just a quorum.
        let cut_off = match voters.contains(&member) && rng.permille(400) {
            true => healthy.drain(voters.len() / 2..).collect(),
            false => BTreeSet::new(),
        };
        let can_lag = member == leader && healthy.len() == 2 && voters.len() == 3;
        let is_quick = cluster.world.snapshot_entries <= 100 && !cluster.world.fixed;
        let lagging = healthy.pop_if(|_| can_lag && is_quick && rng.permille(700));
        Some(Self {
            member,
            lagging,
            difference: Difference::ALL[rng.index(Difference::ALL.len())],
            healthy,
            cut_off,
            voters: voters.len(),
        })
    }

    /// Whether one voter stands against another, while the third is denied the snapshot that it needs to decide.
    fn is_tied(&self, cluster: &Cluster) -> bool {
        let withheld = cluster.divergence.withheld_from.borrow();
        self.voters == 3 && !self.cut_off.is_disjoint(&withheld)
    }

    fn has_majority(&self) -> bool {
        2 * self.healthy.len() > self.voters
    }
}

/// The number of this client.
const OPERATOR: u64 = 1200;
/// The number of checks within which corruption must be detected. The first may still cover the earlier state.
const CHECKS: u32 = 2;
/// Without a majority, a follower declares itself corrupt when its leader contradicts it for the third time.
const CHECKS_WITHOUT_MAJORITY: u32 = CHECKS + 2;
/// Two messages on the slowest links.
const MESSAGES_MAX: Duration = Duration::from_secs(1);
/// After this multiple of the time limit, a leader change no longer extends the limit.
const LEADERS_MAX: u32 = 5;
const RECOVERY_MAX: Duration = Duration::from_secs(60);
const TRIES: u64 = 50;
const PAUSE: Duration = Duration::from_millis(100);
