//! Lease requests that bypass the log: renew a lease, get its remaining time, list all leases.
//!
//! Only the leader's lessor knows when leases expire, so other members forward renewals and time-to-live requests to
//! the leader. They resend a request until it is answered or times out, which is safe because renewing twice is
//! harmless. On the leader, a request waits for a quorum check just like a linearizable read, so a deposed leader
//! cannot answer it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metastore_proto::etcdserverpb::AlarmType;

use super::lessor::{Lessor, LessorProposal, Renewal};
use crate::api::command::Request;
use crate::api::error::RequestError;
use crate::api::lease::{LeaseRequest, LeaseRequestKind, LeaseResponse, LeaseStatus};
use crate::api::response::ClientResponse;
use crate::config::MemberConfig;
use crate::member::context::{Client, Context, NOT_LEADER_PAUSE, RESEND_INTERVAL};
use crate::member::kept::Kept;
use crate::raft::message::{Forwarded, LeaseResponses};
use crate::raft::request_id::first_request_id;
use crate::raft::types::command_of;

/// The lessor and the pending lease requests.
pub(crate) struct LeaseRequests {
    lessor: Lessor,
    /// What came of the lessor's proposals since the last poll. None for those that were applied.
    proposal_results: Vec<(LessorProposal, Option<RequestError>)>,
    /// Can get a response now.
    ready: Vec<PendingLeaseRequest>,
    /// Have to wait for a quorum check.
    unconfirmed: Vec<PendingLeaseRequest>,
    /// For the leader, if that is another member, by number.
    forwarded: BTreeMap<u64, ForwardedRequest>,
    /// The deadlines of those.
    deadlines: BTreeSet<(Duration, u64)>,
    next_number: u64,
    /// When the next forwarded request has to be sent.
    send_at: Option<Duration>,
    /// The term and the leader when forwarded requests were last checked.
    leader: (u64, Option<u64>),
}

/// A lease request that has not been answered yet.
pub(crate) struct PendingLeaseRequest {
    pub(crate) client: Client,
    pub(crate) kind: LeaseRequestKind,
    pub(crate) deadline: Duration,
}

struct ForwardedRequest {
    request: PendingLeaseRequest,
    /// When to send it, for the first time or again.
    send_at: Duration,
    /// The member that it was last sent to.
    sent_to: Option<u64>,
}

impl LeaseRequests {
    pub(crate) fn new(config: &MemberConfig) -> Self {
        Self {
            lessor: Lessor::new(config),
            proposal_results: Vec::new(),
            ready: Vec::new(),
            unconfirmed: Vec::new(),
            forwarded: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            next_number: first_request_id(config.incarnation),
            send_at: None,
            leader: (0, None),
        }
    }

    /// Handles a request from a local client. Any member can list the leases; all other requests need the leader.
    pub(crate) fn handle_request(&mut self, cx: &mut Context, token: u64, kind: LeaseRequestKind) {
        let request = PendingLeaseRequest {
            client: Client::Local(token),
            kind,
            deadline: cx.request_deadline(),
        };
        if kind == LeaseRequestKind::List {
            self.ready.push(request);
        } else if cx.published.reads_need_no_quorum || cx.is_leader() {
            self.confirm(cx, request);
        } else {
            self.forward(cx, request);
        }
    }

    /// Handles requests that another member has forwarded.
    pub(crate) fn handle_forwarded(
        &mut self,
        cx: &mut Context,
        member: u64,
        requests: Vec<LeaseRequest>,
    ) {
        let deadline = cx.request_deadline();
        for LeaseRequest { token, kind } in requests {
            let request = PendingLeaseRequest {
                client: Client::Remote {
                    member,
                    number: token,
                },
                kind,
                deadline,
            };
            if cx.is_leader() {
                self.unconfirmed.push(request);
            } else {
                reject(cx, &request);
            }
        }
    }

