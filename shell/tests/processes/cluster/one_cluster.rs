//! Operators' mistakes that would leave two clusters, or give up acknowledged writes.

mod stale_members;

use std::fs;
use std::time::Duration;

use metastore_checkers::careless::key;
use metastore_proto::etcdserverpb::{MemberAddRequest, MemberUpdateRequest};
use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::{Cluster, get, put, status_text};
use metastore_test_support::eventually::{eventually, logs};
use metastore_test_support::forgery::forge;
use metastore_test_support::http_client;
use metastore_test_support::json_client::JsonClient;
use metastore_test_support::server_process::{ServerProcess, copy_directory};
use serde_json::json;
use tokio::time::sleep;

use super::drop_out::NO_LEADER;
use super::managed::{has_voters, managed, run, status};
use crate::identity_of;

const FORCE: &[&str] = &["--force-new-cluster"];

fn only(member: &ServerProcess) -> String {
    format!("{}={}", member.name(), member.peer_url())
}

async fn writes(member: &ServerProcess, key: &str) {
    eventually("a put", async || put(member, key, key).await).await;
}

async fn has(member: &ServerProcess, key: &str) -> bool {
    eventually("a get", async || get(member, key, false).await)
        .await
        .is_some()
}

/// Checks that a member is fenced, refuses clients, and keeps its data.
async fn is_fenced(member: &mut ServerProcess, advice: &str) {
    logs(member, advice).await;
    member.wait_until_ready();
    let refusal = Err("Unavailable: etcdserver: server stopped".into());
    assert_eq!(put(member, "k", "v").await, refusal);
    assert_eq!(get(member, "k", true).await.map(drop), refusal);
    let address = member.client_address();
    let keys = JsonClient::new(&member.client_url())
        .call("ListKeys", json!({}))
        .await;
    assert_eq!(keys, Err(NO_LEADER.into()));
    assert_eq!(http_client::get(address, "/readyz").await.0, 503);
    assert_eq!(http_client::get(address, "/livez").await.0, 200);
    let metrics = http_client::get(address, "/metrics").await.1;
    assert!(metrics.contains("metastore_split_brain 1"));
    let (is_healthy, report) = status(member, "");
    assert!(
        !is_healthy && report["problems"].to_string().contains(advice),
        "{report}"
    );
    assert!(!member.data_dir().join("replaced-1").exists());
}

/// Forces a stopped member, and starts it with only itself in its list.
fn force_alone(member: &mut ServerProcess, state: &'static str) {
    member.set_cluster(&only(member), state);
    match state {
        "auto" => member.run_on_data("force-new-cluster", &[]),
        _ => member.set_extra_flags(FORCE),
    }
    member.start();
    member.set_extra_flags(&[]);
}

/// Returns three stopped members, of which the first has been forced.
pub(super) async fn after_force(state: &'static str) -> Cluster {
    let mut cluster = Cluster::of(3, &[]);
    cluster.set_initial_clusters(state);
    cluster.start();
    writes(&cluster.members[0], "before").await;
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    let forced = &mut cluster.members[0];
    force_alone(forced, state);
    forced.stop();
    cluster.set_initial_clusters(state);
    cluster
}

async fn the_history_that_a_force_has_left_is_fenced(state: &'static str) {
    let mut cluster = after_force(state).await;
    let [forced, a, b] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    a.spawn();
    b.start();
    writes(b, "after").await;
    forced.start();
    for member in [&mut *a, &mut *b] {
        is_fenced(member, "may have acknowledged writes").await;
    }
    writes(forced, "forced").await;
    // They stay out although they have a quorum, and the winner is gone.
    forced.stop();
    for member in [&mut *a, &mut *b] {
        member.kill();
        member.spawn();
        is_fenced(member, "may have acknowledged writes").await;
    }
    // The operator decides for their writes after all.
    for member in [&mut *a, &mut *b] {
        member.run_on_data("unfence", &[]);
        member.stop();
        member.spawn();
    }
    assert!(has(b, "after").await && !has(a, "forced").await);
}

#[tokio::test]
async fn the_history_that_a_force_has_left_is_fenced_in_the_state_auto() {
    the_history_that_a_force_has_left_is_fenced("auto").await;
}

