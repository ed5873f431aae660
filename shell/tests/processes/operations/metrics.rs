//! The dashboard and the alerts in `contrib/`, evaluated by a real Prometheus on a cluster.

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::send;
use metastore_test_support::json_client::{JsonClient, key, watch};
use metastore_test_support::server_process::{free_addresses, kill_with_parent_thread, spawn};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::at_root;

struct Prometheus {
    address: SocketAddr,
    process: Child,
    _folder: TempDir,
}

impl Prometheus {
    async fn start(cluster: &Cluster) -> Self {
        let (folder, address) = (TempDir::new().unwrap(), free_addresses(1)[0]);
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [at_root("contrib/chart/alerts.yml")],
            "scrape_configs": [{"job_name": "metastore", "static_configs": [{"targets": Vec::from_iter(cluster.endpoints().split(','))}]}],
        });
        fs::write(folder.path().join("prometheus.yml"), config.to_string()).unwrap();
        let mut command = Command::new(at_root("target/prometheus/bin/prometheus"));
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--log.level=error",
        ]);
        command
            .arg(format!("--web.listen-address={address}"))
            .current_dir(folder.path())
            .stdout(Stdio::null());
        kill_with_parent_thread(&mut command);
        let process = spawn(&mut command).expect("`cargo x prometheus` installs it");
        eventually("it listens", async || {
            std::net::TcpStream::connect(address).map_err(|it| it.to_string())
        })
        .await;
        Self {
            address,
            process,
            _folder: folder,
        }
    }

    /// Waits until each query has a result.
    async fn finds(&self, queries: &[&str]) {
        for query in queries {
            let body: String = query.bytes().map(|it| format!("%{it:02x}")).collect();
            eventually(query, async || {
                let form = [("content-type", "application/x-www-form-urlencoded")];
                let text = send(
                    self.address,
                    "POST /api/v1/query",
                    &form,
                    &format!("query={body}"),
                )
                .await
                .read(false)
                .await;
                text.find("\"value\"").ok_or(text)
            })
            .await;
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

#[rustfmt::skip]
const GROWING: [&str; 17] = [
    "etcd_server_proposals_committed_total", "etcd_server_proposals_applied_total", "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes", "etcd_disk_wal_fsync_duration_seconds_sum",
    "etcd_disk_backend_commit_duration_seconds_sum", "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total", "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_received_bytes_total", "etcd_network_peer_round_trip_time_seconds_sum",
    "grpc_server_handling_seconds_sum", "metastore_member_busy_seconds_total", "metastore_wal_batch_records_sum",
    "process_cpu_seconds_total", "grpc_server_msg_sent_total", "grpc_server_msg_received_total",
];

#[tokio::test]
#[ignore = "needs Prometheus: `cargo x prometheus` installs it"]
async fn every_metric_of_dashboard_and_alerts_exists_and_moves() {
    let mut cluster = Cluster::of(3, &["--metrics=extensive"]);
    cluster.start();
    let prometheus = Prometheus::start(&cluster).await;
    prometheus
        .finds(&[
            "sum(etcd_server_has_leader) == 3",
            "sum(etcd_server_is_leader) == 1",
        ])
        .await;
    let first = cluster.leader().await;
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let client = JsonClient::new(&cluster.members[second].client_url());
    let _watch = client.open("Watch", watch("k"));
    for number in 0..20 {
        client.ok("Put", key(&format!("{number:500}"))).await;
    }
    super::output(&cluster.members[second], "quota set /tenant/ 1MB").await;
    client.call("Put", key("")).await.unwrap_err();
    client
        .ok("Alarm", json!({"action": "ACTIVATE", "alarm": "NOSPACE"}))
        .await;
    for name in GROWING {
        prometheus.finds(&[&format!("delta({name}[5m]) > 0")]).await;
    }
    prometheus.finds(&[
        r#"grpc_server_handled_total{grpc_method="Put",grpc_code="OK"} == 20"#,
        r#"grpc_server_handled_total{grpc_method="Put",grpc_code="InvalidArgument"} == 1"#,
        "sum(grpc_server_started_total) - sum(grpc_server_handled_total) == 1",
        "sum(etcd_debugging_mvcc_keys_total) == 60 and sum(etcd_debugging_mvcc_watcher_total) == 1",
        "sum(etcd_server_proposals_failed_total + etcd_server_proposals_pending) == 0",
        r#"ALERTS{alertname="MetaStoreAlarm"}"#,
    ]).await;

    cluster.move_leader(first, second).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.members[first].kill();
    cluster.members[third].kill();
    let _lost = client.open("DeleteRange", key("k"));
    prometheus
        .finds(&[
            "max_over_time(etcd_server_proposals_pending[5m]) == 1",
            "etcd_server_proposals_failed_total == 1",
            "etcd_server_leader_changes_seen_total >= 2",
            r#"metastore_slow_requests_total{cause="commit"}"#,
            r#"count(ALERTS{alertname=~"MetaStore(NoLeader|MemberDown|PeerUnreachable)"}) == 5"#,
        ])
        .await;
    check_contrib(&prometheus).await;
}

async fn check_contrib(prometheus: &Prometheus) {
    let [alerts, dashboard] = ["contrib/chart/alerts.yml", "contrib/dashboard.json"]
        .map(|it| fs::read_to_string(at_root(it)).unwrap());
    let words = alerts.split(|it: char| !it.is_ascii_lowercase() && it != '_');
    let is_metric = |it: &&str| {
        ["etcd_", "grpc_server_", "metastore_", "process_"]
            .iter()
            .any(|start| it.starts_with(start))
    };
    prometheus
        .finds(&words.filter(is_metric).collect::<Vec<_>>())
        .await;
    for panel in serde_json::from_str::<Value>(&dashboard).unwrap()["panels"]
        .as_array()
        .unwrap()
    {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"]
                .as_str()
                .unwrap()
                .replace("$job", "metastore")
                .replace("$__rate_interval", "5m");
            prometheus.finds(&[&query]).await;
        }
    }
}
