//! A client that keeps a connection to one member, and records its calls in the history.

use std::time::Duration;

use futures_util::stream;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_core::api::command::Request;
use metastore_core::api::error::{KvError, LeaseError, RequestError};
use metastore_core::api::response::CommandResponse;
use metastore_proto::etcdserverpb::{LeaseKeepAliveRequest, WatchCreateRequest};
use metastore_test_support::cluster::status_text;
use metastore_test_support::connection::Connection;
use metastore_test_support::random::Random;
use metastore_test_support::watch_stream::{WatchStream, create};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::history::History;

/// This is longer than most failovers, and shorter than the request timeout of a member.
const TIMEOUT: Duration = Duration::from_secs(4);

/// A client with one call at a time. After a call without an answer, it goes on to the next member.
pub(crate) struct Client<'a> {
    pub(crate) history: &'a History,
    pub(crate) number: u64,
    pub(crate) random: Random,
    /// The index of its member.
    pub(crate) member: usize,
    /// The newest revision that it has seen.
    pub(crate) seen: i64,
    pub(crate) timeout: Duration,
    /// Whether its watches of all keys ask for previous values, and check them.
    pub(super) wants_previous_values: bool,
    connection: Option<Connection>,
}

impl<'a> Client<'a> {
    pub(super) fn new(history: &'a History, number: u64, random: Random) -> Self {
        Self {
            history,
            number,
            random,
            member: usize::try_from(number).unwrap() % history.endpoints.len(),
            seen: 1,
            timeout: TIMEOUT,
            wants_previous_values: false,
            connection: None,
        }
    }

    pub(crate) fn use_member(&mut self, index: usize) {
        self.member = index % self.history.endpoints.len();
        self.connection = None;
    }

    pub(crate) fn use_any_member(&mut self) {
        let index = self.random.index(self.history.endpoints.len());
        self.use_member(index);
    }

    pub(crate) async fn connection(&mut self) -> Result<Connection, String> {
        if let Some(connection) = &self.connection {
            return Ok(connection.clone());
        }
        let opened = Connection::open_endpoint(self.history.endpoints[self.member].clone()).await;
        self.connection = opened.clone().ok();
        if opened.is_err() {
            self.use_member(self.member + 1);
            sleep(Duration::from_millis(20)).await;
        }
        opened
    }

    /// Sends a request and records its outcome. An error means that the outcome is unknown, or that nothing was sent.
    pub(crate) async fn perform(&mut self, op: Op) -> Result<Ending, String> {
        let mut connection = self.connection().await?;
        let mut outcome = Err("the call timed out".to_owned());
        let call = async {
            if let Ok(result) = timeout(self.timeout, send(&mut connection, &op)).await {
                outcome = result.or_else(|status| rejection(&op, status));
            }
            outcome.clone().unwrap_or(Ending::Lost)
        };
        self.history.record(self.number, &op, call).await;
        match &outcome {
            Ok(ending) => self.seen = self.seen.max(ending.revision().unwrap_or(0)),
            Err(_) => self.use_member(self.member + 1),
        }
        outcome
    }

    /// Performs a request that must be answered.
    pub(crate) async fn expect(&mut self, op: Op) -> Ending {
        self.perform(op).await.expect("the member serves")
    }

    pub(super) async fn watch(
        &mut self,
        request: WatchCreateRequest,
    ) -> Result<WatchStream, String> {
        let mut connection = self.connection().await?;
        let opening = WatchStream::open(&mut connection, create(request));
        let opened = timeout(self.timeout, opening).await;
        opened.map_err(|it| it.to_string())?.map_err(status_text)
    }

    /// A short value that no other request writes.
    pub(crate) fn unique_value(&self) -> Vec<u8> {
        self.padded_value(0)
    }

    /// A unique value of at least this length.
    pub(crate) fn padded_value(&self, length: usize) -> Vec<u8> {
        let mut value = format!("c{}o{}", self.number, self.history.unique_number()).into_bytes();
        value.extend(b".".repeat(length.saturating_sub(value.len())));
        value
    }
}

async fn send(to: &mut Connection, op: &Op) -> Result<Ending, Status> {
    if let Some(mut request) = op.range() {
        request.serializable = op.is_serializable();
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

/// Only an error of the state machine proves that nothing was written. After any other, the outcome is unknown.
fn rejection(op: &Op, status: Status) -> Result<Ending, String> {
    use KvError::{Compacted, FutureRevision, LeaseNotFound};
    let mut errors = [Compacted, FutureRevision, LeaseNotFound].into_iter();
    let error = errors.find(|it| it.to_string() == status.message());
    Ok(match (op, error.ok_or_else(|| status_text(status))?) {
        (Op::Revoke { .. }, LeaseNotFound) => {
            Ending::Refused(RequestError::Lease(LeaseError::NotFound))
        }
        (Op::Read { .. }, error) => Ending::Read(Err(error)),
        (_, error) => Ending::Refused(RequestError::Kv(error)),
    })
}
