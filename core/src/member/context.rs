//! The context that a member passes to its protocols during a step.
//!
//! A protocol is a struct that owns its state and knows nothing about [`Member`](super::Member) or the order of a step.
//! All protocols follow the same naming convention:
//!
//! | method | meaning |
//! |---|---|
//! | `handle_…(&mut self, cx, …)` | takes a client request, a peer message or the result of an earlier step |
//! | `poll(&mut self, cx)` | does the work that is due; returns whether the member must run another round at once |
//! | `close(&mut self, cx, error)` | answers every waiting client with an error |
//! | `deadline(&self)` | returns when `poll` must run again |
//!
//! If one protocol needs information from another, `Member` passes it as an argument.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::requests::request_numbers::RequestNumbers;
use crate::api::command::Command;
use crate::api::error::RequestError;
use crate::api::response::ClientResponse;
use crate::config::MemberConfig;
use crate::member::Output;
use crate::raft::Raft;
use crate::raft::disk_op::DiskReply;
use crate::raft::links::Link;
use crate::raft::log_storage::LogStorage;
use crate::raft::message::{Body, Forwarded, LeaseResponses, PeerMessage};
use crate::raft::metrics::{self, Progress, RaftStatus};
use crate::raft::network::Reply;
use crate::raft::outbox::SharedOutbox;
use crate::raft::proposer;
use crate::raft::runtime::Executor;
use crate::raft::state_machine::StateMachineData;
use crate::raft::types::StoredMembership;
use crate::sizes::Size;
use crate::state::published::Published;

/// A client that waits for a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Client {
    /// A client of this member, identified by its request token.
    Local(u64),
    /// A client of another member, identified by the number that member gave the forwarded request.
    Remote { member: u64, number: u64 },
}

impl Client {
    /// The member that forwarded the request, or `None` for a local client.
    pub(crate) fn member(self) -> Option<u64> {
        match self {
            Client::Local(_) => None,
            Client::Remote { member, .. } => Some(member),
        }
    }
}

/// The member's shared parts: the time, its configuration, raft, the state machine and the outputs.
pub(crate) struct Context {
    /// This member's id.
    pub(crate) id: u64,
    pub(crate) config: MemberConfig,
    /// The time of this step.
    pub(crate) now: Duration,
    /// The newest published view: leader, term, applied index, members and keys.
    pub(crate) published: Published,
    /// The state machine, which may be ahead of the published view.
    pub(crate) state_machine: Rc<RefCell<StateMachineData>>,
    pub(crate) log: LogStorage,
    pub(crate) raft: Raft,
    pub(crate) executor: Executor,
    /// Commands on their way into raft.
    pub(crate) proposer: proposer::ProposalQueue,
    /// The terms in which this incarnation of the member has led.
    pub(crate) led_terms: BTreeSet<u64>,
    pub(crate) request_numbers: RequestNumbers,
    /// Responses to forwarded lease requests, by member id. `LeaseRequests::poll` sends them.
    pub(crate) lease_responses: BTreeMap<u64, LeaseResponses>,
    /// The disk writes and messages that raft has queued.
    pub(crate) outbox: SharedOutbox,
    /// The outputs for the caller, in order.
    pub(crate) outputs: VecDeque<Output>,
}

/// How long to wait before resending a request after its receiver replied that it is not the leader.
pub(crate) const NOT_LEADER_PAUSE: Duration = Duration::from_millis(20);

/// The number of terms remembered in which this member has led. Requests of older terms count as lost.
const LED_TERMS_MAX: usize = 64;

/// How long to wait for the leader's response before resending an idempotent request.
pub(crate) const RESEND_INTERVAL: Duration = Duration::from_millis(500);

