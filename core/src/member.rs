//! The entry point of the core: [`Member`], one cluster member as a sans-IO state machine.
//!
//! Each input goes to the protocol that it concerns, and is followed by a step of up to three rounds. In the first half of a
//! round raft runs, and the new state is published (`run_raft`). In the second half the protocols react to that state
//! (`poll_protocols`).
//!
//! `Member` decides nothing itself. It gives each protocol what that needs from the others, and performs what it returns.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use crate::api::command::Request;
use crate::api::condition::{Condition, Corruption};
use crate::api::join::{Answer, Question};
use crate::api::response::CommandResponse;
use crate::config::MemberConfig;
use crate::raft::Raft;
use crate::raft::cluster_version_of;
use crate::raft::log_compaction::LogCompaction;
use crate::raft::log_storage::LogStorage;
use crate::raft::metrics;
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

mod condition;
mod context;
mod health;
mod input;
mod input_batch;
mod inspect;
mod integrity;
mod kept;
mod leadership;
mod membership;
mod messages;
mod output;
mod publish;
mod requests;
mod stopping;
mod storage;
mod timers;

pub use input::{Input, Recovered};
pub use input_batch::InputBatch;
pub use inspect::Inspect;
pub use kept::Kept;
pub use membership::joiner;
pub use membership::peer_directories::DirectoryCheck;
pub use output::{Output, Report, Stop};
pub use requests::{admission, membership_rules};
pub use timers::Timer;

