//! Starts, crashes, stops and removes members.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_core::api::error::RequestError;
use metastore_core::member::Recovered;

use super::disk::{Damage, DamageKind};
use super::driver::Call;
use super::nodes::NodeState;
use super::{Cluster, Process, bump, storage};
use crate::faults::coincidences::{self, Trigger};
use crate::faults::crash_hints;
use crate::runner::sometimes::Situation;
use crate::runner::{coverage, panics};
use crate::story::event::Kind;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;

impl Cluster {
    /// Starts a member from its disk, unless it runs or is no longer in service.
    pub(crate) fn start(self: &Rc<Self>, id: u64) {
        let serves = self.nodes.borrow().state(id) == Some(NodeState::InService);
        if serves && self.process(id).is_none() {
            self.start_process(id);
        }
    }

    /// Restarts a removed member that has stopped.
    pub(crate) fn restart_removed(self: &Rc<Self>, id: u64) {
        let left = self.nodes.borrow().state(id) == Some(NodeState::Removed);
        if left && self.process(id).is_none() {
            self.trace.tell(
                id,
                Kind::Phase,
                format_args!("m{id} is restarted after its removal"),
            );
            self.start_process(id);
        }
    }

    /// Adds the node of a new member, with an empty disk, and starts the member.
    pub(crate) fn add_node(self: &Rc<Self>, id: u64) {
        if self.nodes.borrow().state(id).is_none() {
            self.nodes.borrow_mut().add(id);
            self.start(id);
        }
    }

    fn start_process(self: &Rc<Self>, id: u64) {
        let _activity = panics::enter(self, id, "starts");
        if self.crashes_during_start(id) {
            return;
        }
        let incarnation = {
            let mut incarnations = self.incarnations.borrow_mut();
            let next = incarnations.entry(id).or_insert(0);
            *next += 1;
            *next
        };
        let opened = self.disk(id).borrow_mut().open();
        let recovered = match opened {
            Ok(recovered) => recovered,
            Err(fault) => return self.start_refused(id, &fault),
        };
        if self.missed_damage(id) {
            return;
        }
        if let Some(vote) = &recovered.log.vote {
            self.vote_synced(id, vote);
        }
        self.count_start(id, &recovered);
        self.trace.note(format_args!(
            "m{id} starts, incarnation {incarnation}: checkpoint at {:?}, {} entries",
            recovered.log.purged.as_ref().map(|at| at.index()),
            recovered.log.entries.len()
        ));
        self.trace
            .keep(id, || (Kind::Started, start_in_words(id, &recovered)));
        self.run(id, incarnation, recovered);
        if incarnation > 1 {
            coincidences::entered(self, id, Trigger::Restarted);
        }
    }

    fn count_start(&self, id: u64, recovered: &Recovered) {
        let (some, log) = (&self.sometimes, &recovered.log);
        let disk = self.disk(id);
        let found = disk.borrow().found();
        some.saw_if(found.torn_tail, Situation::TornTailTruncated);
        some.saw_if(found.closed, Situation::StoppedGracefully);
        some.saw_if(found.checkpoint_ahead, Situation::CheckpointAhead);
        let crashed = self.coverage.crashed_during_start.borrow_mut().remove(&id);
        some.saw_if(crashed, Situation::StartCrashed);
        let behind = log.purged.is_some() && !log.entries.is_empty();
        some.saw_if(behind, Situation::ReplayedBehindCheckpoint);
    }

    /// Sometimes the power fails while a member recovers its disk.
    fn crashes_during_start(self: &Rc<Self>, id: u64) -> bool {
        let odds = self.world.start_crash_permille;
        if !self.faults_enabled.get() || !self.start_rng.borrow_mut().permille(odds) {
            return false;
        }
        let crashed = self.disk(id).borrow_mut().crash_during_start();
        match crashed {
            Err(fault) => self.start_refused(id, &fault),
            Ok(_) if self.missed_damage(id) => {}
            Ok(how) => {
                bump(&self.counts.crashes);
                self.coverage.crashed_during_start.borrow_mut().insert(id);
                let halfway = self.disk(id).borrow().found().torn_tail;
                self.sometimes
                    .saw_if(halfway, Situation::TornTailHalfTruncated);
                let down = Duration::from_millis(
                    self.start_rng
                        .borrow_mut()
                        .between(1, self.world.down_ms_max),
                );
                self.trace.tell(
                    id,
                    Kind::Crashed,
                    format_args!("m{id} crashes during its start: {how}"),
                );
                self.start_after(id, down);
            }
        }
        true
    }

