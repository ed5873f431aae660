//! One sick member costs etcd's Go client nothing, and nothing optional can stop a member.

mod optional;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use metastore_checkers::careless::key;
use metastore_core::api::condition::Reason;
use metastore_links::{Condition, Links};
use metastore_proto::etcdserverpb::PutRequest;
use metastore_test_support::cluster::{Cluster, get, put};
use metastore_test_support::connection::single_threaded_runtime;
use metastore_test_support::etcd_programs::etcdctl;
use metastore_test_support::eventually::{eventually, logs, within};
use metastore_test_support::forgery::forge;
use metastore_test_support::http_client;
use metastore_test_support::json_client::{self, JsonClient};
use metastore_test_support::raw_client::{RawCall, RawClient};
use metastore_test_support::server_process::{ServerProcess, spawn};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::sleep;

use super::drop_out::{NO_LEADER, put_large};
use super::hung_disk::Disk;
use super::managed::status;
use super::one_cluster::after_force;

const CLOSES: &str = "closing the connections of clients";
const PASSES_ON: &str = "sending etcd's Go clients on";
const OPENS: &str = "takes all clients again";

/// The index of the member that falls sick.
const SICK: usize = 2;

/// Calls that were in flight have ended after this time, and streams have moved.
const SETTLING: Duration = Duration::from_secs(5);

const LIMIT: Duration = Duration::from_secs(90);

/// A program with the Go client, such as the one in `load.go`, and the folder with its output.
struct Load {
    child: Child,
    folder: TempDir,
}

impl Load {
    fn build() -> PathBuf {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("go-load");
        // Go builds a named file with the module in the current folder, which pins the client.
        let built = Command::new("go")
            .args(["build", "-mod=readonly", "-o"])
            .args([
                &program,
                &root.join("shell/tests/processes/cluster/sick_member/load.go"),
            ])
            .env("CGO_ENABLED", "0")
            .current_dir(root.join("tools/etcd"))
            .status();
        assert!(built.unwrap().success());
        program
    }

    async fn start(program: &Path, cluster: &Cluster) -> Self {
        let folder = TempDir::new().unwrap();
        let output = File::create(folder.path().join("calls")).unwrap();
        let child = spawn(
            Command::new(program)
                .arg(cluster.endpoints())
                .stdin(Stdio::piped())
                .stdout(output),
        );
        let load = Self {
            child: child.unwrap(),
            folder,
        };
        load.has_calls_since(0, 12).await;
        load
    }

    fn output(&self) -> String {
        fs::read_to_string(self.folder.path().join("calls")).unwrap()
    }

    async fn prints(&self, text: &str) {
        eventually(text, async || {
            self.output().find(text).ok_or_else(|| self.output())
        })
        .await;
    }

    /// Waits until so many calls of each kind have begun after that time, and returns the bad ones.
    async fn has_calls_since(&self, unix_millis: u128, count: usize) -> Vec<String> {
        within(LIMIT, "the load makes calls", async || {
            let text = self.output();
            let (mut counts, mut bad) = (BTreeMap::<_, usize>::new(), Vec::new());
            for line in text.split_inclusive('\n').filter(|it| it.ends_with('\n')) {
                let words = Vec::from_iter(line.trim_end().splitn(3, ' '));
                if words[0].parse::<u128>().unwrap() >= unix_millis {
                    *counts.entry(words[1]).or_default() += 1;
                    bad.extend((words[2] != "ok").then(|| line.to_owned()));
                }
            }
            let is_enough = counts.len() == 5 && counts.values().all(|it| *it >= count);
            is_enough.then_some(bad).ok_or(format!("{counts:?}"))
        })
        .await
    }

