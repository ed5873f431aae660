//! `metastore migrate`.

use std::fs::{self, File};
use std::process::Child;

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{RequestOp, TxnRequest};
use metastore_test_support::cluster::{self, Cluster};
use metastore_test_support::etcd_programs::{etcd, etcdutl};
use metastore_test_support::eventually::eventually;
use metastore_test_support::server_process::{kill_with_parent_thread, spawn, wait_with_timeout};
use rustix::process::{Pid, Signal, kill_process};

use super::etcd_tools::USERS;
use super::*;

/// The command reports its lag every two seconds.
const PROGRESS_REPORTS_MAX: usize = 60;

/// A running command.
struct Move<'a>(&'a Folder, Child);

impl<'a> Move<'a> {
    fn start(folder: &'a Folder, source: &ServerProcess, target: &ServerProcess) -> Self {
        let arguments = format!(
            "migrate --ignore quota --user root:r --from {} --to {}",
            source.client_url(),
            target.client_url()
        );
        Self::with(folder, &arguments)
    }

    fn with(folder: &'a Folder, arguments: &str) -> Self {
        let (mut command, log) = (
            folder.command(&program_under_test(), arguments),
            File::create(folder.path("log")).unwrap(),
        );
        kill_with_parent_thread(command.stdout(log.try_clone().unwrap()).stderr(log));
        Self(folder, spawn(&mut command).unwrap())
    }

    /// Returns when a new target of that program follows the source.
    async fn to(
        folder: &'a Folder,
        source: &ServerProcess,
        program: &Path,
    ) -> (Self, ServerProcess) {
        let target = ServerProcess::of(program, &[]);
        let started = Self::start(folder, source, &target);
        started.says("saved").await;
        let tool = if program == program_under_test() {
            program.into()
        } else {
            etcdutl()
        };
        let target = folder.restore(&tool, "migrate.db", target).await;
        started.says("HashKV").await;
        (started, target)
    }

    async fn says(&self, text: &str) {
        let log = || fs::read_to_string(self.0.path("log")).unwrap();
        eventually(text, async || log().find(text).ok_or_else(log)).await;
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.1), signal).unwrap();
    }

    async fn cut_over(&self) {
        self.signal(Signal::USR1);
        // How long the backlog takes depends on the machine, so each report of progress restarts the timeout.
        let log = || fs::read_to_string(self.0.path("log")).unwrap();
        for _ in 0..PROGRESS_REPORTS_MAX {
            let before = log();
            if before.contains("cut over at") {
                return;
            }
            let progress = async || (log() != before).then_some(()).ok_or_else(log);
            eventually("progress of the cut-over", progress).await;
        }
        panic!("the cut-over does not end: {}", log());
    }

    async fn ends(mut self, code: i32, text: &str) {
        self.says(text).await;
        assert_eq!(
            wait_with_timeout(&mut self.1, Duration::from_secs(20)).code(),
            Some(code)
        );
    }
}

/// Whether the clients may write. On a busy machine the target can be slower than they are, and then the command waits
/// "until clients write less". So they pause once it has fallen far behind, and resume for the cut-over itself. Its
/// preparation reports no lag, so there they write only `late_rounds` times.
fn keeps_up(folder: &Folder, late_rounds: &Cell<u32>) -> bool {
    let log = fs::read_to_string(folder.path("log")).unwrap_or_default();
    let lag = |text: &str| text.split(' ').next()?.parse::<u32>().ok();
    let mut lags = log.split(", lag ").skip(1).filter_map(lag);
    match log.contains("preparing the cut-over") {
        true if log.contains("stopped writes") => true,
        true => late_rounds.replace(late_rounds.get().saturating_sub(1)) > 0,
        false => lags.all(|it| it < 500),
    }
}

async fn move_under_load(from: &Path, to: &Path) {
    let (folder, source) = (Folder::new(), started(from, &[]));
    grant(&source, 1, 600).await;
    fill(&source, "k", 600, 10, 0).await;
    let work = async {
        let (running, mut target) = Move::to(&folder, &source, to).await;
        // Two small requests that delete more keys than a transaction may name. Those of the lease are no range.
        fill(&source, "k", 150, 10, 1).await;
        fill(&source, "range", 300, 10, 0).await;
        let mut client = source.connect().await;
        for n in 0..150 {
            put(&client, format!("k{n}-between"), 1, 0).await.unwrap();
        }
        client
            .lease
            .lease_revoke(LeaseRevokeRequest { id: 1 })
            .await
            .unwrap();
        delete_prefix(&client, "range").await.unwrap();
        target.kill();
        target.start();
        compact(&source, 500).await;
        grant(&source, 2, 700).await;
        grant(&source, 3, 800).await;
        fill(&source, "leased", 2, 1, 3).await;
        running.cut_over().await;
        (running, target)
    };
    let late_rounds = Cell::new(64);
    let may_write = || keeps_up(&folder, &late_rounds);
    let ((running, target), acknowledged) = under_load(&source, may_write, work).await;
    assert!(
        cluster::put(&source, "late", "1")
            .await
            .unwrap_err()
            .contains("corrupt cluster")
    );
    let last = hash(&source, 0).await;
    assert!(hash(&target, 0).await == last && last.0 >= acknowledged);
    assert_eq!(
        [
            lease(&target, 1).await,
            lease(&target, 2).await,
            lease(&target, 3).await
        ],
        [(0, 0), (700, 0), (800, 2)]
    );
    running.says("until the source has stopped").await;
    running.signal(Signal::INT);
    running.ends(0, "cut over at").await;
    assert_eq!(
        put(&target.connect().await, "next".into(), 1, 0)
            .await
            .unwrap(),
        last.0 + 1
    );
}

