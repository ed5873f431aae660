//! Detects the situations listed in `sometimes.rs`. The simulator calls these hooks as the events of a run happen.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use metastore_core::api::auth::{AuthChange, Caller};
use metastore_core::api::command::Command;
use metastore_core::api::error::KvError;
use metastore_core::api::error::MembershipError;
use metastore_core::api::error::RequestError;
use metastore_core::api::error::TransferError;
use metastore_core::api::response::CommandResponse;
use metastore_core::raft::{MessageKind, PeerMessage};
use metastore_core::state::published::Published;
use metastore_proto::etcdserverpb::WatchCreateRequest;

use crate::cluster::network::Route;
use crate::cluster::{Cluster, PendingRequest, Process};
use crate::faults::coincidences::{self, Trigger};
use crate::faults::targeted;
use crate::reference::{Model, Outcome};
use crate::runner::sometimes::Situation::*;
use crate::runner::sometimes::Sometimes;
use crate::runner::trace::now;
use crate::story::sentences;
use metastore_checkers::history::Ending;
use metastore_checkers::memberships::{Configuration, Step};
use metastore_checkers::model::Op;

/// The state that is needed to recognize situations.
#[derive(Default)]
pub(crate) struct Coverage {
    /// When the last chunk of a snapshot was sent on a route, until it is installed.
    snapshots: RefCell<BTreeMap<Route, Duration>>,
    /// When a member installed its last snapshot.
    installed: RefCell<BTreeMap<u64, Duration>>,
    /// The leader when a lease was granted.
    granted_under: RefCell<BTreeMap<i64, u64>>,
    /// The last member of a watcher, its leader, and its compact revision then.
    watched: RefCell<BTreeMap<u64, Place>>,
    /// The last committed membership: its index, its term, and whether it was joint.
    last_committed: Cell<(u64, u64, bool)>,
    /// The newest term in which a member considered itself the leader.
    pub(crate) newest_led: Cell<u64>,
    /// The last term whose leader handed over while its log was stalled.
    handed_over_in: Cell<u64>,
    /// Members whose last start crashed.
    pub(crate) crashed_during_start: RefCell<BTreeSet<u64>>,
}

impl Coverage {
    /// When a member installed its last snapshot.
    pub(crate) fn installed_at(&self, id: u64) -> Option<Duration> {
        self.installed.borrow().get(&id).copied()
    }
}

/// A member, its leader, and its compact revision.
type Place = (u64, Option<u64>, i64);

/// A transfer may still be in progress this long after its last chunk.
const TRANSFER_GAP: Duration = Duration::from_millis(500);
/// Two snapshots within this time come in quick succession.
const SHORT_ORDER: Duration = Duration::from_secs(5);

/// Whether a request goes through the log.
fn writes(op: &Op) -> bool {
    op.request().is_some()
}

fn has_writes(process: &Process) -> bool {
    let pending = process.pending.borrow();
    pending.values().any(|pending| writes(&pending.op))
}

/// Called when a request completes, before its client receives the response.
pub(crate) fn ended(
    cluster: &Cluster,
    process: &Process,
    pending: &PendingRequest,
    ending: &Ending,
) {
    let some = &cluster.sometimes;
    let leader = process.published.borrow().leader;
    let leads = leader == Some(process.id);
    let moved = pending.leader.is_some() && leader.is_some() && pending.leader != leader;
    let forwarded = !leads && pending.leader != Some(process.id);
    match ending {
        Ending::Wrote(outcome) => {
            let instead = matches!(outcome, CommandResponse::Txn(response) if !response.succeeded);
            some.saw_if(instead, TookFailureBranch);
            some.saw_if(moved, SurvivedLeaderChange);
            some.saw_if(moved && forwarded, ForwardedSurvived);
            if let (CommandResponse::LeaseGranted(granted), Some(leader)) = (outcome, leader) {
                let mut under = cluster.coverage.granted_under.borrow_mut();
                under.insert(granted.id, leader);
            }
        }
        Ending::Read(result) => {
            some.saw_if(!leads, ReadByFollower);
            some.saw_if(moved, ReadSurvivedLeaderChange);
            some.saw_if(matches!(result, Err(KvError::Compacted)), PastCompacted);
        }
        Ending::ReadTxnDone(_) => some.saw_if(!leads, ReadTxnByFollower),
        Ending::Renewed { ttl_seconds: 0 } => some.saw(RenewedTooLate),
        Ending::Renewed { .. } => {
            some.saw_if(!leads, RenewedThroughFollower);
            if let Op::Renew { id } = &pending.op {
                let under = cluster.coverage.granted_under.borrow();
                let other = under.get(id).is_some_and(|under| Some(*under) != leader);
                some.saw_if(other && leader.is_some(), RenewedUnderAnother);
            }
        }
        Ending::Listed(_) => some.saw_if(knows_of_a_change(process), ListedInChange),
        Ending::Transferred => some.saw_if(has_writes(process), TransferredWithWrites),
        Ending::Refused(rejection) => refused(some, &pending.op, rejection),
        Ending::TimeToLive(_)
        | Ending::Leases { .. }
        | Ending::Changed(_)
        | Ending::NoSpace
        | Ending::Lost => {}
    }
    let is_stalled = process.published.borrow().wal_stalled_for.is_some();
    let is_refused = matches!(ending, Ending::Refused(RequestError::NotLeader { .. }));
    some.saw_if(is_stalled && is_refused, RefusedWhileStalled);
    let change = matches!(pending.op, Op::Change(_));
    some.saw_if(change && !cluster.is_member(process.id), AnsweredByRemoved);
}

