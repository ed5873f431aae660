//! The first line of the log.

use metastore_disk::data_dir::DataDir;

use super::{Server, options};
use crate::cluster::ids::initial_ids;
use crate::config::{ClusterState, Config, ETCD_VERSION, Url};
use crate::logging::member_names;
use crate::memory::MemoryBudget;

impl Server {
    /// Logs what is starting, with etcd's message and field names. The ids are missing if the member has yet to be told them.
    pub fn announce(config: &Config) {
        let first = initial_ids(&config.initial_cluster, &config.initial_cluster_token);
        member_names::learn(first.members.iter().map(|(name, id)| (*id, name)));
        let is_initial =
            config.initial_cluster_state == ClusterState::New && config.discovery.is_none();
        let ids = match DataDir::inspect(&config.data_dir) {
            Ok((Some(stored), _)) => Some((stored.cluster_id, stored.member_id)),
            Ok(_) if is_initial => first
                .members
                .get(&config.name)
                .map(|it| (first.cluster_id, *it)),
            _ => None,
        };
        // The start finds the budget again, and logs its details then.
        let memory = MemoryBudget::find_quietly(config.value_memory_bytes);
        let limits = options::load_limits(config, memory);
        let list = |urls: &[Url]| Vec::from_iter(urls.iter().map(Url::to_string)).join(",");
        tracing::info!(
            product = "MetaStore",
            version = env!("CARGO_PKG_VERSION"),
            etcd_version = ETCD_VERSION,
            name = config.name,
            cluster_id = ids.map(|it| format!("{:x}", it.0)),
            local_member_id = ids.map(|it| format!("{:x}", it.1)),
            data_dir = %config.data_dir.display(),
            listen_client_urls = list(&config.listen_client_urls),
            advertise_client_urls = list(&config.advertise_client_urls),
            listen_peer_urls = list(&config.listen_peer_urls),
            initial_advertise_peer_urls = list(&config.initial_advertise_peer_urls),
            listen_metrics_urls = list(&config.listen_metrics_urls),
            heartbeat_interval = ?config.heartbeat_interval,
            election_timeout = ?config.election_timeout,
            avoid_leadership = config.avoid_leadership,
            watch_progress_window = ?config.watch_progress_window,
            quota_backend_bytes = config.quota_backend_bytes,
            key_memory_bytes = memory.state_bytes,
            value_memory_bytes = memory.values.budget_bytes,
            max_request_bytes = config.max_request_bytes,
            max_txn_ops = config.max_txn_ops,
            max_concurrent_streams = config.overload.connection_streams,
            max_inflight_calls = limits.calls,
            max_open_streams = limits.streams,
            "starting an etcd server"
        );
    }
}
