//! Injects the planned faults.

use std::rc::Rc;
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_links::Condition;
use metastore_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest,
    StatusRequest,
};
use metastore_test_support::connection::Connection;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::client::Client;
use super::plan::{Fault, Plan, Planned, Target};
use super::run::Run;

/// Starts both schedules. Each ends after its current fault once the fault phase is over.
pub(crate) fn start(run: &Rc<Run>, plan: Plan) -> [JoinHandle<()>; 2] {
    [plan.processes, plan.links].map(|schedule| {
        let run = Rc::clone(run);
        spawn_local(async move {
            for planned in schedule {
                sleep(planned.after).await;
                if !run.faulty.get() {
                    return;
                }
                inject(&run, &planned).await;
            }
        })
    })
}

async fn inject(run: &Rc<Run>, planned: &Planned) {
    run.log(&planned.to_string());
    let members = &run.members;
    let all = 0..members.count();
    match planned.fault {
        Fault::Kill(target) => {
            let index = index_of(run, target).await;
            members.kill(index);
            sleep(planned.lasts).await;
            members.start(index);
        }
        Fault::KillAll => {
            all.clone().for_each(|index| members.kill(index));
            sleep(planned.lasts.min(POWER_CUT_MAX)).await;
            all.for_each(|index| members.start(index));
        }
        Fault::Pause(target) => {
            let index = index_of(run, target).await;
            members.pause(index);
            sleep(planned.lasts).await;
            members.resume(index);
        }
        Fault::Restart(target) => {
            let index = index_of(run, target).await;
            if let Err(why) = members.stop(index).await {
                run.fail(Failure::new("stop", why));
            }
            members.start(index);
        }
        Fault::Replace(target) => {
            let index = index_of(run, target).await;
            replace(run, index).await;
        }
        Fault::Transfer => transfer(run).await,
        _ => inject_on_links(run, planned).await,
    }
}

/// Injects a network fault.
async fn inject_on_links(run: &Run, planned: &Planned) {
    let cut = Condition {
        cut: true,
        ..Condition::default()
    };
    let (pairs, condition) = match planned.fault {
        Fault::Isolate(target) => (both(links_of(run, index_of(run, target).await)), cut),
        Fault::HalfIsolate { target, outgoing } => {
            let pairs = links_of(run, index_of(run, target).await);
            let pairs = match outgoing {
                true => pairs,
                false => pairs.into_iter().map(|(from, to)| (to, from)).collect(),
            };
            (pairs, cut)
        }
        Fault::Cut { from, to } => (vec![(from, to)], cut),
        Fault::Delay { target, by } => {
            let late = Condition {
                delay: by,
                ..Condition::default()
            };
            (both(links_of(run, index_of(run, target).await)), late)
        }
        Fault::Throttle {
            target,
            bytes_per_second,
        } => {
            let narrow = Condition {
                bytes_per_second: Some(bytes_per_second),
                ..Condition::default()
            };
            (both(links_of(run, index_of(run, target).await)), narrow)
        }
        _ => return,
    };
    let links = &run.members.links;
    for (from, to) in &pairs {
        links.set(*from, *to, condition);
    }
    sleep(planned.lasts).await;
    links.heal();
    if planned.resets {
        for (from, to) in &pairs {
            links.reset(*from, *to);
        }
    }
}

/// The links from one member to all others.
fn links_of(run: &Run, index: usize) -> Vec<(usize, usize)> {
    let others = (0..run.members.count()).filter(|other| *other != index);
    others.map(|other| (index, other)).collect()
}

fn both(pairs: Vec<(usize, usize)>) -> Vec<(usize, usize)> {
    let back: Vec<(usize, usize)> = pairs.iter().map(|(from, to)| (*to, *from)).collect();
    pairs.into_iter().chain(back).collect()
}

async fn index_of(run: &Run, target: Target) -> usize {
    match target {
        Target::Member(index) => index,
        Target::Leader => leader(run).await.unwrap_or(0),
    }
}

/// The index of the member that reports itself as the leader.
async fn leader(run: &Run) -> Option<usize> {
    for index in 0..run.members.count() {
        let Some(mut connection) = connect(run, index).await else {
            continue;
        };
        let result = connection.maintenance.status(StatusRequest {});
        let Ok(Ok(status)) = timeout(CONNECT_TIMEOUT, result).await else {
            continue;
        };
        let status = status.into_inner();
        let own = status.header.map(|header| header.member_id);
        if own == Some(status.leader) && status.leader != 0 {
            return Some(index);
        }
    }
    None
}

