//! The event loop that drives a member. It passes in inputs, performs outputs, and sleeps until the next input or
//! timeout.

use std::rc::Rc;
use std::sync::Arc;

use metastore_core::api::error::{RequestError, SpaceError};
use metastore_core::api::join::{Answer, Question};
use metastore_core::api::lease::LeaseResponse;
use metastore_core::api::lock::LockCallEnd;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::ClientResponse;
use metastore_core::member::{Input, Member, Output, Report, Stop};
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::raft::{MessageKind, PeerMessage};
use metastore_core::state::StateView;
use metastore_core::state::published::Published;
use metastore_core::storage::wal::Record;

use super::storage::StoreOp;
use super::values;
use crate::cluster::channel::Channel;
use crate::cluster::requests::{inputs, no_space, read};
use crate::cluster::storage::{LogOp, vote};
use crate::cluster::{Cluster, PendingRequest, Process};
use crate::faults::coincidences::{self, Trigger};
use crate::faults::targeted;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::runner::{coverage, panics};
use crate::story::sentences;
use metastore_checkers::Failure;
use metastore_checkers::bounds::{Load, TimerWakeups};
use metastore_checkers::history::Ending;
use metastore_checkers::memberships::{Configuration, Observation};
use metastore_checkers::model::Op;

/// An item in a member's inbox.
pub(crate) enum Call {
    /// A client's request, and where its response goes.
    Client(Op, Channel<Ending>),
    /// A request that is not recorded in the client history.
    Request(ClientRequest, Channel<Result<ClientResponse, RequestError>>),
    /// The campaign with this id has ended.
    LockCallEnded(u64, LockCallEnd),
    /// Another process asks who is here, or asks to join.
    Question(Box<Question>, Channel<Answer>),
    /// Requests the state, for a backup.
    State(Channel<StateView>),
    Peer {
        from: u64,
        message: PeerMessage,
    },
    Undelivered(PeerMessage),
    Written {
        up_to: u64,
    },
    /// Any other result or report from the disk or the transport.
    Disk(Input),
    /// The process is about to stop, and transfers leadership first.
    StepDown(Channel<Ending>),
    /// Requests the state hash, after a check of all invariants.
    Summarize(Channel<StateSummary>),
    /// Only wakes the loop.
    Nothing,
}

/// A summary of a member's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateSummary {
    pub(crate) applied: u64,
    pub(crate) revision: i64,
    pub(crate) state_hash: u64,
    /// The response to the Hash method of the maintenance API.
    pub(crate) api_hash: u32,
    /// The size of the store in bytes, including records that background compaction has not yet removed.
    pub(crate) bytes_in_use: u64,
    pub(crate) leader: Option<u64>,
}

impl StateSummary {
    pub(super) fn of(member: &Member) -> Self {
        let published = member.published();
        Self {
            applied: published.applied,
            revision: published.view.revision(),
            state_hash: member.inspect().state_hash(),
            api_hash: published.hash(),
            bytes_in_use: published.bytes_in_use,
            leader: published.leader,
        }
    }
}

/// Runs one process of a member.
pub(crate) async fn drive(cluster: Rc<Cluster>, process: Rc<Process>, mut member: Member) {
    let (mut calls, mut next_token) = (Vec::new(), 0);
    let mut wakeups = TimerWakeups::default();
    let revision = member.published().view.revision();
    sentences::recovered(&cluster.trace, process.id, revision);
    assert_eq!(
        member.id(),
        process.id,
        "a member has the id of its configuration"
    );
    let mut removed = step(&cluster, &process, &mut member, None);
    // It ends within `perform` if its release is too old.
    while process.alive.get() {
        if removed {
            return cluster.leave(&process);
        }
        let timeout = member.poll_timeout().map(|at| process.clock.when(at));
        calls.extend(process.inbox.recv_until(timeout).await);
        while cluster.is_paused(process.id) && process.alive.get() {
            calls.push(process.inbox.recv().await);
        }
        if !process.alive.get() || process.stopping.get() {
            return;
        }
        calls.extend(process.inbox.take_all());
        if let Err(mut failure) = wakeups.record(now(), calls.is_empty()) {
            failure.details = format!("m{}: {}", process.id, failure.details);
            return cluster.fail(failure);
        }
        let inputs = inputs(
            &cluster,
            &process,
            &member,
            calls.drain(..),
            &mut next_token,
        );
        // A server reports the end of a step that took long. Here all steps are instantaneous, so some are picked.
        let ended = cluster
            .trace
            .events()
            .is_multiple_of(LONG_STEP_EVERY)
            .then_some(Input::StepEnded);
        // A tick may come at any time. One before its timeout shows whether the member has work without a timer.
        let early = (cluster.trace.events() % EARLY_TICK_EVERY == 1).then_some(Input::Tick);
        for input in early
            .into_iter()
            .chain(inputs.into_iter().flatten())
            .chain(ended)
        {
            removed |= step(&cluster, &process, &mut member, Some(input));
            if !process.alive.get() {
                return;
            }
        }
        let load = Load {
            log_bytes: member.inspect().log_bytes(),
            pending: process.pending.borrow().len(),
        };
        if let Err(failure) = cluster.bounds.hold(load) {
            cluster.fail(failure);
        }
    }
}

