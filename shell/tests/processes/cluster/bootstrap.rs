//! The first start of members, and its errors.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    path::Path,
    sync::Arc,
    time::Duration,
};

use metastore_disk::{
    data_dir::{DataDir, MemberIdentity},
    files::RealFiles,
    wal_file::{Wal, WalOptions},
};
use metastore_proto::etcdserverpb::Member;
use metastore_test_support::{
    cluster::{Cluster, get, put, status},
    connection::single_threaded_runtime,
    eventually::eventually,
    server_process::{ProcessOutput, ServerProcess},
};

/// The only line on stderr that is not a log line.
fn error_line(output: &ProcessOutput) -> &str {
    let mut lines = output.stderr.lines().filter(|line| !line.starts_with('{'));
    let line = lines
        .next()
        .unwrap_or_else(|| panic!("nothing was said: {output:?}"));
    assert_eq!(lines.next(), None, "one line was expected: {output:?}");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    line
}

/// The start error of a member with these flags.
fn start_error(members: &str, state: &'static str) -> String {
    let mut server = ServerProcess::metastore(&[]);
    let members = members.replace("SELF", &server.peer_url());
    server.set_cluster(&members, state);
    let output = server.run_to_error();
    error_line(&output).to_owned()
}

async fn members(of: &ServerProcess) -> Vec<Member> {
    of.connect().await.members().await.expect("a list")
}

#[test]
fn an_initial_cluster_without_this_member_or_with_wrong_urls_is_rejected() {
    let line = start_error("two=http://127.0.0.1:1", "new");
    assert!(
        line.contains("does not list this member: add \"one\""),
        "{line}"
    );
    let line = start_error("one=http://127.0.0.1:1", "new");
    assert!(
        line.contains("--initial-advertise-peer-urls is http://127.0.0.1:"),
        "{line}"
    );
    let line = start_error("one=SELF,two=SELF", "new");
    assert!(line.contains("to both \"one\" and \"two\""), "{line}");
}

#[test]
fn joining_needs_a_reachable_member() {
    let line = start_error("one=SELF", "existing");
    assert!(line.contains("lists no other member to ask"), "{line}");
    let line = start_error("one=SELF,two=http://127.0.0.1:1", "existing");
    assert!(
        line.contains(
            "cannot fetch cluster info from peer urls: http://127.0.0.1:1: Connection refused"
        ),
        "{line}"
    );
}

#[test]
fn joining_needs_the_list_of_the_clusters_members() {
    let mut cluster = ServerProcess::metastore(&[]).named("first");
    cluster.start();
    let first = format!("first={}", cluster.peer_url());
    let line = start_error(&format!("{first},one=SELF"), "existing");
    assert!(
        line.contains(
            "member count is unequal: --initial-cluster lists 2 members, the cluster has 1: first="
        ),
        "{line}"
    );
    single_threaded_runtime().block_on(async {
        let mut connection = cluster.connect().await;
        let added = connection.add_member("http://127.0.0.1:7", false).await;
        added.expect("a member is added");
    });
    let line = start_error(&format!("{first},one=SELF"), "existing");
    assert!(
        line.contains("unmatched member while checking PeerURLs"),
        "{line}"
    );
    assert!(line.contains("(not started)=http://127.0.0.1:7"), "{line}");
}

#[test]
fn a_peer_port_in_use_is_a_start_error_and_no_data_is_written() {
    let mut server = ServerProcess::metastore(&[]);
    let _in_the_way = std::net::TcpListener::bind(server.peer_address()).expect("the port is free");
    let output = server.run_to_error();
    let line = error_line(&output);
    assert!(
        line.contains(&server.peer_url()) && line.contains("--listen-peer-urls"),
        "{line}"
    );
    assert!(!server.data_dir().exists());
}

#[test]
fn a_member_with_data_ignores_initial_cluster() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    server.stop();
    server.set_cluster("nonsense=http://127.0.0.1:1", "existing");
    server.start();
    assert!(
        server
            .stderr()
            .contains("server has already been initialized"),
        "{}",
        server.stderr()
    );
}

#[test]
fn the_data_directory_of_another_member_is_rejected() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let data = cluster.members[0].data_dir();
    cluster.members[0].stop();
    cluster.members[1].stop();
    let flag = format!("--data-dir={}", data.display());
    cluster.members[1].set_extra_flags(&[&flag]);
    let output = cluster.members[1].run_to_error();
    let line = error_line(&output);
    assert!(
        line.contains("belongs to member \"m1\", and --name is \"m2\""),
        "{line}"
    );
}

#[test]
fn members_of_another_cluster_are_rejected_and_both_sides_log_it() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[2].set_extra_flags(&["--initial-cluster-token=another"]);
    for member in &mut cluster.members {
        member.spawn();
    }
    single_threaded_runtime().block_on(async {
        cluster
            .write_through_any_of(&[0, 1], "k", Duration::from_secs(10))
            .await;
        for member in &cluster.members {
            eventually("the mismatch is logged", async || {
                let reported = member.stderr();
                let names = reported.contains("cluster ID mismatch")
                    && reported.contains("--initial-cluster-token");
                names.then_some(()).ok_or(reported)
            })
            .await;
        }
        assert!(put(&cluster.members[2], "k", "v").await.is_err());
    });
}

