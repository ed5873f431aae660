//! Requests and responses as plain values that tests can print, replay and compare.

use futures_util::{TryStreamExt, stream};
use metastore_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op,
    response_op,
};
use tonic::Status;

use crate::connection::Connection;

#[derive(Clone, Debug)]
pub enum Operation {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    /// A grant whose ID the server chooses. The lease is revoked at once: two servers choose different IDs, so no
    /// later request could name it for both.
    GrantAnyId {
        ttl: i64,
    },
    Revoke(LeaseRevokeRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    /// Keep-alives sent at once on one stream, whose sending side is then closed.
    KeepAlive(Vec<LeaseKeepAliveRequest>),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    KeepAlive(Vec<LeaseKeepAliveResponse>),
    Error { code: tonic::Code, message: String },
}

impl Operation {
    /// Sends the request. An error status is returned as a response too.
    pub async fn send(&self, to: &mut Connection) -> Response {
        self.call(to)
            .await
            .unwrap_or_else(|status| Response::Error {
                code: status.code(),
                message: status.message().to_owned(),
            })
    }

    async fn call(&self, to: &mut Connection) -> Result<Response, Status> {
        Ok(match self.clone() {
            Self::Range(request) => Response::Range(to.kv.range(request).await?.into_inner()),
            Self::Put(request) => Response::Put(to.kv.put(request).await?.into_inner()),
            Self::Delete(request) => {
                Response::Delete(to.kv.delete_range(request).await?.into_inner())
            }
            Self::Txn(request) => Response::Txn(to.kv.txn(request).await?.into_inner()),
            Self::Compact(request) => Response::Compact(to.kv.compact(request).await?.into_inner()),
            Self::Grant(request) => {
                Response::Grant(to.lease.lease_grant(request).await?.into_inner())
            }
            Self::GrantAnyId { ttl } => {
                let request = LeaseGrantRequest { id: 0, ttl };
                let granted = to.lease.lease_grant(request).await?.into_inner();
                let revocation = LeaseRevokeRequest { id: granted.id };
                to.lease.lease_revoke(revocation).await?;
                Response::Grant(granted)
            }
            Self::Revoke(request) => {
                Response::Revoke(to.lease.lease_revoke(request).await?.into_inner())
            }
            Self::TimeToLive(request) => {
                Response::TimeToLive(to.lease.lease_time_to_live(request).await?.into_inner())
            }
            Self::Leases => {
                let request = LeaseLeasesRequest {};
                Response::Leases(to.lease.lease_leases(request).await?.into_inner())
            }
            Self::KeepAlive(requests) => {
                let responses = to.lease.lease_keep_alive(stream::iter(requests)).await?;
                Response::KeepAlive(responses.into_inner().try_collect().await?)
            }
        })
    }

    /// The kind of request, for messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Range(_) => "range",
            Self::Put(_) => "put",
            Self::Delete(_) => "delete",
            Self::Txn(_) => "txn",
            Self::Compact(_) => "compact",
            Self::Grant(_) => "grant",
            Self::GrantAnyId { .. } => "grant of any id",
            Self::Revoke(_) => "revoke",
            Self::TimeToLive(_) => "time to live",
            Self::Leases => "leases",
            Self::KeepAlive(_) => "keep alive",
        }
    }
}

impl Response {
    /// The headers of a response: several for a stream, none for an error.
    pub fn headers_mut(&mut self) -> Vec<&mut ResponseHeader> {
        let header = match self {
            Self::Range(response) => &mut response.header,
            Self::Put(response) => &mut response.header,
            Self::Delete(response) => &mut response.header,
            Self::Txn(response) => &mut response.header,
            Self::Compact(response) => &mut response.header,
            Self::Grant(response) => &mut response.header,
            Self::Revoke(response) => &mut response.header,
            Self::TimeToLive(response) => &mut response.header,
            Self::Leases(response) => &mut response.header,
            Self::KeepAlive(responses) => {
                return responses
                    .iter_mut()
                    .filter_map(|it| it.header.as_mut())
                    .collect();
            }
            Self::Error { .. } => return Vec::new(),
        };
        header.iter_mut().collect()
    }

    /// The revision in the header; `None` for an error.
    pub fn revision(&self) -> Option<i64> {
        let mut response = self.clone();
        let headers = response.headers_mut();
        headers.iter().map(|header| header.revision).max()
    }

    /// The kind of result, without its data. Runs count these to report their coverage.
    pub fn outcome(&self) -> String {
        match self {
            Self::Error { code, message } => format!("{code:?} {message}"),
            Self::Txn(response) if response.succeeded => "succeeded".to_owned(),
            Self::Txn(_) => "failed".to_owned(),
            Self::Range(response) if response.more => "more".to_owned(),
            Self::Delete(response) if response.deleted == 0 => "nothing deleted".to_owned(),
            Self::TimeToLive(response) if response.ttl < 0 => "no lease".to_owned(),
            Self::TimeToLive(response) if !response.keys.is_empty() => "keys".to_owned(),
            Self::KeepAlive(responses) if responses.iter().any(|it| it.ttl == 0) => {
                "no lease".to_owned()
            }
            _ => "ok".to_owned(),
        }
    }
}

/// Calls `visit` with every executed range of a request and its two responses, nested transactions included. Skips
/// responses of different shapes: they differ when compared as a whole.
pub fn for_each_range(
    operation: &Operation,
    left: &mut Response,
    right: &mut Response,
    visit: &mut dyn FnMut(&RangeRequest, &mut RangeResponse, &mut RangeResponse),
) {
    match (operation, left, right) {
        (Operation::Range(request), Response::Range(left), Response::Range(right)) => {
            visit(request, left, right)
        }
        (Operation::Txn(request), Response::Txn(left), Response::Txn(right)) => {
            for_each_range_of_txn(request, left, right, visit);
        }
        _ => {}
    }
}

fn for_each_range_of_txn(
    request: &TxnRequest,
    left: &mut TxnResponse,
    right: &mut TxnResponse,
    visit: &mut dyn FnMut(&RangeRequest, &mut RangeResponse, &mut RangeResponse),
) {
    if left.succeeded != right.succeeded || left.responses.len() != right.responses.len() {
        return;
    }
    let executed: &[RequestOp] = if left.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let responses = left.responses.iter_mut().zip(&mut right.responses);
    for (op, (left, right)) in executed.iter().zip(responses) {
        visit_op(op, left, right, visit);
    }
}

fn visit_op(
    op: &RequestOp,
    left: &mut ResponseOp,
    right: &mut ResponseOp,
    visit: &mut dyn FnMut(&RangeRequest, &mut RangeResponse, &mut RangeResponse),
) {
    use request_op::Request;
    use response_op::Response;
    match (&op.request, &mut left.response, &mut right.response) {
        (
            Some(Request::RequestRange(request)),
            Some(Response::ResponseRange(left)),
            Some(Response::ResponseRange(right)),
        ) => visit(request, left, right),
        (
            Some(Request::RequestTxn(request)),
            Some(Response::ResponseTxn(left)),
            Some(Response::ResponseTxn(right)),
        ) => for_each_range_of_txn(request, left, right, visit),
        _ => {}
    }
}
