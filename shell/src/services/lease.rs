//! The Lease service: grants, keep-alives and the state of leases.

use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use metastore_core::api::command::Request as ReplicatedRequest;
use metastore_core::api::error::ApplyError;
use metastore_core::api::key::Keys;
use metastore_core::api::lease::{self, LeaseRequestKind, LeaseResponse};
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::Access;
use metastore_core::mvcc::leases;
use metastore_core::mvcc::work::{BYTES_PER_UNIT, Work};
use metastore_proto::etcdserverpb::lease_server::Lease;
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use prost::Message;
use tokio::time::timeout_at;
use tonic::{Code, Request, Response, Status, Streaming};

use super::renewals::Renewals;
use super::slow_readers;
use super::until_stopped::until_stopped;
use crate::admission::{AdmittedRequest, blocking_read, pass_on};
use crate::metrics;
use crate::rpc::reply::{self, Reply};
use crate::rpc::status;
use crate::services::values::PIECE_BYTES;
use crate::traces::operations;

pub(crate) struct LeaseService {
    pub(crate) request: AdmittedRequest,
    pub(crate) renewals: Arc<Renewals>,
}

/// Keep-alives of one stream that may wait for the lessor at once.
const KEEP_ALIVES_MAX: usize = 64;

impl LeaseService {
    /// Grants a lease with a TTL in seconds, which is raised to the minimum if it is shorter.
    pub(super) async fn grant(&self, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
        let request = &self.request;
        let ttl = ttl.max(request.context.limits.lease_ttl_seconds_min);
        let command = request.command(ReplicatedRequest::LeaseGrant(LeaseGrantRequest { id, ttl }));
        match request.propose(command).await? {
            CommandResponse::LeaseGranted(mut response) => {
                request.context.complete(&mut response.header);
                self.renewals.record(id, request);
                Ok(response)
            }
            _ => Err(status::unexpected_response("a grant")),
        }
    }

    /// Grants a lease with an id that the server chooses.
    async fn grant_with_new_id(&self, ttl: i64) -> Result<LeaseGrantResponse, Status> {
        loop {
            match self.grant(random_id(), ttl).await {
                // The only failed precondition of a grant is an id in use, so another id is tried.
                Err(status) if status.code() == Code::FailedPrecondition => {}
                result => return result,
            }
        }
    }

    async fn ask_lessor(&self, query: LeaseRequestKind) -> Result<LeaseResponse, Status> {
        let member = &self.request.context.member;
        let response = member.lease_request(Some(&self.request.call), query).await;
        response.map_err(|error| status::from_request_error(&error))
    }

    /// The lease as far as this member knows it.
    async fn local_lease(&self, id: i64) -> Result<Option<leases::Lease>, Status> {
        // A published view has the leases only while auth is enabled.
        let state = self.request.context.member.state_view().await;
        let state = state.map_err(|it| status::from_request_error(&it))?;
        Ok(state.leases.get(id).cloned())
    }

    async fn time_to_live(&self, id: i64) -> Result<Option<lease::LeaseStatus>, Status> {
        match self.ask_lessor(LeaseRequestKind::TimeToLive(id)).await? {
            LeaseResponse::TimeToLive(status) => Ok(status),
            _ => Err(status::unexpected_response("a time-to-live request")),
        }
    }

    /// Only the time comes from the leader. A copy of its keys might not fit into a follower's memory.
    async fn time_to_live_with_keys(
        &self,
        id: i64,
    ) -> Result<Option<(lease::LeaseStatus, Keys)>, Status> {
        let known = self.local_lease(id).await?.unwrap_or_default();
        let mut granted_index = known.granted_index;
        self.reserve_for_keys(known.keys).await?;
        while let Some(status) = self.time_to_live(id).await? {
            self.request.catch_up().await?;
            match self.local_lease(id).await? {
                None => break,
                Some(it) if it.granted_index == granted_index => {
                    return Ok(Some((status, it.keys)));
                }
                // The time may be that of an earlier lease with the same id.
                Some(it) => granted_index = it.granted_index,
            }
        }
        Ok(None)
    }

    /// Reserves memory for a response with these keys.
    async fn reserve_for_keys(&self, keys: Keys) -> Result<(), Status> {
        let measure = move |_: &_, work: &mut Work| encoded_bytes(&keys, work);
        let (bytes, call) = (
            blocking_read::run(&self.request, measure).await?,
            &self.request.call,
        );
        call.release_read_permit();
        if bytes >= call.response_bytes_max() {
            let turn = timeout_at(call.deadline(), call.wait_for_oversize_permit());
            turn.await.map_err(|_| status::deadline_exceeded())?;
        }
        Ok(call.reserve_response(bytes)?)
    }

