//! The flags of kubeadm, discovery, `--check-config` and SIGHUP.

use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::get;
use metastore_test_support::json_client::{JsonClient, bytes, key};
use metastore_test_support::server_process::{ServerProcess, free_addresses, run_to_exit};
use serde_json::json;

#[tokio::test]
async fn the_manifest_of_kubeadm_starts_and_passes_its_probes() {
    let (ca, probes) = (Authority::new("etcd-ca"), free_addresses(1)[0]);
    let mut server = ServerProcess::metastore(&[
        "--feature-gates=InitialCorruptCheck=true",
        &format!("--listen-metrics-urls=http://{probes}"),
        "--snapshot-count=10000",
        "--watch-progress-notify-interval=5s",
    ]);
    server.use_tls(&ca.flags());
    let check = |server: &ServerProcess| run_to_exit(server.command().arg("--check-config"));
    assert!(check(&server).status.success() && !server.data_dir().exists());
    server.start();
    for path in [
        "/livez",
        "/readyz",
        "/health?exclude=NOSPACE&serializable=true",
        "/health?serializable=false",
        "/metrics",
    ] {
        assert_eq!(get(probes, path).await.0, 200, "{path}");
    }
    assert_eq!(get(probes, "/v3/kv/range").await.0, 404);
    // HTTP/2 could keep one of its few connections forever.
    let by_http2 = JsonClient::new(&format!("http://{probes}"))
        .call("Status", json!({}))
        .await;
    assert!(!by_http2.unwrap_err().starts_with("Unimplemented"));
    ca.write("server.key", "");
    let broken = check(&server);
    assert!(
        !broken.status.success() && broken.stderr.contains("--key-file"),
        "{broken:?}"
    );
}

#[tokio::test]
async fn sighup_reloads_the_log_level_and_survives_a_broken_file() {
    let files = Authority::new("files");
    let mut server = ServerProcess::metastore(&["--config-file", &files.path("config.yml")]);
    let (client, peer, data) = (server.client_url(), server.peer_url(), server.data_dir());
    let write = |level| {
        let urls = format!(
            "listen-client-urls: {client}\nadvertise-client-urls: {client}\nlisten-peer-urls: {peer}"
        );
        files.write(
            "config.yml",
            &format!("{urls}\ndata-dir: {}\nlog-level: {level}\n", data.display()),
        );
    };
    write("error");
    server.start();
    for (level, line) in [
        ("[", "cannot reload the configuration"),
        ("info", "reloaded the log level"),
    ] {
        assert!(!server.stderr().contains(r#""level":"info""#));
        write(level);
        server.signal(libc::SIGHUP);
        eventually(line, async || {
            server.stderr().find(line).ok_or("no line".into())
        })
        .await;
    }
    server.wait_until_healthy();
}

#[tokio::test]
async fn members_find_each_other_in_another_cluster() {
    let (ca, mut service) = (
        Authority::new("ca"),
        ServerProcess::metastore(&["--bcrypt-cost=4"]),
    );
    service.use_tls(&ca.flags());
    service.start();
    let root = JsonClient::with_tls(&service.client_url(), ca.client("server"))
        .enable_auth()
        .await;
    let flags = format!(
        "--initial-cluster= --discovery-token=blue --discovery-endpoints=127.0.0.1:1,{} --discovery-cacert={} \
         --discovery-cert={} --discovery-key={} --discovery-user=root --discovery-password=secret-root",
        service.client_address(),
        ca.path("ca.crt"),
        ca.path("server.crt"),
        ca.path("server.key")
    );
    let flags: Vec<&str> = flags.split(' ').collect();
    let error = || ServerProcess::metastore(&flags).run_to_error().stderr;
    assert!(error().contains("etcdctl put /_etcd/registry/blue/_config/size"));
    root.ok(
        "Put",
        json!({"key": bytes("/_etcd/registry/blue/_config/size"), "value": bytes("3")}),
    )
    .await;
    let mut cluster = Cluster::of(3, &flags);
    cluster.start();
    assert!(error().contains("the cluster is full"));
    service.kill();
    cluster.members[0].stop();
    cluster.members[0].start();
    for (member, revision) in cluster.members.iter().zip(["2", "3", "4"]) {
        assert_eq!(
            JsonClient::new(&member.client_url())
                .ok("Put", key("k"))
                .await["header"]["revision"],
            revision
        );
    }
}