#[tokio::test]
async fn the_history_that_a_force_has_left_is_fenced_in_the_state_new() {
    the_history_that_a_force_has_left_is_fenced("new").await;
}

#[tokio::test]
async fn a_fenced_member_does_not_replace_itself_after_damage() {
    let mut cluster = after_force("auto").await;
    let [forced, a, b] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    a.spawn();
    b.start();
    for key in ["damaged", "later", "last"] {
        writes(b, key).await;
    }
    forced.start();
    is_fenced(b, "may have acknowledged writes").await;
    b.stop();
    let segment = b.data_dir().join("member/wal/0000000000000001.wal");
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes.windows(7).position(|it| it == b"damaged").unwrap();
    bytes[at] ^= 1;
    fs::write(&segment, bytes).unwrap();
    assert!(b.run_to_error().stderr.contains("does not replace itself"));
}

/// etcd needs that flag only at the first start, and stops the others in this case too.
#[tokio::test]
async fn a_force_fences_although_the_members_no_longer_advertise_their_peer_urls() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    for member in &mut cluster.members {
        member.stop();
        member.omit_peer_url(true);
        member.start();
    }
    let (forced, others) = cluster.members.split_first_mut().unwrap();
    forced.stop();
    force_alone(forced, "new");
    for member in others {
        logs(member, "refuses all clients").await;
    }
    let members = forced.connect().await.members().await.unwrap();
    assert_eq!(members[0].peer_ur_ls, [forced.peer_url()]);
}

#[tokio::test]
async fn of_two_survivors_that_were_forced_none_is_joined_until_the_operator_chooses() {
    let mut cluster = managed(5, &[]);
    cluster.start();
    writes(&cluster.members[0], "first").await;
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    let (survivors, lost) = cluster.members.split_at_mut(2);
    for member in &mut *survivors {
        member.run_on_data("force-new-cluster", &[]);
        member.spawn();
    }
    lost.iter_mut().for_each(ServerProcess::wipe);
    lost.iter_mut().for_each(ServerProcess::spawn);
    logs(&lost[0], "are in several clusters").await;
    for member in &mut *survivors {
        waits(member).await;
        assert!(
            lost[0]
                .stderr()
                .contains(&format!("{} at {}", member.name(), member.peer_url()))
        );
    }
    survivors[1].stop();
    assert!(has(&lost[0], "first").await);
}

/// Checks that a member refuses clients, and says that it lacks a majority of its list.
async fn waits(member: &mut ServerProcess) {
    logs(member, "has yet to get a majority of its list").await;
    member.wait_until_ready();
    assert!(put(member, "k", "v").await.is_err());
    assert!(get(member, "k", true).await.is_err());
    assert!(!status(member, "").0);
}

/// Stops some members, and restores each of them alone from a snapshot of the first.
fn restore_alone(members: &mut [ServerProcess]) {
    let file = members[0].data_dir().with_file_name("snapshot.db");
    let (file, url) = (file.display(), members[0].client_url());
    let saved = run(&format!("snapshot save {file} --endpoints {url}"));
    assert!(saved.status.success(), "{saved:?}");
    for member in members {
        member.kill();
        member.wipe();
        let (name, dir, url) = (member.name(), member.data_dir(), member.peer_url());
        let restored = run(&format!(
            "snapshot restore {file} --name {name} --data-dir {} --initial-advertise-peer-urls {url}",
            dir.display()
        ));
        assert!(restored.status.success(), "{restored:?}");
    }
}

#[tokio::test]
async fn of_three_members_that_were_each_restored_alone_none_serves_until_the_operator_chooses() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    restore_alone(&mut cluster.members);
    cluster.members.iter_mut().for_each(ServerProcess::spawn);
    for member in &mut cluster.members {
        waits(member).await;
    }
    let mut winner = cluster.members.remove(0);
    for member in &mut cluster.members {
        member.kill();
        member.wipe();
        member.spawn();
    }
    winner.wait_until_healthy();
    has_voters(&winner, 3).await;
}