    /// Checks that damaged data is never read without an error.
    fn missed_damage(&self, id: u64) -> bool {
        let missed = self.disk(id).borrow().found().missed_damage;
        if missed {
            let details = format!("m{id} read a damaged disk without an error");
            self.fail(Failure::new("disk-damage", details));
        }
        missed
    }

    /// Handles a member that refuses to start from its disk. That is correct only if the disk is damaged and the error
    /// says where. The node is unusable afterwards.
    fn start_refused(self: &Rc<Self>, id: u64, fault: &str) {
        let damage = self.disk(id).borrow().readable_damage();
        if let Some(Damage { kind, named }) = damage {
            self.trace.tell(
                id,
                Kind::Storage,
                format_args!("m{id} refuses its disk: {fault}"),
            );
            if !fault.contains(&named) {
                let details = format!("m{id} has damage in {named}, and the error is: {fault}");
                self.fail(Failure::new("disk-damage", details));
            }
            self.sometimes.saw(match kind {
                DamageKind::Segment(_) => Situation::DamagedLogRefused,
                DamageKind::Checkpoint(_) => Situation::DamagedCheckpointRefused,
                DamageKind::Files => Situation::LostFilesRefused,
            });
            return self.destroy(id);
        }
        let details = format!("m{id} refuses what a crash left on its disk: {fault}");
        self.fail(Failure::new("recovery", details));
    }

    /// Crashes a member in the middle of its disk writes, and restarts it later.
    pub(crate) fn crash(self: &Rc<Self>, id: u64, at: &str, down: Duration) {
        let Some(process) = self.process(id) else {
            return;
        };
        coverage::crashes(self, &process);
        let what = self.disk(id).borrow_mut().crash();
        bump(&self.counts.crashes);
        self.trace.tell(
            id,
            Kind::Crashed,
            format_args!("m{id} crashes {at}: {what}"),
        );
        self.end_process(id);
        crash_hints::crashed(self, id);
        self.start_after(id, down);
    }

    /// Stops a member gracefully, and restarts it after `down`. The member flushes and closes its WAL before its
    /// process exits, unless the power fails first.
    pub(crate) fn stop(&self, process: &Process, down: Duration) {
        process.stopping.set(true);
        process.inbox.push(Call::Nothing);
        process.log.push(storage::LogOp::Stop { down });
    }

    /// Completes a graceful stop once the member has flushed its WAL.
    pub(crate) fn stopped(self: &Rc<Self>, process: &Process, down: Duration) {
        let id = process.id;
        let kept = {
            let disk = self.disk(id);
            disk.borrow_mut().close();
            disk.borrow().last_index()
        };
        if kept < process.last_log_index.get() {
            let handed = process.last_log_index.get();
            let details = format!(
                "m{id} stopped gracefully with {kept} as its last entry, and {handed} was to be written"
            );
            self.fail(Failure::new("recovery", details));
        }
        self.trace
            .tell(id, Kind::Stopped, format_args!("m{id} stops gracefully"));
        self.end_process(id);
        self.start_after(id, down);
    }