    async fn keep_alive(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let _span = self.request.span(|| operations::lease_renew(id));
        // As in etcd, the header is that of the time before the renewal.
        let header = Some(self.request.context.current_header());
        let response = match self.request.authorize(Access::WriteLease(id)).await {
            Ok(()) => self.ask_lessor(LeaseRequestKind::Renew(id)).await?,
            // etcd ends the stream here, and the other leases on it expire. A TTL of 0 makes a client give up this one.
            Err(status) if status.code() == Code::PermissionDenied => {
                LeaseResponse::Renewed { ttl_seconds: 0 }
            }
            Err(status) => return Err(status),
        };
        let LeaseResponse::Renewed { ttl_seconds: ttl } = response else {
            return Err(status::unexpected_response("a keep-alive"));
        };
        if ttl > 0 {
            metrics::LEASES_RENEWED.inc();
            self.renewals.record(id, &self.request);
        }
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let LeaseGrantRequest { id, ttl } = request.into_inner();
        let granted = match id {
            0 => self.grant_with_new_id(ttl).await,
            id => self.grant(id, ttl).await,
        };
        granted.map(Response::new)
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let command = self
            .request
            .command(ReplicatedRequest::LeaseRevoke(request.into_inner()));
        match self.request.propose(command).await? {
            CommandResponse::LeaseRevoked(mut response) => {
                self.request.context.complete(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(status::unexpected_response("a revocation")),
        }
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

    /// One response per request, in the order of the requests. The stream ends without an error when the requests do.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let shared = Arc::new(Self {
            request: self.request.long_lived(),
            renewals: Arc::clone(&self.renewals),
        });
        let responses = request.into_inner().map(move |request| {
            let service = Arc::clone(&shared);
            async move {
                let request = request.map_err(status::from_request_stream)?;
                match service.keep_alive(request.id).await {
                    Err(failure) => Err(Box::pin(pass_on(&service.request.call, &failure))
                        .await
                        .unwrap_or(failure)),
                    renewed => renewed,
                }
            }
        });
        let responses = responses.buffered(KEEP_ALIVES_MAX);
        Ok(Response::new(Box::pin(until_stopped(
            &self.request.call,
            responses,
        ))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        self.request.authorize(Access::AnyUser).await?;
        let status = match keys {
            true => self.time_to_live_with_keys(id).await?,
            false => self.time_to_live(id).await?.zip(Some(Keys::default())),
        };
        let mut response = LeaseTimeToLiveResponse {
            header: Some(self.request.context.current_header()),
            id,
            ttl: -1,
            ..LeaseTimeToLiveResponse::default()
        };
        let Some((status, keys)) = status else {
            return Ok(Response::new(response));
        };
        (response.ttl, response.granted_ttl) = (status.remaining_seconds, status.ttl_seconds);
        if keys.is_empty() {
            return Ok(Response::new(response));
        }
        self.request.authorize(Access::ReadKeys(&keys)).await?;
        let measured = keys.clone();
        let measure = move |_: &_, work: &mut Work| encoded_bytes(&measured, work);
        let bytes = response.encoded_len() + blocking_read::run(&self.request, measure).await?;
        self.request.call.release_read_permit();
        let first = [&reply::prefix(bytes)?[..], &response.encode_to_vec()].concat();
        let pieces = || std::iter::once(first.clone()).chain(key_pieces(keys.clone()));
        let outline = reply::outline(&self.request.call, pieces);
        let (context, parts) = (
            &self.request.context,
            stream::iter(pieces().map(Ok)).boxed(),
        );
        let compact_revision = context.published().view.compact_revision();
        let parts = slow_readers::watch(context, compact_revision, parts, |it| it.len());
        Ok(Reply::Streamed(bytes, parts, outline).into_response())
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let caller = self.request.caller.clone();
        self.request.authorize(Access::AnyUser).await?;
        if self.request.context.published().auth.is_enabled() {
            self.request.catch_up().await?;
        }
        // The member makes the list.
        self.request.call.wait_for_read_permit(0).await;
        let LeaseResponse::List(ids) = self.ask_lessor(LeaseRequestKind::List).await? else {
            return Err(status::unexpected_response("a list of leases"));
        };
        self.request.call.reserve_response(size_of_val(&*ids))?;
        let header = Some(self.request.context.current_header());
        let encoded = blocking_read::run(&self.request, move |published, work| {
            work.add(ids.len() as u64)?;
            for lease in ids.iter().filter_map(|id| published.leases.get(*id)) {
                work.add(lease.keys.len() as u64)?;
                published.authorize(&caller, Access::ReadKeys(&lease.keys))?;
            }
            let leases = ids.iter().map(|id| LeaseStatus { id: *id }).collect();
            Ok(LeaseLeasesResponse { header, leases }.encode_to_vec())
        });
        Ok(reply::of_read(&self.request.call, encoded.await?.into())?.into_response())
    }
}

/// Encodes the keys of a response while it is sent. Messages that follow each other are merged.
fn key_pieces(keys: Keys) -> impl Iterator<Item = Vec<u8>> + Send {
    let mut keys = keys.into_copies();
    std::iter::from_fn(move || {
        let (mut piece, mut bytes) = (LeaseTimeToLiveResponse::default(), 0);
        while bytes < PIECE_BYTES
            && let Some(key) = keys.next()
        {
            bytes += key.len();
            piece.keys.push(key);
        }
        (!piece.keys.is_empty()).then(|| piece.encode_to_vec())
    })
}

/// The bytes that these keys take in a response.
fn encoded_bytes(keys: &Keys, work: &mut Work) -> Result<usize, ApplyError> {
    keys.iter().try_fold(0, |bytes, key| {
        work.add(1 + key.len() as u64 / BYTES_PER_UNIT)?;
        Ok(bytes + 1 + prost::length_delimiter_len(key.len()) + key.len())
    })
}

/// A positive id that nobody can predict.
pub(super) fn random_id() -> i64 {
    let bits = RandomState::new().hash_one("lease");
    i64::try_from(bits >> 1).unwrap_or(1).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_ids_are_positive_and_differ() {
        let ids: Vec<i64> = (0..1000).map(|_| random_id()).collect();
        assert!(ids.iter().all(|id| *id > 0));
        let mut unique = ids.clone();
        unique.sort_unstable();
        unique.dedup();
        assert_eq!(unique.len(), ids.len());
    }
}