#[tokio::test]
async fn a_member_that_was_restored_beside_its_cluster_is_fenced_and_is_not_joined() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    restore_alone(&mut cluster.members[..1]);
    let [restored, a, b] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    writes(a, "later").await;
    restored.spawn();
    is_fenced(restored, "has acknowledged no write").await;
    writes(b, "still").await;
    // The leader learns of the fence in its next round.
    eventually("no critical problem", async || {
        let report = status(b, "").1;
        let is_degraded = report["health"] == "degraded";
        is_degraded.then_some(()).ok_or(report.to_string())
    })
    .await;
    a.kill();
    a.wipe();
    a.spawn();
    logs(a, "the cluster has data but no leader").await;
}

#[tokio::test]
async fn a_forgotten_restore_and_a_lost_disk_do_not_outvote_good_data() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    restore_alone(&mut cluster.members[..1]);
    let [restored, lost, good] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    writes(good, "later").await;
    lost.kill();
    lost.wipe();
    good.kill();
    [&mut *restored, lost, good]
        .into_iter()
        .for_each(ServerProcess::spawn);
    logs(lost, "are in several clusters").await;
    waits(restored).await;
    assert!(!lost.has_identity());
}

#[tokio::test]
async fn new_machines_that_an_old_cluster_calls_join_it() {
    let (mut old, mut new) = (managed(3, &[]), managed(2, &[]));
    new.members
        .iter_mut()
        .for_each(|it| it.set_name(&format!("new-{}", it.name())));
    new.set_initial_clusters("auto");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, old.initial_cluster()).unwrap();
    old.members
        .iter_mut()
        .for_each(|it| it.set_cluster_file(file.path()));
    old.start();
    writes(&old.members[0], "old").await;
    fs::write(&file, new.initial_cluster()).unwrap();
    logs(&old.members[0], "the desired members are now new-m1").await;
    new.start();
    assert!(has(&new.members[0], "old").await);
    has_voters(&new.members[1], 2).await;
}

#[tokio::test]
async fn running_copies_do_not_take_the_places_of_their_originals() {
    let (mut cluster, mut copies) = (Cluster::of(3, &[]), Cluster::of(3, &[]));
    cluster.start();
    // After a stop, each WAL says that its member has joined, so that the copies serve reads.
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    for (original, copy) in cluster.members.iter().zip(&copies.members) {
        copy_directory(&original.data_dir(), &copy.data_dir());
    }
    cluster.start();
    copies.members.iter_mut().for_each(ServerProcess::spawn);
    for at in 0..3 {
        cluster.members[at].stop();
        sleep(Duration::from_secs(3)).await;
        writes(&cluster.members[(at + 1) % 3], &at.to_string()).await;
        cluster.members[at].start();
        assert!(has(&cluster.members[at], &at.to_string()).await);
    }
    for copy in &copies.members {
        assert_eq!(get(copy, "0", true).await, Ok(None));
        assert!(copy.stderr().contains("a copy of a data directory"));
    }
}

/// They cannot be told from copies, and `member update` needs a quorum.
#[tokio::test]
async fn the_advice_brings_back_a_majority_that_has_moved_with_peer_tls() {
    let (authority, mut cluster) = (Authority::new("ca"), Cluster::of(3, &[]));
    cluster.use_tls(&authority.flags());
    for member in &mut cluster.members {
        member.set_client_tls(authority.client("server"));
    }
    cluster.start();
    let (stayed, moved) = cluster.members.split_first_mut().unwrap();
    let old_urls = Vec::from_iter(moved.iter().map(ServerProcess::peer_url));
    for member in &mut *moved {
        member.stop();
        member.move_peer_port();
    }
    let new_urls = Vec::from_iter(moved.iter().map(ServerProcess::peer_url));
    moved.iter_mut().for_each(ServerProcess::spawn);
    logs(&moved[0], "their old --initial-advertise-peer-urls").await;
    for (member, url) in moved.iter_mut().zip(&old_urls) {
        member.kill();
        member.advertise_peer_url(url);
        member.spawn();
    }
    for (member, url) in moved.iter().zip(&new_urls) {
        let request = MemberUpdateRequest {
            id: identity_of(member).member_id,
            peer_ur_ls: vec![url.clone()],
        };
        eventually("an update", async || {
            let mut members = stayed.connect().await.cluster;
            let updated = members.member_update(request.clone()).await;
            updated.map_err(status_text)
        })
        .await;
    }
    writes(&moved[1], "updated").await;
    stayed.stop();
    writes(&moved[0], "moved").await;
}

