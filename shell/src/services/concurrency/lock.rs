//! The Lock service. The client with the oldest key under a name owns the lock, and the others wait in order.

use std::sync::Arc;

use metastore_core::api::command::Request as ReplicatedRequest;
use metastore_core::api::response::CommandResponse;
use metastore_proto::etcdserverpb::DeleteRangeRequest;
use metastore_proto::v3lockpb::lock_server::Lock;
use metastore_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::keys::{HeldKey, Ownership};
use crate::admission::AdmittedRequest;
use crate::rpc::status;
use crate::services::renewals::Renewals;

pub(crate) struct LockService {
    pub(crate) request: AdmittedRequest,
    pub(crate) renewals: Arc<Renewals>,
}

impl LockService {
    async fn acquire(&self, request: LockRequest) -> Result<LockResponse, Status> {
        let LockRequest { name, lease } = request;
        let mut created =
            HeldKey::create(&self.request, &self.renewals, &name, lease, None).await?;
        match created.key.wait_for_ownership().await? {
            Ownership::Acquired(header) => Ok(LockResponse {
                header: Some(header.unwrap_or(created.header)),
                key: created.key.key.clone(),
            }),
            Ownership::KeyDeleted => Err(Status::unknown("mutex: session is expired")),
        }
    }

    async fn release(&self, key: Vec<u8>) -> Result<UnlockResponse, Status> {
        let request = DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        };
        let command = self
            .request
            .command(ReplicatedRequest::DeleteRange(request));
        match self.request.propose(command).await? {
            CommandResponse::DeleteRange(mut response) => {
                self.request.context.complete(&mut response.header);
                Ok(UnlockResponse {
                    header: response.header,
                })
            }
            _ => Err(status::unexpected_response("a deletion")),
        }
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let locked = self.acquire(request.into_inner()).await;
        locked.map(Response::new).map_err(status::as_unknown)
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let unlocked = self.release(request.into_inner().key).await;
        unlocked.map(Response::new).map_err(status::as_unknown)
    }
}
