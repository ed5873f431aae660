//! Linearizable reads on any member, using raft's read index (§6.4 of the raft dissertation).
//!
//! All waiting clients share one read index request, which has three steps:
//! 1. **Read index**: the leader takes its commit index. A follower asks the leader for it.
//! 2. **Quorum check**: the leader confirms that no newer leader existed when it took the index (`quorum_check.rs`).
//! 3. **Wait for apply**: the reads proceed once this member has applied the log up to the index.
//!
//! A read index is valid only for clients that were already waiting when it was requested, and only while this member
//! sees the same leader in the same term. Otherwise the clients wait for the next request. Every client has a deadline.
//!
//! Requests are pipelined, so a read does not wait for an earlier round trip. The result of a request also serves the clients
//! of all earlier ones. A message that may be lost is therefore not resent; another request is started instead.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use super::lease_requests::PendingLeaseRequest;
use crate::api::error::RequestError;
use crate::api::response::ClientResponse;
use crate::member::context::{Context, RESEND_INTERVAL};
use crate::member::kept::Kept;
use crate::raft::message::Forwarded;
use crate::raft::read_index::{NumberedResult, request_read_index};
use crate::raft::request_id::first_request_id;

mod quorum_check;

use quorum_check::QuorumCheck;

/// The clients that wait for a read index, and the request for it.
pub(crate) struct ReadIndex {
    /// Wait for the next request.
    waiting: Vec<Waiter>,
    /// Reads of this member's clients without a response.
    reads: usize,
    /// The requests in flight, oldest first. All have the same leader.
    requests: VecDeque<ReadIndexRequest>,
    /// Have a read index that this member has yet to apply.
    applying: VecDeque<WaitForApply>,
    /// What came of requests: from raft on this leader, before the quorum check, or from another member.
    results: Rc<RefCell<VecDeque<NumberedResult>>>,
    /// The number of the next request. Earlier incarnations of this member have used different ones.
    next_number: u64,
    /// The next request starts no earlier than this.
    retry_at: Duration,
    /// The pause after the next failure.
    retry_pause: Duration,
}

struct Waiter {
    deadline: Duration,
    client: ReadClient,
}

enum ReadClient {
    /// Reads of local clients, identified by their request tokens.
    Reads(Vec<u64>),
    /// Another member's read index request with this number.
    Member { member: u64, number: u64 },
    /// A lease request, which the leader may answer only after a quorum check.
    LeaseRequest(PendingLeaseRequest),
}

struct ReadIndexRequest {
    number: u64,
    leader: Leader,
    began: Duration,
    waiters: Vec<Waiter>,
    /// Set on the leader once it has a read index.
    quorum_check: Option<QuorumCheck>,
    /// When the next request starts even without new clients, because messages may be lost.
    resend_at: Duration,
}

struct WaitForApply {
    leader: Leader,
    index: u64,
    waiters: Vec<Waiter>,
}

/// The leader of a term.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Leader {
    term: u64,
    id: u64,
}

/// The pause after a failed request. It doubles with every failure in a row, up to the second value.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(160);

/// The least time between two requests in flight. On a local network, a request ends before the next one would start.
const PIPELINE_PAUSE_MIN: Duration = Duration::from_millis(2);
/// The pause is at least this part of the age of the oldest request, which bounds the number of requests in flight.
const PIPELINE_DEPTH: u32 = 32;

/// The pause after a message that is known to be lost.
const LOST_MESSAGE_PAUSE: Duration = Duration::from_millis(50);

impl ReadIndex {
    pub(crate) fn new(incarnation: u32) -> Self {
        Self {
            waiting: Vec::new(),
            reads: 0,
            requests: VecDeque::new(),
            applying: VecDeque::new(),
            results: Rc::default(),
            next_number: first_request_id(incarnation) + 1,
            retry_at: Duration::ZERO,
            retry_pause: RETRY_PAUSE_MIN,
        }
    }