    /// Handles the responses to requests that this member has forwarded.
    pub(crate) fn handle_responses(
        &mut self,
        cx: &mut Context,
        from: u64,
        responses: LeaseResponses,
    ) {
        for (number, response) in responses {
            let forwarded = self.forwarded.get_mut(&number);
            let Some(forwarded) = forwarded.filter(|it| it.sent_to == Some(from)) else {
                continue;
            };
            if let Err(RequestError::NotLeader { .. }) = response {
                forwarded.send_at = cx.now + NOT_LEADER_PAUSE;
                self.send_by(cx.now + NOT_LEADER_PAUSE);
            } else if let Some(request) = self.take_forwarded(number) {
                cx.respond_to_lease_request(request.client, response);
            }
        }
    }

    /// Records the result of one of the lessor's proposals. `error` is `None` if it was applied.
    pub(crate) fn handle_proposal_result(
        &mut self,
        proposal: LessorProposal,
        error: Option<RequestError>,
    ) {
        self.proposal_results.push((proposal, error));
    }

    /// Takes back requests that have passed the quorum check. The next poll serves them.
    pub(crate) fn handle_confirmed(&mut self, requests: Vec<PendingLeaseRequest>) {
        self.ready.extend(requests);
    }

    /// The requests that have to wait for a quorum check.
    pub(crate) fn take_unconfirmed(&mut self) -> Vec<PendingLeaseRequest> {
        std::mem::take(&mut self.unconfirmed)
    }

