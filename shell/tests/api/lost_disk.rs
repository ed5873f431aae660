//! A member starts without its data while the others cannot tell it in time that it has run before.

use std::time::Duration;

use metastore_test_support::cluster::{Cluster, get, put};
use metastore_test_support::eventually::{eventually, logs};
use metastore_test_support::server_process::ServerProcess;

const LIMIT: Duration = Duration::from_secs(20);

/// Waits until the member has exited with an error, and returns what it has logged.
async fn last_words(member: &mut ServerProcess) -> String {
    eventually("the member exits", async || match member.is_running() {
        true => Err(member.stderr()),
        false => Ok(()),
    })
    .await;
    assert_eq!(member.wait_for_exit().code(), Some(1));
    member.stderr()
}

/// Starts a member without its data. Its peer is paused until the member has given up asking it.
async fn start_wiped_beside(member: &mut ServerProcess, slow: &ServerProcess) {
    member.wipe();
    slow.signal(libc::SIGSTOP);
    member.spawn();
    eventually("the member creates a data directory", async || {
        let exists = member.has_identity();
        exists.then_some(()).ok_or_else(|| member.stderr())
    })
    .await;
    slow.signal(libc::SIGCONT);
}

async fn assert_refused(member: &mut ServerProcess) {
    let log = last_words(member).await;
    let advice = ["knows it with another data directory", "then `member add`"];
    assert!(advice.iter().all(|it| log.contains(it)), "{log}");
}

#[tokio::test]
async fn a_wiped_member_beside_a_slow_peer_is_refused_and_the_write_survives() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    cluster.members[2].stop();
    cluster.write_through_any_of(&[0, 1], "k", LIMIT).await;
    let [a, b, c] = &mut cluster.members[..] else {
        unreachable!("there are three");
    };
    a.kill();
    b.kill();
    c.spawn();
    start_wiped_beside(b, c).await;
    assert_refused(b).await;
    a.spawn();
    let found = eventually("a read", async || get(c, "k", false).await).await;
    assert_eq!(found, Some(String::new()));
}

/// Its flags list only itself, so it asks nobody.
#[tokio::test]
async fn the_wiped_first_member_of_a_cluster_that_has_grown_is_refused() {
    let mut first = ServerProcess::metastore(&[]).named("first");
    first.start();
    let mut second = ServerProcess::metastore(&[]).named("second");
    let url = second.peer_url();
    let added = first.connect().await.add_member(&url, false).await;
    added.expect("a member is added");
    let list = format!("first={},second={url}", first.peer_url());
    second.set_cluster(&list, "existing");
    second.start();
    first.kill();
    start_wiped_beside(&mut first, &second).await;
    assert_refused(&mut first).await;
}

#[tokio::test]
async fn a_reinstalled_member_with_writes_gives_way_only_to_former_peers_that_serve() {
    let mut members = ["a", "b", "c"].map(|it| ServerProcess::metastore(&[]).named(it));
    members[0].start();
    for count in 2..=3 {
        let (url, first) = (members[count - 1].peer_url(), &members[0]);
        let add = async || first.connect().await.add_member(&url, false).await;
        eventually("a member is added", async || {
            add().await.map_err(|it| it.to_string())
        })
        .await;
        let list = members[..count]
            .iter()
            .map(|it| format!("{}={}", it.name(), it.peer_url()));
        let list = Vec::from_iter(list).join(",");
        members[count - 1].set_cluster(&list, "existing");
        members[count - 1].start();
    }
    members.iter_mut().for_each(|it| _ = it.stop());
    let [a, b, c] = &mut members;
    a.wipe();
    a.start();
    put(a, "k", "v").await.unwrap();
    b.spawn();
    logs(a, "among its present or former members").await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    put(a, "k", "v").await.unwrap();
    c.spawn();
    assert_refused(a).await;
}

/// The third member has never run, so it cannot know that the second has.
#[tokio::test]
async fn a_write_that_a_wiped_member_has_taken_back_is_not_dropped_silently() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[..2]
        .iter_mut()
        .for_each(ServerProcess::spawn);
    cluster.write_through_any_of(&[0, 1], "k", LIMIT).await;
    cluster.members[..2]
        .iter_mut()
        .for_each(ServerProcess::kill);
    cluster.members[1].wipe();
    cluster.members[1..]
        .iter_mut()
        .for_each(ServerProcess::spawn);
    cluster.write_through_any_of(&[1, 2], "other", LIMIT).await;
    let [a, b, c] = &mut cluster.members[..] else {
        unreachable!("there are three");
    };
    a.spawn();
    // Each of the two has a write that the other lacks. The one that follows has to stop.
    eventually("a member exits", async || {
        let both_run = a.is_running() && c.is_running();
        (!both_run).then_some(()).ok_or_else(|| a.stderr())
    })
    .await;
    let (stopped, key) = match a.is_running() {
        true => (c, "other"),
        false => (a, "k"),
    };
    let log = last_words(stopped).await;
    assert!(log.contains("Keep this data directory"), "{log}");
    b.kill();
    stopped.set_extra_flags(&["--force-new-cluster"]);
    stopped.start();
    assert_eq!(get(stopped, key, false).await, Ok(Some(String::new())));
    put(stopped, "new", "v").await.expect("a write");
}