use context::Context;
use health::HealthProtocols;
use integrity::IntegrityProtocols;
use integrity::divergence::check_hash;
use integrity::value_repair::ValueRepair;
use leadership::LeadershipProtocols;
use membership::MembershipProtocols;
use membership::bootstrap::bootstrap;
use membership::standing::{is_managed, set_own_list};
use requests::RequestProtocols;
use requests::pending_proposals::Proposer;
use requests::proposals::FinishedProposal;
use requests::request_numbers::RequestNumbers;
use storage::StorageProtocols;
use storage::checkpoints::Checkpoints;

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
    /// This member was removed, is fenced, or its history diverged. It takes no part any more.
    is_stopped: bool,
    requests: RequestProtocols,
    leadership: LeadershipProtocols,
    membership: MembershipProtocols,
    integrity: IntegrityProtocols,
    health: HealthProtocols,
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
            leadership: LeadershipProtocols::new(&cx),
            membership: MembershipProtocols::new(&mut cx, recovered.directories, logged_version),
            integrity: IntegrityProtocols::new(value_repair),
            health: HealthProtocols::default(),
            storage: StorageProtocols::new(&cx, checkpoints, log_compaction),
            cx,
        };
        match member.membership.fencing.fence().cloned() {
            Some(fence) => {
                // It never enters raft, but shows the state that it has.
                member.cx.executor.run_until_idle(now);
                member.stop(Stop::Fenced(fence.into()));
            }
            None => bootstrap(&mut member.cx),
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
        let (cx, storage) = (&mut self.cx, &mut self.storage);
        cx.outbox.borrow_mut().now = now;
        match input {
            Input::Requests(requests) => self.handle_requests(requests),
            _ if self.is_stopped => {}
            Input::Question(question) => match self.membership.handle_question(cx, *question) {
                Ok(Some(change)) => _ = self.requests.membership_changes.reconcile(cx, change),
                Ok(None) => {}
                Err(reason) => self.stop(reason),
            },
            Input::Answer { round, url, answer } => {
                let result = self.membership.handle_answer(cx, (round, &url), answer);
                (self.membership).report(cx, &self.integrity.refusals.leaders());
                result.unwrap_or_else(|reason| self.stop(reason));
            }
            Input::MemberList(list) => set_own_list(cx, list),
            Input::Tick => {}
            Input::StepEnded => storage.wal_stall.handle_step_ended(before, now),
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
            } => match (self.membership).handle_handshake(cx, (from, directory), known, version) {
                Ok(()) => self.leadership.handle_handshake(cx, from),
                Err(reason) => self.stop(reason),
            },
            Input::Draining(is_draining) => self.health.availability.is_draining = is_draining,
            Input::PeerGone(peer) => self.leadership.handle_peer_gone(cx, peer),
            Input::PeerUnreachable { message, reason } => {
                self.requests.handle_unreachable(cx, message, reason);
            }
            Input::PeerProgress(peer) => cx.update_link(peer, |it| it.progressed_at = now),
            Input::Written { up_to, result } => {
                storage.wal_stall.handle_synced(up_to);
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
            } => storage.checkpoints.handle_result(cx, index, result, files),
            Input::DiskReply(call, reply) => {
                self.integrity.value_repair.handle_disk_reply(&reply);
                cx.finish_disk_call(call, reply);
            }
            Input::Damaged(record) => self.integrity.value_repair.handle_damage(record),
            Input::DiskRoom(room) => self.health.drop_out.handle_room(room),
            Input::DiskFault(fault) => self.health.drop_out.handle_fault(fault),
            Input::Memory(shares) => storage.handle_memory(cx, shares),
            Input::MemoryPressure(pressure) => storage.eviction.pressure = pressure,
            Input::LogRoom(bytes) => storage.log_compaction.set_room(bytes),
            Input::BrokenFile => storage.checkpoints.handle_broken_file(),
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

    /// Answers another process. Afterwards, pass the question as [`Input::Question`].
    pub fn answer(&self, question: &Question) -> Answer {
        self.membership.reconciler.answer(&self.cx, question)
    }

    /// Does everything that is due at this time.
    fn step(&mut self) {
        if self.is_stopped {
            return;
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

    /// The first half of a round: hands raft what waits for it, lets it run, publishes the new state and answers proposals and
    /// reads.
    fn run_raft(&mut self) {
        self.requests.proposals.send_queued(&mut self.cx);
        let is_blocked = self.storage.wal_stall.blocks_raft(self.cx.now);
        self.leadership.check_quorum.poll(&self.cx, is_blocked);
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
        if !self.is_stopped
            && std::mem::take(&mut self.cx.state_machine.borrow_mut().members_changed)
        {
            match self.membership.handle_members_changed(&mut self.cx) {
                Ok(()) => self.flush_outbox(),
                Err(reason) => self.stop(reason),
            }
        }
        self.respond_to_proposals(finished);
        self.requests.proposals.poll(&mut self.cx);
        let confirmed = self.requests.read_index.poll(&mut self.cx);
        let stops_replication = self.storage.wal_stall.stops_replication(self.cx.now);
        (self.requests).reject_stalled_reads(&mut self.cx, stops_replication);
        self.requests.lease_requests.handle_confirmed(confirmed);
        let timeout_error = self.leadership.check_quorum.timeout_error(&self.cx);
        let contact_since = self.leadership.check_quorum.contact_since();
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
                    .membership
                    .attributes
                    .handle_result(&self.cx, result.is_ok()),
                Proposer::CopyCheck => self
                    .integrity
                    .copy_check
                    .handle_result(&self.cx, result.is_ok()),
                Proposer::Absences => self.health.absences.handle_result(),
                Proposer::LockKeys(proposal) => {
                    let condition = self.condition();
                    (self.requests).handle_lock_result(&mut self.cx, condition, *proposal, result);
                }
                Proposer::Client(_) | Proposer::Remote { .. } => {
                    unreachable!("clients are answered at once")
                }
            }
        }
    }

    /// Publishes what has changed since raft has run, and starts what follows from it.
    fn handle_raft_status(&mut self) {
        let status = self.cx.raft_status(2 * self.cx.config.election_timeout);
        let leader = self.leadership.check_quorum.update(&self.cx, &status);
        let leader = leader.filter(|_| !self.storage.wal_stall.blocks_raft(self.cx.now));
        self.storage.handle_raft_status(&self.cx, &status);
        let is_raft_leader = self.leadership.check_quorum.raft_leader_term().is_some();
        (self.health.drop_out).poll(&mut self.cx, &self.storage.checkpoints, is_raft_leader);
        self.publish(&status, leader);
        self.cx.update_led_terms();
        self.cx.forget_removed_senders(status.leader);
    }

    /// The second half of a round: the protocols react to the new state. Returns whether there is work for another round.
    fn poll_protocols(&mut self) -> bool {
        let leader_term = self.leadership.check_quorum.raft_leader_term();
        let mut has_work = self.requests.poll_leases(&mut self.cx, leader_term);
        if let Some(request) = self.storage.auto_compactor.poll(&self.cx) {
            let request = Request::Compact(request);
            (self.requests.proposals).propose(&self.cx, Proposer::AutoCompaction, request);
            has_work = true;
        }
        while let Some(cleanup) = self.requests.lock_keys.poll(&self.cx) {
            let condition = self.condition();
            (self.requests).propose_for_lock(&mut self.cx, condition, cleanup);
        }
        has_work |= self.poll_membership();
        match self.integrity.value_repair.poll(&mut self.cx) {
            Ok(has_more) => has_work |= has_more,
            Err(reason) => self.stop(reason),
        }
        let condition = self.condition();
        has_work |= self.poll_leadership(condition);
        let is_raft_leader = metrics::leads(&self.cx.raft);
        has_work |= self.integrity.poll_hashes(&mut self.cx, is_raft_leader);
        self.poll_own_facts();
        self.report_corruption();
        if let Some(leader) = self.cx.leader() {
            let comparison = self.integrity.corruption_check.comparisons().get(&leader);
            let result = check_hash(self.membership.sender(leader), comparison);
            result.unwrap_or_else(|reason| self.stop(reason));
        }
        let is_busy = is_raft_leader
            || self.is_stopped
            || self.storage.wal_stall.has_unsynced_vote()
            || !condition.may_vote();
        let may_campaign = !is_busy && self.integrity.corruption_check.may_campaign(&self.cx);
        has_work |= self.leadership.election_timer.poll(&self.cx, may_campaign);
        let discovery = &mut self.membership.member_discovery;
        has_work |= discovery.poll(&self.cx) | discovery.poll_removed(&self.cx, is_raft_leader);
        let result = self.membership.check_removal(&self.cx, is_raft_leader);
        result.unwrap_or_else(|reason| self.stop(reason));
        has_work || self.requests.are_ready(&self.cx)
    }

    /// Asks who is at the known addresses, and changes the membership. Returns whether there is work for another round.
    fn poll_membership(&mut self) -> bool {
        let (cx, membership) = (&mut self.cx, &mut self.membership);
        let asks_all = membership.fencing.has_suspects(cx.now);
        if !self.is_stopped && membership.survey.poll(cx, asks_all) {
            self.integrity.refusals.poll(cx);
            membership.report(cx, &self.integrity.refusals.leaders());
            // A corrupt member retires only at the start of a round, so that it can first hand over its leadership.
            if self.integrity.corruption_check.corruption() == Corruption::Confirmed
                && is_managed(cx)
            {
                self.stop(Stop::Retired);
            }
        }
        let (cx, membership) = (&mut self.cx, &mut self.membership);
        let changes = &mut self.requests.membership_changes;
        let timeout_error = self.leadership.check_quorum.timeout_error(cx);
        let mut has_work = changes.poll(cx, &timeout_error);
        for id in membership.learner_promotion.poll(cx) {
            if changes.promote_learner(cx, id) {
                membership.reconciler.handle_promotion();
                has_work = true;
            }
        }
        if let Some(change) = membership.reconciler.poll(cx) {
            has_work |= changes.reconcile(cx, change);
        }
        has_work
    }

    /// Hands over the leadership if a client or a fault calls for that, and otherwise records the absent voters. Returns whether
    /// it has done either.
    fn poll_leadership(&mut self, condition: Condition) -> bool {
        let (cx, transfer) = (&mut self.cx, &mut self.leadership.leader_transfer);
        if cx.config.avoids_leadership && self.leadership.check_quorum.is_at_heartbeat(cx) {
            transfer.offer(cx);
        }
        let (wal_stall, drop_out) = (&mut self.storage.wal_stall, &mut self.health.drop_out);
        if cx.is_leader() && wal_stall.should_hand_over(cx.now) && transfer.resign(cx) {
            wal_stall.handle_handover(cx.now);
            return true;
        }
        if condition.has_damaged_state() && transfer.resign(cx) || transfer.poll(cx) {
            return true;
        }
        if cx.is_leader() && drop_out.should_hand_over(cx) && transfer.resign(cx) {
            drop_out.handle_handover(cx.now);
            return true;
        }
        let is_due = self.leadership.may_record_absences(cx);
        let Some(request) = is_due.then(|| self.health.absences.poll(cx)).flatten() else {
            return false;
        };
        (self.requests.proposals).propose(cx, Proposer::Absences, request);
        true
    }

    /// Proposes this member's attributes, and the result of its copy check.
    fn poll_own_facts(&mut self) {
        let condition = self.condition();
        let (cx, proposals) = (&mut self.cx, &mut self.requests.proposals);
        let is_mute = condition.is_corrupt() || condition.has_dropped_out;
        let is_settled = self.membership.is_settled(cx);
        if let Some(attributes) = self.membership.attributes.poll(cx, is_mute, is_settled) {
            proposals.propose_to_leader(cx, Proposer::Attributes, Request::Publish(attributes));
        }
        let comparisons = self.integrity.corruption_check.comparisons();
        if let Some(request) = self.integrity.copy_check.poll(cx, comparisons) {
            proposals.propose_to_leader(cx, Proposer::CopyCheck, request);
        }
    }
}
