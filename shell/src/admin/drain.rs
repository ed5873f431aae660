//! Drains this member before a stop, and spreads clients over the members again after a restart.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use metastore_core::member::Input;
use metastore_proto::metastorepb::drain_request::Action;
use metastore_proto::metastorepb::{DrainRequest, DrainResponse, MemberStatus, RebalanceResponse};
use metastore_proto::peer::Surplus;
use metastore_proto::peer::admin_request::Query;
use tonic::Status;

use super::state::AdminState;
use super::{members, status};
use crate::admission::AdmittedRequest;
use crate::clients::Drain;

const JITTER_MAX: Duration = Duration::from_secs(3600);

/// How often a draining member looks whether it leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Fewer calls a second are no load, and are too few to compare.
const CALL_RATE_MIN: u64 = 30;

/// The addresses that are named of the connections that are left.
const NAMED_MAX: usize = 3;

pub(super) async fn serve(
    admin: &Arc<AdminState>,
    operator: &AdmittedRequest,
    request: DrainRequest,
) -> Result<DrainResponse, Status> {
    operator.call.connection.is_operator.store(true, Relaxed);
    let clients = &admin.clients;
    match request.action() {
        Action::Begin => begin(admin, operator, request).await?,
        Action::End if clients.end_drain() => {
            operator.log_change("the drain has ended; serving clients again")
        }
        Action::End | Action::Get => {}
    }
    let (drain, id) = (clients.drain(), admin.context.ids.member_id);
    if request.action() != Action::Get {
        admin
            .context
            .member
            .report(Input::Draining(drain.is_some()));
    }
    let members = admin.context.published().committed_members.to_vec();
    let own = members.iter().find(|it| it.id == id);
    Ok(DrainResponse {
        member: members::name(id, own.map_or("", |it| &it.name)),
        is_draining: drain.is_some(),
        dependents: dependents(admin, drain.is_some_and(|it| it.is_forced)).await?,
    })
}

async fn begin(
    admin: &Arc<AdminState>,
    operator: &AdmittedRequest,
    request: DrainRequest,
) -> Result<(), Status> {
    if !request.force
        && let Some(reason) =
            lack_of_quorum(admin.context.ids.member_id, &status::of_all(admin).await?)
    {
        return Err(Status::failed_precondition(format!(
            "a stop of this member would end {reason}. With --force it is drained nevertheless"
        )));
    }
    let jitter = Duration::from_millis(request.jitter_millis.into()).min(JITTER_MAX);
    if let Some(drain) = admin.clients.begin_drain(jitter, request.force) {
        operator
            .log_change("draining: handing over leadership, and sending clients to other members");
        tokio::spawn(hand_over(Arc::clone(admin), drain));
    }
    Ok(())
}

