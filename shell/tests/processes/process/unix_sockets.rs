//! Unix sockets for clients and peers.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::Path,
};

use metastore_proto::etcdserverpb::{MemberListRequest, PutRequest, RangeRequest};
use metastore_test_support::{
    cluster::{Cluster, put},
    connection::{Connection, single_threaded_runtime},
    server_process::ServerProcess,
};
use tempfile::TempDir;

fn url(path: &Path) -> String {
    format!("unix://{}", path.display())
}

/// Also listens on TCP, which shows when it is healthy.
fn server_at(path: &Path) -> ServerProcess {
    let mut server = ServerProcess::metastore(&[]);
    let urls = format!("{},{}", server.client_url(), url(path));
    server.set_extra_flags(&[
        &format!("--listen-client-urls={urls}"),
        &format!("--advertise-client-urls={urls}"),
    ]);
    server
}

async fn write_and_read(path: &Path) {
    let connection = Connection::open_at(&url(path)).await;
    let mut connection = connection.expect("a ready server");
    let put = PutRequest {
        key: b"k".to_vec(),
        ..PutRequest::default()
    };
    connection.kv.put(put).await.expect("a put");
    let range = RangeRequest {
        key: b"k".to_vec(),
        ..RangeRequest::default()
    };
    let found = connection.kv.range(range).await.expect("a response");
    assert_eq!(found.into_inner().count, 1);
    let members = connection.cluster.member_list(MemberListRequest::default());
    let members = members.await.expect("a list").into_inner().members;
    assert!(members[0].client_ur_ls.contains(&url(path)), "{members:?}");
}

#[test]
fn clients_connect_by_unix_socket_also_after_a_kill_left_its_file() {
    let folder = TempDir::new().expect("a folder");
    let path = folder.path().join("client.sock");
    let mut server = server_at(&path);
    server.start();
    single_threaded_runtime().block_on(write_and_read(&path));
    let mut plain = UnixStream::connect(&path).expect("a ready server");
    let sent = plain.write_all(b"GET /health HTTP/1.1\r\nHost: m\r\nConnection: close\r\n\r\n");
    sent.expect("a request");
    let mut response = String::new();
    plain.read_to_string(&mut response).expect("a response");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    let rejected = server_at(&path).run_to_error();
    assert!(rejected.stderr.contains(&url(&path)), "{rejected:?}");
    server.kill();
    assert!(path.exists(), "a killed process removes nothing");
    server.start();
    single_threaded_runtime().block_on(write_and_read(&path));
    server.stop();
    assert!(!path.exists(), "one that is stopped does");
}

#[test]
fn members_connect_by_unix_socket() {
    let folder = TempDir::new().expect("a folder");
    let mut cluster = Cluster::of(3, &[]);
    for member in &mut cluster.members {
        let peer = url(&folder.path().join(member.name()));
        member.set_extra_flags(&[&format!("--listen-peer-urls={peer}")]);
        member.advertise_peer_url(&peer);
    }
    cluster.set_initial_clusters("new");
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        for member in &cluster.members {
            put(member, "k", member.name()).await.expect("a put");
        }
        cluster.members[leader].kill();
        cluster.write_through_any("k", TIMEOUT).await;
    });
}

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);
