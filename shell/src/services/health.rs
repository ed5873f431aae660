//! The standard health service of gRPC. It knows one service, the server as a whole.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use metastore_core::api::condition::Corruption;
use metastore_proto::health::health_check_response::ServingStatus;
use metastore_proto::health::health_server::Health;
use metastore_proto::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use tonic::{Request, Response, Status};

use super::until_stopped::until_stopped;
use crate::admission::{AdmittedRequest, Context};

/// How often a stream looks for a change.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The service.
pub(crate) struct HealthService {
    pub(crate) request: AdmittedRequest,
}

/// Clients make no calls to a member that does not serve. So one that is merely without a quorum serves, as in etcd.
fn serving_status(context: &Context) -> ServingStatus {
    let condition = context.published().condition;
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
                &self.request.context,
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
            response(serving_status(&self.request.context)),
        )]);
        Ok(Response::new(HealthListResponse { statuses }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let known = request.into_inner().service.is_empty();
        let context = Arc::clone(&self.request.context);
        let statuses = stream::unfold((context, None), move |(context, sent)| async move {
            loop {
                let status = match known {
                    true => serving_status(&context),
                    false => ServingStatus::ServiceUnknown,
                };
                if sent != Some(status) {
                    return Some((Ok(response(status)), (context, Some(status))));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(Box::pin(until_stopped(
            &self.request.call,
            statuses,
        ))))
    }
}