/// Transfers leadership whenever this member has it, until the drain ends.
async fn hand_over(admin: Arc<AdminState>, drain: Drain) {
    let id = admin.context.ids.member_id;
    while admin.clients.drain() == Some(drain) {
        let mut pause = LEADER_CHECK_INTERVAL;
        if admin.context.published().leader == Some(id) {
            let members = status::of_all(&admin).await.unwrap_or_default();
            match next_leader(id, &members) {
                // After a failure it still leads, and tries again.
                Some(next) => drop(admin.context.member.transfer_leader(None, next.id).await),
                None => pause = Duration::from_secs(1),
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// What would notice a stop of this member, in words.
async fn dependents(admin: &AdminState, is_forced: bool) -> Result<Vec<String>, Status> {
    let (id, connections) = (admin.context.ids.member_id, admin.clients.list());
    if !connections.is_empty() {
        let addresses = connections.iter().take(NAMED_MAX).map(|it| it.address);
        let addresses = addresses.map(|it| it.map_or("a unix socket".into(), |it| it.to_string()));
        let (count, named) = (connections.len(), Vec::from_iter(addresses).join(", "));
        return Ok(vec![format!(
            "connections of clients: {count}, such as from {named}"
        )]);
    }
    // Asked last, so that of two members that drain at once, neither relies on the other.
    let members = status::of_all(admin).await?;
    let can_hand_over = successors(id, &members).next().is_some();
    let leads = admin.context.published().leader == Some(id) && can_hand_over;
    let quorum = lack_of_quorum(id, &members).filter(|_| !is_forced);
    Ok(leads
        .then(|| "leadership".into())
        .into_iter()
        .chain(quorum)
        .collect())
}

/// The other voters that work and stay.
fn successors(id: u64, members: &[MemberStatus]) -> impl Iterator<Item = &MemberStatus> {
    members.iter().filter(move |it| it.id != id && stays(it))
}

/// A member in trouble would hand the leadership on, perhaps back to this one.
fn next_leader(id: u64, members: &[MemberStatus]) -> Option<&MemberStatus> {
    successors(id, members).min_by_key(|it| (it.has_trouble, it.lag))
}

fn stays(member: &MemberStatus) -> bool {
    status::is_working_voter(member) && !member.is_draining
}

/// Why the others have no quorum without this voter. `None` if they have, or if it is a learner.
fn lack_of_quorum(id: u64, members: &[MemberStatus]) -> Option<String> {
    let (count, needed) = (successors(id, members).count(), status::quorum(members));
    if count >= needed || members.iter().any(|it| it.id == id && it.is_learner) {
        return None;
    }
    let lost = members
        .iter()
        .filter(|it| it.id != id && !it.is_learner && !stays(it));
    let reasons = lost.map(|it| match it {
        _ if !it.error.is_empty() => format!("; {} does not answer", it.name),
        _ if it.is_draining => format!("; {} is draining", it.name),
        _ if it.is_corrupt => format!("; {} is corrupt", it.name),
        _ if it.is_disk_stalled => format!("; the disk of {} hangs", it.name),
        _ if it.has_dropped_out => format!("; {} has dropped out", it.name),
        _ => format!("; {} is behind", it.name),
    });
    Some(format!(
        "the quorum, which needs {needed} other voters and has {count}{}",
        String::from_iter(reasons)
    ))
}

/// Runs one round of rebalancing, in which each member sheds the streams and calls that it has above the mean.
pub(super) async fn rebalance(
    admin: &AdminState,
    operator: &AdmittedRequest,
    keep_connections: bool,
) -> Result<RebalanceResponse, Status> {
    operator.call.connection.is_operator.store(true, Relaxed);
    let members = serving(admin).await?;
    let is_balanced = members
        .iter()
        .all(|it| surplus_of(it.id, &members, false) == Surplus::default());
    let shed = |id| {
        let surplus = surplus_of(id, &members, keep_connections);
        (surplus.streams + surplus.calls_per_second > 0).then_some(Query::Shed(surplus))
    };
    let answers = members::ask(admin, |it| shed(it.id)).await?;
    let closed = answers
        .into_iter()
        .flat_map(|(_, it)| it)
        .map(|it| it.closed)
        .sum();
    Ok(RebalanceResponse {
        members,
        closed,
        is_balanced,
    })
}

/// The streams and calls that this member has above the mean, computed from the statuses that it fetches itself.
pub(super) async fn own_surplus(
    admin: &AdminState,
    keep_connections: bool,
) -> Result<Surplus, Status> {
    Ok(surplus_of(
        admin.context.ids.member_id,
        &serving(admin).await?,
        keep_connections,
    ))
}

/// The members that clients should be spread over.
async fn serving(admin: &AdminState) -> Result<Vec<MemberStatus>, Status> {
    let mut members = status::of_all(admin).await?;
    members.retain(|it| stays(it) && it.error.is_empty());
    Ok(members)
}

fn surplus_of(id: u64, members: &[MemberStatus], keep_connections: bool) -> Surplus {
    // Streams cannot move to a member that no client is connected to.
    let can_move = !keep_connections || members.iter().all(|it| it.connections > 0);
    let member = members.iter().find(|it| it.id == id && can_move);
    member.map_or_else(Surplus::default, |member| Surplus {
        streams: surplus(members, member, |it| it.streams),
        calls_per_second: match keep_connections || member.calls_per_second < CALL_RATE_MIN {
            true => 0,
            false => surplus(members, member, |it| it.calls_per_second),
        },
        keep_connections,
    })
}

/// What a member has above the mean. Nothing if every member has about three quarters of that.
fn surplus(all: &[MemberStatus], member: &MemberStatus, load: fn(&MemberStatus) -> u64) -> u64 {
    let (sum, count) = (all.iter().map(load).sum::<u64>(), all.len() as u64);
    match all.iter().all(|it| load(it) >= sum * 3 / 4 / count) {
        true => 0,
        false => load(member).saturating_sub(sum.div_ceil(count)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: u64) -> Vec<MemberStatus> {
        let member = |id| MemberStatus {
            id,
            name: format!("m{id}"),
            leader: 1,
            ..MemberStatus::default()
        };
        (0..count).map(member).collect()
    }

    #[test]
    fn a_voter_may_stop_only_if_the_others_have_a_quorum() {
        assert!(lack_of_quorum(0, &members(1)).is_some());
        assert!(lack_of_quorum(0, &members(2)).is_some());
        let mut five = members(5);
        five[1].is_draining = true;
        assert_eq!(lack_of_quorum(0, &five), None);
        five[2].lag = 5000;
        let reason =
            "the quorum, which needs 3 other voters and has 2; m1 is draining; m2 is behind";
        assert_eq!(lack_of_quorum(0, &five).as_deref(), Some(reason));
        five[2].has_dropped_out = true;
        assert!(lack_of_quorum(0, &five).is_some_and(|it| it.ends_with("m2 has dropped out")));
        (five[2].lag, five[2].has_dropped_out, five[2].is_corrupt) = (0, false, true);
        assert!(lack_of_quorum(0, &five).is_some());
        five[0].is_learner = true;
        assert_eq!(lack_of_quorum(0, &five), None);
    }

    #[test]
    fn a_member_in_trouble_is_the_last_choice_for_the_leadership() {
        let mut all = members(3);
        (all[1].has_trouble, all[2].lag) = (true, 1);
        assert_eq!(next_leader(0, &all).map(|it| it.id), Some(2));
    }

    #[test]
    fn members_shed_only_while_one_has_clearly_less() {
        for (loads, expected) in [
            ([15, 15, 0], [5, 5, 0]),
            ([12, 11, 7], [0; 3]),
            ([2, 0, 0], [0; 3]),
        ] {
            let mut all = members(3);
            all.iter_mut()
                .zip(loads)
                .for_each(|(it, load)| it.streams = load);
            let found = [0, 1, 2].map(|at| surplus(&all, &all[at], |it| it.streams));
            assert_eq!(found, expected, "{loads:?}");
        }
    }
}
