//! Proposals: any member accepts a client's command, and either hands it to raft or forwards it to the leader.
//!
//! A forwarded entry carries the id of the member and its proposal number, so that member finds the response in its own
//! state machine. Responses never cross the network, and a later read on the same member sees the write. The leader
//! reports only an error or the index of the entry. From that index, a member that receives a snapshot instead of the
//! entry learns that it will never see the response. Without a leader, a proposal waits until its deadline.
//!
//! # A proposal is never applied twice
//!
//! A proposal is retried only if it was not appended and never will be. There are two ways to know this:
//! - The leader says so. Only the incarnation that led in the request's term can, because an earlier incarnation may
//!   have received the same request.
//! - The log shows it. A leader appends a proposal only in the request's term, and entries of that term commit before
//!   the first entry of a later term or never (raft §5.4). Once this member has applied an entry of a later term, a
//!   proposal without a result can no longer commit. If a snapshot replaced some of the entries, the client is told
//!   that the result is unknown.
//!
//! A leader ignores duplicate requests, and rejects a request that arrives in a later term.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::pending_proposals::{PendingProposal, PendingProposals, ProposalState, Proposer};
use crate::api::auth::Caller;
use crate::api::command::{Command, Origin, Request};
use crate::api::error::RequestError;
use crate::api::response::{ClientResponse, CommandResponse};
use crate::member::context::Context;
use crate::member::kept::Kept;
use crate::raft::message::{Forwarded, ForwardedResult};
use crate::raft::outbox::ProposalResult;

/// The pending proposals and their progress.
pub(crate) struct Proposals {
    pending: PendingProposals,
    /// The numbers of proposals that wait for a leader, or for the leader to be ready.
    queue: VecDeque<u64>,
    /// The tokens of the clients that have given up. A token that comes after its response stays until it is used again.
    cancelled: BTreeSet<u64>,
    /// The queue is not sent before this time.
    retry_at: Duration,
    /// The length of the next pause.
    retry_pause: Duration,
    /// Proposals that leaders have applied and this member has not, by index.
    applied_by_leader: BTreeMap<u64, Vec<u64>>,
    /// The number of those, including expired ones.
    applied_by_leader_count: usize,
    /// Results for other members. They are sent at the end of a round.
    remote_results: BTreeMap<u64, Vec<ForwardedResult>>,
    /// Results for the member itself.
    internal_results: Vec<FinishedProposal>,
    /// The newest term with a known leader.
    leader_term: u64,
    /// The term of the last applied entry.
    applied_term: u64,
    /// A snapshot may have replaced the entries of proposals with smaller numbers.
    unknown_before: u64,
}

/// A proposal with its result.
pub(crate) struct FinishedProposal {
    pub(crate) proposer: Proposer,
    /// The index of its entry. 0 if it was not applied.
    pub(crate) index: u64,
    pub(crate) result: Result<CommandResponse, RequestError>,
}

/// The first and the longest pause before a proposal is repeated because the leader was not ready.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// `applied_by_leader` is cleaned up when it holds this many times the maximum of pending proposals.
const APPLIED_BY_LEADER_TIMES: usize = 4;

impl Proposals {
    pub(crate) fn new(incarnation: u32) -> Self {
        Self {
            pending: PendingProposals::new(incarnation),
            queue: VecDeque::new(),
            cancelled: BTreeSet::new(),
            retry_at: Duration::ZERO,
            retry_pause: PAUSE_MIN,
            applied_by_leader: BTreeMap::new(),
            applied_by_leader_count: 0,
            remote_results: BTreeMap::new(),
            internal_results: Vec::new(),
            leader_term: 0,
            applied_term: 0,
            unknown_before: 0,
        }
    }

    // Requests.

    /// Queues the command of a client of this member, unless too many proposals are pending. With `awaits_result` the
    /// proposal stays beyond its deadline until the result is known.
    pub(crate) fn handle_request(
        &mut self,
        cx: &Context,
        proposer: Proposer,
        command: Command,
        awaits_result: bool,
    ) -> Result<(), RequestError> {
        if self.pending.len() >= cx.config.limits.proposals_max {
            return Err(RequestError::TooManyRequests);
        }
        if let Proposer::Client(token) = proposer {
            self.cancelled.remove(&token);
        }
        let number = self.pending.add(PendingProposal {
            proposer,
            deadline: cx.request_deadline(),
            command,
            state: ProposalState::Queued,
            awaits_result,
        });
        self.queue.push_back(number);
        Ok(())
    }