    /// Serves the requests that are ready, forwards those that need the leader, and returns the lessor's proposals.
    /// `leader_term` is the term in which raft considers this member the leader.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context,
        leader_term: Option<u64>,
    ) -> Vec<(LessorProposal, Request)> {
        self.update_lessor(cx, leader_term);
        let mut list = None;
        for request in std::mem::take(&mut self.ready) {
            self.serve(cx, request, &mut list);
        }
        self.send_forwarded(cx);
        self.expire(cx);
        if cx.state_machine.borrow().state.cluster().stops_writes()
            || self.lessor.may_expire(cx.now) && has_unapplied_corrupt_alarm(cx)
        {
            self.lessor.postpone_expiries(cx.now);
        }
        let proposals = self.lessor.take_proposals(cx.now);
        for renewal in self.lessor.take_unconfirmed() {
            self.confirm(cx, renewal.into());
        }
        for renewal in self.lessor.take_rejected() {
            // A leader that hands over may lead for a while yet.
            self.forward_after(cx, NOT_LEADER_PAUSE, renewal.into());
        }
        self.respond_to_renewals(cx);
        cx.send_lease_responses();
        proposals
    }

    /// Answers all waiting clients with an error, except those that wait for a quorum check.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        self.deadlines.clear();
        let forwarded = std::mem::take(&mut self.forwarded).into_values();
        let mut requests = std::mem::take(&mut self.ready);
        requests.extend(forwarded.map(|it| it.request));
        for request in requests {
            cx.respond_to_lease_request(request.client, Err(error.clone()));
        }
        let state_machine = cx.state_machine.borrow();
        let leases = state_machine.state.kv().leases();
        self.lessor.update_term(None, leases, cx.now);
        drop(state_machine);
        let mut renewals = self.lessor.take_unconfirmed();
        renewals.extend(self.lessor.take_rejected());
        for renewal in renewals {
            cx.respond_to_lease_request(renewal.client, Err(error.clone()));
        }
        self.respond_to_renewals(cx);
    }

    /// When a lease expires, or when a request times out or has to be sent.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let has_work = !self.proposal_results.is_empty() || !self.ready.is_empty();
        let timeout = self.deadlines.first().map(|(deadline, _)| *deadline);
        let send_at = self.send_at.filter(|_| cx.leader().is_some());
        let lessor = self.lessor.deadline().into_iter();
        let all = lessor.chain(timeout).chain(send_at);
        all.chain(has_work.then_some(cx.now)).min()
    }

    /// Forwards a local client's request to the leader. A request that was itself forwarded is rejected instead, and
    /// its member resends it.
    pub(crate) fn forward(&mut self, cx: &mut Context, request: PendingLeaseRequest) {
        self.forward_after(cx, Duration::ZERO, request);
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        let waiting = self.ready.iter().chain(&self.unconfirmed);
        let senders = waiting.filter_map(|it| it.client.member());
        let receivers = self.forwarded.values().filter_map(|it| it.sent_to);
        kept.add("a lease request", senders.chain(receivers));
    }

    fn forward_after(&mut self, cx: &mut Context, pause: Duration, request: PendingLeaseRequest) {
        if let Client::Remote { .. } = request.client {
            return reject(cx, &request);
        }
        if self.forwarded.len() >= cx.config.limits.proposals_max {
            let error = RequestError::TooManyRequests;
            return cx.respond_to_lease_request(request.client, Err(error));
        }
        let send_at = cx.now + pause;
        let number = self.next_number;
        self.next_number += 1;
        self.deadlines.insert((request.deadline, number));
        let forwarded = ForwardedRequest {
            request,
            send_at,
            sent_to: None,
        };
        self.forwarded.insert(number, forwarded);
        self.send_by(send_at);
    }

    /// This request needs a quorum check, except on the only member.
    fn confirm(&mut self, cx: &Context, request: PendingLeaseRequest) {
        match cx.published.reads_need_no_quorum {
            true => self.ready.push(request),
            false => self.unconfirmed.push(request),
        }
    }

    /// Sends the forwarded requests that are due, and all of them to a new leader.
    fn send_forwarded(&mut self, cx: &mut Context) {
        let known = (cx.term(), cx.leader());
        let has_changed = std::mem::replace(&mut self.leader, known) != known;
        if self.forwarded.is_empty() {
            self.send_at = None;
            return;
        }
        let Some(leader) = cx.leader() else {
            return;
        };
        if !has_changed && self.send_at.is_none_or(|at| at > cx.now) {
            return;
        }
        self.send_at = None;
        if leader == cx.id {
            self.deadlines.clear();
            let forwarded = std::mem::take(&mut self.forwarded).into_values();
            self.unconfirmed.extend(forwarded.map(|it| it.request));
            return;
        }
        let mut requests = Vec::new();
        let mut next = Duration::MAX;
        for (number, forwarded) in &mut self.forwarded {
            if has_changed || forwarded.send_at <= cx.now {
                forwarded.send_at = cx.now + RESEND_INTERVAL;
                forwarded.sent_to = Some(leader);
                requests.push(LeaseRequest {
                    token: *number,
                    kind: forwarded.request.kind,
                });
            }
            next = next.min(forwarded.send_at);
        }
        self.send_by(next);
        if !requests.is_empty() {
            cx.send(leader, 0, Forwarded::LeaseRequests(requests));
        }
    }

    fn send_by(&mut self, at: Duration) {
        self.send_at = Some(self.send_at.map_or(at, |known| known.min(at)));
    }

    fn take_forwarded(&mut self, number: u64) -> Option<PendingLeaseRequest> {
        let ForwardedRequest { request, .. } = self.forwarded.remove(&number)?;
        self.deadlines.remove(&(request.deadline, number));
        Some(request)
    }

    fn expire(&mut self, cx: &mut Context) {
        while let Some(&(deadline, number)) = self.deadlines.first() {
            if deadline > cx.now {
                return;
            }
            let request = self.take_forwarded(number);
            let request = request.expect("a deadline has its request");
            let error = match cx.leader() {
                None => RequestError::NotLeader { leader: None },
                Some(_) => RequestError::TimedOut,
            };
            cx.respond_to_lease_request(request.client, Err(error));
        }
    }

    /// Tells the lessor who leads, which leases have changed and what came of its proposals.
    fn update_lessor(&mut self, cx: &Context, leader_term: Option<u64>) {
        let mut state_machine = cx.state_machine.borrow_mut();
        let changed = std::mem::take(&mut state_machine.affected_leases);
        let leases = state_machine.state.kv().leases();
        // Entries of earlier terms may grant leases and record their remaining time. The countdown starts after them.
        let applied_term = state_machine
            .last_applied
            .map(|id| id.committed_leader_id().term);
        let term = leader_term.filter(|term| applied_term == Some(*term));
        self.lessor.update_term(term, leases, cx.now);
        for id in changed {
            self.lessor.handle_change(id, leases, cx.now);
        }
        for (proposal, error) in self.proposal_results.drain(..) {
            self.lessor.handle_result(proposal, error.as_ref(), cx.now);
        }
    }

    /// Responds to a request. All requests for a list in one poll share it.
    fn serve(
        &mut self,
        cx: &mut Context,
        request: PendingLeaseRequest,
        list: &mut Option<Arc<[i64]>>,
    ) {
        let client = request.client;
        let response = match request.kind {
            LeaseRequestKind::List => {
                let list = list.get_or_insert_with(|| self.list(cx).into());
                LeaseResponse::List(Arc::clone(list))
            }
            // Replaced as the leader since the quorum check.
            _ if !self.lessor.is_primary() => return self.forward(cx, request),
            LeaseRequestKind::Renew(id) => {
                let deadline = request.deadline;
                let renewal = Renewal {
                    id,
                    client,
                    deadline,
                };
                return self.lessor.renew(renewal, cx.now);
            }
            LeaseRequestKind::TimeToLive(id) => {
                LeaseResponse::TimeToLive(self.lease_status(cx, id))
            }
        };
        cx.respond_to_lease_request(client, Ok(response));
    }

    fn list(&self, cx: &Context) -> Vec<i64> {
        if self.lessor.is_primary() {
            return self.lessor.ids_by_expiry();
        }
        let state_machine = cx.state_machine.borrow();
        let leases = state_machine.state.kv().leases();
        leases.iter().map(|(id, _)| id).collect()
    }

    fn lease_status(&self, cx: &Context, id: i64) -> Option<LeaseStatus> {
        let state_machine = cx.state_machine.borrow();
        let lease = state_machine.state.kv().leases().get(id)?;
        Some(LeaseStatus {
            ttl_seconds: lease.ttl_seconds,
            remaining_seconds: self.lessor.remaining_seconds(id, cx.now)?,
        })
    }

    fn respond_to_renewals(&mut self, cx: &mut Context) {
        for (client, response) in self.lessor.take_responses(cx.now) {
            cx.respond_to_lease_request(client, response);
        }
    }
}

