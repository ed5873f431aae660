//! TLS towards clients and between members.

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use futures_util::stream;
use metastore_core::raft::PEER_PROTOCOL;
use metastore_core::state::cluster::VERSION;
use metastore_proto::peer::MessageBatch;
use metastore_proto::peer::peer_client::PeerClient;
use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::json_client::{JsonClient, Reply, bytes, key};
use metastore_test_support::server_process::ServerProcess;
use rcgen::{ExtendedKeyUsagePurpose, IsCa, SanType, date_time_ymd};
use serde_json::{Value, json};
use tonic::transport::{ClientTlsConfig, Endpoint};

use super::{BAD_TOKEN, DENIED, NO_USER};

/// A running server with the flags of a CA, and these after them.
pub(super) fn start(ca: &Authority, flags: &[String]) -> ServerProcess {
    let mut server = ServerProcess::metastore(&["--bcrypt-cost=4"]);
    server.use_tls(&[&ca.flags(), flags].concat());
    server.start();
    server
}

/// A put on a new connection.
async fn put(server: &ServerProcess, tls: ClientTlsConfig) -> Reply {
    JsonClient::with_tls(&server.client_url(), tls)
        .call("Put", key("k"))
        .await
}

pub(crate) async fn logs_rejection(server: &ServerProcess, reason: &str) {
    let is_it = |line: &str| {
        [
            "rejected connection",
            r#""remote-addr":"127.0.0.1:"#,
            reason,
        ]
        .iter()
        .all(|it| line.contains(it))
    };
    eventually(reason, async || {
        server
            .stderr()
            .lines()
            .any(is_it)
            .then_some(())
            .ok_or("no line".into())
    })
    .await;
}

#[tokio::test]
async fn a_client_without_a_good_certificate_is_rejected_and_the_log_says_why() {
    let (ca, foreign, forged) = (
        Authority::new("ca"),
        Authority::new("foreign"),
        Authority::new("ca"),
    );
    let old = Authority::with("old", |it| it.not_after = date_time_ymd(2020, 1, 1));
    let leaf = Authority::with("leaf", |it| it.is_ca = IsCa::ExplicitNoCa);
    ca.write(
        "ca.crt",
        &[&ca, &old, &leaf].map(|it| it.read("ca.crt")).concat(),
    );
    ca.issue_with("expired", |it| it.not_after = date_time_ymd(2020, 1, 1));
    ca.issue_with("web", |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
    });
    ca.issue_with("nameless", |it| it.subject_alt_names.truncate(1));
    let server = start(
        &ca,
        &["--client-cert-allowed-hostname=other,127.0.0.1".into()],
    );
    let of = |other: &Authority| ca.trust().identity(other.identity("server"));
    for (tls, reason) in [
        (ca.trust(), "the client has no certificate"),
        (
            of(&foreign),
            "CN=foreign, which is not a trusted CA; name that CA in --trusted-ca-file",
        ),
        (of(&old), "CN=old is valid only from"),
        (
            of(&leaf),
            "CN=leaf has issued another one, but lacks CA:TRUE",
        ),
        (of(&forged), "certificate signature failure"),
        (ca.client("expired"), "renew it"),
        (ca.client("web"), "lacks the extended key usage clientAuth"),
        (
            ca.client("nameless"),
            "none of the names in --client-cert-allowed-hostname",
        ),
        (foreign.client("server"), "must trust the CA of this member"),
    ] {
        put(&server, tls).await.expect_err(reason);
        logs_rejection(&server, reason).await;
    }
    JsonClient::new(&format!("http://{}", server.client_address()))
        .call("Put", key("k"))
        .await
        .unwrap_err();
    logs_rejection(&server, "speaks plain text").await;
    assert_eq!(
        put(&server, ca.client("server")).await.unwrap()["header"]["revision"],
        "2"
    );
}

#[tokio::test]
async fn tls_on_a_plain_port_is_logged_too() {
    let (server, _) = super::start(&[]);
    let client = JsonClient::with_tls(
        &format!("https://{}", server.client_address()),
        Authority::new("ca").trust(),
    );
    client.call("Put", key("k")).await.unwrap_err();
    logs_rejection(&server, "speaks TLS to a plain port").await;
}

