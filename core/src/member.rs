//! The entry point of the core: [`Member`], one cluster member as a sans-IO state machine.
//!
//! Each input goes to the protocol that it concerns, and is followed by a step of up to three rounds. In the first half of a
//! round raft runs, and the new state is published (`run_raft`). In the second half the protocols react to that state
//! (`poll_protocols`).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use crate::api::command::Request;
use crate::api::response::CommandResponse;
use crate::config::MemberConfig;
use crate::mvcc::values::unloaded;
use crate::raft::Raft;
use crate::raft::cluster_version_of;
use crate::raft::disk_op::DiskReply;
use crate::raft::log_compaction::LogCompaction;
use crate::raft::log_storage::LogStorage;
use crate::raft::metrics::{self, RaftStatus};
use crate::raft::network::Network;
use crate::raft::outbox::{Outbox, SharedOutbox};
use crate::raft::proposer;
use crate::raft::retention::SharedLogRetention;
use crate::raft::runtime::Executor;
use crate::raft::state_machine::{StateMachine, StateMachineData};
use crate::raft::transfers::TransferEvent;
use crate::state::StateView;
use crate::state::activity::Activity;
use crate::state::checkpoint::BadMetadata;
use crate::state::published::Published;

mod cluster;
mod condition;
mod context;
mod input;
mod input_batch;
mod inspect;
mod kept;
mod messages;
mod output;
mod publish;
mod requests;
mod stopping;
mod storage;
mod timers;

pub use cluster::peer_directories::DirectoryCheck;
pub use input::{Input, Recovered};
pub use input_batch::InputBatch;
pub use kept::Kept;
pub use output::{Output, Report, Stop};
pub use requests::{admission, membership_rules};
pub use timers::Timer;

use cluster::ClusterProtocols;
use context::Context;
use requests::RequestProtocols;
use requests::pending_proposals::Proposer;
use requests::proposals::FinishedProposal;
use requests::request_numbers::RequestNumbers;
use storage::StorageProtocols;
use storage::checkpoints::Checkpoints;
use storage::value_repair::ValueRepair;

/// A cluster member: raft, the replicated state and the pending client requests, without any IO.
///
/// How to use it:
/// 1. Call [`Member::handle`] with one [`Input`] and the current time. Time must never go backwards.
/// 2. Call [`Member::poll_output`] until it returns `None`, and perform each [`Output`] in order. Do this before
///    passing the next input.
/// 3. If no input arrives, call `handle` with [`Input::Tick`] at the time that [`Member::poll_timeout`] returns.
///
/// The same inputs at the same times produce the same outputs, in any process.
///
/// A member is not `Send`: it stays on the thread that created it.
pub struct Member {
    cx: Context,
    /// This member was removed, has yielded, or its history diverged. It takes no part any more.
    is_stopped: bool,
    requests: RequestProtocols,
    cluster: ClusterProtocols,
    storage: StorageProtocols,
}

/// Rounds per step. Work left after the last round sets a timeout of zero.
const ROUNDS_MAX: usize = 3;