    /// Queues the reads of local clients for the next read index request.
    pub(crate) fn handle_reads(&mut self, cx: &mut Context, mut tokens: Vec<u64>) {
        let free = cx.config.limits.reads_max - self.reads;
        let rejected = tokens.split_off(tokens.len().min(free));
        if !rejected.is_empty() {
            respond(cx, rejected, Err(RequestError::TooManyRequests));
        }
        self.reads += tokens.len();
        self.waiting.push(Waiter {
            deadline: cx.request_deadline(),
            client: ReadClient::Reads(tokens),
        });
    }

    /// Queues lease requests for this leader's next quorum check.
    pub(crate) fn handle_lease_requests(&mut self, requests: Vec<PendingLeaseRequest>) {
        self.waiting
            .extend(requests.into_iter().map(|request| Waiter {
                deadline: request.deadline,
                client: ReadClient::LeaseRequest(request),
            }));
    }

    /// Handles another member's read index request. It replaces any request of that member that is still queued.
    pub(crate) fn handle_request(&mut self, cx: &mut Context, member: u64, number: u64) {
        if !cx.is_leader() {
            return cx.send(member, number, Forwarded::NoReadIndex);
        }
        let is_older = |it: &Waiter| matches!(it.client, ReadClient::Member { member: of, .. } if of == member);
        self.waiting.retain(|it| !is_older(it));
        self.waiting.push(Waiter {
            deadline: cx.request_deadline(),
            client: ReadClient::Member { member, number },
        });
    }

    /// Handles the response to a read index request: the leader's term and the index, or `None` if the receiver was not
    /// the leader.
    pub(crate) fn handle_response(
        &mut self,
        cx: &Context,
        from: u64,
        number: u64,
        response: Option<(u64, u64)>,
    ) {
        let is_expected = self.requests.iter().any(|request| {
            request.number == number
                && request.leader.id == from
                && response.is_none_or(|(term, _)| term == request.leader.term)
        });
        if !is_expected || from == cx.id {
            return;
        }
        let error = RequestError::NotLeader { leader: None };
        // The leader may have counted this member in its quorum check.
        let response = response.filter(|(term, _)| cx.log.voted_term() <= *term);
        let result = response.map(|(_, index)| index).ok_or(error);
        self.results.borrow_mut().push_back((number, result));
    }

    /// Handles a voter's response to this leader's quorum check.
    pub(crate) fn handle_quorum_check_response(
        &mut self,
        cx: &mut Context,
        from: u64,
        number: u64,
        term: u64,
    ) {
        let leader = Leader { term, id: cx.id };
        let Some(place) = self
            .requests
            .iter()
            .position(|it| it.number == number && it.leader == leader)
        else {
            return;
        };
        // The voter has also responded after the clients of all earlier requests arrived.
        let mut passed = None;
        for request in self.requests.range_mut(..=place) {
            if let Some(check) = &mut request.quorum_check
                && check.handle_response(from)
            {
                passed = Some((request.number, check.index));
            }
        }
        if let Some((number, index)) = passed {
            self.wait_for_apply(cx, number, index);
        }
    }

    /// Brings the next request forward, because a message of request `number` may have been lost.
    pub(crate) fn handle_unreachable(&mut self, cx: &Context, number: u64) {
        let soon = cx.now + LOST_MESSAGE_PAUSE;
        if let Some(request) = self.requests.back_mut()
            && request.number == number
        {
            request.resend_at = request.resend_at.min(soon);
        }
    }

