//! A client of the chaos test. It keeps a connection to one member, and records its calls in the history.

use std::rc::Rc;
use std::time::Duration;

use futures_util::stream;
use metastore_checkers::history::{Ending, Record};
use metastore_checkers::model::Op;
use metastore_core::api::command::Request;
use metastore_core::api::error::KvError;
use metastore_core::api::error::LeaseError;
use metastore_core::api::error::RequestError;
use metastore_core::api::response::CommandResponse;
use metastore_proto::etcdserverpb::LeaseKeepAliveRequest;
use metastore_test_support::connection::Connection;
use metastore_test_support::random::Random;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::run::Run;

/// A client with one operation at a time.
pub(crate) struct Client {
    pub(crate) run: Rc<Run>,
    pub(crate) number: u64,
    pub(crate) rng: Random,
    /// The index of the member that it is connected to.
    pub(crate) index: usize,
    /// The newest revision it has seen.
    pub(crate) seen: i64,
    connection: Option<Connection>,
    operations: u64,
}

impl Client {
    /// The client of this number.
    pub(crate) fn new(run: Rc<Run>, number: u64) -> Self {
        let mut rng = Random::seeded(run.seed.wrapping_add(number << 32));
        let index = rng.index(run.members.count());
        Self {
            run,
            number,
            rng,
            index,
            seen: 1,
            connection: None,
            operations: 0,
        }
    }

    /// Whether faults are still injected. The clients stop with them.
    pub(crate) fn is_active(&self) -> bool {
        self.run.faulty.get()
    }

    /// Sleeps between two operations.
    pub(crate) async fn pause(&mut self) {
        sleep(Duration::from_millis(2 + self.rng.below(50))).await;
    }

    /// Connects to a random member.
    pub(crate) fn reconnect_anywhere(&mut self) {
        let index = self.rng.index(self.run.members.count());
        self.reconnect(index);
    }

    /// Connects to the member with this index.
    pub(crate) fn reconnect(&mut self, index: usize) {
        self.index = index;
        self.connection = None;
    }

    /// The connection to its member. If it cannot connect, it sleeps and chooses another member.
    pub(crate) async fn connection(&mut self) -> Option<Connection> {
        if self.connection.is_none() {
            let address = self.run.members.client_address(self.index);
            let opened = timeout(CONNECT_LIMIT, Connection::open(address)).await;
            self.connection = opened.ok().and_then(Result::ok);
        }
        if self.connection.is_none() {
            self.reconnect_anywhere();
            sleep(Duration::from_millis(20)).await;
        }
        self.connection.clone()
    }

    /// Sends one operation and records the result. `None` if it could not connect, so that nothing was sent.
    pub(crate) async fn perform(&mut self, op: Op) -> Option<Ending> {
        let mut connection = self.connection().await?;
        let run = Rc::clone(&self.run);
        let index = run.history.borrow().len();
        let begun = run.moment();
        run.history.borrow_mut().push(Record {
            client: self.number,
            op: op.clone(),
            begun,
            ended: None,
        });
        let result = timeout(TIMEOUT, send(&mut connection, &op)).await;
        let ending = match result {
            Ok(Ok(ending)) => ending,
            Ok(Err(status)) => rejected(&op, &status),
            Err(_) => Ending::Lost,
        };
        self.seen = self.seen.max(ending.revision().unwrap_or(0));
        let lost = matches!(
            ending,
            Ending::Lost | Ending::Refused(RequestError::TimedOut)
        );
        if lost || self.rng.percent(1) {
            self.reconnect_anywhere();
        }
        run.history.borrow_mut()[index].ended = Some((run.moment(), ending.clone()));
        Some(ending)
    }

    /// Whether the member with this index accepts a write.
    pub(crate) async fn is_served_by(&mut self, index: usize) -> bool {
        self.reconnect(index);
        let write = Op::put(b"k00".to_vec(), self.value());
        matches!(self.perform(write).await, Some(Ending::Wrote(_)))
    }

    /// A unique value, sometimes a long one.
    pub(crate) fn value(&mut self) -> Vec<u8> {
        let mut value = self.unique_value();
        if self.rng.percent(10) {
            let length = 100 + self.rng.index(20_000);
            value.resize(length, b'.');
        }
        value
    }

    /// A unique short value.
    pub(crate) fn unique_value(&mut self) -> Vec<u8> {
        self.operations += 1;
        format!("c{}o{}", self.number, self.operations).into_bytes()
    }
}

async fn send(to: &mut Connection, op: &Op) -> Result<Ending, Status> {
    if let Some(mut request) = op.range() {
        request.serializable = matches!(
            op,
            Op::Read {
                serializable: true,
                ..
            }
        );
        let response = to.kv.range(request).await?.into_inner();
        return Ok(Ending::Read(Ok(response)));
    }
    let Some(request) = op.request() else {
        let Op::Renew { id } = *op else {
            unreachable!("everything else is a request");
        };
        let renewal = stream::iter([LeaseKeepAliveRequest { id }]);
        let mut responses = to.lease.lease_keep_alive(renewal).await?.into_inner();
        let response = responses.message().await?;
        let response =
            response.ok_or_else(|| Status::unknown("the stream ended without a response"))?;
        return Ok(Ending::Renewed {
            ttl_seconds: response.ttl,
        });
    };
    Ok(Ending::Wrote(match request {
        Request::Put(it) => CommandResponse::Put(to.kv.put(it).await?.into_inner()),
        Request::DeleteRange(it) => {
            CommandResponse::DeleteRange(to.kv.delete_range(it).await?.into_inner())
        }
        Request::Txn(it) => CommandResponse::Txn(to.kv.txn(it).await?.into_inner()),
        Request::Compact(it) => CommandResponse::Compact {
            physical: it.physical,
            response: to.kv.compact(it).await?.into_inner(),
        },
        Request::LeaseGrant(it) => {
            CommandResponse::LeaseGranted(to.lease.lease_grant(it).await?.into_inner())
        }
        Request::LeaseRevoke(it) => {
            CommandResponse::LeaseRevoked(to.lease.lease_revoke(it).await?.into_inner())
        }
        _ => unreachable!("no client asks for anything else"),
    }))
}

/// The result of a failed call. Only an error of the state machine proves that nothing was written; after any other
/// error the write may have happened.
fn rejected(op: &Op, status: &Status) -> Ending {
    let errors = [
        KvError::Compacted,
        KvError::FutureRevision,
        KvError::LeaseNotFound,
    ];
    let reported = errors
        .into_iter()
        .find(|it| it.to_string() == status.message());
    match (op, reported) {
        (Op::Revoke { .. }, Some(KvError::LeaseNotFound)) => {
            Ending::Refused(RequestError::Lease(LeaseError::NotFound))
        }
        (Op::Read { .. }, Some(error)) => Ending::Read(Err(error)),
        (_, Some(error)) => Ending::Refused(RequestError::Kv(error)),
        (_, None) => Ending::Lost,
    }
}

const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// Longer than most failovers, shorter than the request timeout of a member.
const TIMEOUT: Duration = Duration::from_secs(4);