#[tokio::test]
async fn the_common_name_is_the_user_unless_there_is_a_token() {
    let ca = Authority::new("ca");
    ca.issue("root");
    let mut server = start(&ca, &[]);
    let client = |name| JsonClient::with_tls(&server.client_url(), ca.client(name));
    client("server")
        .enable_auth()
        .await
        .ok("Put", key("k"))
        .await;
    client("root").ok("Put", key("k")).await;
    assert_eq!(
        client("server").call("Put", key("k")).await.unwrap_err(),
        DENIED
    );
    assert_eq!(
        client("root")
            .with_token(Some("bad"))
            .call("Put", key("k"))
            .await
            .unwrap_err(),
        BAD_TOKEN
    );
    server.kill();
    server.use_tls(&["--client-cert-auth=false".into()]);
    server.start();
    assert_eq!(put(&server, ca.client("root")).await.unwrap_err(), NO_USER);
}

#[tokio::test]
async fn new_files_count_at_once_and_open_connections_go_on() {
    let (ca, next) = (Authority::new("ca"), Authority::new("next"));
    ca.issue("alice");
    ca.revoke(&[]);
    let server = start(&ca, &[format!("--client-crl-file={}", ca.path("crl.pem"))]);
    let (alice, old) = (ca.client("alice"), ca.identity("server"));
    let open = JsonClient::with_tls(&server.client_url(), alice.clone());
    open.ok("Put", key("k")).await;

    // Half of a new pair neither stops the old pair nor holds back another file.
    ca.write("server.crt", &next.read("server.crt"));
    ca.revoke(&["alice"]);
    put(&server, ca.trust().identity(old.clone()))
        .await
        .unwrap();
    put(&server, alice).await.unwrap_err();
    logs_rejection(&server, "is revoked").await;

    ca.write("server.key", &next.read("server.key"));
    put(&server, next.trust().identity(old.clone()))
        .await
        .unwrap();
    ca.write("ca.crt", &next.read("ca.crt"));
    put(&server, next.trust().identity(old)).await.unwrap_err();
    put(&server, next.client("server")).await.unwrap();
    open.ok("Put", key("k")).await;
}

#[tokio::test]
async fn one_port_serves_both_schemes_and_a_silent_client_is_closed() {
    let ca = Authority::new("ca");
    let mut server = ServerProcess::metastore(&[]);
    let address = server.client_address();
    server.use_tls(
        &[
            ca.flags(),
            vec![format!(
                "--listen-client-urls=http://{address},https://{address}"
            )],
        ]
        .concat(),
    );
    server.start();
    let silent = [address, server.peer_address()].map(|it| TcpStream::connect(it).unwrap());
    put(&server, ca.client("server")).await.unwrap();
    JsonClient::new(&format!("http://{address}"))
        .ok("Put", key("k"))
        .await;
    for mut socket in silent {
        socket
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    }
}

/// Whether a member accepts a stream of messages that claims to come from another member.
async fn delivers(
    to: &ServerProcess,
    (ids, directory): &([Value; 2], u64),
    tls: Option<ClientTlsConfig>,
) -> bool {
    let endpoint = match tls {
        Some(tls) => Endpoint::from_shared(to.peer_url()).and_then(|it| it.tls_config(tls)),
        None => Endpoint::from_shared(format!("http://{}", to.peer_address())),
    };
    let mut request = tonic::Request::new(stream::iter([MessageBatch::default()]));
    request
        .metadata_mut()
        .insert("metastore-protocol", PEER_PROTOCOL.into());
    request
        .metadata_mut()
        .insert("metastore-directory", (*directory).into());
    for (name, value) in [
        ("metastore-ack-delay-ms", 10),
        ("metastore-process", 0),
        ("metastore-supported-version", VERSION),
    ] {
        request.metadata_mut().insert(name, value.into());
    }
    for (name, id) in [
        ("metastore-cluster", &ids[0]["cluster_id"]),
        ("metastore-to", &ids[0]["member_id"]),
        ("metastore-from", &ids[1]["member_id"]),
    ] {
        request
            .metadata_mut()
            .insert(name, id.as_str().unwrap().parse().unwrap());
    }
    let response = PeerClient::new(endpoint.unwrap().connect_lazy())
        .deliver(request)
        .await;
    // The real member is running, so a caller that has got past TLS is then refused as its copy.
    response
        .err()
        .is_none_or(|it| it.message().starts_with("two processes say"))
}