#[tokio::test]
async fn a_volume_from_before_its_cluster_grew_is_fenced() {
    let mut cluster = managed(3, &[]);
    let first = &mut cluster.members[0];
    first.set_cluster(&only(first), "auto");
    first.start();
    writes(first, "first").await;
    first.stop();
    let old = first.data_dir().with_file_name("old");
    copy_directory(&first.data_dir(), &old);
    cluster.set_initial_clusters("auto");
    cluster.start();
    has_voters(&cluster.members[0], 3).await;
    let first = &mut cluster.members[0];
    first.stop();
    first.wipe();
    copy_directory(&old, &first.data_dir());
    writes(&cluster.members[1], "main").await;
    // With its old list it knows no address, so it learns of the others from their calls.
    let first = &mut cluster.members[0];
    first.set_cluster(&only(first), "auto");
    first.spawn();
    is_fenced(first, "has a later membership").await;
    assert!(has(&cluster.members[1], "main").await);
}

/// Adds a learner by hand, and starts it with this list.
async fn add_learner(leader: &ServerProcess, learner: &mut ServerProcess, list: &str) {
    let request = MemberAddRequest {
        peer_ur_ls: vec![learner.peer_url()],
        is_learner: true,
    };
    eventually("the learner is added", async || {
        let mut members = leader.connect().await.cluster;
        members
            .member_add(request.clone())
            .await
            .map_err(status_text)
    })
    .await;
    learner.set_cluster(list, "existing");
    learner.spawn();
    learner.wait_until_ready();
}

#[tokio::test]
async fn the_volume_of_a_sole_voter_does_not_stop_its_former_learners() {
    let mut cluster = Cluster::of(3, &[]);
    let list = cluster.initial_cluster();
    let [first, a, b] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    first.set_cluster(&only(first), "new");
    first.start();
    writes(first, "first").await;
    add_learner(first, a, &format!("{},{}", only(first), only(a))).await;
    first.stop();
    let old = first.data_dir().with_file_name("old");
    copy_directory(&first.data_dir(), &old);
    first.set_extra_flags(&["--auto-promote-learners"]);
    first.start();
    first.set_extra_flags(&[]);
    a.wait_until_healthy();
    add_learner(first, b, &list).await;
    b.wait_until_healthy();
    writes(b, "main").await;
    assert!(has(a, "main").await);
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    let [first, a, b] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    first.wipe();
    copy_directory(&old, &first.data_dir());
    // Each start raises its term.
    for _ in 0..6 {
        first.spawn();
        first.wait_until_ready();
        first.kill();
    }
    first.start();
    a.spawn();
    logs(a, "refuses m1 as its leader").await;
    b.spawn();
    is_fenced(first, "has a later membership").await;
    assert!(has(a, "main").await && has(b, "main").await);
}

#[tokio::test]
async fn a_copy_of_a_sole_voter_reports_its_original() {
    let [mut original, mut copy] = [(); 2].map(|()| ServerProcess::metastore(&[]));
    original.start();
    original.stop();
    copy_directory(&original.data_dir(), &copy.data_dir());
    copy.start();
    original.start();
    logs(&copy, "runs on a copy of the data directory").await;
    assert!(!status(&copy, "").0 && status(&original, "").0);
    // An endpoint that is no member cannot hide behind one that answers.
    copy.stop();
    let report = status(&original, &format!(",{}", copy.client_url())).1;
    assert!(
        report.to_string().contains("Cannot get the status"),
        "{report}"
    );
}

