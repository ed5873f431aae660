//! The Lease service: grants, keep-alives and the state of leases.

use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;

use futures_util::{Stream, StreamExt};
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request as ReplicatedRequest};
use metastore_core::api::lease::{LeaseRequestKind, LeaseResponse};
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::Access;
use metastore_core::mvcc::work::BYTES_PER_UNIT;
use metastore_proto::etcdserverpb::lease_server::Lease;
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use prost::Message;
use tonic::{Code, Request, Response, Status, Streaming};

use super::authorization::caller;
use super::until_stopped::until_stopped;
use super::{Context, blocking_read, large_response, status};
use crate::overload::Call;

pub(crate) struct LeaseService {
    context: Context,
}

/// Keep-alives of one stream that may wait for the lessor at once.
const KEEP_ALIVES_MAX: usize = 64;

impl LeaseService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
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
            0 => grant_with_new_id(&self.context, ttl).await,
            id => grant(&self.context, id, ttl).await,
        };
        granted.map(Response::new)
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let command = Command::new(
            ReplicatedRequest::LeaseRevoke(request.into_inner()),
            caller(),
        );
        match self.context.propose(command).await? {
            CommandResponse::LeaseRevoked(mut response) => {
                self.context.complete(&mut response.header);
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
        let (context, caller) = (self.context.clone(), caller().long_lived());
        let address = Call::current().connection.address;
        let responses = request.into_inner().map(move |request| {
            let (context, caller) = (context.clone(), caller.clone());
            async move {
                let request = request.map_err(status::from_request_stream)?;
                let response = keep_alive(&context, &caller, request.id).await?;
                if response.ttl > 0 {
                    context.admin.note_renewal(request.id, address, caller);
                }
                Ok(response)
            }
        });
        let responses = responses.buffered(KEEP_ALIVES_MAX);
        Ok(Response::new(Box::pin(until_stopped(responses))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        self.context.authorize(&caller(), Access::AnyUser).await?;
        let query = LeaseRequestKind::TimeToLive { id, keys };
        let LeaseResponse::TimeToLive(status) = lease_request(&self.context, query).await? else {
            return Err(status::unexpected_response("a time-to-live request"));
        };
        let mut response = LeaseTimeToLiveResponse {
            header: Some(self.context.current_header()),
            id,
            ttl: -1,
            ..LeaseTimeToLiveResponse::default()
        };
        let Some(status) = status else {
            return Ok(Response::new(response));
        };
        (response.ttl, response.granted_ttl) = (status.remaining_seconds, status.ttl_seconds);
        if status.keys.is_empty() {
            return Ok(Response::new(response));
        }
        // The keys are the leader's, so the rights must not be older.
        self.context.catch_up().await?;
        self.context
            .authorize(&caller(), Access::ReadKeys(&status.keys))
            .await?;
        let encoded = blocking_read::run(&self.context, move |_, work| {
            for key in status.keys.iter() {
                work.add(1 + key.len() as u64 / BYTES_PER_UNIT)?;
            }
            let keys = status.keys.iter().map(<[u8]>::to_vec).collect();
            Ok(LeaseTimeToLiveResponse { keys, ..response }.encode_to_vec())
        });
        Ok(large_response::of_read(encoded.await?.into())?.into_response())
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let caller = caller();
        self.context.authorize(&caller, Access::AnyUser).await?;
        if self.context.published().auth.is_enabled() {
            self.context.catch_up().await?;
        }
        // The member makes the list.
        Call::current().wait_for_read_turn(0).await;
        let LeaseResponse::List(ids) = lease_request(&self.context, LeaseRequestKind::List).await?
        else {
            return Err(status::unexpected_response("a list of leases"));
        };
        Call::current().reserve_response(size_of_val(&*ids))?;
        let header = Some(self.context.current_header());
        let encoded = blocking_read::run(&self.context, move |published, work| {
            work.add(ids.len() as u64)?;
            for lease in ids.iter().filter_map(|id| published.leases.get(*id)) {
                work.add(lease.keys.len() as u64)?;
                published.authorize(&caller, Access::ReadKeys(&lease.keys))?;
            }
            let leases = ids.iter().map(|id| LeaseStatus { id: *id }).collect();
            Ok(LeaseLeasesResponse { header, leases }.encode_to_vec())
        });
        Ok(large_response::of_read(encoded.await?.into())?.into_response())
    }
}

pub(super) async fn grant(
    context: &Context,
    id: i64,
    ttl: i64,
) -> Result<LeaseGrantResponse, Status> {
    let ttl = ttl.max(context.limits.lease_ttl_seconds_min);
    let request = LeaseGrantRequest { id, ttl };
    let command = Command::new(ReplicatedRequest::LeaseGrant(request), caller());
    match context.propose(command).await? {
        CommandResponse::LeaseGranted(mut response) => {
            context.complete(&mut response.header);
            let address = Call::try_current().and_then(|it| it.connection.address);
            context.admin.note_renewal(id, address, caller());
            Ok(response)
        }
        _ => Err(status::unexpected_response("a grant")),
    }
}

/// Grants a lease with an id that the server chooses.
async fn grant_with_new_id(context: &Context, ttl: i64) -> Result<LeaseGrantResponse, Status> {
    loop {
        match grant(context, random_id(), ttl).await {
            // The only failed precondition of a grant is an id in use, so another id is tried.
            Err(status) if status.code() == Code::FailedPrecondition => {}
            result => return result,
        }
    }
}

async fn lease_request(
    context: &Context,
    request: LeaseRequestKind,
) -> Result<LeaseResponse, Status> {
    let response = context.member.lease_request(request).await;
    response.map_err(|error| status::from_request_error(&error))
}

async fn keep_alive(
    context: &Context,
    caller: &Caller,
    id: i64,
) -> Result<LeaseKeepAliveResponse, Status> {
    // As in etcd, the header is that of the time before the renewal.
    let header = context.current_header();
    let response = match context.authorize(caller, Access::WriteLease(id)).await {
        Ok(()) => lease_request(context, LeaseRequestKind::Renew(id)).await?,
        // etcd ends the stream here, and the other leases on it expire. A TTL of 0 makes a client give up this one.
        Err(status) if status.code() == Code::PermissionDenied => {
            LeaseResponse::Renewed { ttl_seconds: 0 }
        }
        Err(status) => return Err(status),
    };
    let LeaseResponse::Renewed { ttl_seconds } = response else {
        return Err(status::unexpected_response("a keep-alive"));
    };
    Ok(LeaseKeepAliveResponse {
        header: Some(header),
        id,
        ttl: ttl_seconds,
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