/// Passes an input to the member, unless it has just started, and performs the outputs. Returns whether it was removed.
fn step(
    cluster: &Rc<Cluster>,
    process: &Rc<Process>,
    member: &mut Member,
    input: Option<Input>,
) -> bool {
    let activity = panics::enter(cluster, process.id, "handles an input");
    if let Some(input) = input {
        let applied = process.seen_membership.get().applied();
        process.applied_membership.set(applied);
        process.vote_candidate.set(asks_for_vote(&input));
        let at = process.clock.at(now());
        cluster.observe_input(process, &input);
        cluster.check_contract(process, |it| {
            it.input(at, member.published(), &input);
            Ok(())
        });
        activity.describe(&input);
        cluster
            .disk(process.id)
            .borrow()
            .without_reads(|| member.handle(at, input));
        process.is_deleting.set(member.inspect().is_deleting());
        process
            .deleting_steps
            .update(|it| it + u64::from(member.inspect().is_deleting()));
    }
    observe_membership(cluster, process, member);
    let removed = perform(cluster, process, member);
    if process.alive.get() {
        cluster.observe_state(process, member);
        cluster.check_contract(process, |it| it.end_step(member));
        if process.leads.get() && !removed {
            targeted::leader_stepped(cluster, process.id);
        }
    }
    removed
}

/// The candidate, if this input requests a vote.
fn asks_for_vote(input: &Input) -> Option<u64> {
    match input {
        Input::Peer { from, message, .. } if message.kind() == MessageKind::Vote => Some(*from),
        _ => None,
    }
}

/// Performs all outputs of the member. Returns whether it was removed.
fn perform(cluster: &Rc<Cluster>, process: &Rc<Process>, member: &mut Member) -> bool {
    let mut removed = false;
    while let Some(output) = member.poll_output() {
        cluster.observe_output(process, &output);
        cluster.check_contract(process, |it| {
            it.output(&process.published.borrow(), &output)
        });
        match output {
            Output::Disk(op) => perform_disk(cluster, process, op),
            Output::Send { to, message } => {
                cluster
                    .trace
                    .detail(format_args!("m{} to m{to}: {message:?}", process.id));
                coverage::sends(cluster, (process.id, to), &message);
                cluster.send(process, to, message);
            }
            Output::Publish(published) if !cluster.knows_version(process, &published) => {
                return false;
            }
            Output::Publish(published) => publish(cluster, process, member, published),
            Output::Response { token, result } => respond(cluster, process, token, result),
            Output::Compacted { revision } => cluster.check_compacted(process, member, revision),
            Output::Login { .. } => {}
            Output::AttributesPublished => process.is_unannounced.set(false),
            Output::Stop(Stop::Removed | Stop::Retired) => removed = true,
            Output::Ask {
                round,
                urls,
                question,
            } => cluster.ask(process, round, urls, &question),
            Output::Findings(it) if it.conflicts.is_empty() && it.refused_leaders.is_empty() => {}
            Output::Findings(_) | Output::Stop(Stop::Fenced(_)) => {
                let details = format!("m{} has found another history", process.id);
                cluster.fail(Failure::new("one-history", details));
            }
            Output::Directories(check) => cluster.handshakes.set_known(process.id, &check.known),
            Output::Stop(Stop::LostDirectory { .. }) => cluster.lost_directory(process.id),
            Output::Stop(
                Stop::Diverged { leader, index } | Stop::Disputed { leader, index, .. },
            ) => {
                let id = process.id;
                cluster.diverged.borrow_mut().insert(id);
                let details =
                    format!("m{id} applied entry {index}, which its leader m{leader} lacks");
                cluster.fail(Failure::new("one-history", details));
            }
            Output::Report(report) => note_report(cluster, process, &report),
            Output::Stop(Stop::LoadsSnapshot) => {
                cluster.sometimes.saw(Situation::RestartedForSnapshot);
                cluster.crash(
                    process.id,
                    "to load a snapshot",
                    std::time::Duration::from_millis(20),
                );
                return false;
            }
            Output::Stop(Stop::ValueLost { .. }) => {
                values::lost(cluster, process);
                return false;
            }
        }
    }
    removed
}