    /// Starts a request for all waiting clients, if one is due. If another member is the leader, the lease
    /// requests are passed to `forward`.
    pub(crate) fn start(
        &mut self,
        cx: &mut Context,
        forward: impl FnMut(&mut Context, PendingLeaseRequest),
    ) {
        if self.next_start().is_none_or(|at| at > cx.now) {
            return;
        }
        let Some(leader) = known_leader(cx) else {
            return;
        };
        let mut waiters = std::mem::take(&mut self.waiting);
        if leader.id != cx.id {
            waiters = keep_reads(cx, waiters, forward);
            if waiters.is_empty() && self.requests.is_empty() {
                return;
            }
        }
        let number = self.next_number;
        self.next_number += 1;
        let request = ReadIndexRequest {
            number,
            leader,
            began: cx.now,
            waiters,
            quorum_check: None,
            resend_at: cx.now + RESEND_INTERVAL,
        };
        self.requests.push_back(request);
        if leader.id != cx.id {
            return cx.send(leader.id, number, Forwarded::ReadIndexRequest);
        }
        let (raft, results) = (cx.raft.clone(), Rc::clone(&self.results));
        request_read_index(&cx.executor, raft, number, results);
    }

    /// Handles finished requests, and responds to the reads that can proceed or have timed out. Returns the lease
    /// requests that this leader may now answer.
    pub(crate) fn poll(&mut self, cx: &mut Context) -> Vec<PendingLeaseRequest> {
        self.restart_invalid(cx);
        loop {
            let next = self.results.borrow_mut().pop_front();
            let Some((number, result)) = next else { break };
            self.handle_result(cx, number, result);
        }
        let lease_requests = self.finish_applied(cx);
        for client in self.take_expired(cx.now) {
            self.fail(cx, client, RequestError::TimedOut);
        }
        lease_requests
    }

