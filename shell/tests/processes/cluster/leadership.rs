//! Who leads after a crash, and with `--avoid-leadership`.

use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use metastore_test_support::{
    cluster::{Cluster, put, status},
    connection::single_threaded_runtime,
    eventually::eventually,
    server_process::{program_under_test, run_to_exit},
};

use super::hung_disk::Disk;

/// Long, so that a busy machine does not decide whether a failover has waited for it.
const SLOW_ELECTIONS: &[&str] = &["--election-timeout=4000"];

/// Sends a single put to a follower of a leader that has just failed.
async fn assert_prompt_failover(cluster: &Cluster, leader: usize) {
    let (began, survivor) = (Instant::now(), &cluster.members[(leader + 1) % 3]);
    assert_eq!(put(survivor, "k", "v").await, Ok(()));
    let took = began.elapsed();
    assert!(
        took < Duration::from_secs(2),
        "{took:?}: {}",
        survivor.stderr()
    );
}

async fn await_leader(cluster: &Cluster, wanted: usize) {
    eventually(
        "the member without the flag leads",
        async || match cluster.leader().await {
            found if found == wanted => Ok(()),
            found => Err(format!("member {found} leads")),
        },
    )
    .await;
}

async fn write_at_all(cluster: &Cluster) {
    for member in &cluster.members {
        put(member, "k", "v").await.expect("a write");
    }
}

#[test]
fn a_killed_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::of(3, SLOW_ELECTIONS);
    cluster.start();
    single_threaded_runtime().block_on(async {
        for _ in 0..3 {
            write_at_all(&cluster).await;
            let leader = cluster.leader().await;
            cluster.members[leader].kill();
            assert_prompt_failover(&cluster, leader).await;
            cluster.members[leader].start();
        }
    });
}

#[test]
fn a_leader_whose_wal_fails_leaves_its_peers_before_it_waits_for_clients() {
    let mut cluster = Cluster::of(3, SLOW_ELECTIONS);
    let disk = Disk::of(&mut cluster.members[0]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        cluster.move_leader(cluster.leader().await, 0).await;
        let mut stuck =
            TcpStream::connect(cluster.members[0].client_address()).expect("a listener");
        let unfinished =
            b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{";
        stuck.write_all(unfinished).expect("a connection");
        write_at_all(&cluster).await;
        disk.fail_at("/member/wal");
        assert_prompt_failover(&cluster, 0).await;
        assert!(cluster.members[0].is_running());
    });
}

#[test]
fn members_that_avoid_leadership_keep_it_only_while_no_other_member_runs() {
    let mut cluster = Cluster::of(3, &["--avoid-leadership", "--election-timeout=2000"]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let term = async |it: &Cluster| status(&it.members[leader]).await.map(|it| it.raft_term);
        let before = term(&cluster).await.expect("a status");
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(term(&cluster).await, Ok(before));
        let wanted = (leader + 1) % 3;
        cluster.members[wanted].set_extra_flags(&["--election-timeout=2000"]);
        for _ in 0..2 {
            cluster.members[wanted].kill();
            put(&cluster.members[leader], "k", "v")
                .await
                .expect("a write");
            cluster.members[wanted].start();
            await_leader(&cluster, wanted).await;
        }
        assert!(
            cluster.members[leader]
                .stderr()
                .contains("because this member has --avoid-leadership")
        );
    });
}

#[test]
fn a_drained_member_gets_the_leadership_back_only_when_the_drain_ends() {
    let mut cluster = Cluster::of(3, &["--avoid-leadership", "--election-timeout=2000"]);
    cluster.members[0].set_extra_flags(&["--election-timeout=2000"]);
    cluster.start();
    let drain = |flag| {
        let endpoint = cluster.members[0].client_url();
        let output = run_to_exit(Command::new(program_under_test()).args([
            "drain",
            flag,
            "--endpoints",
            &endpoint,
        ]));
        assert!(output.status.success(), "{output:?}");
    };
    single_threaded_runtime().block_on(await_leader(&cluster, 0));
    drain("--force");
    single_threaded_runtime().block_on(async {
        let term = async || status(&cluster.members[1]).await.map(|it| it.raft_term);
        put(&cluster.members[1], "k", "v").await.expect("a write");
        let before = term().await.expect("a status");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(term().await, Ok(before));
    });
    drain("--undo");
    single_threaded_runtime().block_on(await_leader(&cluster, 0));
}