fn note_report(cluster: &Rc<Cluster>, process: &Rc<Process>, report: &Report) {
    match *report {
        Report::SnapshotWithheld { target, .. } => cluster.withheld_snapshot(process, target),
        Report::Corrupt { by_majority, .. } => cluster.declared_corrupt(process, by_majority),
        Report::CorruptionCleared => cluster.declared_sound(process),
        Report::LeaderGone(leader) => cluster.sometimes.saw(match cluster.process(leader) {
            Some(_) => Situation::FalseCrashHint,
            None => Situation::CrashHint,
        }),
        Report::HandsOver(_) => cluster.sometimes.saw(Situation::LeadershipAvoided),
        Report::ValuesRepaired { .. } => cluster.sometimes.saw(Situation::ValuesRepaired),
        Report::AwaitsValue { .. } => cluster.sometimes.saw(Situation::AwaitedValue),
        Report::LearnerPromoted(_) => cluster.sometimes.saw(Situation::AutoPromoted),
        Report::LockKeyCleanupFailed(_) => cluster.sometimes.saw(Situation::LockCleanupFailed),
    }
}

/// Passes a write on to the task of the log or of the checkpoints.
fn perform_disk(cluster: &Rc<Cluster>, process: &Rc<Process>, op: DiskOp) {
    match op {
        DiskOp::Write {
            ticket,
            records,
            sync,
        } => {
            written_to_log(cluster, process, &records);
            process.log.push(LogOp::Write {
                ticket,
                records,
                sync,
            });
        }
        DiskOp::Directories(directories) => process.log.push(LogOp::Directories(directories)),
        DiskOp::DropCovered { index } => process.log.push(LogOp::DropCovered { index }),
        DiskOp::Checkpoint(checkpoint) => {
            let before = process.unwritten_checkpoints.get();
            process.unwritten_checkpoints.set(before + 1);
            let two = Situation::CheckpointWhileInstalled;
            cluster.sometimes.saw_if(before > 0, two);
            if before == 0 {
                let longer = targeted::checkpoint_begins(cluster, process.id);
                process.checkpoint_delay.set(longer);
            }
            process
                .checkpoints
                .push(Some(StoreOp::Checkpoint(checkpoint)));
        }
        DiskOp::Stage(call, stage) => process.checkpoints.push(Some(StoreOp::Stage(call, stage))),
        DiskOp::Read(call, read) => values::read(cluster, process, call, read),
    }
}

/// These records were given to the log task.
fn written_to_log(cluster: &Rc<Cluster>, process: &Process, records: &[Record]) {
    for vote in records.iter().filter_map(vote) {
        sentences::voted(&cluster.trace, process.id, &vote);
        cluster.vote_written(process, &vote);
    }
    sentences::log_cut(&cluster.trace, process.id, records);
    if records.iter().any(|it| matches!(it, Record::Purge { .. })) {
        coverage::installs(cluster, process.id);
    }
    let takes_back = |it: &Record| matches!(it, Record::TruncateFrom { .. });
    if records.iter().any(takes_back) {
        cluster.sometimes.saw(Situation::EntriesTruncated);
        coincidences::entered(cluster, process.id, Trigger::TruncatedLog);
    }
    let handed = records.iter().fold(process.last_log_index.get(), handed);
    process.last_log_index.set(handed);
}

/// The last entry of a log after one more record.
fn handed(last: u64, record: &Record) -> u64 {
    match record {
        Record::Entry { index, .. } => *index,
        Record::TruncateFrom { index } => last.min(index.saturating_sub(1)),
        _ => last,
    }
}

fn publish(cluster: &Cluster, process: &Process, member: &Member, published: Arc<Published>) {
    cluster.trace.detail(format_args!(
        "m{} publishes entry {} revision {} term {} leader {:?}",
        process.id,
        published.applied,
        published.view.revision(),
        published.term,
        published.leader
    ));
    sentences::applied(&cluster.trace, process, &published);
    coverage::publishes(cluster, process, &published, member.inspect().leads());
    if let Some(leader) = published.leader
        && cluster.nodes.borrow().state(leader).is_none()
    {
        let details = format!("m{} follows {leader}, which is no member", process.id);
        cluster.fail(Failure::new("membership", details));
    }
    cluster.observe(process, &published);
    cluster.check_quorum(published.applied);
    if published.applied.is_multiple_of(VALIDATE_EVERY) {
        member.inspect().validate();
    }
    process.published.show(published);
    if cluster.is_held_back(process) {
        cluster.lift_outgrown_limits();
    }
}

