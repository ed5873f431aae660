//! Clients cannot use up the open files that the server needs for its log.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use metastore_proto::etcdserverpb::{PutRequest, RangeRequest};
use metastore_test_support::{
    cluster::{Cluster, put},
    connection::single_threaded_runtime,
    eventually::eventually,
    server_process::{ServerProcess, free_ports},
};
use rustix::process::{Resource, getrlimit, setrlimit};

/// Limit of open files; 50 of them are for clients.
const OPEN_MAX: u64 = 350;

/// More than both.
const CLIENTS: usize = 400;

/// Connections to each peer port.
const NON_MEMBERS: usize = 600;

/// Enough for several segments of the log.
const VALUES: usize = 20;
const VALUE_BYTES: usize = 1 << 20;

/// Other tests in this process need sockets, too, and the usual limit is 1,024.
fn raise_the_limit_of_this_process() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("a process may use all that it has");
}

#[test]
fn clients_that_use_all_sockets_do_not_stop_the_log() {
    raise_the_limit_of_this_process();
    let [health_port, _] = free_ports();
    let health = format!("--listen-metrics-urls=http://127.0.0.1:{health_port}");
    let mut server = ServerProcess::metastore(&[&health, "--snapshot-count=5"]);
    server.limit_open_files(OPEN_MAX);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut early = server.connect().await;
        let connections: Vec<TcpStream> = (0..CLIENTS)
            .map(|_| TcpStream::connect(server.client_address()).expect("room in the backlog"))
            .collect();
        eventually("clients take all room", async || {
            let full = server
                .stderr()
                .contains("reached the limit on client connections");
            full.then_some(()).ok_or_else(|| server.stderr())
        })
        .await;
        for number in 0..VALUES {
            let put = PutRequest {
                key: format!("k{number}").into_bytes(),
                value: vec![b'v'; VALUE_BYTES],
                ..PutRequest::default()
            };
            early.kv.put(put).await.expect("the log goes on");
        }
        assert!(is_healthy(health_port), "health checks are answered");
        assert!(server.is_running(), "{}", server.stderr());
        drop(connections);
        let mut late = server.connect().await;
        let range = RangeRequest {
            key: b"k".to_vec(),
            range_end: b"l".to_vec(),
            count_only: true,
            ..RangeRequest::default()
        };
        let found = late.kv.range(range).await.expect("a response").into_inner();
        assert_eq!(found.count, VALUES as i64);
    });
    server.stop();
}

/// Anyone can connect to the peer ports, too.
#[test]
fn connections_of_non_members_stop_neither_the_log_nor_the_cluster() {
    raise_the_limit_of_this_process();
    let mut cluster = Cluster::of(3, &["--snapshot-count=5"]);
    let members = cluster.members.iter_mut();
    members.for_each(|member| member.limit_open_files(OPEN_MAX));
    cluster.start();
    single_threaded_runtime().block_on(async {
        let connections: Vec<TcpStream> = cluster
            .members
            .iter()
            .flat_map(|member| [member.peer_address(); NON_MEMBERS])
            .map(|address| TcpStream::connect(address).expect("room in the backlog"))
            .collect();
        // One member restarts despite these connections, and is needed for the quorum at once.
        cluster.members[0].kill();
        cluster.members[0].start();
        cluster.members[1].kill();
        for number in 0..VALUES {
            let key = format!("k{number}");
            let value = "v".repeat(VALUE_BYTES);
            eventually("a write", async || {
                put(&cluster.members[0], &key, &value).await
            })
            .await;
        }
        for index in [0, 2] {
            let member = &mut cluster.members[index];
            assert!(member.is_running(), "{}", member.stderr());
            let log = member.stderr();
            assert!(!log.contains("Too many open files"), "{log}");
        }
        drop(connections);
    });
}

#[test]
fn a_limit_that_leaves_no_files_for_clients_is_a_start_error() {
    let mut server = ServerProcess::metastore(&[]);
    server.limit_open_files(200);
    let output = server.run_to_error();
    assert_eq!(output.status.code(), Some(1));
    for word in ["200 files", "ulimit -n", "LimitNOFILE="] {
        assert!(output.stderr.contains(word), "{}", output.stderr);
    }
    assert!(!server.data_dir().exists(), "nothing was written");
}

fn is_healthy(port: u16) -> bool {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a listener");
    let timeout = Some(Duration::from_secs(10));
    stream.set_read_timeout(timeout).expect("a socket");
    let sent = stream.write_all(b"GET /health HTTP/1.1\r\nHost: m\r\nConnection: close\r\n\r\n");
    sent.expect("a request");
    let mut response = String::new();
    let read = stream.read_to_string(&mut response);
    read.expect("a response in time");
    response.starts_with("HTTP/1.1 200")
}