/// Fills an empty data directory as a process leaves it that was killed after it wrote its identity and before its
/// first log entry.
fn write_identity_only(root: &Path, identity: MemberIdentity) {
    let mut data = DataDir::open(root).expect("an empty directory");
    let options = WalOptions::default();
    Wal::create(
        Arc::new(RealFiles),
        &data.wal_dir(),
        identity.log(),
        options,
    )
    .expect("a log");
    data.claim(identity).expect("an unclaimed directory");
}

/// Members of a new cluster that were all killed before their first log entry.
fn killed_before_the_first_entry(count: usize) -> Cluster {
    let mut cluster = Cluster::of(count, &[]);
    cluster.start();
    for member in &mut cluster.members {
        member.stop();
        let root = member.data_dir();
        let identity = crate::identity_of(member);
        member.wipe();
        write_identity_only(&root, identity);
    }
    cluster
}

#[test]
fn members_killed_before_their_first_log_entry_bootstrap_again() {
    let mut cluster = killed_before_the_first_entry(3);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        put(&cluster.members[leader], "k", "v")
            .await
            .expect("a write");
        assert_eq!(members(&cluster.members[leader]).await.len(), 3);
    });
}

#[test]
fn a_member_killed_before_its_first_log_entry_can_force_a_new_cluster() {
    let mut alone = killed_before_the_first_entry(3).members.remove(0);
    alone.set_extra_flags(&["--force-new-cluster"]);
    for _ in 0..2 {
        alone.start();
        single_threaded_runtime().block_on(async {
            put(&alone, "k", "v").await.expect("a write");
            assert_eq!(members(&alone).await.len(), 1);
        });
        alone.stop();
        alone.set_extra_flags(&[]);
    }
}

#[test]
fn force_new_cluster_keeps_the_data_and_the_cluster_can_grow_again() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        for n in 0..50 {
            put(&cluster.members[leader], &format!("k{n}"), "v")
                .await
                .expect("a write");
        }
        let mut survivor = cluster.members.remove(leader);
        survivor.kill();
        cluster.members.iter_mut().for_each(ServerProcess::kill);
        survivor.set_extra_flags(&["--force-new-cluster"]);
        survivor.start();
        for n in 0..50 {
            assert_eq!(
                get(&survivor, &format!("k{n}"), false).await,
                Ok(Some("v".to_owned()))
            );
        }
        let left = members(&survivor).await;
        assert_eq!(left.len(), 1, "{left:?}");
        survivor.set_extra_flags(&[]);
        survivor.stop();
        survivor.start();
        assert_eq!(members(&survivor).await.len(), 1);

        let mut second = ServerProcess::metastore(&[]).named("second");
        let url = second.peer_url();
        eventually("a member is added", async || {
            survivor.connect().await.add_member(&url, false).await
        })
        .await;
        let list = format!("{}={},second={url}", survivor.name(), survivor.peer_url());
        second.set_cluster(&list, "existing");
        second.start();
        assert_eq!(get(&second, "k7", false).await, Ok(Some("v".to_owned())));
    });
}

#[test]
fn a_learner_is_promoted_automatically_with_auto_promote_learners() {
    let mut first = ServerProcess::metastore(&["--auto-promote-learners"]).named("first");
    first.start();
    single_threaded_runtime().block_on(async {
        let mut second = ServerProcess::metastore(&["--auto-promote-learners"]).named("second");
        let url = second.peer_url();
        let added = first.connect().await.add_member(&url, true).await;
        assert!(added.expect("a learner is added").is_learner);
        second.set_cluster(
            &format!("first={},second={url}", first.peer_url()),
            "existing",
        );
        second.spawn();
        second.wait_until_ready();
        eventually("the learner votes", async || {
            let is_learner = status(&second).await?.is_learner;
            (!is_learner)
                .then_some(())
                .ok_or_else(|| "not yet".to_owned())
        })
        .await;
        put(&second, "k", "v").await.expect("a write");
    });
}

#[test]
fn a_silent_client_stays_connected_without_a_keepalive_timeout() {
    let mut server = ServerProcess::metastore(&[
        "--grpc-keepalive-interval=100ms",
        "--grpc-keepalive-timeout=0",
    ]);
    server.start();
    let mut silent = TcpStream::connect(server.client_address()).expect("a ready server");
    // The preface of HTTP/2 and empty settings. After that the client answers nothing.
    silent
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .expect("a connection");
    std::thread::sleep(Duration::from_millis(500));
    assert!(server.is_running(), "{}", server.stderr());
    silent.set_nonblocking(true).expect("a socket");
    let mut received = [0; 4096];
    let bytes = silent.read(&mut received).expect("settings and a ping");
    assert!(bytes > 0, "the connection was closed");
    let end = silent.read(&mut received).map_err(|error| error.kind());
    assert_eq!(end, Err(ErrorKind::WouldBlock), "it is still open");
}