    /// Records that a client has given up. It may have written newer values since, which a late proposal would overwrite.
    pub(crate) fn handle_cancellation(&mut self, token: u64) {
        self.cancelled.insert(token);
    }

    /// Proposes a command on this member's own behalf. The caller limits how many of these are pending.
    pub(crate) fn propose(&mut self, cx: &Context, proposer: Proposer, request: Request) {
        let command = Command::new(request, Caller::Server);
        let number = self.pending.add(PendingProposal {
            proposer,
            deadline: cx.request_deadline(),
            command: command.clone(),
            state: ProposalState::InRaft,
            awaits_result: false,
        });
        cx.propose(cx.term(), number, command);
    }

    /// Proposes a fact about this member. Unlike other internal proposals, it is forwarded to the leader.
    pub(crate) fn propose_to_leader(&mut self, cx: &Context, proposer: Proposer, request: Request) {
        let number = self.pending.add(PendingProposal {
            proposer,
            deadline: cx.request_deadline(),
            command: Command::new(request, Caller::Server),
            state: ProposalState::Queued,
            awaits_result: false,
        });
        self.queue.push_back(number);
    }

    /// Handles proposals that another member has forwarded to the leader of `term`.
    pub(crate) fn handle_forwarded(
        &mut self,
        cx: &mut Context,
        from: u64,
        request: u64,
        term: u64,
        proposals: Vec<(u64, Command)>,
    ) {
        if !cx.request_numbers.receive(from, request) {
            return;
        }
        let error = cx.error_for_leader_of(term);
        for (number, command) in proposals {
            let error = match &error {
                None if self.pending.len() >= cx.config.limits.proposals_max => {
                    RequestError::TooManyRequests
                }
                None => {
                    self.accept(cx, from, request, term, (number, command));
                    continue;
                }
                Some(error) => error.clone(),
            };
            let results = self.remote_results.entry(from).or_default();
            results.push(ForwardedResult {
                request,
                number,
                index: 0,
                result: Err(error),
            });
        }
    }

    /// Hands a forwarded proposal to raft.
    pub(crate) fn accept(
        &mut self,
        cx: &Context,
        member: u64,
        request: u64,
        term: u64,
        (number, command): (u64, Command),
    ) {
        let command = command.with_origin(Origin { member, number });
        let own_number = self.pending.add(PendingProposal {
            proposer: Proposer::Remote {
                member,
                term,
                request,
                number,
            },
            deadline: cx.request_deadline(),
            command: command.clone(),
            state: ProposalState::InRaft,
            awaits_result: false,
        });
        cx.propose(term, own_number, command);
    }

    // Sending.

    /// Hands queued proposals to raft if this member leads. Otherwise forwards them to the leader.
    pub(crate) fn send_queued(&mut self, cx: &mut Context) {
        let Some(leader) = cx.leader() else {
            return;
        };
        if self.send_at(cx).is_none_or(|at| at > cx.now) {
            return;
        }
        let term = cx.term();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for number in std::mem::take(&mut self.queue) {
            let Some(proposal) = self.pending.get_mut(number) else {
                continue;
            };
            if let Proposer::Remote { term: sent, .. } = proposal.proposer
                && (leader, term) != (cx.id, sent)
            {
                let leader = Some(leader);
                self.fail(cx, number, RequestError::NotLeader { leader });
                continue;
            }
            if matches!(proposal.proposer, Proposer::Client(token) if self.cancelled.contains(&token))
            {
                self.fail(cx, number, RequestError::DeadlineExceeded);
                continue;
            }
            let mut command = proposal.command.clone();
            proposal.state = ProposalState::Sent {
                leader,
                term,
                request: cx.request_numbers.next(),
            };
            if leader == cx.id {
                if proposal.awaits_result {
                    // If this member loses leadership, only an entry with an origin tells the result.
                    let member = cx.id;
                    command = command.with_origin(Origin { member, number });
                } else {
                    proposal.state = ProposalState::InRaft;
                }
                cx.propose(term, number, command);
                continue;
            }
            batch_bytes += command.encoded_len();
            batch.push((number, command));
            if batch_bytes >= cx.config.limits.message_bytes {
                forward(cx, leader, std::mem::take(&mut batch));
                batch_bytes = 0;
            }
        }
        if !batch.is_empty() {
            forward(cx, leader, batch);
        }
    }