/// Whether the member's log has a membership that it does not know to be committed.
fn knows_of_a_change(process: &Process) -> bool {
    let newest = process.newest_membership.borrow();
    let newest = newest.as_ref().map_or(0, |newest| newest.index);
    newest > process.seen_membership.get().applied()
}

fn refused(some: &Sometimes, op: &Op, rejection: &RequestError) {
    match rejection {
        RequestError::LeaderChanged => some.saw_if(writes(op), OutcomeUnknown),
        RequestError::TimedOut
        | RequestError::TimedOutLeaderLost
        | RequestError::TimedOutDisconnected => {
            some.saw(TimedOut);
        }
        RequestError::Corrupt => some.saw(StoppedByCorrupt),
        RequestError::Transfer(TransferError::TooLong) => some.saw(TransferTimedOut),
        RequestError::Membership(MembershipError::NotInSync) => some.saw(NotInSync),
        RequestError::Kv(KvError::LeaseNotFound) => some.saw(AttachedTooLate),
        _ => {}
    }
}

/// Called before a read is answered without a read index.
pub(crate) fn read_at_once(cluster: &Cluster, op: &Op, ending: &Ending) {
    let stale = ending.revision().is_some_and(|at| at < cluster.newest());
    let some = &cluster.sometimes;
    some.saw_if(stale && op.is_serializable(), StaleSerializable);
}

/// Called before a serializable member list is answered.
pub(crate) fn listed_at_once(cluster: &Cluster, process: &Process, op: &Op) {
    let lists = matches!(op, Op::List { .. });
    let some = &cluster.sometimes;
    some.saw_if(lists && knows_of_a_change(process), ListedInChange);
}

/// Called before a member publishes a view.
pub(crate) fn publishes(cluster: &Cluster, process: &Process, published: &Published, leads: bool) {
    let before = process.published.borrow();
    let alone = leads && before.leader == Some(process.id) && published.leader.is_none();
    cluster.sometimes.saw_if(alone, LeaderAlone);
    let some = &cluster.sometimes;
    some.saw_if(alone && has_promotion_due(process), AloneWithPromotionDue);
    if published.wal_stalled_for.is_some() {
        process.last_stalled.set(Some(now()));
        some.saw_if(before.wal_stalled_for.is_none(), WalStalled);
    }
    let (compacted, last) = process.replay_end.get();
    if published.view.compact_revision() > compacted && published.applied <= last {
        process.replay_end.set((i64::MAX, 0));
        some.saw(CompactionReplayed);
    }
    if published.view.compact_revision() > before.view.compact_revision() {
        let snapshots = cluster.coverage.snapshots.borrow();
        let mut in_flight = snapshots.iter().filter(|(_, at)| is_recent(**at));
        let sends = in_flight.any(|((from, _), _)| *from == process.id);
        cluster.sometimes.saw_if(sends, CompactedWhileSent);
    }
}

