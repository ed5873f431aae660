//! The disk of one member hangs. A preloaded library blocks its writes and fsyncs, as a frozen file system would.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use metastore_test_support::{
    cluster::{Cluster, get, put, status},
    connection::single_threaded_runtime,
    eventually::eventually,
    http_client,
    server_process::{ServerProcess, program_under_test, run_to_exit},
};
use tempfile::TempDir;

/// Long, so that a busy machine does not decide whether something happens within it.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
const FLAGS: &[&str] = &["--election-timeout=2000"];

const REFUSED: &str = "Unavailable: etcdserver: no leader";

/// What is on the data disk if the WAL has another one.
pub(crate) const DATA_FILES: &str = "/member/snap";

/// The folder with the library and the flag that makes it hang.
pub(crate) struct Disk(TempDir);

impl Disk {
    pub(crate) fn of(member: &mut ServerProcess) -> Self {
        let folder = TempDir::new().expect("a temporary folder");
        let path = |name: &str| folder.path().join(name).display().to_string();
        fs::write(path("hang.c"), include_str!("hung_disk.c")).expect("a file");
        let flag = format!("-DFLAG=\"{}\"", path("hangs"));
        let (library, source) = (path("hang.so"), path("hang.c"));
        let built = run_to_exit(
            Command::new("cc").args(["-shared", "-fPIC", &flag, "-o", &library, &source]),
        );
        assert!(built.status.success(), "{built:?}");
        let server = program_under_test();
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD='{library}' exec '{}' \"$@\"\n",
            server.display()
        );
        fs::write(path("server"), script).expect("a file");
        fs::set_permissions(path("server"), fs::Permissions::from_mode(0o700))
            .expect("its own file");
        member.set_program(path("server").into());
        Self(folder)
    }

    pub(crate) fn hang(&self) {
        self.hang_at("");
    }

    /// Lets only the files hang that have this text in their path.
    pub(crate) fn hang_at(&self, text: &str) {
        self.set(&format!("h{text}"));
    }

    pub(crate) fn fail_at(&self, text: &str) {
        self.set(&format!("r{text}"));
    }

    fn set(&self, fault: &str) {
        let [new, flag] = ["new", "hangs"].map(|it| self.0.path().join(it));
        fs::write(&new, fault).expect("a file");
        fs::rename(new, flag).expect("its own file");
    }

    pub(crate) fn resume(&self) {
        fs::remove_file(self.0.path().join("hangs")).expect("it hangs");
    }
}

/// The result of a request, which must not have waited for the disk.
async fn at_once<T>(request: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(ELECTION_TIMEOUT / 2, request).await;
    result.expect("the request does not wait for the disk")
}