    /// When queued proposals can be sent. None without a leader.
    pub(crate) fn send_at(&self, cx: &Context) -> Option<Duration> {
        let can_send = !self.queue.is_empty() && cx.leader().is_some();
        can_send.then(|| self.retry_at.max(cx.now))
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        kept.add("a forwarded proposal", self.pending.members());
        kept.add("results of proposals", self.remote_results.keys().copied());
    }

    /// Queues a proposal again that was not appended. Returns false if it is not repeated. Those of other members are repeated
    /// only with `includes_remote`, and those of the member itself never: their order matters.
    fn retry(&mut self, cx: &Context, number: u64, includes_remote: bool) -> bool {
        let is_expired = self.pending.is_expired(number);
        let Some(proposal) = self.pending.get_mut(number) else {
            return false;
        };
        let is_repeated = match proposal.proposer {
            Proposer::Client(_)
            | Proposer::Attributes
            | Proposer::CopyCheck
            | Proposer::LockKeys(_) => !is_expired,
            Proposer::Remote { .. } => includes_remote,
            Proposer::Lessor(_) | Proposer::AutoCompaction | Proposer::Absences => false,
        };
        if is_repeated {
            proposal.state = ProposalState::Queued;
            self.queue.push_back(number);
            if self.retry_at <= cx.now {
                self.retry_at = cx.now + self.retry_pause;
                self.retry_pause = (self.retry_pause * 2).min(PAUSE_MAX);
            }
        }
        is_repeated
    }

    // Results.

    /// Takes the results that raft has produced since the last call. Publish the new state before answering them.
    pub(crate) fn take_raft_results(&mut self, cx: &mut Context) -> Vec<FinishedProposal> {
        let mut finished = Vec::new();
        loop {
            let next = cx.outbox.borrow_mut().next_proposal_result();
            let Some((number, ended)) = next else {
                return finished;
            };
            let (index, result) = match ended {
                ProposalResult::Applied(index, result) => {
                    self.retry_pause = PAUSE_MIN;
                    (index, result.map_err(RequestError::from))
                }
                // The log may have told the same earlier, and the proposal must not be repeated twice.
                ProposalResult::Retry
                | ProposalResult::Rejected(
                    RequestError::NotLeader { .. } | RequestError::LeaderChanged,
                ) if !self.is_with_own_raft(cx, number) => continue,
                ProposalResult::Retry if self.retry(cx, number, true) => continue,
                ProposalResult::Retry => (0, Err(RequestError::NotLeader { leader: None })),
                ProposalResult::Rejected(RequestError::NotLeader { .. })
                    if self.retry(cx, number, false) =>
                {
                    continue;
                }
                ProposalResult::Rejected(RequestError::LeaderChanged)
                    if self.waits_for_log(cx, number) =>
                {
                    continue;
                }
                ProposalResult::Rejected(error) => (0, Err(error)),
            };
            // An expired proposal is already answered.
            if let Some(proposal) = self.pending.remove(number) {
                finished.push(FinishedProposal {
                    proposer: proposal.proposer,
                    index,
                    result,
                });
            }
        }
    }

    fn is_with_own_raft(&self, cx: &Context, number: u64) -> bool {
        self.pending.get(number).is_some_and(|it| match it.state {
            ProposalState::InRaft => true,
            ProposalState::Sent { leader, .. } => leader == cx.id,
            ProposalState::Queued | ProposalState::AppliedByLeader => false,
        })
    }