/// Called when the first member has applied an entry. `before` is the state before that entry.
pub(crate) fn committed(
    cluster: &Cluster,
    before: Option<&Model>,
    entry: Option<(&Command, &Outcome)>,
) {
    let (Some(before), Some((command, outcome)), some) = (before, entry, &cluster.sometimes) else {
        return;
    };
    some.saw_if(before.cluster.alarms.len() > 1, SeveralAlarms);
    let is_checked = before.auth.is_enabled && *command.caller() != Caller::Server;
    match (command.request(), outcome) {
        (_, Err(error)) => some.saw_if(error.to_string().contains("quota of prefix"), PrefixFull),
        (_, Ok(CommandResponse::DeleteRange(it))) => {
            some.saw_if(is_checked && it.deleted > 10, LargeDeleteByUser)
        }
        (request, _) => some.saw_if(
            is_checked && *request == AuthChange::SetEnabled(false).into(),
            AuthDisabled,
        ),
    }
}

/// Called when a member gains or loses leadership.
pub(crate) fn leads(cluster: &Rc<Cluster>, process: &Process, term: u64, leads: bool) {
    let led = process.leads.replace(leads);
    if leads {
        process.last_led_term.set(term);
        let newest = &cluster.coverage.newest_led;
        newest.set(newest.get().max(term));
    }
    if leads && !led {
        cluster
            .sometimes
            .saw_if(cluster.others_lead(process.id), TwoLeaders);
        coincidences::entered(cluster, process.id, Trigger::Elected);
    }
    if led && !leads {
        cluster
            .sometimes
            .saw_if(has_writes(process), DeposedWithWrites);
    }
}

/// Called when the newest membership in a member's log changes.
pub(crate) fn membership_known(
    cluster: &Cluster,
    before: Option<&Configuration>,
    after: Option<&Configuration>,
) {
    let went_back = match (before, after) {
        (Some(before), Some(after)) => after.index < before.index,
        _ => false,
    };
    cluster.sometimes.saw_if(went_back, MembershipTruncated);
    let checkers = cluster.checkers.borrow();
    let (last, term, was_joint) = cluster.coverage.last_committed.get();
    let Some(newest) = checkers.memberships.committed().next_back() else {
        return;
    };
    let now = &newest.configuration;
    if now.index == last {
        return;
    }
    sentences::committed(&cluster.trace, newest);
    let is_joint = now.voters.len() > 1;
    cluster
        .coverage
        .last_committed
        .set((now.index, now.term, is_joint));
    let some = &cluster.sometimes;
    some.saw_if(was_joint && !is_joint && now.term > term, FinishedByNext);
    match newest.step {
        Step::Promoted { .. } => some.saw(Promoted),
        Step::Removed { id } => some.saw_if(cluster.process(id).is_none(), RemovedWhileDown),
        _ => {}
    }
}

/// Whether the member's newest membership has a member that is to be promoted.
fn has_promotion_due(process: &Process) -> bool {
    let newest = process.newest_membership.borrow();
    newest.as_ref().is_some_and(|newest| {
        let mut members = newest.members.iter();
        members.any(|(id, peer)| peer.added_as_voter && !newest.is_voter(*id))
    })
}

/// Whether the member's newest membership is on the way to one without it.
fn is_leaving(process: &Process) -> bool {
    let newest = process.newest_membership.borrow();
    newest
        .as_ref()
        .is_some_and(|newest| newest.voters.iter().any(|set| !set.contains(&process.id)))
}

/// Called when a member learns of a new membership. Detects a leader that is removing itself while a promotion is due.
pub(crate) fn promotes_while_leaving(cluster: &Cluster, process: &Process, leads: bool) {
    let holds = leads && is_leaving(process) && has_promotion_due(process);
    cluster.sometimes.saw_if(holds, LeftWithPromotionDue);
}

/// Called when a message is sent.
pub(crate) fn sends(cluster: &Rc<Cluster>, route: Route, message: &PeerMessage) {
    match message.kind() {
        MessageKind::Chunk => {
            let mut snapshots = cluster.coverage.snapshots.borrow_mut();
            snapshots.insert(route, now());
            drop(snapshots);
            let withheld = &cluster.divergence.withheld_from;
            withheld.borrow_mut().remove(&route.1);
            cluster
                .network
                .borrow_mut()
                .furthest_chunks
                .entry(route.1)
                .and_modify(|it| *it = message.chunk_number().max(*it))
                .or_default();
            targeted::chunk_sent(cluster, route);
            cluster
                .sometimes
                .saw_if(message.is_chunk_beyond_window(), ChunkWaited);
        }
        MessageKind::Transfer => {
            let process = cluster.process(route.0);
            let stalled = process.filter(|it| it.published.borrow().wal_stalled_for.is_some());
            // Each voter is told.
            let term = stalled.map(|it| it.last_led_term.get());
            let is_new =
                term.is_some_and(|term| cluster.coverage.handed_over_in.replace(term) != term);
            cluster.sometimes.saw_if(is_new, HandedOverStalled);
        }
        MessageKind::LeadershipCheck | MessageKind::ReadIndexRequest => {
            targeted::read_index_begins(cluster, route, message.kind())
        }
        MessageKind::Change => cluster.sometimes.saw(ChangeForwarded),
        _ => {}
    }
}