impl Context {
    /// The leader, while this member is in contact with it.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.published.leader
    }

    /// Whether this member leads and is in contact with a quorum.
    pub(crate) fn is_leader(&self) -> bool {
        self.published.leader == Some(self.id)
    }

    pub(crate) fn term(&self) -> u64 {
        self.published.term
    }

    /// The index of the last entry in the published view.
    pub(crate) fn applied(&self) -> u64 {
        self.published.applied
    }

    /// The error for a forwarded request addressed to the leader of `term`, or `None` if this member is that leader.
    ///
    /// `NotLeader` guarantees that nothing was appended. Only the incarnation (one run of the process) that led in
    /// `term` can give that guarantee, because an earlier incarnation may have received the same request.
    pub(crate) fn error_for_leader_of(&self, term: u64) -> Option<RequestError> {
        let leader = self.leader();
        if self.is_leader() && self.term() == term {
            None
        } else if self.led_terms.contains(&term) {
            Some(RequestError::NotLeader { leader })
        } else {
            Some(RequestError::LeaderChanged)
        }
    }

    /// Records the current term if this member is the leader.
    pub(crate) fn update_led_terms(&mut self) {
        if self.is_leader() && self.led_terms.insert(self.published.term) {
            while Size::LedTerms.is_exceeded(self.led_terms.len(), LED_TERMS_MAX) {
                self.led_terms.pop_first();
            }
        }
    }

    /// Forgets the request numbers of members that were removed, or whose addition was truncated from the log. `leader`
    /// is the leader according to raft.
    pub(crate) fn forget_removed_senders(&mut self, leader: Option<u64>) {
        let (state_machine, published) = (self.state_machine.borrow(), &self.published);
        self.request_numbers
            .forget(state_machine.state.removed(), leader);
        if state_machine.has_applied_term(published.term) {
            let members = || {
                published
                    .members
                    .iter()
                    .chain(&*published.committed_members)
            };
            let is_listed = |id| Some(id) == leader || members().any(|it| it.id == id);
            self.request_numbers
                .forget_unlisted(published.term, is_listed);
        }
    }

    /// When a request that arrives now times out.
    pub(crate) fn request_deadline(&self) -> Duration {
        self.now + self.config.request_timeout
    }

    /// The newest membership in the log. It may be uncommitted.
    pub(crate) fn newest_membership(&self) -> Arc<StoredMembership> {
        metrics::newest_membership(&self.raft, &self.state_machine.borrow().membership)
    }

    /// This leader's view of its followers. A follower is active if it has responded within an election timeout.
    pub(crate) fn followers(&self) -> Progress {
        Progress::of(&self.raft, self.now, self.config.election_timeout)
    }

    /// The state of raft. A follower counts as active if it has responded within `active`.
    pub(crate) fn raft_status(&self, active: Duration) -> RaftStatus {
        let applied = &self.state_machine.borrow().membership;
        RaftStatus::at(&self.raft, applied, self.now, active)
    }

    /// Records an observation of the link to a member, and forgets the links to all others.
    pub(crate) fn update_link(&self, peer: u64, update: impl FnOnce(&mut Link)) {
        let links = &mut self.outbox.borrow_mut().links;
        update(links.entry(peer).or_default());
        links.retain(|id, _| self.published.members.iter().any(|it| it.id == *id));
    }

    /// Runs a task on raft's executor. It starts in the next step of the executor.
    pub(crate) fn spawn(&self, task: impl Future<Output: 'static> + 'static) {
        drop(self.executor.spawn(task));
    }

    /// Hands a command to raft, which appends it only if the term is still `term`.
    pub(crate) fn propose(&self, term: u64, number: u64, command: Command) {
        self.executor
            .enter(|| self.proposer.push(term, number, command));
    }

    /// Adds an output for the caller.
    pub(crate) fn output(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Responds to a client of this member.
    pub(crate) fn respond(&mut self, token: u64, result: Result<ClientResponse, RequestError>) {
        self.output(Output::Response { token, result });
    }

    /// Gives raft the disk's reply to one of its calls.
    pub(crate) fn finish_disk_call(&self, call: u64, reply: DiskReply) {
        let finish = || self.outbox.borrow_mut().finish_disk_call(call, reply);
        self.executor.enter(finish);
    }

    /// Replies to a call of another member.
    pub(crate) fn reply(&self, to: u64, call: u64, reply: Reply) {
        self.outbox.borrow_mut().reply(to, call, reply);
    }

    /// Whether this is a member that votes, or a learner, as far as it has applied the log. False for a joining voter that has
    /// yet to catch up.
    pub(crate) fn has_finished_joining(&self) -> bool {
        let state_machine = self.state_machine.borrow();
        let membership = state_machine.membership.membership();
        let mut configs = membership.get_joint_config().iter();
        membership.get_node(&self.id).is_some_and(|peer| {
            !peer.added_as_voter || configs.all(|voters| voters.contains(&self.id))
        })
    }

    /// Whether this member is the only voter of the newest membership in its log.
    pub(crate) fn is_only_voter(&self) -> bool {
        metrics::is_only_voter(&self.newest_membership(), self.id)
    }

    /// Asserts that a quorum has made the last applied entry durable, if this member has committed it.
    pub(crate) fn assert_quorum(&self) {
        let (outbox, data) = (self.outbox.borrow(), self.state_machine.borrow());
        outbox
            .acknowledgements
            .assert_quorum(self.id, &self.log, &data);
    }

    /// Sends a forwarded request, or the response to one, to another member. Delivery is not guaranteed.
    pub(crate) fn send(&mut self, to: u64, number: u64, forwarded: Forwarded) {
        let message = PeerMessage {
            call: number,
            body: Body::Forwarded(forwarded),
        };
        self.output(Output::Send { to, message });
    }
}