    /// Handles the leader's answers to forwarded proposals.
    pub(crate) fn handle_results(
        &mut self,
        cx: &mut Context,
        from: u64,
        results: Vec<ForwardedResult>,
    ) {
        for ForwardedResult {
            request: answered,
            number,
            index,
            result,
        } in results
        {
            let state = self.pending.get(number).map(|proposal| proposal.state);
            let term = match state {
                Some(ProposalState::Sent {
                    leader,
                    term,
                    request,
                }) if (leader, request) == (from, answered) => term,
                _ => continue,
            };
            match result {
                Err(RequestError::NotLeader { .. }) => self.handle_not_appended(cx, number),
                // The member has lost leadership and does not know the result. The log tells it, or has done so already.
                Err(RequestError::LeaderChanged) => {
                    if term < self.applied_term {
                        self.resolve_by_log(cx, number);
                    }
                }
                Err(error) => {
                    self.retry_pause = PAUSE_MIN;
                    self.fail(cx, number, error);
                }
                Ok(()) => {
                    self.retry_pause = PAUSE_MIN;
                    self.handle_applied_by_leader(cx, number, index);
                }
            }
        }
    }

    fn handle_applied_by_leader(&mut self, cx: &Context, number: u64, index: u64) {
        if let Some(proposal) = self.pending.get_mut(number) {
            proposal.state = ProposalState::AppliedByLeader;
        }
        let numbers = self.applied_by_leader.entry(index).or_default();
        numbers.push(number);
        self.applied_by_leader_count += 1;
        // This member may apply nothing for long, while clients time out and others come.
        if self.applied_by_leader_count > APPLIED_BY_LEADER_TIMES * cx.config.limits.proposals_max {
            self.applied_by_leader.retain(|_, numbers| {
                numbers.retain(|number| self.pending.get(*number).is_some());
                !numbers.is_empty()
            });
            self.applied_by_leader_count = self.applied_by_leader.values().map(Vec::len).sum();
        }
    }

    /// Responds to a local client, or queues the result for the forwarding member or the internal proposer.
    pub(crate) fn respond(&mut self, cx: &mut Context, finished: FinishedProposal) {
        match finished.proposer {
            Proposer::Client(token) => {
                cx.respond(token, finished.result.map(ClientResponse::Applied));
            }
            Proposer::Remote {
                member,
                request,
                number,
                ..
            } => {
                // If the entry was applied, the other member finds the response in its own state machine.
                let result = match finished.index {
                    0 => finished.result.map(drop),
                    _ => Ok(()),
                };
                let results = self.remote_results.entry(member).or_default();
                results.push(ForwardedResult {
                    request,
                    number,
                    index: finished.index,
                    result,
                });
            }
            _ => self.internal_results.push(finished),
        }
    }

    fn fail(&mut self, cx: &mut Context, number: u64, error: RequestError) {
        if let Some(proposal) = self.pending.remove(number) {
            let finished = FinishedProposal {
                proposer: proposal.proposer,
                index: 0,
                result: Err(error),
            };
            self.respond(cx, finished);
        }
    }

    /// Takes the results of the proposals that this member has made itself.
    pub(crate) fn take_internal_results(&mut self) -> Vec<FinishedProposal> {
        std::mem::take(&mut self.internal_results)
    }

    /// Sends the results of forwarded proposals to their members.
    pub(crate) fn send_results(&mut self, cx: &mut Context) {
        for (member, results) in std::mem::take(&mut self.remote_results) {
            cx.send(member, 0, Forwarded::ProposalResults(results));
        }
    }

    // Steps.

    /// Reacts to newly applied entries and to a new leader.
    pub(crate) fn poll(&mut self, cx: &mut Context) {
        while let Some(entry) = self.applied_by_leader.first_entry() {
            if *entry.key() > cx.applied() {
                break;
            }
            let numbers = entry.remove();
            self.applied_by_leader_count -= numbers.len();
            for number in numbers {
                // An applied entry would have finished the proposal. So it came in a snapshot, without the response.
                self.fail(cx, number, RequestError::TimedOut);
            }
        }
        // Queued proposals may have expired. Without a leader all do.
        while let Some(number) = self.queue.front() {
            if self.pending.get(*number).is_some() {
                break;
            }
            self.queue.pop_front();
        }
        if cx.leader().is_some() && cx.term() > self.leader_term {
            self.leader_term = cx.term();
            self.retry_at = cx.now;
        }
        self.resolve_earlier_terms(cx);
    }

