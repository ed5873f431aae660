//! One gRPC connection to one server, with a deadline on every call.

use std::{net::SocketAddr, time::Duration};

use metastore_proto::etcdserverpb::{
    auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use metastore_proto::health::health_client::HealthClient;
use metastore_proto::metastorepb::admin_client::AdminClient;
use metastore_proto::v3electionpb::election_client::ElectionClient;
use metastore_proto::v3lockpb::lock_client::LockClient;
use tonic::transport::{Channel, Endpoint};

/// The stubs a test needs, over one HTTP/2 connection. Cloning shares the connection.
#[derive(Clone)]
pub struct Connection {
    pub admin: AdminClient<Channel>,
    pub auth: AuthClient<Channel>,
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    pub lock: LockClient<Channel>,
    pub election: ElectionClient<Channel>,
    pub health: HealthClient<Channel>,
}

impl Connection {
    /// Connects to a server that is ready.
    ///
    /// # Errors
    ///
    /// The address and the reason, if it cannot connect.
    pub async fn open(address: SocketAddr) -> Result<Self, String> {
        Self::open_at(&format!("http://{address}")).await
    }

    /// Connects by URL, which may name a unix socket.
    ///
    /// # Errors
    ///
    /// The address and the reason, if it cannot connect.
    pub async fn open_at(url: &str) -> Result<Self, String> {
        Self::open_endpoint(Endpoint::from_shared(url.to_owned()).expect("a URL")).await
    }

    /// Connects to an endpoint, which may have TLS.
    ///
    /// # Errors
    ///
    /// The address and the reason, if it cannot connect.
    pub async fn open_endpoint(endpoint: Endpoint) -> Result<Self, String> {
        let url = endpoint.uri().clone();
        let channel = endpoint
            .connect_timeout(CALL_LIMIT)
            .timeout(CALL_LIMIT)
            .tcp_nodelay(true)
            .connect()
            .await
            .map_err(|error| format!("{url}: {error}"))?;
        Ok(Self {
            admin: AdminClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel.clone()),
            health: HealthClient::new(channel),
        })
    }
}

/// Creates the async runtime for one test. It runs on the test's own thread, which also owns the server.
pub fn single_threaded_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

const CALL_LIMIT: Duration = Duration::from_secs(20);
