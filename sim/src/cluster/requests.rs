//! Converts the items in a member's inbox into inputs of the core. Each kind of request takes the same route as on a
//! server.

use std::sync::Arc;
use std::time::Duration;

use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::{KvError, MembershipError, RequestError, SpaceError};
use metastore_core::api::lock::LockRequest;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::ClientResponse;
use metastore_core::api::validate::TxnLimits;
use metastore_core::member::admission::{Admission, AdmissionError, AdmissionLimits, Operation};
use metastore_core::member::membership_rules::{self, Contact};
use metastore_core::member::{Input, InputBatch, Member};
use metastore_core::mvcc::View;
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{Load, Wait};
use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message as _;

use super::channel::Channel;
use super::driver::{Call, StateSummary};
use super::{Cluster, PendingRequest, Process, bump};
use crate::reference::difference::same;
use crate::reference::reconfiguration;
use crate::runner::coverage;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

impl Cluster {
    /// Sends a command that bypasses admission and is not recorded in the client history. Returns `None` if no response
    /// arrives.
    pub(crate) async fn command(
        &self,
        id: u64,
        request: Request,
    ) -> Option<Result<ClientResponse, RequestError>> {
        let command = Command::new(request, Caller::Server);
        self.request(id, ClientRequest::Propose(command)).await
    }

    /// Like [`Cluster::command`], for any request of any caller.
    pub(crate) async fn request(
        &self,
        id: u64,
        request: ClientRequest,
    ) -> Option<Result<ClientResponse, RequestError>> {
        let answer = Channel::new();
        let call = Call::Request(request, answer.clone());
        self.process(id)?.inbox.push(call);
        answer.recv_until(Some(now() + COMMAND_TIMEOUT)).await
    }
}

/// Longer than the request timeout of a member.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);

/// Builds the inputs of one step, in the order that the server uses. If there are none, a timeout has fired.
pub(super) fn inputs(
    cluster: &Cluster,
    process: &Process,
    member: &Member,
    calls: impl Iterator<Item = Call>,
    next_token: &mut u64,
) -> [Vec<Input>; 2] {
    let mut batch = InputBatch::default();
    for call in calls {
        match call {
            Call::Written { up_to } => batch.push(Input::Written {
                up_to,
                result: Ok(()),
            }),
            Call::Disk(input) => batch.push(input),
            Call::Question(question, answer) => {
                answer.push(member.answer(&question));
                batch.push(Input::Question(question));
            }
            Call::Peer { from, message } => {
                coverage::receives(cluster, &message);
                cluster.connect_idle_peers(process, &mut batch);
                cluster
                    .handshakes
                    .receive(process, from, message, &mut batch);
            }
            Call::Undelivered(message) => batch.push(Input::PeerUnreachable {
                message,
                reason: "the network lost it".into(),
            }),
            Call::Client(op, answer) => {
                *next_token += 1;
                enqueue(
                    cluster,
                    process,
                    &mut batch,
                    *next_token,
                    PendingRequest::new(process, op, answer),
                );
            }
            Call::Request(request, answer) => {
                *next_token += 1;
                process.commands.borrow_mut().insert(*next_token, answer);
                batch.push(Input::Requests(vec![(*next_token, request)]));
            }
            Call::StepDown(answer) => {
                *next_token += 1;
                let token = *next_token;
                let pending = PendingRequest::new(process, Op::Transfer { to: process.id }, answer);
                process.pending.borrow_mut().insert(token, pending);
                batch.request(token, ClientRequest::StepDown);
            }
            Call::Summarize(answer) => {
                member.inspect().validate();
                process.kept.replace(member.inspect().kept());
                answer.push(StateSummary::of(member));
            }
            Call::LockCallEnded(call, end) => batch.push(Input::LockCallEnded { call, end }),
            Call::State(answer) => answer.push(member.state_view()),
            Call::Nothing => batch.push(Input::Tick),
        }
    }
    batch.into_inputs()
}

/// Adds a request to the batch by its kind.
fn enqueue(
    cluster: &Cluster,
    process: &Process,
    batch: &mut InputBatch,
    token: u64,
    pending: PendingRequest,
) {
    let op = &pending.op;
    if let Some(request) = op.request() {
        let command = Command::new(request, Caller::Server);
        if let Err(ending) = admit(cluster, process, Operation::Command(&command)) {
            return pending.answer.push(ending);
        }
        match op {
            Op::Campaign {
                call,
                name,
                lease,
                value,
            } => {
                let request = LockRequest {
                    call: *call,
                    name: name.clone(),
                    lease: *lease,
                    value: Some(value.clone()),
                    create: command,
                };
                batch.request(token, ClientRequest::Lock(Box::new(request)));
            }
            _ => batch.request(token, ClientRequest::Propose(command)),
        }
    } else if let Some(kind) = op.lease_query() {
        batch.request(token, ClientRequest::Lease(kind));
    } else if let Err(error) = check_contacts(cluster, process, op, token) {
        return pending
            .answer
            .push(Ending::Refused(RequestError::Membership(error)));
    } else if let Some(request) = cluster_request(op) {
        batch.request(token, request);
    } else if let Some(rejection) = process.published.borrow().condition.rejection() {
        return pending.answer.push(Ending::Refused(rejection));
    } else if skips_read_index(cluster, process, op) {
        let ending = read(process, op);
        coverage::read_at_once(cluster, op, &ending);
        coverage::listed_at_once(cluster, process, op);
        return pending.answer.push(ending);
    } else {
        batch.request(token, ClientRequest::ReadIndex);
    }
    process.pending.borrow_mut().insert(token, pending);
}

