//! The general workload. Its clients send any request of the API, valid or not, as any caller and in any state.
//!
//! They expect nothing themselves: the [`crate::reference`] says what each response must be. They read all keys, but
//! write only those from [`PREFIX`] on, which the checkers of the client history leave alone. Each world enables a
//! random subset of the kinds of requests, so that some worlds have, for example, many users and no deletes.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::linearizability::UNCHECKED_PREFIX as PREFIX;
use metastore_core::api::alarm::AlarmChange;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::RequestError;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::{ClientResponse, CommandResponse};
use metastore_core::api::validate::TxnLimits;
use metastore_core::member::admission::{Admission, AdmissionError, AdmissionLimits, Operation};
use metastore_proto::metastorepb::{PrefixQuota, Quotas};

mod callers;
mod operators;
mod reads;
mod requests;
mod status;
mod watches;

use self::requests::Draw;
use crate::clients::client::Client;
use crate::cluster::{Cluster, Process};
use crate::reference::describe_request;
use crate::reference::difference::brief;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;

/// The ids of this workload's leases are below this number, and those of all other clients above it.
pub(crate) const LEASE_IDS_END: i64 = 100;

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    Put,
    Delete,
    Txn,
    /// A transaction with more operations than `Txn` may have.
    Batch,
    /// The transaction with which Kubernetes announces a compaction.
    Announcement,
    Compact,
    Lease,
    LeaseQuery,
    Range,
    Status,
    Watch,
    Auth,
    Login,
    Alarm,
    Quota,
}

/// Each kind with its usual weight.
#[rustfmt::skip]
const FAMILIES: [(Family, usize); 15] = [
    (Family::Put, 12), (Family::Delete, 3), (Family::Txn, 14), (Family::Batch, 2), (Family::Announcement, 2),
    (Family::Compact, 2), (Family::Lease, 6), (Family::LeaseQuery, 3), (Family::Range, 12), (Family::Status, 4),
    (Family::Watch, 1), (Family::Auth, 14), (Family::Login, 1), (Family::Alarm, 1), (Family::Quota, 3),
];

/// So low that drawn requests sometimes exceed them.
const LIMITS: AdmissionLimits = AdmissionLimits {
    request_bytes_max: 5000,
    shape: TxnLimits {
        txn_operations_max: 6,
    },
};

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    let cluster = Rc::clone(&client.cluster);
    // All clients of a world and a round draw the same subset.
    let mut swarm = Rng::new(
        cluster.world.seed,
        &format!("general {}", cluster.round.get()),
    );
    let copies = |(family, weight)| vec![family; weight * [0, 1, 1, 1, 3][swarm.index(5)]];
    let families: Vec<Family> = FAMILIES
        .into_iter()
        .flat_map(copies)
        .chain([Family::Put])
        .collect();
    let many_keys = [0, 6, 60][swarm.index(3)];
    while client.is_active() {
        if client.rng.permille(100) {
            client.pick_member();
        }
        match cluster
            .process(client.member)
            .filter(|it| !cluster.is_paused(it.id))
        {
            Some(process) => {
                let model = cluster.reference.borrow().newest().clone();
                // An alarm stops most other requests, so it must not last long.
                let has_alarm = model
                    .cluster
                    .alarms
                    .iter()
                    .any(|it| it.until_bytes.is_none());
                let family = match has_alarm && client.rng.permille(150) {
                    true => Family::Alarm,
                    false => families[client.rng.index(families.len())],
                };
                let draw = Draw {
                    client: &mut client,
                    model,
                    many_keys,
                };
                act(draw, &process, family).await;
            }
            None => client.pick_member(),
        }
        sleep(Duration::from_millis(client.rng.between(1, 30))).await;
    }
}

async fn act(mut draw: Draw<'_>, process: &Rc<Process>, family: Family) {
    let needs_root = matches!(
        family,
        Family::Compact | Family::Auth | Family::Alarm | Family::Quota
    );
    let caller = draw.caller(needs_root);
    let request = match family {
        Family::Put => Request::Put(draw.put()),
        Family::Delete => Request::DeleteRange(draw.delete()),
        Family::Txn => Request::Txn(draw.txn(2)),
        Family::Batch => Request::Txn(draw.batch()),
        Family::Announcement => Request::Txn(draw.announcement()),
        Family::Compact => draw.compaction(),
        Family::Lease => draw.lease_change(),
        Family::Auth => draw.auth_change().into(),
        Family::Alarm => draw.alarm(),
        Family::Quota => draw.quotas(),
        Family::Login => return callers::log_in(draw, process).await,
        Family::Range => return reads::range(draw, process, &caller).await,
        Family::Status => return status::check(draw, process, &caller),
        Family::Watch => return watches::watch(draw, process, caller),
        Family::LeaseQuery => {
            let query = ClientRequest::Lease(draw.lease_query());
            return drop(send(draw.client, query).await);
        }
    };
    submit(
        draw.client,
        process,
        Command::new(request, caller),
        family == Family::Batch,
    )
    .await;
}