/// Called when a message is lost.
pub(crate) fn loses(cluster: &Cluster, kind: MessageKind) {
    let some = &cluster.sometimes;
    let silent = cluster.world.silent_loss;
    some.saw_if(silent && kind == MessageKind::Chunk, ChunkLost);
    some.saw_if(silent && kind == MessageKind::Append, AppendLost);
}

/// Called when a duplicate of a message reaches a later incarnation of its receiver than the original did.
pub(crate) fn duplicate_arrived(cluster: &Cluster, kind: MessageKind) {
    let some = &cluster.sometimes;
    some.saw(DuplicateInLaterIncarnation);
    some.saw_if(kind == MessageKind::Proposals, ForwardedTwice);
}

/// Called when a message is received.
pub(crate) fn receives(cluster: &Cluster, message: &PeerMessage) {
    let refused = message.kind() == MessageKind::NoReadIndex;
    cluster.sometimes.saw_if(refused, ReadIndexRefused);
}

/// Called when a member installs a snapshot, after which its log restarts at the snapshot's index.
pub(crate) fn installs(cluster: &Rc<Cluster>, id: u64) {
    let (some, coverage) = (&cluster.sometimes, &cluster.coverage);
    some.saw(Installed);
    let last = coverage.installed.borrow_mut().insert(id, now());
    some.saw_if(
        last.is_some_and(|last| last + SHORT_ORDER > now()),
        InstalledTwice,
    );
    let is_joint = {
        let checkers = cluster.checkers.borrow();
        let newest = checkers.memberships.newest();
        newest.is_some_and(|newest| newest.voters.len() > 1)
    };
    let coordination = is_joint || cluster.coordination.in_flight.get() > 0;
    some.saw_if(coordination, InstalledInChange);
    coverage
        .snapshots
        .borrow_mut()
        .retain(|(_, to), _| *to != id);
    targeted::installed(cluster, id);
    coincidences::entered(cluster, id, Trigger::InstalledSnapshot);
}

/// Called when a member crashes.
pub(crate) fn crashes(cluster: &Cluster, process: &Process) {
    let some = &cluster.sometimes;
    some.saw_if(
        process.leads.get() && has_writes(process),
        CrashedWithWrites,
    );
    some.saw_if(process.leads.get() && is_leaving(process), CrashedLeaving);
    some.saw_if(process.is_deleting.get(), CrashedDeleting);
    let mut snapshots = cluster.coverage.snapshots.borrow_mut();
    snapshots.retain(|_, at| is_recent(*at));
    some.saw_if(
        snapshots.keys().any(|(_, to)| *to == process.id),
        ReceiverCrashed,
    );
    some.saw_if(
        snapshots.keys().any(|(from, _)| *from == process.id),
        SenderCrashed,
    );
    snapshots.retain(|(from, to), _| *from != process.id && *to != process.id);
}

fn is_recent(at: Duration) -> bool {
    at + TRANSFER_GAP > now()
}

/// Called when a watcher starts or resumes on a member.
pub(crate) fn watches(cluster: &Cluster, client: u64, process: &Process, newest: &Published) {
    let compacted = newest.view.compact_revision();
    let here = (process.id, newest.leader, compacted);
    let before = cluster.coverage.watched.borrow_mut().insert(client, here);
    let Some((member, leader, compact_revision)) = before else {
        return;
    };
    let some = &cluster.sometimes;
    some.saw_if(compacted > compact_revision, ResumedAcrossCompaction);
    let moved = leader.is_some() && newest.leader.is_some() && leader != newest.leader;
    some.saw_if(moved && member != process.id, ResumedAcrossLeaders);
}

/// Called with what a watcher received. `at` is the member's revision when the watcher was created.
pub(crate) fn hears(
    cluster: &Cluster,
    create: &WatchCreateRequest,
    at: i64,
    (last_event, compacted): (i64, i64),
) {
    let some = &cluster.sometimes;
    some.saw_if(compacted > 0, OvertakenByCompaction);
    let began_in_the_past = create.start_revision > 0 && create.start_revision <= at;
    some.saw_if(began_in_the_past && last_event > at, CaughtUp);
}