#[tokio::test]
async fn a_move_under_load_keeps_every_revision() {
    move_under_load(&program_under_test(), &program_under_test()).await;
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn so_does_one_from_etcd_and_one_back() {
    move_under_load(&etcd(), &program_under_test()).await;
    move_under_load(&program_under_test(), &etcd()).await;
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn users_and_roles_that_change_during_a_move_arrive() {
    for [from, to] in [
        [etcd(), program_under_test()],
        [program_under_test(), etcd()],
    ] {
        let (folder, source) = (Folder::new(), started(&from, &["--bcrypt-cost=4"]));
        folder
            .etcdctl(
                &source,
                "",
                &format!(
                    "{USERS}; user add gone:g; role add old; user grant-role app old; put k 1"
                ),
            )
            .await;
        let (running, target) = Move::to(&folder, &source, &to).await;
        let changes = "auth enable; user delete gone; role delete old; user delete cert; user add cert:c; user delete app; user add app:new; \
            role add writer; role grant-permission writer readwrite k; user grant-role app writer; role grant-permission reader write k --prefix; put k 2";
        folder.etcdctl(&source, "root:r", changes).await;
        running.cut_over().await;
        for (user, commands) in [
            (
                "root:r",
                "user list; role list; role get reader; user get app",
            ),
            ("app:new", "get k"),
            ("cert:c", "user get cert"),
        ] {
            assert_eq!(
                folder.etcdctl(&target, user, commands).await,
                folder.etcdctl(&source, user, commands).await
            );
        }
        assert!(
            cluster::put(&target, "k", "3")
                .await
                .unwrap_err()
                .contains("user name is empty")
        );
    }
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_revision_that_etcd_cannot_repeat_names_the_flag_and_the_move_goes_on() {
    let limits = ["--max-txn-ops=200", "--max-request-bytes=3000000"];
    let (folder, source) = (Folder::new(), started(&program_under_test(), &limits));
    let (mut running, mut target) = Move::to(&folder, &source, &etcd()).await;
    let puts = (0..200).map(|n| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: vec![n],
            ..Default::default()
        })),
    });
    source
        .connect()
        .await
        .kv
        .txn(TxnRequest {
            success: puts.collect(),
            ..Default::default()
        })
        .await
        .unwrap();
    fill(&source, "large", 1, 2_500_000, 0).await;
    for (raised, text) in [
        (1, "revision 2; raise its --max-txn-ops to at least 200"),
        (2, "revision 3; raise its --max-request-bytes"),
    ] {
        running.ends(1, text).await;
        target.stop();
        target.set_extra_flags(&limits[..raised]);
        target.start();
        running = Move::start(&folder, &source, &target);
    }
    running.says("HashKV").await;
    running.cut_over().await;
    assert_eq!(hash(&target, 0).await, hash(&source, 0).await);
}

/// etcd 3.7.4 keeps the record of the bump for ever, and counts it in HashKV.
#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn an_etcd_that_was_restored_with_a_bump_is_compared_by_its_keys() {
    let (folder, first) = (Folder::new(), started(&program_under_test(), &[]));
    fill(&first, "k", 1100, 1, 0).await;
    folder.save(&first, "file").await;
    let source = folder
        .restore(
            &etcdutl(),
            "file --bump-revision 1000 --mark-compacted",
            ServerProcess::of(&etcd(), &[]),
        )
        .await;
    let (running, _target) = Move::to(&folder, &source, &program_under_test()).await;
    running.cut_over().await;
    running.ends(0, "the same keys at revision 2101").await;
}

#[tokio::test]
async fn a_lease_expires_at_the_target_only_after_all_members_of_the_source_have_stopped() {
    let (folder, mut cluster) = (Folder::new(), Cluster::of(2, &[]));
    cluster.start();
    let [source, other] = &mut cluster.members[..] else {
        unreachable!()
    };
    let (running, target) = Move::to(&folder, source, &program_under_test()).await;
    grant(source, 1, 4).await;
    fill(source, "lock", 1, 1, 1).await;
    // From now on, HashKV for revision 0 is that of nothing.
    compact(source, 0).await;
    running.cut_over().await;
    running
        .says(&format!("HashKV {} at revision 2", hash(source, 2).await.1))
        .await;
    // Another cluster answers at the only address that was given.
    source.kill();
    source.wipe();
    source.set_extra_flags(&["--initial-cluster-token=other"]);
    source.set_cluster(&format!("m1={}", source.peer_url()), "new");
    source.start();
    tokio::time::sleep(Duration::from_secs(16)).await;
    assert_eq!(lease(&target, 1).await, (4, 1));
    other.kill();
    running.ends(0, "the source has stopped;").await;
    eventually("the end of the lease", async || {
        (lease(&target, 1).await == (0, 0))
            .then_some(())
            .ok_or("it lives".into())
    })
    .await;
}