/// Takes a command along the route that it takes on a server.
async fn submit(
    client: &mut Client,
    process: &Process,
    command: Command,
    is_batch: bool,
) -> Option<CommandResponse> {
    let cluster = Rc::clone(&client.cluster);
    let operation = match is_batch {
        true => Operation::Batch(&command),
        false => Operation::Command(&command),
    };
    let admitted = cluster.admit(process, operation, &LIMITS);
    let some = &cluster.sometimes;
    some.saw_if(
        matches!(admitted, Err(AdmissionError::Invalid(_))),
        Situation::InvalidRejected,
    );
    match (admitted, command.request()) {
        (Ok(admission @ (Admission::View | Admission::ReadIndex)), Request::Txn(txn)) => {
            if wait_for_view(client, admission).await {
                reads::txn(client, process, txn);
            }
            return None;
        }
        (Ok(_), request) => {
            reads::check_cost(client, process, request);
            let mut rng = Rng::new(client.rng.next_u64(), "edge");
            reads::compare(client, process, request, |published, model| {
                model.check_edge(published, &command, &mut rng)
            });
        }
        // A member that lags would have admitted it, so the checks at apply have to be enough.
        (Err(AdmissionError::Denied(_) | AdmissionError::NoSpace(_)), _)
            if client.rng.permille(500) => {}
        (Err(_), _) => return None,
    }
    match send(client, ClientRequest::Propose(command)).await? {
        Ok(ClientResponse::Applied(response)) => Some(response),
        result => {
            some.saw_if(
                matches!(result, Err(RequestError::Auth(_))),
                Situation::AuthErrorAtApply,
            );
            None
        }
    }
}

/// Returns whether an admitted read may now be served from the view.
async fn wait_for_view(client: &mut Client, admission: Admission) -> bool {
    admission == Admission::View
        || matches!(send(client, ClientRequest::ReadIndex).await, Some(Ok(_)))
}

/// Sends a request to the client's member. Returns `None` if there is no response.
async fn send(
    client: &mut Client,
    request: ClientRequest,
) -> Option<Result<ClientResponse, RequestError>> {
    let (cluster, number, member) = (Rc::clone(&client.cluster), client.number, client.member);
    let lazy = std::fmt::from_fn(|f| f.write_str(&describe_request(&request)));
    let asks = format_args!("client {number} asks m{member}: {lazy}");
    let asked = cluster.trace.detail(asks);
    cluster
        .trace
        .keep(member, || (Kind::Asked(number), asks.to_string()));
    let response = cluster.request(member, request).await;
    let lazy = std::fmt::from_fn(|f| match &response {
        Some(Ok(response)) => f.write_str(&brief(response)),
        Some(Err(error)) => write!(f, "{error}"),
        None => f.write_str("no response"),
    });
    let gets = format_args!("client {number} gets from m{member}: {lazy}");
    cluster.trace.detail(gets);
    let kind = Kind::Answered {
        client: number,
        asked,
        revision: None,
    };
    cluster.trace.keep(member, || (kind, gets.to_string()));
    if !matches!(
        response,
        Some(Ok(_) | Err(RequestError::Kv(_) | RequestError::Auth(_) | RequestError::Lease(_)))
    ) {
        client.pick_member();
    }
    response
}

/// Disarms the operators' alarms and removes the prefix quotas, which would stop the writes of the recovery phase.
pub(crate) async fn clean_up(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    if cluster.world.general_clients == 0 {
        return Ok(());
    }
    // After this wait, no earlier request can still be in flight.
    sleep(Duration::from_secs(4)).await;
    let (mut client, deadline) = (
        Client::new(Rc::clone(cluster), OPERATOR),
        now() + Duration::from_secs(60),
    );
    loop {
        let model = cluster.reference.borrow().newest().clone();
        let request = match model
            .cluster
            .alarms
            .iter()
            .find(|it| it.until_bytes.is_none())
        {
            Some(&alarm) => Request::Alarm(AlarmChange {
                alarm,
                is_active: false,
            }),
            None if model.prefix_quotas.is_empty() => return Ok(()),
            None => {
                let removal = |prefix: &Vec<u8>| PrefixQuota {
                    prefix: prefix.clone(),
                    bytes: 0,
                };
                Request::Quotas(Quotas {
                    prefixes: model.prefix_quotas.keys().map(removal).collect(),
                    users: Vec::new(),
                })
            }
        };
        if now() > deadline {
            return Err(Failure::new(
                "liveness",
                format!("no member accepts {}", brief(&request)),
            ));
        }
        client.pick_member();
        if cluster.is_member(client.member) {
            cluster.command(client.member, request).await;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// The number of the client of the recovery phase.
const OPERATOR: u64 = 1008;
