//! Gives an admitted call to its service. The calls of tonic's path and of the JSON gateway come through here.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use http::{Request, Response};
use metastore_proto::etcdserverpb::auth_server::AuthServer;
use metastore_proto::etcdserverpb::cluster_server::ClusterServer;
use metastore_proto::etcdserverpb::kv_server::KvServer;
use metastore_proto::etcdserverpb::lease_server::LeaseServer;
use metastore_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use metastore_proto::health::health_server::HealthServer;
use metastore_proto::metastorepb::admin_server::AdminServer;
use metastore_proto::metastorepb::batch_server::BatchServer;
use metastore_proto::v3electionpb::election_server::ElectionServer;
use metastore_proto::v3lockpb::lock_server::LockServer;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tower_service::Service as _;

use crate::admin::{AdminService, AdminState};
use crate::admission::{AdmittedRequest, Context, timeouts};
use crate::member::compacted_views::CompactedViews;
use crate::member::compaction_hashes::CompactionHashes;
use crate::peers::PeerConnectivity;
use crate::rpc::deadline::with_deadline;
use crate::rpc::metadata::compress_like_request;
use crate::rpc::methods::Service;
use crate::rpc::request_body::{Messages, RequestBody};
use crate::rpc::status_encoding::replace_transport_error;
use crate::services::auth::AuthService;
use crate::services::batch::BatchService;
use crate::services::cluster::ClusterService;
use crate::services::concurrency::election::ElectionService;
use crate::services::concurrency::lock::LockService;
use crate::services::health::HealthService;
use crate::services::kv::KvService;
use crate::services::lease::LeaseService;
use crate::services::maintenance::MaintenanceService;
use crate::services::watch::WatchService;

/// A gRPC message is rejected unread if it exceeds `--max-request-bytes` by more than this, as in etcd.
const MESSAGE_OVERHEAD_BYTES: u64 = 512 * 1024;

/// The size of the longest message that is read with this `--max-request-bytes`, in bytes.
pub(crate) fn message_max(request_bytes_max: u64) -> u64 {
    request_bytes_max.saturating_add(MESSAGE_OVERHEAD_BYTES)
}

/// Holds the state of the services, and gives each service the part that it needs.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    pub(crate) context: Arc<Context>,
    pub(crate) admin: Arc<AdminState>,
    pub(crate) connectivity: PeerConnectivity,
    pub(crate) compaction_hashes: CompactionHashes,
    /// Whether files of the store wait for their deletion.
    pub(crate) has_obsolete_files: tokio::sync::watch::Sender<bool>,
    pub(crate) compacted_views: Option<CompactedViews>,
}

impl Dispatcher {
    /// A copy for one connection thread. Every call clones the `Arc` of the context, so threads must not share it.
    pub(crate) fn for_thread(&self) -> Self {
        Self {
            context: Arc::new(Context::clone(&self.context)),
            ..self.clone()
        }
    }

    /// The size of the longest message that is read, in bytes.
    pub(crate) fn message_max(&self) -> usize {
        let request_max = self.context.limits.admission.request_bytes_max;
        usize::try_from(message_max(request_max)).unwrap_or(usize::MAX)
    }

    /// The KV service for one call.
    pub(crate) fn kv(&self, request: AdmittedRequest) -> KvService {
        KvService {
            request,
            compacted_views: self.compacted_views.clone(),
        }
    }

    /// Runs the handler of a call within its timeouts. An error is a response with a gRPC status in its headers.
    pub(crate) async fn serve(
        &self,
        request: AdmittedRequest,
        message: Request<Messages>,
    ) -> Response<Body> {
        let (call, method) = (&request.call, request.method());
        let counted = |body| RequestBody::new(body, Arc::clone(call), method, self.message_max());
        let message = message.map(|body| request.authorize_at_end(counted(body)));
        let deadline = timeouts::deadline(method, call);
        let ends_without_leader = timeouts::ends_without_leader(method, message.headers());
        // Pinned here, so that the futures around it hold a pointer to it and not a copy.
        let handler = pin!(self.route(request, message));
        let served = with_deadline(deadline, async {
            match ends_without_leader {
                true => Box::pin(timeouts::end_without_leader(handler, &self.context)).await,
                false => handler.await,
            }
        });
        served.await.unwrap_or_else(Status::into_http)
    }

    async fn route(&self, request: AdmittedRequest, mut message: Request<Body>) -> Response<Body> {
        compress_like_request(message.headers_mut());
        // The generated servers have these methods, but no trait in common.
        macro_rules! call {
            ($server:ident, $service:expr) => {
                $server::new($service)
                    .max_decoding_message_size(self.message_max())
                    .max_encoding_message_size(usize::MAX)
                    .accept_compressed(Gzip)
                    .send_compressed(Gzip)
                    .call(message)
            };
        }
        let renewals = || Arc::clone(&self.admin.renewals);
        #[rustfmt::skip]
        let responding = match request.method().service {
            Service::Kv(_) => call!(KvServer, self.kv(request)),
            Service::Watch => WatchService { request }.serve(message, self.message_max()),
            Service::Lease => call!(LeaseServer, LeaseService { request, renewals: renewals() }),
            Service::Cluster => call!(ClusterServer, ClusterService { request, connectivity: self.connectivity.clone() }),
            Service::Maintenance => {
                let compaction_hashes = self.compaction_hashes.clone();
                let has_obsolete_files = self.has_obsolete_files.subscribe();
                call!(MaintenanceServer, MaintenanceService { request, compaction_hashes, has_obsolete_files })
            }
            Service::Auth => call!(AuthServer, AuthService { request }),
            Service::Lock => call!(LockServer, LockService { request, renewals: renewals() }),
            Service::Election => call!(ElectionServer, ElectionService { request, renewals: renewals() }),
            Service::Batch => call!(BatchServer, BatchService { request }),
            Service::Admin => call!(AdminServer, AdminService { request, admin: Arc::clone(&self.admin) }),
            Service::Health => call!(HealthServer, HealthService { request }),
        };
        let mut response = responding
            .await
            .unwrap_or_else(|never: Infallible| match never {});
        replace_transport_error(response.headers_mut());
        response
    }
}