#[tokio::test]
async fn the_id_of_a_real_member_gets_nobody_past_tls() {
    let (ca, foreign) = (Authority::new("ca"), Authority::new("foreign"));
    ca.issue("client");
    ca.issue("former");
    ca.issue_with("far", |it| {
        it.subject_alt_names = vec![SanType::IpAddress([192, 0, 2, 1].into())]
    });
    ca.issue_with("by-name", |it| it.subject_alt_names.truncate(1));
    ca.revoke(&["former"]);
    let crl = format!("--peer-crl-file={}", ca.path("crl.pem"));
    let mut cluster = Cluster::of(
        3,
        &["--peer-cert-allowed-cn=server,former,far,by-name", &crl],
    );
    cluster.use_tls(&ca.flags());
    cluster.start();
    let header = async |index: usize| {
        put(&cluster.members[index], ca.client("client"))
            .await
            .unwrap()["header"]
            .take()
    };
    let directory = crate::identity_of(&cluster.members[1]).directory_id();
    let ids = ([header(0).await, header(1).await], directory);
    let member = &cluster.members[0];
    for (tls, reason) in [
        (None, "speaks plain text"),
        (Some(ca.trust()), "has no certificate"),
        (
            Some(ca.trust().identity(foreign.identity("server"))),
            "--peer-trusted-ca-file",
        ),
        (Some(ca.client("client")), "--peer-cert-allowed-cn"),
        (Some(ca.client("former")), "is revoked"),
        (
            Some(ca.client("far")),
            "does not name the address 127.0.0.1",
        ),
    ] {
        assert!(!delivers(member, &ids, tls).await, "{reason}");
        logs_rejection(member, reason).await;
    }
    assert!(
        delivers(member, &ids, Some(ca.client("by-name"))).await,
        "TLS admits a valid certificate"
    );
}

#[tokio::test]
async fn a_member_joins_over_tls_and_gets_users_and_keys_in_a_snapshot() {
    let ca = Authority::new("ca");
    let flags = [
        "--snapshot-count=4",
        "--snapshot-catchup-entries=1",
        "--bcrypt-cost=4",
    ];
    let generated = [&ca.flags()[..2], &["--peer-auto-tls".into()]].concat();
    for tls in [ca.flags(), generated] {
        let mut cluster = Cluster::of(2, &flags);
        cluster.use_tls(&tls);
        cluster.set_initial_clusters("existing");
        let [first, second] = &mut cluster.members[..] else {
            unreachable!()
        };
        first.set_cluster(&format!("m1={}", first.peer_url()), "new");
        first.start();
        let root = JsonClient::with_tls(&first.client_url(), ca.client("server"))
            .enable_auth()
            .await;
        let value = bytes(&"v".repeat(1 << 20));
        for _ in 0..10 {
            root.ok("Put", json!({"key": bytes("k"), "value": value}))
                .await;
        }
        root.ok("MemberAdd", json!({"peerURLs": [second.peer_url()]}))
            .await;
        second.start();
        let client = JsonClient::with_tls(&second.client_url(), ca.client("server"));
        assert!(
            client.log_in("root").await.ok("Range", key("k")).await["kvs"][0]["value"] == value
        );
    }
}

#[tokio::test]
async fn a_member_does_not_talk_to_a_certificate_for_another_host() {
    let ca = Authority::new("ca");
    ca.issue_with("server", |it| it.subject_alt_names.truncate(1));
    let mut cluster = Cluster::of(2, &[]);
    cluster.use_tls(&ca.flags());
    cluster.members.iter_mut().for_each(ServerProcess::spawn);
    eventually("the reason is logged", async || {
        cluster.members[0]
            .stderr()
            .find("its certificate does not name 127.0.0.1")
            .ok_or("no line".into())
    })
    .await;
}

#[tokio::test]
async fn a_generated_certificate_is_kept_across_restarts() {
    let mut server = ServerProcess::metastore(&[]);
    server.use_tls(&["--auto-tls".into(), "--peer-auto-tls".into()]);
    server.start();
    let pem = std::fs::read(server.data_dir().join("fixtures/client/cert.pem")).unwrap();
    server.kill();
    server.start();
    put(
        &server,
        ClientTlsConfig::new().ca_certificate(tonic::transport::Certificate::from_pem(pem)),
    )
    .await
    .unwrap();
}