async fn stall_seconds(member: &ServerProcess) -> f64 {
    let (_, text) = at_once(http_client::get(member.client_address(), "/metrics")).await;
    let mut lines = text.lines();
    let value = lines.find_map(|it| it.strip_prefix("metastore_wal_stall_seconds "));
    value.expect("the metric").parse().expect("a number")
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_keeps_no_client_waiting() {
    let mut cluster = Cluster::of(3, FLAGS);
    let disk = Disk::of(&mut cluster.members[0]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        if leader != 0 {
            cluster.move_leader(leader, 0).await;
        }
        let (hung, other) = (&cluster.members[0], &cluster.members[1]);
        put(hung, "k", "before").await.expect("a put");
        let id = status(hung).await.expect("a status").leader;

        disk.hang();
        let began = Instant::now();
        at_once(put(hung, "k", "during"))
            .await
            .expect("the followers commit it");
        assert_eq!(
            at_once(get(hung, "k", false)).await,
            Ok(Some("during".into()))
        );
        eventually("another leader", async || {
            let leader = status(other).await?.leader;
            (leader != 0 && leader != id)
                .then_some(())
                .ok_or(format!("{leader:x}"))
        })
        .await;
        let took = began.elapsed();
        println!("another member leads after {took:?}");
        assert!(took < ELECTION_TIMEOUT, "{took:?}");

        while began.elapsed() < 3 * ELECTION_TIMEOUT {
            at_once(put(other, "k", "after")).await.expect("a put");
            assert_eq!(at_once(get(hung, "k", false)).await, Err(REFUSED.into()));
            assert_eq!(
                at_once(put(hung, "k", "refused")).await,
                Err(REFUSED.into())
            );
            assert_eq!(
                at_once(get(hung, "k", true)).await,
                Ok(Some("during".into()))
            );
            assert_eq!(at_once(status(hung)).await.map(|it| it.leader), Ok(0));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(stall_seconds(hung).await >= 4.0);
        assert!(hung.stderr().contains("an fsync of the WAL is stalled"));

        disk.resume();
        let found = eventually("a read", async || get(hung, "k", false).await).await;
        assert_eq!(found.as_deref(), Some("after"));
        assert_eq!(stall_seconds(hung).await, 0.0);
    });
}

#[test]
fn a_single_member_whose_disk_hangs_answers_reads_and_completes_the_write_later() {
    let mut cluster = Cluster::of(1, FLAGS);
    let disk = Disk::of(&mut cluster.members[0]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let member = &cluster.members[0];
        put(member, "k", "before").await.expect("a put");
        disk.hang();
        let reads = async {
            eventually("a stall", async || {
                assert_eq!(
                    at_once(get(member, "k", false)).await,
                    Ok(Some("before".into()))
                );
                let seconds = stall_seconds(member).await;
                (seconds >= 2.0).then_some(()).ok_or(format!("{seconds} s"))
            })
            .await;
            disk.resume();
        };
        let (written, ()) = tokio::join!(put(member, "k", "during"), reads);
        assert_eq!(written, Ok(()));
    });
}

#[tokio::test]
async fn disks_that_all_stall_together_cost_neither_the_leader_nor_a_request() {
    let mut cluster = Cluster::of(3, &[]);
    let disks = Vec::from_iter(cluster.members.iter_mut().map(Disk::of));
    cluster.start();
    let leader = &cluster.members[cluster.leader().await];
    put(leader, "k", "before").await.expect("a put");
    let term = status(leader).await.expect("a status").raft_term;
    disks.iter().for_each(Disk::hang);
    let reads = async {
        let began = Instant::now();
        for member in cluster
            .members
            .iter()
            .cycle()
            .take_while(|_| began.elapsed().as_secs() < 4)
        {
            assert_eq!(
                at_once(get(member, "k", false)).await,
                Ok(Some("before".into()))
            );
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
        disks.iter().for_each(Disk::resume);
    };
    assert_eq!(tokio::join!(put(leader, "k", "during"), reads).0, Ok(()));
    assert_eq!(status(leader).await.expect("a status").raft_term, term);
}

#[tokio::test]
async fn a_stop_waits_for_a_slow_call() {
    let mut member = ServerProcess::metastore(&[]);
    let disk = Disk::of(&mut member);
    member.start();
    disk.hang();
    let stop = async {
        while stall_seconds(&member).await == 0.0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        member.signal(libc::SIGTERM);
        tokio::time::sleep(Duration::from_millis(2500)).await;
        disk.resume();
    };
    assert_eq!(tokio::join!(put(&member, "k", "v"), stop).0, Ok(()));
    member.wait_for_exit();
}

#[tokio::test]
async fn a_single_member_that_waits_for_a_long_defragmentation_is_not_taken_for_a_hung_one() {
    let mut server = ServerProcess::metastore(&[]);
    let disk = Disk::of(&mut server);
    server.start();
    put(&server, "k", "v").await.expect("a put");
    let mut maintenance = server.connect().await.maintenance;
    // Once the WAL is complete, the member has no timer left.
    tokio::time::sleep(Duration::from_secs(1)).await;
    disk.hang();
    let (done, ()) = tokio::join!(
        maintenance.defragment(metastore_proto::etcdserverpb::DefragmentRequest {}),
        async {
            tokio::time::sleep(Duration::from_secs(13)).await;
            disk.resume();
        }
    );
    done.expect("it waits for the disk");
}