#[tokio::test]
async fn a_drill_on_a_machine_that_a_force_has_left_stops_nothing() {
    let mut cluster = after_force("new").await;
    let [forced, spare, _] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    spare.wipe();
    copy_directory(&forced.data_dir(), &spare.data_dir());
    spare.set_cluster(&only(spare), "new");
    spare.set_extra_flags(FORCE);
    spare.start();
    forced.start();
    logs(forced, "has found a second cluster").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(put(forced, "k", "v").await, Ok(()));
}

#[tokio::test]
async fn a_drill_is_reported_and_stops_nothing_when_its_address_is_added_as_a_member() {
    let (mut cluster, mut lab) = (Cluster::of(3, &[]), Cluster::of(1, FORCE));
    cluster.start();
    writes(&cluster.members[0], "before").await;
    cluster.members[0].stop();
    copy_directory(&cluster.members[0].data_dir(), &lab.members[0].data_dir());
    cluster.members[0].start();
    lab.start();
    logs(&cluster.members[1], "present or former members").await;
    let request = MemberAddRequest {
        peer_ur_ls: vec![lab.members[0].peer_url()],
        is_learner: true,
    };
    let mut members = cluster.members[1].connect().await.cluster;
    eventually("the learner is added", async || {
        members
            .member_add(request.clone())
            .await
            .map_err(status_text)
    })
    .await;
    sleep(Duration::from_secs(6)).await;
    for member in &cluster.members {
        writes(member, "after").await;
    }
}

#[tokio::test]
async fn only_a_process_with_an_allowed_certificate_can_fence_a_member() {
    let (authority, mut cluster) = (Authority::new("ca"), Cluster::of(2, &[]));
    authority.issue("web");
    let mut flags = authority.flags();
    flags.push("--peer-cert-allowed-cn=server".into());
    cluster.use_tls(&flags);
    cluster.start();
    let [left, forced] = &mut cluster.members[..] else {
        unreachable!("there are two")
    };
    for name in ["web", "server"] {
        assert!(!left.stderr().contains("is fenced"));
        let path = |extension| authority.path(&format!("{name}.{extension}"));
        let pair = [
            format!("--peer-cert-file={}", path("crt")),
            format!("--peer-key-file={}", path("key")),
        ];
        let all = flags.iter().chain(&pair).map(String::as_str);
        forced.stop();
        forced.set_extra_flags(&Vec::from_iter(all.chain(FORCE.iter().copied())));
        forced.start();
        if name == "web" {
            sleep(Duration::from_secs(7)).await;
        }
    }
    logs(left, "is fenced").await;
}

#[tokio::test]
async fn status_is_unhealthy_for_endpoints_of_two_clusters_or_of_a_copy() {
    let [mut original, mut copy, mut other] = [(); 3].map(|()| ServerProcess::metastore(&[]));
    original.start();
    original.stop();
    copy_directory(&original.data_dir(), &copy.data_dir());
    [&mut original, &mut copy, &mut other]
        .into_iter()
        .for_each(ServerProcess::start);
    for (second, is_unhealthy) in [(&original, false), (&copy, true), (&other, true)] {
        // A slow disk may make the report "degraded".
        let report = status(&original, &format!(",{}", second.client_url())).1;
        assert_eq!(report["health"] == "unhealthy", is_unhealthy, "{report}");
    }
}

#[tokio::test]
async fn a_copy_of_a_corrupt_leader_does_not_outvote_the_good_member() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    has_voters(&cluster.members[0], 3).await;
    cluster.members[2].kill();
    cluster.members[2].wipe();
    writes(&cluster.members[0], &key(1)).await;
    cluster.members[0].stop();
    assert!(forge(&cluster.members[0].data_dir(), 1));
    cluster.members[0].start();
    if cluster.leader().await == 1 {
        cluster.move_leader(1, 0).await;
    }
    cluster.members[2].start();
    let [corrupt, good, _] = &cluster.members[..] else {
        unreachable!("there are three")
    };
    let id = identity_of(good).member_id;
    logs(good, "this member's data differs").await;
    assert_eq!(get(good, &key(1), true).await, Ok(Some(key(1))));
    assert_eq!(identity_of(good).member_id, id);
    let (is_healthy, report) = status(corrupt, "");
    assert!(
        !is_healthy && report.to_string().contains("The data of m2 differ"),
        "{report}"
    );
}