/// Shows the checkers what a member knows of the membership, if that has changed.
fn observe_membership(cluster: &Rc<Cluster>, process: &Process, member: &Member) {
    let published = member.published();
    let leads = member.inspect().leads();
    if process.leads.get() != leads {
        sentences::leads(&cluster.trace, process.id, published.term, leads);
        coverage::leads(cluster, process, published.term, leads);
    }
    let mut seen = process.seen_membership.get();
    if seen.is_unchanged(member.inspect().memberships_at(), published.term, leads) {
        return;
    }
    let (applied, newest) = member.inspect().memberships();
    let configuration = Configuration::of(&applied);
    let own = configuration
        .as_ref()
        .and_then(|it| Some((it.members.get(&process.id)?, &it.voters)));
    let has_joined = own.is_some_and(|(peer, voters)| {
        !peer.added_as_voter || voters.iter().all(|it| it.contains(&process.id))
    });
    assert_eq!(
        member.inspect().has_finished_joining(),
        has_joined,
        "a new voter is ready once it votes"
    );
    let observation = Observation {
        id: process.id,
        term: published.term,
        leads,
        applied_index: published.applied,
        applied: &applied,
        newest: &newest,
        ordinal: cluster.trace.events(),
    };
    let holds = |id| cluster.synced_index(id);
    let checked = {
        let memberships = &mut cluster.checkers.borrow_mut().memberships;
        memberships.observe(&mut seen, &observation, holds)
    };
    process.seen_membership.set(seen);
    let newest = Configuration::of(&newest);
    let before = process.newest_membership.replace(newest);
    let after = process.newest_membership.borrow();
    coverage::membership_known(cluster, before.as_ref(), after.as_ref());
    let index = |it: &Option<Configuration>| it.as_ref().map(|it| it.index);
    if leads && before.is_some() && index(&after) > index(&before) {
        coincidences::entered(cluster, process.id, Trigger::ChangesMembership);
    }
    coverage::promotes_while_leaving(cluster, process, leads);
    if let Err(failure) = checked {
        cluster.fail(failure);
    }
}

/// How the request of a client ends with this response of the member.
fn ending(process: &Process, pending: &PendingRequest, response: ClientResponse) -> Ending {
    match response {
        ClientResponse::Applied(response) => Ending::Wrote(response),
        ClientResponse::ReadIndexReached => read(process, &pending.op),
        ClientResponse::Lease(LeaseResponse::Renewed { ttl_seconds }) => {
            Ending::Renewed { ttl_seconds }
        }
        ClientResponse::Lease(LeaseResponse::TimeToLive(status)) => Ending::TimeToLive(status),
        ClientResponse::Lease(LeaseResponse::List(ids)) => Ending::Leases {
            ids: ids.to_vec(),
            shown: pending.last_published,
        },
        ClientResponse::Members(members) => Ending::Changed(members),
        ClientResponse::Defragmented(_) => unreachable!("no operation of the history defragments"),
        ClientResponse::LeaderTransferred => Ending::Transferred,
        ClientResponse::Lock(response) => Ending::Wrote(response.created),
    }
}

fn refused_at_apply(cluster: &Cluster, error: SpaceError) -> Ending {
    cluster.sometimes.saw(Situation::RefusedAtApply);
    no_space(cluster, error)
}

fn respond(
    cluster: &Cluster,
    process: &Process,
    token: u64,
    result: Result<ClientResponse, RequestError>,
) {
    if let Some(answer) = process.commands.borrow_mut().remove(&token) {
        return answer.push(result);
    }
    let pending = process.pending.borrow_mut().remove(&token);
    let pending = pending.expect("one response per token, and only for a pending request");
    let result = result.map(|response| ending(process, &pending, response));
    let ending = result.unwrap_or_else(|error| match error {
        RequestError::NoSpace(error) => refused_at_apply(cluster, error),
        error => Ending::Refused(error),
    });
    coverage::ended(cluster, process, &pending, &ending);
    pending.answer.push(ending);
}

/// One in this many steps is reported to the member as a long one.
const LONG_STEP_EVERY: u64 = 64;
/// One in this many steps is preceded by a tick.
const EARLY_TICK_EVERY: u64 = 16;
/// Entries between two checks of all invariants, which read the whole state.
const VALIDATE_EVERY: u64 = 16;
