//! Repairs damaged values, from this member's memory or from a peer, and serves the peers' requests for theirs.
//!
//! A repaired value stays in memory until the next checkpoint has written it. A value that no peer supplies is tried again
//! when a reader or the scrub finds it again. If an entry waits for it, the member asks the leader for a snapshot. A member
//! without peers has to stop then.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::member::context::Context;
use crate::member::{Output, Report, Stop};
use crate::mvcc::Record;
use crate::mvcc::record::Position;
use crate::mvcc::values::{fetched, needs_files, take_batch, unloaded};
use crate::raft::disk_op::DiskReply;
use crate::raft::network::{Network, Reply};
use crate::raft::{metrics, snapshot_send, values};

/// The maximum number of records that wait for their repair.
const QUEUED_MAX: usize = 1 << 16;
/// The number of records after a damaged one that are checked with it.
const FOLLOWING_MAX: usize = 256;

/// Tracks the damaged values of this member.
pub(crate) struct ValueRepair {
    network: Network,
    /// The evicted records, including those of the current attempt.
    damaged: BTreeMap<Position, Record>,
    stage: Stage,
    /// Attempts so far. Each begins with another peer, so that one that is down does not delay them all.
    attempts: usize,
    /// The value that apply was waiting for, if the last attempt has not found it.
    awaited: Option<Record>,
}

enum Stage {
    Idle,
    /// A task looks for some values. It leaves the records that are still damaged on disk, loaded if it has found them.
    Running(Vec<Position>, Rc<RefCell<Option<Vec<Record>>>>),
    /// Reports about these records are ignored until then. Two members that lack the same value would otherwise keep
    /// asking each other.
    Paused(Vec<Position>, Duration),
}

impl ValueRepair {
    pub(crate) fn new(network: Network) -> Self {
        Self {
            network,
            damaged: BTreeMap::new(),
            stage: Stage::Idle,
            attempts: 0,
            awaited: None,
        }
    }

    /// Records the values that the disk could not load.
    pub(crate) fn handle_disk_reply(&mut self, reply: &DiskReply) {
        if let DiskReply::Values(records) = reply {
            unloaded(records).for_each(|damaged| self.handle_damage(damaged.clone()));
        }
    }

    /// Takes an evicted record whose value could not be read.
    pub(crate) fn handle_damage(&mut self, record: Record) {
        if self.damaged.len() < QUEUED_MAX {
            self.damaged.insert(record.position(), record);
        }
    }

    /// Answers a peer's request for values.
    pub(crate) fn handle_values_request(cx: &Context, from: u64, call: u64, wanted: Vec<Record>) {
        let (view, outbox) = (&cx.published.view, Rc::clone(&cx.outbox));
        let mut records = take_batch(wanted.into_iter(), cx.config.limits.message_bytes);
        let own = records
            .iter()
            .enumerate()
            .filter_map(|(at, it)| Some((at, view.own_copy(it).filter(|own| *own == it)?.clone())));
        let (places, mut own): (Vec<_>, Vec<_>) = own.unzip();
        let files = Arc::clone(view.files());
        cx.spawn(async move {
            values::load(&outbox, &files, &mut own).await;
            places
                .into_iter()
                .zip(own)
                .for_each(|(at, record)| records[at] = record);
            outbox
                .borrow_mut()
                .reply(from, call, Reply::Values(records));
        });
    }

    /// Sends a snapshot to a follower that cannot apply the entry at `index`.
    pub(crate) fn handle_snapshot_request(&self, cx: &Context, from: u64, call: u64, index: u64) {
        cx.outbox
            .borrow_mut()
            .reply(from, call, Reply::Acknowledged);
        if cx.applied() >= index {
            self.send_snapshot(cx, from);
        }
    }

    /// Sends this leader's state to a follower, whatever raft thinks of its log.
    pub(crate) fn send_snapshot(&self, cx: &Context, to: u64) {
        if cx.is_leader() && metrics::leads(&cx.raft) {
            let snapshot = cx.state_machine.borrow().snapshot();
            let network = self.network.clone();
            network.send_snapshot(&cx.executor, cx.raft.clone(), to, snapshot);
        }
    }