    /// Answers all waiting clients with an error.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        let applying = std::mem::take(&mut self.applying).into_iter();
        let request = std::mem::take(&mut self.requests).into_iter();
        let mut waiters = std::mem::take(&mut self.waiting);
        waiters.extend(applying.flat_map(|it| it.waiters));
        waiters.extend(request.flat_map(|it| it.waiters));
        for waiter in waiters {
            self.fail(cx, waiter.client, error.clone());
        }
    }

    /// Fails the reads that are waiting for apply. With `all`, also fails those that have no read index yet.
    pub(crate) fn reject_reads(&mut self, cx: &mut Context, error: &RequestError, all: bool) {
        let applying = self.applying.iter_mut().map(|it| &mut it.waiters);
        let request = self.requests.iter_mut().map(|it| &mut it.waiters);
        let earlier = request.chain([&mut self.waiting]).filter(|_| all);
        let mut rejected = Vec::new();
        for waiters in applying.chain(earlier) {
            rejected.extend(waiters.extract_if(.., |it| matches!(it.client, ReadClient::Reads(_))));
        }
        self.applying.retain(|it| !it.waiters.is_empty());
        self.drop_unneeded();
        for waiter in rejected {
            self.fail(cx, waiter.client, error.clone());
        }
    }

    /// When the next request must be started, or the next client times out.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let next = cx.leader().and(self.next_start()).map(|at| at.max(cx.now));
        next.into_iter().chain(self.client_deadline()).min()
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        let requested = self.requests.iter().map(|it| (it.leader, &it.waiters));
        let applying = self.applying.iter().map(|it| (it.leader, &it.waiters));
        let indexes = requested.chain(applying);
        kept.add("a read index", indexes.clone().map(|(leader, _)| leader.id));
        let waiters = indexes
            .flat_map(|(_, waiters)| waiters)
            .chain(&self.waiting);
        let members = waiters.filter_map(|waiter| match &waiter.client {
            ReadClient::Reads(_) => None,
            ReadClient::Member { member, .. } => Some(*member),
            ReadClient::LeaseRequest(request) => request.client.member(),
        });
        kept.add("a request for a read index", members);
    }

    fn next_start(&self) -> Option<Duration> {
        let at = match self.requests.front().zip(self.requests.back()) {
            None if self.waiting.is_empty() => return None,
            None => Duration::ZERO,
            Some((_, newest)) if self.waiting.is_empty() => newest.resend_at,
            Some((oldest, newest)) => {
                newest.began
                    + PIPELINE_PAUSE_MIN.max((newest.began - oldest.began) / PIPELINE_DEPTH)
            }
        };
        Some(at.max(self.retry_at))
    }

    fn handle_result(&mut self, cx: &mut Context, number: u64, result: Result<u64, RequestError>) {
        let is_oldest = self.requests.front().is_some_and(|it| it.number == number);
        let Some(request) = self.requests.iter_mut().find(|it| it.number == number) else {
            return;
        };
        match result {
            Ok(index) if request.leader.id == cx.id => {
                let check = QuorumCheck::new(cx, request.leader.term, index);
                if check.has_quorum() {
                    return self.wait_for_apply(cx, number, index);
                }
                request.answer_followers(cx, &check);
                if request.waiters.is_empty() && is_oldest {
                    return self.drop_unneeded();
                }
                check.send(cx, request.leader.term, number);
                request.resend_at = cx.now + cx.config.heartbeat;
                request.quorum_check = Some(check);
            }
            Ok(index) => self.wait_for_apply(cx, number, index),
            Err(RequestError::Stopped) => {
                for waiter in self.take_up_to(number) {
                    self.fail(cx, waiter.client, RequestError::Stopped);
                }
            }
            Err(_) => {
                self.retry_at = cx.now + self.retry_pause;
                self.retry_pause = (self.retry_pause * 2).min(RETRY_PAUSE_MAX);
                let waiters = self.take_up_to(number);
                self.wait_again(waiters);
            }
        }
    }

    /// Ends a request and all earlier ones, and returns their clients.
    fn take_up_to(&mut self, number: u64) -> Vec<Waiter> {
        let ended = std::iter::from_fn(|| self.requests.pop_front_if(|it| it.number <= number));
        let waiters = ended.flat_map(|it| it.waiters).collect();
        self.drop_unneeded();
        waiters
    }

    /// Drops the requests whose results no client could use.
    fn drop_unneeded(&mut self) {
        while self
            .requests
            .pop_front_if(|it| it.waiters.is_empty())
            .is_some()
        {}
    }

    /// The read index is valid. Other members get it at once, and wait for apply themselves.
    fn wait_for_apply(&mut self, cx: &mut Context, number: u64, index: u64) {
        let leader = self.requests[0].leader;
        let mut served = self.requests.iter().take_while(|it| it.number <= number);
        assert!(
            served.all(|it| it.leader == leader),
            "a read index serves only the requests to the same leader"
        );
        self.retry_pause = RETRY_PAUSE_MIN;
        let mut waiters = self.take_up_to(number);
        waiters.retain(|waiter| {
            let ReadClient::Member { member, number } = waiter.client else {
                return true;
            };
            let term = leader.term;
            cx.send(member, number, Forwarded::ReadIndex { term, index });
            false
        });
        self.applying.push_back(WaitForApply {
            leader,
            index,
            waiters,
        });
    }

    /// Ends the waits whose index is applied. Returns their lease requests.
    fn finish_applied(&mut self, cx: &mut Context) -> Vec<PendingLeaseRequest> {
        let applied = cx.applied();
        let mut lease_requests = Vec::new();
        while let Some(wait) = self.applying.pop_front_if(|it| it.index <= applied) {
            let mut reads = Vec::new();
            for waiter in wait.waiters {
                match waiter.client {
                    ReadClient::Reads(mut tokens) => reads.append(&mut tokens),
                    ReadClient::LeaseRequest(request) => lease_requests.push(request),
                    ReadClient::Member { .. } => {}
                }
            }
            self.reads -= reads.len();
            if !reads.is_empty() {
                respond(cx, reads, Ok(()));
            }
        }
        lease_requests
    }

    /// Clients wait for the next request if there is another leader or term.
    fn restart_invalid(&mut self, cx: &Context) {
        let leader = known_leader(cx);
        if self
            .requests
            .front()
            .is_some_and(|it| Some(it.leader) != leader)
        {
            let waiters = self.take_up_to(u64::MAX);
            self.wait_again(waiters);
        }
        if self.applying.iter().any(|it| Some(it.leader) != leader) {
            let applying = std::mem::take(&mut self.applying).into_iter();
            self.wait_again(applying.flat_map(|it| it.waiters).collect());
        }
    }

    /// Clients of an earlier request go before those that wait for their first.
    fn wait_again(&mut self, mut waiters: Vec<Waiter>) {
        waiters.append(&mut self.waiting);
        self.waiting = waiters;
    }

    fn client_deadline(&self) -> Option<Duration> {
        let applying = self.applying.iter().flat_map(|it| &it.waiters);
        let request = self.requests.iter().flat_map(|it| &it.waiters);
        let all = applying.chain(request).chain(&self.waiting);
        all.map(|waiter| waiter.deadline).min()
    }

    fn take_expired(&mut self, now: Duration) -> Vec<ReadClient> {
        if self.client_deadline().is_none_or(|deadline| deadline > now) {
            return Vec::new();
        }
        let applying = self.applying.iter_mut().map(|it| &mut it.waiters);
        let request = self.requests.iter_mut().map(|it| &mut it.waiters);
        let mut expired = Vec::new();
        for waiters in applying.chain(request).chain([&mut self.waiting]) {
            expired.extend(waiters.extract_if(.., |waiter| waiter.deadline <= now));
        }
        self.applying.retain(|it| !it.waiters.is_empty());
        self.drop_unneeded();
        expired.into_iter().map(|waiter| waiter.client).collect()
    }

    fn fail(&mut self, cx: &mut Context, client: ReadClient, error: RequestError) {
        match client {
            ReadClient::Reads(tokens) => {
                self.reads -= tokens.len();
                respond(cx, tokens, Err(error));
            }
            // The other member has deadlines of its own.
            ReadClient::Member { .. } => {}
            ReadClient::LeaseRequest(request) => {
                cx.respond_to_lease_request(request.client, Err(error))
            }
        }
    }
}