    /// Terminates the process of a member that was told of its removal and has answered all clients. An operator who is
    /// unaware of the removal may restart it.
    pub(crate) fn leave(self: &Rc<Self>, process: &Process) {
        let id = process.id;
        let told = self.checkers.borrow().memberships.check_removed(id);
        if let Err(failure) = told {
            self.fail(failure);
        }
        if !process.pending.borrow().is_empty() {
            let details = format!("m{id} was removed and left clients without a response");
            self.fail(Failure::new("answers", details));
        }
        let (term, led) = (process.published.borrow().term, process.last_led_term.get());
        let some = &self.sometimes;
        some.saw_if(led > 0 && led + 1 >= term, Situation::RemovedLeader);
        let state = self.nodes.borrow().state(id);
        some.saw_if(
            state == Some(NodeState::Removed),
            Situation::RemovedRestarted,
        );
        let what = self.disk(id).borrow_mut().crash();
        self.trace.tell(
            id,
            Kind::Left,
            format_args!("m{id} was removed, and stops: {what}"),
        );
        bump(&self.counts.removed);
        self.nodes.borrow_mut().set_state(id, NodeState::Removed);
        self.end_process(id);
        let after = {
            let mut starts = self.start_rng.borrow_mut();
            let after = Duration::from_millis(starts.between(500, COMES_BACK_MS_MAX));
            starts.permille(500).then_some(after)
        };
        if let Some(after) = after {
            let cluster = Rc::clone(self);
            spawn_local(async move {
                sleep(after).await;
                if cluster.faults_enabled.get() {
                    cluster.restart_removed(id);
                }
            });
        }
    }

    /// Destroys the node of a member with its disk.
    pub(crate) fn destroy(self: &Rc<Self>, id: u64) {
        self.trace.tell(
            id,
            Kind::Left,
            format_args!("the node of m{id} is destroyed"),
        );
        self.nodes.borrow_mut().set_state(id, NodeState::Destroyed);
        if self.process(id).is_some() {
            self.disk(id).borrow_mut().crash();
            self.end_process(id);
        }
    }

    /// Crashes a member, which stays down until it is started.
    pub(crate) fn power_off(&self, id: u64) {
        if self.process(id).is_some() {
            let what = self.disk(id).borrow_mut().crash();
            self.trace.tell(
                id,
                Kind::Crashed,
                format_args!("m{id} is switched off: {what}"),
            );
            self.end_process(id);
        }
    }

    /// Deletes all data of a member that is down.
    pub(crate) fn wipe(&self, id: u64) {
        self.trace.tell(
            id,
            Kind::Storage,
            format_args!("the disk of m{id} is wiped"),
        );
        self.nodes.borrow_mut().wipe(id);
        self.handshakes.wiped.borrow_mut().insert(id);
    }

    /// Ends the process of a member. Its disk has been told already.
    fn end_process(&self, id: u64) {
        let process = self.processes.borrow_mut().remove(&id);
        let process = process.expect("only a running process ends");
        process.alive.set(false);
        process.connections.close();
        for (_, pending) in std::mem::take(&mut *process.pending.borrow_mut()) {
            pending.answer.push(Ending::Lost);
        }
        for (_, answer) in process.commands.take() {
            answer.push(Err(RequestError::Stopped));
        }
        for other in self.nodes.borrow().all() {
            if other != id {
                self.break_connection(id, other);
            }
        }
        // Wakes the tasks of this process, which then end.
        process.inbox.push(Call::Nothing);
        process.log.push(storage::LogOp::Nothing);
        process.checkpoints.push(None);
        process.watch_streams.end();
    }

    fn start_after(self: &Rc<Self>, id: u64, down: Duration) {
        let cluster = Rc::clone(self);
        spawn_local(async move {
            sleep(down).await;
            cluster.start(id);
        });
    }

    /// How long a member stays down after a crash that was not scheduled.
    pub(crate) fn down_time(&self) -> Duration {
        let most = self.world.down_ms_max;
        Duration::from_millis(self.fault_rng.borrow_mut().between(1, most))
    }
}

/// What a member finds on its disk, for a story.
fn start_in_words(id: u64, recovered: &Recovered) -> String {
    let log = &recovered.log;
    let checkpoint = log.purged.as_ref().map(|at| at.index());
    let last = log.entries.last().map(|entry| entry.log_id.index());
    match (checkpoint, last) {
        (None, None) => format!("m{id} starts without entries"),
        (None, Some(last)) => format!("m{id} starts with a log up to entry {last}"),
        (Some(at), None) => format!("m{id} starts with a checkpoint at entry {at}"),
        (Some(at), Some(last)) => {
            format!("m{id} starts with a checkpoint at entry {at} and a log up to entry {last}")
        }
    }
}

/// The longest time from a removal to a restart.
const COMES_BACK_MS_MAX: u64 = 5000;
