//! Requests of tests, and the record of their responses. Tests number each kind of request by itself, so the highest
//! byte of a token tells the kind.

use super::*;
use metastore_core::api::lease::LeaseRequest;
use metastore_core::api::lock::LockRequest;
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::ClientResponse;
use metastore_core::state::concurrency;

const KIND: u64 = 0xff << 56;
const PROPOSAL: u64 = 0;
const READ: u64 = 1 << 56;
const LEASE: u64 = 2 << 56;
const CHANGE: u64 = 3 << 56;
const TRANSFER: u64 = 4 << 56;

pub(super) struct Proposal {
    pub(super) token: u64,
    pub(super) command: Command,
}

pub(super) fn propose(proposals: Vec<Proposal>) -> Input {
    input(proposals, |it| {
        (it.token, ClientRequest::Propose(it.command))
    })
}

/// A Campaign call without a lease. Its token is also its id, and its key is `n/0`.
pub(super) fn campaign(token: u64, value: &str) -> Input {
    let request = LockRequest {
        call: token,
        name: b"n".to_vec(),
        lease: 0,
        value: Some(value.into()),
        create: Request::Txn(concurrency::create_key(b"n", 0, value.into())).into(),
    };
    Input::Requests(vec![(token, ClientRequest::Lock(Box::new(request)))])
}

pub(super) fn read(tokens: Vec<u64>) -> Input {
    input(tokens, |token| (READ | token, ClientRequest::ReadIndex))
}

pub(super) fn lease(requests: Vec<LeaseRequest>) -> Input {
    input(requests, |it| {
        (LEASE | it.token, ClientRequest::Lease(it.kind))
    })
}

pub(super) fn change(token: u64, change: MembershipChange) -> Input {
    Input::Requests(vec![(
        CHANGE | token,
        ClientRequest::ChangeMembership(change),
    )])
}

pub(super) fn transfer(token: u64, to: u64) -> Input {
    Input::Requests(vec![(TRANSFER | token, ClientRequest::TransferLeader(to))])
}

pub(super) fn step_down(token: u64) -> Input {
    Input::Requests(vec![(TRANSFER | token, ClientRequest::StepDown)])
}

fn input<T>(all: Vec<T>, request: impl Fn(T) -> (u64, ClientRequest)) -> Input {
    Input::Requests(all.into_iter().map(request).collect())
}

impl Cluster {
    pub(super) fn record_response(
        &mut self,
        id: u64,
        token: u64,
        result: Result<ClientResponse, RequestError>,
    ) {
        use ClientResponse::*;
        let (kind, token) = (token & KIND, token & !KIND);
        if kind == PROPOSAL || kind == READ {
            let visible = self.visible_revisions.get(&id).copied().unwrap_or(1);
            self.visible_when_answered.insert(token, visible);
        }
        match (kind, result) {
            (PROPOSAL, Ok(Applied(it))) => once(&mut self.answers, token, Ok(it)),
            (PROPOSAL, Ok(Lock(it))) => once(&mut self.answers, token, Ok(it.created)),
            (PROPOSAL, Err(it)) => once(&mut self.answers, token, Err(it)),
            (READ, it @ (Ok(ReadIndexReached) | Err(_))) => {
                self.reads.insert(token, it.map(drop));
            }
            (LEASE, Ok(Lease(it))) => once(&mut self.lease_answers, token, Ok(it)),
            (LEASE, Err(it)) => once(&mut self.lease_answers, token, Err(it)),
            (CHANGE, Ok(Members(it))) => once(&mut self.membership_answers, token, Ok(it)),
            (CHANGE, Err(it)) => once(&mut self.membership_answers, token, Err(it)),
            (TRANSFER, it @ (Ok(LeaderTransferred) | Err(_))) => {
                once(&mut self.transfer_answers, token, it.map(drop))
            }
            other => panic!("the response is of another kind than its request: {other:?}"),
        }
    }
}

fn once<T>(responses: &mut BTreeMap<u64, T>, token: u64, response: T) {
    let earlier = responses.insert(token, response);
    assert!(earlier.is_none(), "one response per token");
}