    /// Once an entry of a new term is applied, the log tells the results of all proposals that were sent in earlier terms.
    fn resolve_earlier_terms(&mut self, cx: &mut Context) {
        let (term, has_installed_snapshot) = {
            let mut state_machine = cx.state_machine.borrow_mut();
            let last = state_machine.last_applied;
            let term = last.map_or(0, |id| id.committed_leader_id().term);
            (
                term,
                std::mem::take(&mut state_machine.replaced_by_snapshot),
            )
        };
        if has_installed_snapshot {
            self.unknown_before = self.pending.next_number();
        }
        if term <= self.applied_term {
            return;
        }
        self.applied_term = term;
        for number in self.pending.sent_before(term) {
            self.resolve_by_log(cx, number);
        }
    }

    /// This member has applied an entry of a later term than that of the proposal, which still has no result.
    fn resolve_by_log(&mut self, cx: &mut Context, number: u64) {
        match number >= self.unknown_before {
            true => self.handle_not_appended(cx, number),
            false => self.fail(cx, number, RequestError::LeaderChanged),
        }
    }

    /// A proposal was not appended and never will be.
    fn handle_not_appended(&mut self, cx: &mut Context, number: u64) {
        if !self.retry(cx, number, false) {
            self.fail(cx, number, RequestError::DeadlineExceeded);
        }
    }

    /// This member has lost leadership after it had handed the proposal to raft. If the entry has an origin, the log tells the
    /// result.
    fn waits_for_log(&mut self, cx: &mut Context, number: u64) -> bool {
        match self.pending.get(number).map(|proposal| proposal.state) {
            Some(ProposalState::Sent { leader, term, .. }) if leader == cx.id => {
                if term < self.applied_term {
                    self.resolve_by_log(cx, number);
                }
                true
            }
            _ => false,
        }
    }

    /// Answers expired proposals. `contact_since` is when this member's current contact with its leader began.
    pub(crate) fn expire(
        &mut self,
        cx: &mut Context,
        contact_since: Option<Duration>,
        timeout_error: &RequestError,
    ) {
        self.expire_lost(cx, contact_since);
        while let Some(proposal) = self.pending.take_expired(cx.now) {
            let error = match (&proposal.proposer, proposal.state) {
                // The other member answers its client itself.
                (Proposer::Remote { .. }, _) => continue,
                (_, ProposalState::Queued) => RequestError::DeadlineExceeded,
                _ => timeout_error.clone(),
            };
            let finished = FinishedProposal {
                proposer: proposal.proposer,
                index: 0,
                result: Err(error),
            };
            self.respond(cx, finished);
        }
    }

    /// A client that waits for the result gets it from the log, or from that of a later leader. If the leader stays the same,
    /// its message may have been lost: then the client gets an error after another request timeout.
    fn expire_lost(&mut self, cx: &mut Context, contact_since: Option<Duration>) {
        let deadline = cx.now.checked_sub(cx.config.request_timeout);
        let has_same_leader = |since: &Duration| contact_since.is_some_and(|at| at <= *since);
        let Some(deadline) = deadline.filter(has_same_leader) else {
            return;
        };
        while let Some(number) = self.pending.find_lost(deadline, cx.term()) {
            self.fail(cx, number, RequestError::TimedOut);
        }
    }

    /// Answers all clients of this member with an error.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        for proposal in self.pending.take_all() {
            if let Proposer::Client(token) = proposal.proposer {
                cx.respond(token, Err(error.clone()));
            }
        }
    }

    /// When the next proposal expires.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.pending.deadline()
    }

    /// The number of pending proposals, and of those that the leader has applied.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.pending.len(), self.applied_by_leader_count)
    }
}

fn forward(cx: &mut Context, leader: u64, proposals: Vec<(u64, Command)>) {
    let (request, term) = (cx.request_numbers.take(), cx.term());
    cx.send(leader, request, Forwarded::Proposals { term, proposals });
}