impl ReadIndexRequest {
    /// Answers the followers that make a quorum together with this leader.
    fn answer_followers(&mut self, cx: &mut Context, check: &QuorumCheck) {
        let (term, index) = (self.leader.term, check.index);
        self.waiters.retain(|waiter| match waiter.client {
            ReadClient::Member { member, number } if check.has_quorum_with(Some(member)) => {
                cx.send(member, number, Forwarded::ReadIndex { term, index });
                false
            }
            _ => true,
        });
    }
}

/// Responds to the quorum check of the leader of `term`, unless this member has voted in a later term.
pub(crate) fn respond_to_quorum_check(cx: &mut Context, leader: u64, number: u64, term: u64) {
    if cx.log.voted_term() <= term {
        cx.send(leader, number, Forwarded::LeadershipConfirmed { term });
    }
}

fn known_leader(cx: &Context) -> Option<Leader> {
    let term = cx.term();
    cx.leader().map(|id| Leader { term, id })
}

/// Keeps the reads of this member's clients. The others need a leader: members get an error, and `forward` takes the lease
/// requests.
fn keep_reads(
    cx: &mut Context,
    waiters: Vec<Waiter>,
    mut forward: impl FnMut(&mut Context, PendingLeaseRequest),
) -> Vec<Waiter> {
    let mut reads = Vec::new();
    for waiter in waiters {
        match waiter.client {
            ReadClient::Reads(_) => reads.push(waiter),
            ReadClient::Member { member, number } => {
                cx.send(member, number, Forwarded::NoReadIndex)
            }
            ReadClient::LeaseRequest(request) => forward(cx, request),
        }
    }
    reads
}

fn respond(cx: &mut Context, tokens: Vec<u64>, result: Result<(), RequestError>) {
    for token in tokens {
        cx.respond(
            token,
            result.clone().map(|()| ClientResponse::ReadIndexReached),
        );
    }
}