/// What an operation needs, or how it ends for want of space.
fn admit(
    cluster: &Cluster,
    process: &Process,
    operation: Operation<'_>,
) -> Result<Admission, Ending> {
    let limits = AdmissionLimits {
        request_bytes_max: u64::MAX,
        shape: TxnLimits::default(),
    };
    let admitted = cluster.admit(process, operation, &limits);
    admitted.map_err(|error| match error {
        AdmissionError::NoSpace(error) => no_space(cluster, error),
        error => panic!("a valid request is rejected: {operation:?}: {error:?}"),
    })
}

/// The outcome of a request that was rejected for lack of space, at admission or when it was applied.
pub(super) fn no_space(cluster: &Cluster, error: SpaceError) -> Ending {
    bump(&cluster.counts.full);
    let some = &cluster.sometimes;
    some.saw_if(error == SpaceError::Alarm, Situation::StoppedByNoSpace);
    Ending::NoSpace
}

fn skips_read_index(cluster: &Cluster, process: &Process, op: &Op) -> bool {
    let serializable = op.is_serializable();
    let txn = op
        .read_txn()
        .map(|it| Command::new(Request::Txn(it), Caller::Server));
    let range = op.range().map(|it| RangeRequest { serializable, ..it });
    let operation = match (&txn, &range) {
        (Some(command), _) => Operation::Command(command),
        (_, Some(range)) => Operation::Range(range, &Caller::Server),
        _ => Operation::Read { serializable },
    };
    matches!(admit(cluster, process, operation), Ok(Admission::View))
}

/// A server first checks a membership change against its own connections.
fn check_contacts(
    cluster: &Cluster,
    process: &Process,
    op: &Op,
    token: u64,
) -> Result<(), MembershipError> {
    let members = &process.published.borrow().committed_members;
    let contact = |id| match cluster.process(id) {
        Some(peer) if cluster.network.borrow().is_open((process.id, id)) => {
            match peer.incarnation {
                1 => Contact::Lasting,
                _ => Contact::Fresh,
            }
        }
        _ => Contact::None,
    };
    match op {
        Op::Change(change) if cluster.faults_enabled.get() && !members.is_empty() => {
            let found = membership_rules::check_contacts(change, members, process.id, contact);
            let with_own = |id| {
                if id == process.id {
                    Contact::Lasting
                } else {
                    contact(id)
                }
            };
            let expected = reconfiguration::check_contacts(change, members, with_own);
            if let Err(why) = same("the check of its connections", &found, &expected) {
                let applied = process.published.borrow().applied;
                cluster.fail_at("reference", process.id, applied, format!("{op}\n{why}"));
            }
            // Only some changes are stopped here, because the leader's rules have to be enough.
            if token.is_multiple_of(5) {
                found
            } else {
                Ok(())
            }
        }
        _ => Ok(()),
    }
}

/// The request for a membership change or a leader transfer.
fn cluster_request(op: &Op) -> Option<ClientRequest> {
    match op {
        Op::Change(change) => Some(ClientRequest::ChangeMembership(change.clone())),
        Op::Transfer { to } => Some(ClientRequest::TransferLeader(*to)),
        _ => None,
    }
}

pub(super) fn read(process: &Process, op: &Op) -> Ending {
    if let Op::List { .. } = op {
        return Ending::Listed(Arc::clone(&process.published.borrow().committed_members));
    }
    let view = &process.published.borrow().view;
    if let Some(read_txn) = op.read_txn() {
        return Ending::ReadTxnDone(view.txn_read_only(&read_txn));
    }
    let range = op.range().expect("only reads wait for a read index");
    Ending::Read(range_as_sent(view, &range))
}

/// The response to a range as its client decodes it. At every other revision it is encoded piece by piece, as a large one is
/// on a server.
pub(crate) fn range_as_sent(view: &View, range: &RangeRequest) -> Result<RangeResponse, KvError> {
    let mut selection = view.select_range(range, &mut Work::at_most(u64::MAX))?;
    let decoded = match view.revision() % 2 {
        0 => Ok(super::values::decode(selection.into_message())),
        _ => {
            selection
                .load(Wait::Never)
                .expect("checkers read intact files");
            let mut bytes = Vec::new();
            selection.encode(&mut bytes);
            assert_eq!(bytes.len(), selection.encoded_len(), "the announced length");
            RangeResponse::decode(bytes.as_slice())
        }
    };
    Ok(decoded.expect("what the store encodes can be decoded"))
}
