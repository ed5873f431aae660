//! The standard health service of gRPC. It knows one service, the server as a whole.

use std::collections::BTreeMap;
use std::pin::Pin;

use futures_util::{Stream, stream};
use metastore_core::api::condition::{Condition, Corruption};
use metastore_proto::health::health_check_response::ServingStatus;
use metastore_proto::health::health_server::Health;
use metastore_proto::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use tonic::{Request, Response, Status};

use super::until_stopped::until_stopped;
use crate::admission::AdmittedRequest;

/// The service.
pub(crate) struct HealthService {
    pub(crate) request: AdmittedRequest,
}

/// A client that checks health sends no calls to a member that is not serving. A member without a quorum therefore counts as
/// serving, as in etcd: it still answers serializable reads.
fn serving_status(condition: Condition) -> ServingStatus {
    match condition.is_closed() || condition.corruption == Corruption::Confirmed {
        true => ServingStatus::NotServing,
        false => ServingStatus::Serving,
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if request.into_inner().service.is_empty() {
            Ok(Response::new(response(serving_status(
                self.request.context.member.condition(),
            ))))
        } else {
            Err(Status::not_found("unknown service"))
        }
    }

    async fn list(
        &self,
        _: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        let statuses = BTreeMap::from([(
            String::new(),
            response(serving_status(self.request.context.member.condition())),
        )]);
        Ok(Response::new(HealthListResponse { statuses }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let known = request.into_inner().service.is_empty();
        let status_of = move |condition| match known {
            true => serving_status(condition),
            false => ServingStatus::ServiceUnknown,
        };
        let member = self.request.context.member.clone();
        let statuses = stream::unfold((member, None), move |(member, sent)| async move {
            member
                .wait_for_condition(|it| Some(status_of(it)) != sent)
                .await;
            let status = status_of(member.condition());
            Some((Ok(response(status)), (member, Some(status))))
        });
        Ok(Response::new(Box::pin(until_stopped(
            &self.request.call,
            statuses,
        ))))
    }
}