    /// Checks the calls from now on.
    async fn has_no_bad_calls(&self, reason: Reason) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
        let bad = self.has_calls_since(now, 60).await;
        assert!(bad.is_empty(), "a member {reason}: {bad:#?}");
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        // Both fail only if it has exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Three members behind proxies, of which the first leads.
async fn linked(flags: &[&str]) -> (Cluster, Links, Disk) {
    let mut cluster = Cluster::of(3, flags);
    let links = Links::open(&Vec::from_iter(
        cluster.members.iter().map(ServerProcess::peer_address),
    ));
    for (index, member) in cluster.members.iter_mut().enumerate() {
        member.advertise_peer_url(&format!("http://{}", links.address(index)));
    }
    cluster.set_initial_clusters("new");
    let disk = Disk::of(&mut cluster.members[SICK]);
    (0..3).for_each(|index| start(&mut cluster, &links, index));
    cluster
        .members
        .iter_mut()
        .for_each(ServerProcess::wait_until_healthy);
    if let leader @ 1.. = cluster.leader().await {
        cluster.move_leader(leader, 0).await;
    }
    (cluster, links, disk)
}

fn start(cluster: &mut Cluster, links: &Links, index: usize) {
    cluster.members[index].spawn();
    links.set_pid(index, cluster.members[index].pid().unsigned_abs());
}

fn cut(links: &Links, peers: &[usize]) {
    let cut = Condition {
        cut: true,
        ..Condition::default()
    };
    for peer in peers {
        links.set(*peer, SICK, cut);
        links.set(SICK, *peer, cut);
    }
}

/// Lets the sick member miss entries, each of which takes half a minute to arrive.
async fn leave_behind(cluster: &Cluster, links: &Links) {
    put_large(&cluster.members[0], 0..4).await.unwrap();
    let narrow = Condition {
        bytes_per_second: Some(35_000),
        ..Condition::default()
    };
    links.heal();
    links.set(0, SICK, narrow);
}

async fn shows(member: &ServerProcess, reason: Reason) {
    eventually("the status names the reason", async || {
        let (_, report) = status(member, "");
        let members = report["members"].as_array().cloned().unwrap_or_default();
        let is_named = members
            .iter()
            .any(|it| it["name"] == member.name() && it["sickness"] == reason.to_string());
        is_named.then_some(()).ok_or(report.to_string())
    })
    .await;
    assert_eq!(
        http_client::get(member.client_address(), "/livez").await.0,
        200
    );
}

/// Returns three running members, of which only the first serves. The second does not for this reason.
async fn split(reason: Reason) -> Cluster {
    let mut cluster = after_force("auto").await;
    if reason == Reason::AwaitsMajority {
        // No cluster on this list serves, so the member keeps waiting.
        let second = &mut cluster.members[1];
        let list = format!(
            "{}={},x=http://127.0.0.1:1",
            second.name(),
            second.peer_url()
        );
        second.run_on_data("force-new-cluster", &[]);
        second.set_cluster(&list, "auto");
    }
    cluster.members.iter_mut().for_each(ServerProcess::spawn);
    for (member, reason) in cluster.members[1..].iter().zip([reason, Reason::Fenced]) {
        logs(member, CLOSES).await;
        shows(member, reason).await;
    }
    cluster
}

async fn costs_the_go_client_nothing(program: &Path, reason: Reason) {
    if let Reason::Fenced | Reason::AwaitsMajority = reason {
        let cluster = split(reason).await;
        let load = Load::start(program, &cluster).await;
        return load.has_no_bad_calls(reason).await;
    }
    let (mut cluster, links, disk) = linked(&[]).await;
    put(&cluster.members[0], &key(1), &key(1)).await.unwrap();
    let load = Load::start(program, &cluster).await;
    let [identity, moved] =
        ["member/identity", "moved"].map(|it| cluster.members[SICK].data_dir().join(it));
    match reason {
        Reason::Fenced | Reason::AwaitsMajority => unreachable!("it needs another cluster"),
        Reason::DroppedOut => fs::rename(&identity, &moved).unwrap(),
        Reason::Stalled => disk.hang_at("/wal/"),
        Reason::CutOff => cut(&links, &[0, 1]),
        Reason::Lagging => {
            cut(&links, &[0, 1]);
            leave_behind(&cluster, &links).await;
        }
        Reason::CatchingUp | Reason::Corrupt => {
            cluster.members[SICK].stop();
            match reason {
                Reason::Corrupt => assert!(forge(&cluster.members[SICK].data_dir(), 1)),
                _ => leave_behind(&cluster, &links).await,
            }
            start(&mut cluster, &links, SICK);
        }
    }
    let sick = &cluster.members[SICK];
    match reason {
        Reason::DroppedOut | Reason::CatchingUp => logs(sick, CLOSES).await,
        // Members compare their hashes once a minute.
        _ => {
            within(LIMIT, PASSES_ON, async || {
                sick.stderr()
                    .contains(PASSES_ON)
                    .then_some(())
                    .ok_or(sick.stderr())
            })
            .await
        }
    }
    if reason != Reason::CatchingUp {
        sleep(SETTLING).await;
    }
    load.has_no_bad_calls(reason).await;
    shows(sick, reason).await;
    match reason {
        Reason::Corrupt => return,
        Reason::DroppedOut => fs::rename(&moved, &identity).unwrap(),
        Reason::Stalled => disk.resume(),
        _ => {
            links.heal();
            // Otherwise the bytes that wait at the bottleneck would still have to pass it.
            links.reset(0, SICK);
        }
    }
    logs(sick, OPENS).await;
    eventually("it serves again", async || put(sick, "k", "v").await).await;
}

#[test]
#[ignore = "needs Go"]
fn no_reason_of_a_sick_member_costs_the_go_client_a_call() {
    let program = Load::build();
    std::thread::scope(|scope| {
        for reasons in Reason::ALL.chunks(2) {
            scope.spawn(|| {
                for reason in reasons.iter().copied() {
                    single_threaded_runtime()
                        .block_on(costs_the_go_client_nothing(&program, reason));
                }
            });
        }
    });
}

/// Runs etcdctl, which has the Go client, against the sick member alone.
fn follow(cluster: &Cluster, words: &str) -> Load {
    let folder = TempDir::new().unwrap();
    let output = File::create(folder.path().join("calls")).unwrap();
    let mut command = Command::new(etcdctl());
    command
        .args(["--endpoints", &cluster.members[SICK].client_url()])
        .args(words.split(' '));
    let child = spawn(command.stdout(output).stderr(Stdio::null())).unwrap();
    Load { child, folder }
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn a_client_with_one_endpoint_keeps_its_lease_while_that_disk_stalls() {
    let (cluster, _links, disk) = linked(&[]).await;
    let leader = JsonClient::new(&cluster.members[0].client_url());
    leader.ok("LeaseGrant", json!({"ID": 7, "TTL": 4})).await;
    let renewals = follow(&cluster, "lease keep-alive 7");
    renewals.prints("keepalived").await;
    disk.hang_at("/wal/");
    put(&cluster.members[0], "k", "v").await.unwrap();
    logs(&cluster.members[SICK], PASSES_ON).await;
    sleep(Duration::from_secs(5)).await;
    disk.resume();
    assert_ne!(
        leader.ok("LeaseTimeToLive", json!({"ID": 7})).await["TTL"],
        "-1"
    );
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn a_client_with_one_endpoint_and_a_password_keeps_its_watch_across_a_short_cut_and_a_compaction()
 {
    // etcdctl requires a leader, so the cut must end within four election timeouts.
    let (cluster, links, _disk) = linked(&["--election-timeout=3000"]).await;
    let root = JsonClient::new(&cluster.members[0].client_url())
        .enable_auth()
        .await;
    let write =
        async |key| root.ok("Put", json_client::key(key)).await["header"]["revision"].take();
    write("key-before").await;
    let watch = follow(
        &cluster,
        "--user root:secret-root watch --prefix key --rev 1",
    );
    watch.prints("key-before").await;
    cut(&links, &[0, 1]);
    logs(&cluster.members[SICK], PASSES_ON).await;
    write("key-during").await;
    write("other").await;
    root.ok("Compact", json!({"revision": write("other").await}))
        .await;
    sleep(Duration::from_secs(2)).await;
    links.heal();
    watch.prints("key-during").await;
}

/// etcd's Go client 3.7.5 logs in before it resumes a watch, and gives the watch up if that fails.
#[tokio::test]
#[ignore = "needs etcdctl"]
async fn a_client_with_a_password_goes_on_waiting_for_a_lock_while_it_reaches_no_quorum() {
    let (cluster, links, _disk) = linked(&[]).await;
    let root = JsonClient::new(&cluster.members[0].client_url())
        .enable_auth()
        .await;
    root.ok("Put", json_client::key("lock/holder")).await;
    let waiter = follow(&cluster, "--user root:secret-root lock --ttl 600 lock");
    let all = json!({"key": json_client::bytes("lock/"), "range_end": json_client::bytes("lock0")});
    while root.ok("Range", all.clone()).await["count"] != "2" {
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(2)).await;
    cut(&links, &[0, 1]);
    // The watch would be ended after a request timeout, and the login be tried for 22 seconds.
    sleep(Duration::from_secs(36)).await;
    links.heal();
    root.ok("DeleteRange", json_client::key("lock/holder"))
        .await;
    waiter.prints("lock/").await;
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn a_client_with_one_endpoint_waits_out_a_short_cut_with_a_watch_and_a_single_renewal() {
    let (cluster, links, _disk) = linked(&["--election-timeout=3000"]).await;
    let leader = JsonClient::new(&cluster.members[0].client_url());
    leader.ok("LeaseGrant", json!({"ID": 7, "TTL": 600})).await;
    put(&cluster.members[0], "key-before", "v").await.unwrap();
    let watch = follow(&cluster, "watch --prefix key --rev 1");
    watch.prints("key-before").await;
    cut(&links, &[0, 1]);
    logs(&cluster.members[SICK], PASSES_ON).await;
    let renewal = follow(&cluster, "--command-timeout=60s lease keep-alive --once 7");
    put(&cluster.members[0], "key-during", "v").await.unwrap();
    sleep(Duration::from_millis(1500)).await;
    links.heal();
    watch.prints("key-during").await;
    renewal.prints("keepalived").await;
}

#[tokio::test]
async fn a_watcher_learns_where_to_resume_although_another_one_starts_in_the_future() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let sick = &cluster.members[SICK];
    let create = |id: i64, start: i64| json!({"create_request": {"key": json_client::bytes("quiet"), "watch_id": id, "start_revision": start}});
    let mut watch = JsonClient::new(&sick.client_url()).open("Watch", create(1, 0));
    watch.next().await.unwrap();
    watch.ask(create(2, 1000)).await.unwrap();
    put(sick, "other", "v").await.unwrap();
    fs::remove_file(sick.data_dir().join("member/identity")).unwrap();
    let progress = watch.next().await.unwrap();
    assert_eq!(
        [&progress["watch_id"], &progress["header"]["revision"]],
        ["1", "2"]
    );
    assert!(watch.next().await.is_err());
}

#[tokio::test]
async fn a_member_that_has_dropped_out_gives_out_no_data_until_the_others_lose_their_quorum() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let [other, stopped, sick] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    put(sick, "secret", "v").await.unwrap();
    fs::remove_file(sick.data_dir().join("member/identity")).unwrap();
    logs(sick, CLOSES).await;
    JsonClient::new(&other.client_url()).enable_auth().await;
    let mut range = json_client::key("secret");
    range["serializable"] = json!(true);
    let client = JsonClient::new(&sick.client_url());
    for (method, request) in [
        ("Range", range.clone()),
        ("ListKeys", json!({})),
        ("ListAccesses", json!({})),
        ("ListWatchers", json!({})),
        ("Snapshot", json!({})),
    ] {
        let result = client.call(method, request).await;
        assert_eq!(result, Err(NO_LEADER.into()), "{method}");
    }
    stopped.kill();
    logs(sick, OPENS).await;
    client.ok("Range", range).await;
}

#[tokio::test]
async fn a_member_that_wakes_from_a_pause_does_not_execute_a_cancelled_write() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    let mut client = RawClient::connect(server.client_address());
    client.open_windows();
    let call = |key: &str| {
        RawCall::grpc(
            "KV/Put",
            &PutRequest {
                key: key.into(),
                ..PutRequest::default()
            },
        )
    };
    client.start(&call("before"));
    client.run_until(|it| it.open_calls() == 0);
    server.signal(libc::SIGSTOP);
    // They are more than a connection usually reads in one turn.
    (0..300).for_each(|_| client.start(&call("cancelled")));
    (0..300).for_each(|_| client.cancel_newest());
    client.start(&call("after"));
    client.write().unwrap();
    sleep(Duration::from_secs(1)).await;
    server.signal(libc::SIGCONT);
    client.run_until(|it| it.open_calls() == 0);
    assert!(get(&server, "after", false).await.unwrap().is_some());
    assert_eq!(get(&server, "cancelled", false).await, Ok(None));
}

#[tokio::test]
async fn a_member_reports_readiness_only_once_it_has_joined() {
    const READY: &str = "ready to serve client requests";
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[0].spawn();
    cluster.members[0].wait_until_ready();
    assert!(!cluster.members[0].stderr().contains(READY));
    cluster.members[1].spawn();
    logs(&cluster.members[0], READY).await;
}