#[tokio::test]
async fn a_write_to_the_target_fails_the_cut_over_before_it_stops_the_source() {
    let (folder, source) = (Folder::new(), started(&program_under_test(), &[]));
    let (running, target) = Move::to(&folder, &source, &program_under_test()).await;
    cluster::put(&target, "k", "theirs").await.unwrap();
    running.signal(Signal::USR1);
    running
        .ends(1, "the source is unchanged: the target differs")
        .await;
    cluster::put(&source, "k", "ours").await.unwrap();
    Move::start(&folder, &source, &target)
        .ends(1, "at revision 2 is not a copy")
        .await;
    Move::start(&folder, &source, &source)
        .ends(1, "both sides are cluster")
        .await;
}

#[tokio::test]
async fn the_endpoints_of_each_side_must_be_of_one_cluster() {
    let (folder, source) = (Folder::new(), started(&program_under_test(), &[]));
    let (running, target) = Move::to(&folder, &source, &program_under_test()).await;
    running.signal(Signal::INT);
    running.ends(1, "the source is unchanged").await;
    let other = started(&program_under_test(), &[]);
    let [from, to, third] = [&source, &target, &other].map(ServerProcess::client_url);
    for (flag, sides) in [
        ("--to", format!("--from {from} --to {to},{third}")),
        ("--to", format!("--from {from} --to {to},{from}")),
        ("--from", format!("--from {from},{third} --to {to}")),
    ] {
        Move::with(
            &folder,
            &format!("migrate --cut-over --ignore quota {sides}"),
        )
        .ends(1, &format!("{flag} names two clusters"))
        .await;
    }
    cluster::put(&source, "k", "1").await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_cut_over_that_would_disable_authentication_is_refused() {
    let (folder, source) = (Folder::new(), started(&program_under_test(), &[]));
    let (running, target) = Move::to(&folder, &source, &program_under_test()).await;
    let enable = "user add root:r; user grant-role root root; auth enable";
    folder.etcdctl(&target, "", enable).await;
    running.signal(Signal::USR1);
    running.says("--ignore auth").await;
    running.says("the cut-over is refused").await;
    folder.etcdctl(&source, "", enable).await;
    running.cut_over().await;
}

#[tokio::test]
async fn a_failure_during_the_cut_over_frees_the_source() {
    let (folder, source) = (Folder::new(), started(&program_under_test(), &[]));
    grant(&source, 1, 600).await;
    let (running, _target) = Move::to(&folder, &source, &program_under_test()).await;
    running.signal(Signal::STOP);
    source
        .connect()
        .await
        .lease
        .lease_revoke(LeaseRevokeRequest { id: 1 })
        .await
        .unwrap();
    grant(&source, 1, 900).await;
    fill(&source, "k", 1, 1, 1).await;
    running.signal(Signal::CONT);
    running.signal(Signal::USR1);
    running
        .ends(
            1,
            "the source accepts writes again: lease 1 was granted again",
        )
        .await;
    cluster::put(&source, "k", "ours").await.unwrap();
}

#[tokio::test]
async fn the_address_is_taken_over_only_after_a_cut_over_that_has_passed_its_checks() {
    let limits = ["--max-txn-ops=129", "--max-request-bytes=1600000"];
    let (folder, mut source) = (Folder::new(), started(&program_under_test(), &limits));
    let flag = format!("--take-over-client-urls={}", source.client_url());
    let target = ServerProcess::metastore(&[&flag, "--quota-backend-bytes=9000000"]);
    let running = Move::start(&folder, &source, &target);
    running.says("saved").await;
    let mut target = folder
        .restore(&program_under_test(), "migrate.db", target)
        .await;
    running.signal(Signal::USR1);
    for text in [
        "--max-txn-ops=128",
        "--max-request-bytes=1572864",
        "room for 8 MiB",
        "the cut-over is refused",
    ] {
        running.says(text).await;
    }
    source.kill();
    target.kill();
    target.set_extra_flags(&[&flag, limits[0], limits[1]]);
    target.start();
    source.start();
    running.cut_over().await;
    source.kill();
    for _ in 0..2 {
        eventually("the take-over", async || {
            cluster::put(&source, "k", "v").await
        })
        .await;
        target.kill();
        target.start();
    }
}

#[tokio::test]
async fn the_member_of_a_killed_command_stops() {
    let (folder, source, ports) = (
        Folder::new(),
        started(&program_under_test(), &[]),
        ServerProcess::metastore(&[]),
    );
    let (from, url, peer) = (source.client_url(), ports.client_url(), ports.peer_url());
    let running = Move::with(
        &folder,
        &format!(
            "migrate --from {from} -- --listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls {peer}"
        ),
    );
    running.says("HashKV").await;
    running.signal(Signal::KILL);
    running.says("closed etcd server").await;
}