    /// Finishes and starts attempts. Returns whether there is work for another round.
    ///
    /// # Errors
    /// The reason for which this member must stop.
    pub(crate) fn poll(&mut self, cx: &mut Context) -> Result<bool, Stop> {
        let mut has_finished = false;
        // A large delete works on a copy of the store, which would undo the repair.
        if let Stage::Running(tried, result) = &mut self.stage
            && !cx.state_machine.borrow().is_deleting
            && let Some(records) = result.take()
        {
            self.awaited = cx
                .state_machine
                .borrow()
                .waits
                .damaged
                .clone()
                .filter(|it| unloaded(&records).any(|lost| lost == it));
            let pause = if finish(cx, records, self.awaited.as_ref())? {
                Duration::ZERO
            } else {
                cx.config.election_timeout
            };
            self.stage = Stage::Paused(std::mem::take(tried), cx.now + pause);
            has_finished = true;
        }
        if let Stage::Paused(tried, until) = &self.stage
            && *until <= cx.now
        {
            tried.iter().for_each(|it| drop(self.damaged.remove(it)));
            self.stage = Stage::Idle;
        }
        let starts = matches!(self.stage, Stage::Idle) && !self.damaged.is_empty();
        if starts {
            self.start(cx);
        }
        Ok(has_finished || starts)
    }

    /// Whether apply waits for a value that the last attempt has not found.
    pub(crate) fn is_stuck(&self, cx: &Context) -> bool {
        matches!(self.stage, Stage::Paused(..))
            && self.awaited.is_some()
            && self.awaited == cx.state_machine.borrow().waits.damaged
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        match self.stage {
            Stage::Paused(_, until) => Some(until),
            Stage::Idle | Stage::Running(..) => None,
        }
    }

    fn start(&mut self, cx: &Context) {
        let data = cx.state_machine.borrow();
        // A repaired value is damaged on disk until its checkpoint ends, which may happen during this attempt.
        let repaired = &data.state.kv().residency.repaired;
        let is_unrepaired = |it: &&Record| !repaired.contains_key(&it.position());
        let (view, urgent) = (
            &data.state.kv().view,
            data.waits.damaged.iter().filter(is_unrepaired),
        );
        // Damage often affects many values, and a list would find them only one at a time.
        let following = view.retained_after(self.damaged.values().last());
        let following =
            unloaded(following.take(FOLLOWING_MAX)).filter(|_| cx.published.members.len() > 1);
        let batch = take_batch(
            urgent
                .chain(self.damaged.values())
                .chain(following)
                .cloned(),
            cx.config.limits.message_bytes,
        );
        let tried = batch.iter().map(Record::position).collect();
        let own = Vec::from_iter(
            batch
                .iter()
                .filter(is_unrepaired)
                .filter_map(|it| view.own_copy(it).filter(|own| *own == it).cloned()),
        );
        let (files, outbox, result) = (
            Arc::clone(view.files()),
            Rc::clone(&cx.outbox),
            Rc::default(),
        );
        let mut peers = peers(cx);
        self.attempts += 1;
        let first = self.attempts.checked_rem(peers.len()).unwrap_or(0);
        peers.rotate_left(first);
        let timeout = snapshot_send::chunk_timeout(cx.config.election_timeout);
        self.stage = Stage::Running(tried, Rc::clone(&result));
        cx.spawn(async move {
            // The report may concern the files of an earlier view, or an error that has passed.
            let mut on_disk = Vec::from_iter(own.iter().map(Record::evicted));
            values::load(&outbox, &files, &mut on_disk).await;
            drop(files);
            let mut damaged = Vec::from_iter(
                own.into_iter()
                    .zip(on_disk)
                    .filter_map(|(own, copy)| fetched(copy).is_err().then_some(own)),
            );
            values::fetch(&outbox, &peers, &mut damaged, timeout).await;
            result.replace(Some(damaged));
        });
    }
}

/// The members that can be asked for a value.
fn peers(cx: &Context) -> Vec<u64> {
    cx.published
        .members
        .iter()
        .map(|it| it.id)
        .filter(|id| *id != cx.id)
        .collect()
}

/// Takes the result of an attempt. Returns whether all values were found.
fn finish(cx: &mut Context, records: Vec<Record>, awaited: Option<&Record>) -> Result<bool, Stop> {
    let has_found_all = !needs_files(&records);
    let mut data = cx.state_machine.borrow_mut();
    let count = records
        .into_iter()
        .flat_map(fetched)
        .filter(|it| data.state.kv_mut().repair(it.clone()))
        .count() as u64;

    drop(data);
    if count > 0 {
        cx.output(Output::Report(Report::ValuesRepaired { count }));
    }
    if let Some(revision) = awaited.map(Record::mod_revision) {
        let index = cx.applied() + 1;
        if peers(cx).is_empty() {
            return Err(Stop::ValueLost { index, revision });
        }
        cx.output(Output::Report(Report::AwaitsValue { index, revision }));
        if let Some(leader) = cx.leader().filter(|it| *it != cx.id) {
            cx.spawn(values::request_snapshot(
                Rc::clone(&cx.outbox),
                leader,
                index,
                cx.config.election_timeout,
            ));
        }
    }
    Ok(has_found_all)
}
