//! The gRPC services. A handler checks what is cheap to check, calls the member, and completes the header of the
//! response.

pub(crate) mod admin;
mod admission;
mod alarms;
mod auth;
mod authorization;
mod batch;
mod blocking_read;
mod cluster;
mod concurrency;
mod context;
pub(crate) mod deadline;
mod direct;
mod election;
mod health;
mod key_cleanup;
mod kv;
mod large_message;
mod large_response;
mod lease;
mod lock;
mod maintenance;
mod metadata;
pub mod methods;
mod pages;
mod range_chunks;
mod rate_limits;
mod request_body;
mod require_leader;
mod response_body;
mod snapshot;
pub(crate) mod status;
mod status_encoding;
mod until_stopped;
mod watch;
mod watch_move;
pub(crate) mod watch_streams;
mod write_turn;
mod yielding_stream;

use std::convert::Infallible;
use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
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
use tower_service::Service;

pub(crate) use context::{Context, HeaderIds, RequestLimits};
pub(crate) use direct::DirectCall;
pub(crate) use key_cleanup::KeyCleanup;
pub(crate) use large_message::{LargeMessage, Pieces};
pub(crate) use maintenance::allocated;
pub(crate) use request_body::{Messages, PREFIX_BYTES};
pub(crate) use response_body::{Chunk, ResponseBody, messages};
pub(crate) use status_encoding::error_headers;

use self::request_body::RequestBody;
use crate::auth::ConnectionAuth;
use crate::overload::{Call, CallKind, ConnectionLoad, Overloaded};

/// Calls whose response goes on for as long as the client likes.
const ENDLESS_STREAMS: [&str; 4] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch",
];

/// How much longer than `request_bytes_max` a gRPC message may be before it is rejected unread.
pub(crate) const MESSAGE_OVERHEAD_BYTES: u64 = 512 * 1024;

/// All services of one member, as one function from request to response; cloning copies a pointer.
#[derive(Clone)]
pub(crate) struct Services(Arc<ServiceTable>);

struct ServiceTable {
    admin: AdminServer<admin::AdminService>,
    auth: AuthServer<auth::AuthService>,
    batch: BatchServer<batch::BatchService>,
    kv: KvServer<kv::KvService>,
    direct_kv: kv::KvService,
    lease: LeaseServer<lease::LeaseService>,
    cluster: ClusterServer<cluster::ClusterService>,
    maintenance: MaintenanceServer<maintenance::MaintenanceService>,
    health: HealthServer<health::HealthService>,
    lock: LockServer<lock::LockService>,
    election: ElectionServer<election::ElectionService>,
    watch: watch::WatchService,
    message_max: usize,
    context: Context,
}

/// The compression of a request's messages, and those that the client accepts.
const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const ACCEPTED_ENCODINGS: HeaderName = HeaderName::from_static("grpc-accept-encoding");

/// Has the response compressed if and only if the request was, as etcd does. A client that writes gzip can read it; a
/// client that can read it need not want it.
fn compress_like_request(headers: &mut HeaderMap) {
    match headers.get(&ENCODING).is_some_and(|it| it == "gzip") {
        true => headers.insert(ACCEPTED_ENCODINGS, HeaderValue::from_static("gzip")),
        false => headers.remove(&ACCEPTED_ENCODINGS),
    };
}

/// Whether the response to a request is compressed.
fn is_response_compressed<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().contains_key(ACCEPTED_ENCODINGS.as_str())
}

/// Counts a call of gRPC or plain HTTP whose headers have arrived.
pub(crate) fn admit_call<B>(
    connection: &Arc<ConnectionLoad>,
    request: &Request<B>,
    method: Option<&'static methods::Method>,
) -> Result<Arc<Call>, Overloaded> {
    /// The memory of a header beside its text, in bytes.
    const HEADER_OVERHEAD_BYTES: usize = 128;
    let (uri, headers) = (request.uri(), request.headers());
    let kind = method.map_or(CallKind::Unary, |method| method.kind);
    let fields = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES);
    let target = uri.path_and_query().map_or(0, |it| it.as_str().len());
    let rpc = method.map(|it| it.details().metrics.start());
    let room = match method.is_some_and(methods::Method::takes_write_turn) {
        true => connection.admit_write(),
        false => Ok(()),
    };
    let call = room.and_then(|()| {
        let timeout = deadline::client_timeout(headers);
        Call::admit(connection, kind, target + fields.sum::<usize>(), timeout)
    });
    match (&call, rpc) {
        (Ok(call), Some(rpc)) => drop(call.rpc.set(rpc)),
        (Err(Overloaded), Some(rpc)) => rpc.finish(Status::from(Overloaded).code()),
        (_, None) => {}
    }
    call
}

impl Services {
    pub(crate) fn new(context: &Context) -> Self {
        let message_max = context
            .limits
            .admission
            .request_bytes_max
            .saturating_add(MESSAGE_OVERHEAD_BYTES);
        let message_max = usize::try_from(message_max).unwrap_or(usize::MAX);
        // The generated services have these methods, but no trait in common.
        macro_rules! configure {
            ($server:ident, $service:expr) => {
                $server::new($service)
                    .max_decoding_message_size(message_max)
                    .max_encoding_message_size(usize::MAX)
                    .accept_compressed(Gzip)
                    .send_compressed(Gzip)
            };
        }
        let own = || context.clone();
        Self(Arc::new(ServiceTable {
            admin: configure!(AdminServer, admin::AdminService::new(own())),
            auth: configure!(AuthServer, auth::AuthService::new(own())),
            batch: configure!(BatchServer, batch::BatchService::new(own())),
            kv: configure!(KvServer, kv::KvService::new(own())),
            direct_kv: kv::KvService::new(own()),
            lease: configure!(LeaseServer, lease::LeaseService::new(own())),
            cluster: configure!(ClusterServer, cluster::ClusterService::new(own())),
            maintenance: configure!(
                MaintenanceServer,
                maintenance::MaintenanceService::new(own())
            ),
            health: configure!(HealthServer, health::HealthService),
            lock: configure!(LockServer, lock::LockService::new(own())),
            election: configure!(ElectionServer, election::ElectionService::new(own())),
            watch: watch::WatchService::new(own(), message_max),
            message_max,
            context: own(),
        }))
    }