async fn connect(run: &Run, index: usize) -> Option<Connection> {
    let opened = Connection::open(run.members.client_address(index));
    timeout(CONNECT_TIMEOUT, opened).await.ok()?.ok()
}

/// Asks the leader to transfer leadership. It may refuse.
async fn transfer(run: &Run) {
    let Some(index) = leader(run).await else {
        return;
    };
    let Some(mut connection) = connect(run, index).await else {
        return;
    };
    let own = run.members.name(index);
    let Some(members) = members_known(&mut connection).await else {
        return;
    };
    if let Some(other) = members
        .iter()
        .find(|it| it.name != own && !it.name.is_empty())
    {
        let request = MoveLeaderRequest {
            target_id: other.id,
        };
        let result = timeout(TIMEOUT, connection.maintenance.move_leader(request)).await;
        run.log(&format!(
            "asked to hand over to {}: {}",
            other.name,
            outcome(result)
        ));
    }
}

async fn members_known(connection: &mut Connection) -> Option<Vec<Member>> {
    let request = MemberListRequest { linearizable: true };
    let result = timeout(TIMEOUT, connection.cluster.member_list(request)).await;
    result.ok()?.ok().map(|list| list.into_inner().members)
}

/// Replaces a member that lost its disk: removes it and adds a new one. Retries what fails because of the other
/// faults. In the end there must be a new member.
async fn replace(run: &Rc<Run>, index: usize) {
    run.members.kill(index);
    let mut removed = false;
    for number in 0..REPLACE_TRIES {
        let other = (index + 1 + number % (run.members.count() - 1)) % run.members.count();
        let step = replace_by(run, index, other, &mut removed).await;
        if let Some(true) = step {
            until_it_votes(run, index).await;
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
    if removed {
        let story = format!("member {index} was removed and could not be added again");
        run.fail(Failure::new("membership", story));
    } else {
        run.log("never removed: it comes back as if it had only been down");
        run.members.start(index);
    }
}

/// Starts a new member, again if it exits, until it serves a write: then it has caught up and votes. No other member
/// may lose its disk before that, or two of three disks would be lost.
async fn until_it_votes(run: &Rc<Run>, index: usize) {
    // A new client number keeps its values unique.
    let number = PROBES + run.moment().ordinal;
    let mut probe = Client::new(Rc::clone(run), number);
    let deadline = Instant::now() + JOIN_LIMIT;
    while Instant::now() < deadline {
        run.members.start(index);
        if probe.is_served_by(index).await {
            run.members.joined(index);
            sleep(Duration::from_secs(1)).await;
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
    let story = format!("new member {index} serves nothing after {JOIN_LIMIT:?}");
    run.fail(Failure::new("liveness", story));
}

/// The next step of a replacement, through another member. True if the new member can start; `None` without a
/// response.
async fn replace_by(run: &Run, index: usize, other: usize, removed: &mut bool) -> Option<bool> {
    let url = run.members.peer_url(index);
    let mut connection = connect(run, other).await?;
    let known = members_known(&mut connection).await?;
    match known.iter().find(|it| it.peer_ur_ls.contains(&url)) {
        Some(old) if !*removed => {
            let request = MemberRemoveRequest { id: old.id };
            let result = timeout(TIMEOUT, connection.cluster.member_remove(request)).await;
            run.log(&format!(
                "asked to remove {}: {}",
                old.name,
                outcome(result)
            ));
            Some(false)
        }
        Some(_) => {
            let others = known.iter().filter(|it| !it.peer_ur_ls.contains(&url));
            let others: Vec<(String, String)> = others
                .map(|it| (it.name.clone(), it.peer_ur_ls.join(",")))
                .collect();
            run.members.replace(index, &others);
            Some(true)
        }
        None => {
            *removed = true;
            let request = MemberAddRequest {
                peer_ur_ls: vec![url],
                is_learner: false,
            };
            let result = timeout(TIMEOUT, connection.cluster.member_add(request)).await;
            run.log(&format!("asked to add a new one: {}", outcome(result)));
            Some(false)
        }
    }
}

fn outcome<T>(result: Result<Result<T, Status>, Elapsed>) -> String {
    match result {
        Ok(Ok(_)) => "done".to_owned(),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => "no response".to_owned(),
    }
}

/// The first number of the clients that probe new members.
const PROBES: u64 = 10_000;
/// Includes the time of other faults.
const JOIN_LIMIT: Duration = Duration::from_secs(90);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(8);
const POWER_CUT_MAX: Duration = Duration::from_millis(500);
const REPLACE_TRIES: usize = 300;