impl Member {
    /// Starts a member from the data recovered from its disk.
    ///
    /// # Errors
    /// If the checkpoint's metadata cannot be decoded.
    pub fn new(
        settings: MemberConfig,
        recovered: Recovered,
        now: Duration,
    ) -> Result<Self, BadMetadata> {
        let mut executor = Executor::new(settings.seed, now);
        let outbox: SharedOutbox = Rc::new(RefCell::new(Outbox::new(settings.incarnation)));
        let metadata = recovered.checkpoint.as_ref().map(|it| &*it.1);
        let logged_version = cluster_version_of(&recovered.log, metadata)?;
        let machine_data = StateMachineData::of(recovered.checkpoint)?;
        let mut log = recovered.log;
        log.defer_waits(&machine_data.state.kv().view, settings.values.slack_bytes);
        let checkpoints = Checkpoints::new(log.bytes(), machine_data.applied().unwrap_or(0));
        let state_machine = Rc::new(RefCell::new(machine_data));
        let log = LogStorage::new(log, Rc::clone(&outbox), settings.limits.read_bytes);
        let retention = SharedLogRetention::default();
        let log_compaction = LogCompaction::new(log.clone(), Rc::clone(&retention), &settings);
        let machine = StateMachine::new(&settings, Rc::clone(&state_machine), Rc::clone(&outbox));
        let network = Network::new(Rc::clone(&outbox), &settings, retention);
        let value_repair = ValueRepair::new(network.clone());
        let raft = Raft::start(&mut executor, &settings, network, log.clone(), machine);
        state_machine.borrow_mut().is_started = true;
        let proposer = proposer::ProposalQueue::default();
        executor.enter(|| proposer.run(&executor, raft.clone(), Rc::clone(&outbox)));
        let view = state_machine.borrow().state.view();
        let mut cx = Context {
            id: settings.id,
            now,
            published: Published::at_start(view.kv, view.bytes_in_use),
            state_machine,
            log,
            raft,
            executor,
            proposer,
            led_terms: BTreeSet::new(),
            request_numbers: RequestNumbers::new(settings.incarnation),
            lease_responses: BTreeMap::new(),
            outbox,
            outputs: VecDeque::new(),
            config: settings,
        };
        let mut member = Self {
            is_stopped: false,
            requests: RequestProtocols::new(&cx.config),
            cluster: ClusterProtocols::new(&mut cx, recovered.directories, logged_version),
            storage: StorageProtocols::new(&cx, checkpoints, log_compaction, value_repair),
            cx,
        };
        if !member.stay_withdrawn() {
            member.bootstrap();
        }
        member.step();
        Ok(member)
    }

    /// Handles one input at the time `now`, which counts from an origin of the caller's choice.
    ///
    /// # Panics
    /// If `now` lies before the time of an earlier call.
    pub fn handle(&mut self, now: Duration, input: Input) {
        assert!(now >= self.cx.now, "time never goes backwards");
        let before = std::mem::replace(&mut self.cx.now, now);
        let cx = &mut self.cx;
        cx.outbox.borrow_mut().now = now;
        match input {
            Input::Requests(requests) => self.handle_requests(requests),
            _ if self.is_stopped && !self.cluster.survey.has_yielded() => {}
            Input::Question(question) => self.handle_question(*question),
            Input::Answer { round, url, answer } => self.handle_answer((round, url), answer),
            Input::MemberList(list) => cx
                .config
                .attributes
                .iter_mut()
                .for_each(|it| it.member_list.clone_from(&list)),
            _ if self.is_stopped => {}
            Input::Tick => {}
            Input::StepEnded => self.storage.wal_stall.handle_step_ended(before, now),
            Input::Peer {
                from,
                directory,
                message,
            } => self.admit_message(from, directory, message),
            Input::Handshake {
                from,
                directory,
                known,
                version,
            } => self.handle_handshake((from, directory), known, version),
            Input::Draining(is_draining) => self.cluster.availability.is_draining = is_draining,
            Input::PeerGone(peer) => self.handle_peer_gone(peer),
            Input::PeerUnreachable { message, reason } => self.handle_unreachable(message, reason),
            Input::PeerProgress(peer) => cx.update_link(peer, |it| it.progressed_at = now),
            Input::Written { up_to, result } => {
                self.storage.wal_stall.handle_synced(up_to);
                let confirm = || cx.outbox.borrow_mut().confirm_writes(up_to, &result);
                cx.executor.enter(confirm);
                if result.is_ok() {
                    self.release_messages(up_to);
                }
            }
            Input::Checkpointed {
                index,
                result,
                files,
            } => self
                .storage
                .checkpoints
                .handle_result(cx, index, result, files),
            Input::DiskReply(call, reply) => self.handle_disk_reply(call, reply),
            Input::Damaged(record) => self.storage.value_repair.handle_damage(record),
            Input::DiskRoom(room) => self.cluster.drop_out.handle_room(room),
            Input::DiskFault(fault) => self.cluster.drop_out.handle_fault(fault),
            Input::Memory(shares) => self.handle_memory(shares),
            Input::MemoryPressure(pressure) => self.storage.eviction.pressure = pressure,
            Input::LogRoom(bytes) => self.storage.log_compaction.set_room(bytes),
            Input::BrokenFile => self.storage.checkpoints.handle_broken_file(),
            Input::Cancelled(token) => self.requests.proposals.handle_cancellation(token),
            Input::LockCallEnded { call, end } => self.requests.lock_keys.handle_end(cx, call, end),
        }
        self.step();
    }