    pub(crate) fn context(&self) -> &Context {
        &self.0.context
    }

    /// The longest message that is read, in bytes.
    pub(crate) fn message_max(&self) -> usize {
        self.0.message_max
    }

    /// Serves one call.
    pub(crate) async fn call(
        &self,
        call: &Arc<Call>,
        connection: &ConnectionAuth,
        request: Request<Messages>,
    ) -> Response<Body> {
        let request =
            request.map(|body| RequestBody::new(body, Arc::clone(call), self.0.message_max));
        let timeout = deadline::requested_timeout(request.uri().path(), request.headers());
        // Pinned here, so that the futures around it hold a pointer and not copies of it.
        let serving = std::pin::pin!(self.serve(connection, request));
        let served = call.scope(deadline::with_timeout(timeout, serving)).await;
        served.flatten().unwrap_or_else(Status::into_http)
    }

    async fn serve(
        &self,
        connection: &ConnectionAuth,
        request: Request<RequestBody>,
    ) -> Result<Response<Body>, Status> {
        let (path, headers, context) = (request.uri().path(), request.headers(), &self.0.context);
        let method = methods::find(path).ok_or_else(|| methods::unknown(path))?;
        let ends_without_leader =
            ENDLESS_STREAMS.contains(&path) && require_leader::is_required(headers);
        let caller = context.check_call(method, headers, connection).await?;
        let handler = std::pin::pin!(authorization::scope(
            caller,
            self.route(method.path, request)
        ));
        Ok(match ends_without_leader {
            true => Box::pin(require_leader::end_without_leader(handler, context)).await,
            false => handler.await,
        })
    }

    /// Gives the call to its service.
    async fn route(&self, path: &str, mut request: Request<RequestBody>) -> Response<Body> {
        compress_like_request(request.headers_mut());
        let response = match methods::split(path).0 {
            "etcdserverpb.KV" => self.0.kv.clone().call(request).await,
            "etcdserverpb.Lease" => self.0.lease.clone().call(request).await,
            "etcdserverpb.Cluster" => self.0.cluster.clone().call(request).await,
            "etcdserverpb.Maintenance" => self.0.maintenance.clone().call(request).await,
            "etcdserverpb.Auth" => self.0.auth.clone().call(request).await,
            "etcdserverpb.Watch" => Ok(self.0.watch.call(request).await),
            "metastorepb.Batch" => self.0.batch.clone().call(request).await,
            "metastorepb.Admin" => self.0.admin.clone().call(request).await,
            "v3lockpb.Lock" => self.0.lock.clone().call(request).await,
            "v3electionpb.Election" => self.0.election.clone().call(request).await,
            "grpc.health.v1.Health" => self.0.health.clone().call(request).await,
            _ => Ok(methods::unknown(path).into_http()),
        };
        let mut response = response.unwrap_or_else(|never: Infallible| match never {});
        replace_transport_error(response.headers_mut());
        response
    }
}

/// Replaces an error of the gRPC library by the one that etcd's clients know.
fn replace_transport_error(headers: &mut HeaderMap) {
    // Only an error has its status in the headers; a response has it in the trailers.
    if !headers.contains_key("grpc-status") {
        return;
    }
    if let Some(status) =
        Status::from_header_map(headers).and_then(|it| status::from_transport(&it))
    {
        headers.remove("grpc-message");
        // The text is plain ASCII, which fits into a header.
        let _ = status.add_header(headers);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn errors_of_the_grpc_library_have_the_code_and_text_of_etcd() {
        for (theirs, code, ours) in [
            (
                Status::out_of_range(
                    "Error, decoded message length too large: found 2097200 bytes, the limit is: 2097152 bytes",
                ),
                Code::ResourceExhausted,
                "grpc: received message larger than max (2097200 vs. 2097152)",
            ),
            (
                Status::resource_exhausted(
                    "Error decompressing: size limit, of 2097152 bytes, exceeded while decompressing message",
                ),
                Code::ResourceExhausted,
                "grpc: received message after decompression larger than max 2097152",
            ),
            (
                Status::unimplemented("Content is compressed with `zstd` which isn't supported"),
                Code::Unimplemented,
                "grpc: Decompressor is not installed for grpc-encoding \"zstd\"",
            ),
        ] {
            let mut headers = HeaderMap::new();
            theirs.add_header(&mut headers).expect("plain text");
            replace_transport_error(&mut headers);
            let status = Status::from_header_map(&headers).expect("a status");
            assert_eq!((status.code(), status.message()), (code, ours));
        }
    }

    #[test]
    fn other_errors_stay_as_they_are() {
        let mut headers = HeaderMap::new();
        Status::out_of_range("etcdserver: mvcc: required revision has been compacted")
            .add_header(&mut headers)
            .expect("plain");
        let before = headers.clone();
        replace_transport_error(&mut headers);
        assert_eq!(headers, before);
    }
}
