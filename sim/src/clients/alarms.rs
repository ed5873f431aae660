//! An operator who raises NOSPACE and CORRUPT alarms, sends the requests that they should block, and disarms them. An
//! alarm refers to a current member, a removed member or an arbitrary id.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::alarms::AlarmPeriod;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_core::api::alarm::{Alarm, AlarmChange};
use metastore_core::api::command::Request;
use metastore_core::api::response::{ClientResponse, CommandResponse};
use metastore_proto::etcdserverpb::AlarmType;

use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    let cluster = Rc::clone(&client.cluster);
    loop {
        sleep(Duration::from_millis(client.rng.between(500, 6000))).await;
        if !client.is_active() {
            return;
        }
        if let Err(details) = raise_and_disarm(&mut client).await {
            return cluster.fail(Failure::new("alarms", details));
        }
    }
}

/// Disarms every alarm that may still be raised. Called in the recovery phase.
pub(crate) async fn disarm_all(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut alarms = cluster.alarms.borrow().clone();
    alarms.retain(|alarm| alarm.over.is_none());
    if alarms.is_empty() {
        return Ok(());
    }
    // After this wait, no earlier request can still be in flight.
    sleep(TIMEOUT).await;
    let mut client = Client::new(Rc::clone(cluster), OPERATOR);
    let enough = now() + 10 * TIMEOUT;
    for alarm in alarms {
        while change(&mut client, &alarm, false).await.is_none() {
            if now() > enough {
                return Err(Failure::new(
                    "liveness",
                    format!("{alarm:?} cannot be disarmed"),
                ));
            }
        }
    }
    Ok(())
}

async fn raise_and_disarm(client: &mut Client) -> Result<(), String> {
    let cluster = Rc::clone(&client.cluster);
    let mut alarm = new_alarm(client);
    let place = cluster.alarms.borrow().len();
    cluster.alarms.borrow_mut().push(alarm);
    let raised = change(client, &alarm, true).await;
    let raised_at = now();
    // A full store raises an alarm about one of its members by itself.
    let may_exist = cluster.world.quota_bytes.is_some()
        && alarm.kind == AlarmType::Nospace
        && alarm.member < FIRST_UNUSED_ID;
    if raised == Some(true) && !may_exist {
        return Err(format!(
            "{alarm:?} is new, and is said to have been raised before"
        ));
    }
    if raised.is_some() {
        check_stops_puts(client, &alarm).await?;
        check_stops_revision(client, &alarm).await?;
    }
    // The recovery phase disarms it.
    if !client.is_active() {
        return Ok(());
    }
    alarm.certain = raised.map(|_| (raised_at, now()));
    cluster.alarms.borrow_mut()[place] = alarm;
    let mut disarmed = change(client, &alarm, false).await;
    if raised.is_some() && disarmed == Some(false) {
        return Err(format!("{alarm:?} has ended by itself"));
    }
    let is_of_removed =
        cluster.nodes.borrow().state(alarm.member).is_some() && !cluster.is_member(alarm.member);
    cluster.sometimes.saw_if(
        disarmed == Some(true) && is_of_removed,
        Situation::AlarmOfRemovedMember,
    );
    while disarmed.is_none() && client.is_active() {
        disarmed = change(client, &alarm, false).await;
    }
    if raised.is_some() && disarmed.is_some() {
        cluster.alarms.borrow_mut()[place].over = Some(now());
    }
    Ok(())
}

/// A request with an unknown outcome may take effect at any time, so no pair of a member and a kind is used twice.
fn new_alarm(client: &mut Client) -> AlarmPeriod {
    let kind = [AlarmType::Nospace, AlarmType::Corrupt][client.rng.index(2)];
    let (nodes, alarms) = (
        client.cluster.nodes.borrow().all(),
        client.cluster.alarms.borrow(),
    );
    let drawn = nodes[client.rng.index(nodes.len())];
    let member = match alarms
        .iter()
        .any(|it| (it.member, it.kind) == (drawn, kind))
    {
        true => FIRST_UNUSED_ID + alarms.len() as u64,
        false => drawn,
    };
    AlarmPeriod {
        member,
        kind,
        requested: now(),
        certain: None,
        over: None,
    }
}

/// The member that has acknowledged a NOSPACE alarm knows of it, so it rejects a put.
async fn check_stops_puts(client: &mut Client, alarm: &AlarmPeriod) -> Result<(), String> {
    if alarm.kind != AlarmType::Nospace || !client.is_active() {
        return Ok(());
    }
    let (member, put) = (
        client.member,
        Op::put(b"k97".to_vec(), client.unique_word()),
    );
    match client.perform(put).await {
        Ending::Wrote(_) => Err(format!(
            "m{member} has acknowledged {alarm:?}, and then a put"
        )),
        _ => Ok(()),
    }
}

/// Waits for a while. During a CORRUPT alarm the revision stands still: not even a lease expires.
async fn check_stops_revision(client: &mut Client, alarm: &AlarmPeriod) -> Result<(), String> {
    // Expiries that were proposed before the alarm was applied are in the log before this entry.
    let before = revision_after_entry(client, alarm).await;
    sleep(Duration::from_millis(client.rng.between(1, 2500))).await;
    match before.zip(revision_after_entry(client, alarm).await) {
        Some((before, after))
            if alarm.kind == AlarmType::Corrupt && before != after && client.is_active() =>
        {
            Err(format!(
                "during {alarm:?} the revision went from {before} to {after}"
            ))
        }
        _ => Ok(()),
    }
}

/// The revision after an entry that changes nothing: it disarms an alarm that was never raised.
async fn revision_after_entry(client: &mut Client, like: &AlarmPeriod) -> Option<i64> {
    change(client, &AlarmPeriod { member: 0, ..*like }, false).await?;
    let process = client.cluster.process(client.member)?;
    Some(process.published.borrow().view.revision())
}

/// Returns whether the alarm was raised before, if the change is acknowledged.
async fn change(client: &mut Client, alarm: &AlarmPeriod, is_active: bool) -> Option<bool> {
    sleep(Duration::from_millis(20)).await;
    client.pick_member();
    // A node that was never added would only let the request time out.
    if !client.cluster.is_member(client.member) {
        return None;
    }
    let process = client.cluster.process(client.member)?;
    let alarm = Alarm {
        member_id: alarm.member,
        kind: alarm.kind.into(),
        ..Alarm::default()
    };
    let (change, answer) = (AlarmChange { alarm, is_active }, Channel::new());
    let (number, member) = (client.number, client.member);
    client
        .cluster
        .trace
        .note(format_args!("client {number} asks m{member}: {change:?}"));
    process
        .inbox
        .push(Call::Command(Request::Alarm(change), answer.clone()));
    match answer.recv_until(Some(now() + TIMEOUT)).await?.ok()? {
        // A process that has ended since may come back without the alarm, until it has caught up.
        ClientResponse::Applied(CommandResponse::AlarmChanged { was_active }) => {
            process.alive.get().then_some(was_active)
        }
        other => panic!("a change of an alarm has the response {other:?}"),
    }
}

/// The number of the client of the recovery phase.
const OPERATOR: u64 = 1008;
/// Above the ids of all members.
const FIRST_UNUSED_ID: u64 = 2_000_000;
/// Longer than the request timeout of a member.
const TIMEOUT: Duration = Duration::from_secs(4);