    /// Returns the next output, or `None` when all have been taken.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.cx.outputs.pop_front()
    }

    /// When to call [`Member::handle`] with [`Input::Tick`] if no other input arrives first.
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.next_timer().map(|(at, _)| at)
    }

    /// A view of the state after the last applied entry. The cost does not depend on the number of keys.
    pub fn state_view(&self) -> StateView {
        self.cx.state_machine.borrow().state.view()
    }

    /// What has happened since the last call. It is only for logs and metrics, so a caller need not ask.
    pub fn take_activity(&mut self) -> (Activity, Vec<TransferEvent>) {
        (
            self.cx.state_machine.borrow_mut().state.take_activity(),
            self.cx.outbox.borrow().transfers.take(),
        )
    }

    /// The member's id.
    pub fn id(&self) -> u64 {
        self.cx.id
    }

    /// The most recently published state, which is what clients see.
    pub fn published(&self) -> &Published {
        &self.cx.published
    }

    /// Whether this is a member that votes, or a learner, as far as it has applied the log. False for a joining voter that has
    /// yet to catch up.
    pub fn has_finished_joining(&self) -> bool {
        let state_machine = self.cx.state_machine.borrow();
        let membership = state_machine.membership.membership();
        let mut configs = membership.get_joint_config().iter();
        membership.get_node(&self.cx.id).is_some_and(|peer| {
            !peer.added_as_voter || configs.all(|voters| voters.contains(&self.cx.id))
        })
    }

    /// Does everything that is due at this time.
    fn step(&mut self) {
        if self.is_stopped {
            return self.poll_survey();
        }
        for _ in 0..ROUNDS_MAX {
            self.run_raft();
            let has_work = self.poll_protocols();
            if !self.poll_condition() && !has_work {
                break;
            }
        }
        if self.storage.snapshot_install.poll(&self.cx) && !self.is_stopped {
            return self.stop(Stop::LoadsSnapshot);
        }
        self.storage.checkpoints.poll(&mut self.cx);
        let is_freeing = self.storage.checkpoints.is_running()
            || self.storage.background_compaction.is_running();
        self.storage.eviction.resume_apply(&self.cx, is_freeing);
    }

    fn handle_disk_reply(&mut self, call: u64, reply: DiskReply) {
        if let DiskReply::Values(records) = &reply {
            for damaged in unloaded(records).cloned() {
                self.storage.value_repair.handle_damage(damaged);
            }
        }
        let cx = &self.cx;
        cx.executor
            .enter(|| cx.outbox.borrow_mut().finish_disk_call(call, reply));
    }

    /// The first half of a round: hands raft what waits for it, lets it run, publishes the new state and answers proposals and
    /// reads.
    fn run_raft(&mut self) {
        self.requests.proposals.send_queued(&mut self.cx);
        let is_blocked = self.storage.wal_stall.blocks_raft(self.cx.now);
        self.cluster.check_quorum.poll(&self.cx, is_blocked);
        let forward = |cx: &mut Context, request| self.requests.lease_requests.forward(cx, request);
        self.requests.read_index.start(&mut self.cx, forward);
        // This comes before raft applies anything. Compacted revisions stay until a view with the new compact revision is
        // published, so that a watcher that has everything up to the view before finds what follows.
        self.storage.background_compaction.poll(&mut self.cx);
        self.cx.executor.run_until_idle(self.cx.now);
        let finished = self.requests.proposals.take_raft_results(&mut self.cx);
        self.flush_outbox();
        self.storage
            .eviction
            .poll(&self.cx, &self.storage.checkpoints);
        self.handle_raft_status();
        self.poll_peer_directories();
        self.respond_to_proposals(finished);
        self.requests.proposals.poll(&mut self.cx);
        let confirmed = self.requests.read_index.poll(&mut self.cx);
        self.reject_stalled_reads();
        self.requests.lease_requests.handle_confirmed(confirmed);
        let timeout_error = self.cluster.check_quorum.timeout_error(&self.cx);
        let contact_since = self.cluster.check_quorum.contact_since();
        self.requests
            .proposals
            .expire(&mut self.cx, contact_since, &timeout_error);
        self.requests.proposals.send_results(&mut self.cx);
        self.handle_internal_results();
    }

    /// Answers the proposals that raft has finished. Physical compactions wait until the background compaction is done. It may
    /// already be, if the proposal was forwarded to the leader.
    fn respond_to_proposals(&mut self, finished: Vec<FinishedProposal>) {
        for finished in finished {
            match finished {
                FinishedProposal {
                    proposer: Proposer::Client(token),
                    result: Ok(response @ CommandResponse::Compact { physical: true, .. }),
                    ..
                } if self.storage.background_compaction.is_running() => {
                    self.storage
                        .background_compaction
                        .respond_when_done(token, response);
                }
                finished => self.requests.proposals.respond(&mut self.cx, finished),
            }
        }
    }

    /// Hands the results of the member's own proposals to the protocols that have made them.
    fn handle_internal_results(&mut self) {
        for FinishedProposal {
            proposer, result, ..
        } in self.requests.proposals.take_internal_results()
        {
            match proposer {
                Proposer::Lessor(proposal) => self
                    .requests
                    .lease_requests
                    .handle_proposal_result(proposal, result.err()),
                Proposer::AutoCompaction => {
                    self.storage.auto_compactor.handle_result(&self.cx, &result)
                }
                Proposer::Attributes => self
                    .cluster
                    .attributes
                    .handle_result(&self.cx, result.is_ok()),
                Proposer::CopyCheck => self
                    .cluster
                    .copy_check
                    .handle_result(&self.cx, result.is_ok()),
                Proposer::Absences => self.cluster.absences.handle_result(),
                Proposer::Survey => {}
                Proposer::LockKeys(proposal) => self.handle_lock_result(*proposal, result),
                Proposer::Client(_) | Proposer::Remote { .. } => {
                    unreachable!("clients are answered at once")
                }
            }
        }
    }

    /// Publishes what has changed since raft has run, and starts what follows from it.
    fn handle_raft_status(&mut self) {
        let active = 2 * self.cx.config.election_timeout;
        let status = {
            let applied = &self.cx.state_machine.borrow().membership;
            RaftStatus::at(&self.cx.raft, applied, self.cx.now, active)
        };
        let leader = self.cluster.check_quorum.update(&self.cx, &status);
        let leader = leader.filter(|_| !self.storage.wal_stall.blocks_raft(self.cx.now));
        self.storage
            .wal_stall
            .handle_committed(self.cx.now, status.committed);
        self.compact_log(&status);
        self.storage.background_compaction.handle_applied(&self.cx);
        self.find_trouble();
        self.publish(&status, leader);
        self.cx.update_led_terms();
        self.cx.forget_removed_senders(status.leader);
    }

    /// The second half of a round: the protocols react to the new state. Returns whether there is work for another round.
    fn poll_protocols(&mut self) -> bool {
        self.poll_survey();
        let mut has_work = self.poll_lease_requests();
        has_work |= self.poll_auto_compaction();
        while let Some(cleanup) = self.requests.lock_keys.poll(&self.cx) {
            self.propose_for_lock(cleanup);
        }
        let timeout_error = self.cluster.check_quorum.timeout_error(&self.cx);
        has_work |= self
            .requests
            .membership_changes
            .poll(&mut self.cx, &timeout_error);
        for id in self.cluster.learner_promotion.poll(&self.cx) {
            if self
                .requests
                .membership_changes
                .promote_learner(&self.cx, id)
            {
                self.cluster.reconciler.handle_promotion();
                has_work = true;
            }
        }
        if let Some(change) = self.cluster.reconciler.poll(&self.cx) {
            has_work |= self.requests.membership_changes.reconcile(&self.cx, change);
        }
        match self.storage.value_repair.poll(&mut self.cx) {
            Ok(has_more) => has_work |= has_more,
            Err(last) => self.stop(last),
        }
        let condition = self.condition();
        has_work |= self.poll_leader_transfer(condition) || self.poll_drop_out();
        let is_raft_leader = metrics::leads(&self.cx.raft);
        let (comparisons, is_corrupt) = (
            self.cluster.corruption_check.comparisons(),
            self.cluster.corruption_check.is_corrupt(),
        );
        if self
            .cluster
            .snapshot_check
            .poll(&mut self.cx, comparisons, is_corrupt)
        {
            self.cluster.corruption_check.check_soon(&self.cx);
        }
        has_work |= self.cluster.corruption_check.poll(&self.cx, is_raft_leader);
        self.poll_own_facts();
        self.report_corruption();
        self.check_leader_hash();
        let is_busy = is_raft_leader
            || self.is_stopped
            || self.storage.wal_stall.has_unsynced_vote()
            || !condition.may_vote();
        has_work |= self.cluster.election_timer.poll(
            &self.cx,
            !is_busy && self.cluster.corruption_check.may_campaign(&self.cx),
        );
        has_work |= self.cluster.member_discovery.poll(&self.cx);
        has_work |= self
            .cluster
            .member_discovery
            .poll_removed(&self.cx, is_raft_leader);
        self.stop_if_removed(is_raft_leader);
        has_work || self.has_ready_requests()
    }

    /// Proposes this member's attributes, and the result of its copy check.
    fn poll_own_facts(&mut self) {
        let condition = self.condition();
        let (cx, check) = (&mut self.cx, &self.cluster.corruption_check);
        let is_mute = condition.is_corrupt() || condition.has_dropped_out;
        let attributes =
            self.cluster
                .attributes
                .poll(cx, is_mute, self.cluster.survey.is_settled());
        if let Some(request) = attributes.map(Request::Publish) {
            self.requests
                .proposals
                .propose_to_leader(cx, Proposer::Attributes, request);
        }
        if let Some(request) = self.cluster.copy_check.poll(cx, check.comparisons()) {
            self.requests
                .proposals
                .propose_to_leader(cx, Proposer::CopyCheck, request);
        }
    }

    /// Whether requests can go on at once.
    fn has_ready_requests(&self) -> bool {
        let proposals = self.requests.proposals.send_at(&self.cx).into_iter();
        let next = proposals
            .chain(self.requests.read_index.deadline(&self.cx))
            .min();
        next.is_some_and(|at| at <= self.cx.now)
    }

    fn poll_lease_requests(&mut self) -> bool {
        let leader_term = self.cluster.check_quorum.raft_leader_term();
        let proposals = self.requests.lease_requests.poll(&mut self.cx, leader_term);
        self.confirm_lease_requests();
        let has_proposals = !proposals.is_empty();
        for (proposal, request) in proposals {
            let proposer = Proposer::Lessor(proposal);
            self.requests.proposals.propose(&self.cx, proposer, request);
        }
        has_proposals
    }

    /// Lease requests for this leader wait for a quorum check together with the linearizable reads.
    fn confirm_lease_requests(&mut self) {
        let requests = self.requests.lease_requests.take_unconfirmed();
        self.requests.read_index.handle_lease_requests(requests);
    }

    fn poll_auto_compaction(&mut self) -> bool {
        let Some(request) = self.storage.auto_compactor.poll(&self.cx) else {
            return false;
        };
        let request = Request::Compact(request);
        self.requests
            .proposals
            .propose(&self.cx, Proposer::AutoCompaction, request);
        true
    }
}