/// While the leader's apply waits for its disk, a follower may already have acknowledged such an alarm.
fn has_unapplied_corrupt_alarm(cx: &Context) -> bool {
    let entries = cx
        .log
        .entries_from(cx.state_machine.borrow().applied().map_or(0, |it| it + 1));
    entries.iter().filter_map(command_of).any(|command| {
        matches!(command.request(), Request::Alarm(it) if it.is_active && it.alarm.kind() == AlarmType::Corrupt)
    })
}

impl Context {
    /// Responds to a lease request: immediately for a local client, and at the end of the next poll for a remote one.
    pub(crate) fn respond_to_lease_request(
        &mut self,
        client: Client,
        response: Result<LeaseResponse, RequestError>,
    ) {
        match client {
            Client::Local(token) => self.respond(token, response.map(ClientResponse::Lease)),
            Client::Remote { member, number } => {
                let responses = self.lease_responses.entry(member).or_default();
                responses.push((number, response));
            }
        }
    }

    fn send_lease_responses(&mut self) {
        for (member, responses) in std::mem::take(&mut self.lease_responses) {
            let mut message = Vec::new();
            let mut bytes = 0;
            for (number, response) in responses {
                bytes += response.as_ref().map_or(0, LeaseResponse::encoded_size);
                message.push((number, response));
                if bytes >= self.config.limits.message_bytes {
                    bytes = 0;
                    let responses = std::mem::take(&mut message);
                    self.send(member, 0, Forwarded::LeaseResponses(responses));
                }
            }
            if !message.is_empty() {
                self.send(member, 0, Forwarded::LeaseResponses(message));
            }
        }
    }
}

impl From<Renewal> for PendingLeaseRequest {
    fn from(renewal: Renewal) -> Self {
        Self {
            client: renewal.client,
            kind: LeaseRequestKind::Renew(renewal.id),
            deadline: renewal.deadline,
        }
    }
}

fn reject(cx: &mut Context, request: &PendingLeaseRequest) {
    let leader = cx.leader().filter(|leader| *leader != cx.id);
    cx.respond_to_lease_request(request.client, Err(RequestError::NotLeader { leader }));
}
