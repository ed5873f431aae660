//! The faults of processes, disks and links.

use std::time::Duration;
use std::{fs, io};

use metastore_checkers::linearizability::UNCHECKED_PREFIX;
use metastore_core::state::cluster::TEST_VERSION;
use metastore_links::Condition;
use metastore_proto::etcdserverpb::{Member, PutRequest};
use metastore_test_support::cluster::status_text;
use metastore_test_support::eventually::{eventually, within};
use metastore_test_support::http_client;
use metastore_test_support::random::Random;
use tokio::time::sleep;

use self::Fault::*;
use super::cluster::Cluster;

/// The time for each half of a replacement. It includes the link faults that happen meanwhile.
const REPLACEMENT_LIMIT: Duration = Duration::from_secs(90);
/// The error with which a new member exits if it cannot reach the cluster.
const REACHES_NOBODY: &str = "cannot fetch cluster info from peer urls";
/// If this variable is 1, a debug build also supports the cluster version [`TEST_VERSION`].
const NEXT_VERSION: &str = "METASTORE_TEST_NEXT_VERSION";

/// Unless its name says otherwise, a fault hits the leader in two cases of three, and else a follower.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    KillSoleMember,
    KillAll,
    KillQuorum,
    KillLeader,
    KillFollower,
    /// SIGSTOP, and later SIGCONT.
    Pause,
    /// SIGTERM, and a start as soon as the member has exited.
    Restart,
    /// A request to transfer the leadership, which the leader may refuse.
    Transfer,
    /// A member loses its disk, and an operator removes it and adds a new one.
    ReplaceMember,
    /// A member of a self-managed cluster comes back with an empty disk.
    ReplaceDisk,
    /// A self-managed cluster grows to five members, and shrinks to three again.
    GrowAndShrink,
    /// The disk of the first member is full for a while.
    FullDisk,
    /// A rolling upgrade to the next cluster version, with a rollback of one member.
    Upgrade,
    /// A member can neither send nor receive.
    Partition,
    DropIncoming,
    DropOutgoing,
    /// One member's messages to one other member are dropped.
    CutLink,
    Delay,
    Throttle,
    /// The connections of a member are closed again and again.
    Resets,
}

impl Fault {
    /// Prepares the members before their first start, and returns the size of the cluster that the fault needs.
    pub(crate) fn prepare(self, cluster: &Cluster) -> usize {
        if self == FullDisk {
            let data = cluster.member(0).data_dir().display().to_string();
            cluster.member(0).mount(&format!(
                "mkdir -p {data} && mount -t tmpfs -o size=128m,mode=700 disk {data}"
            ));
        }
        if self == KillSoleMember { 1 } else { 3 }
    }

    /// Injects the fault, and ends it after `time`. The members may not have recovered when this returns.
    pub(crate) async fn inject(
        self,
        cluster: &Cluster,
        [leader, follower]: [usize; 2],
        time: Duration,
        random: &mut Random,
    ) {
        let victim = *random.pick(&[leader, leader, follower]);
        match self {
            KillSoleMember | KillAll => kill(cluster, cluster.all(), time / 10).await,
            KillQuorum => kill(cluster, [leader, follower], time).await,
            KillLeader => kill(cluster, [leader], time).await,
            KillFollower => kill(cluster, [follower], time).await,
            Pause => {
                cluster.member(victim).signal(libc::SIGSTOP);
                sleep(time).await;
                cluster.member(victim).signal(libc::SIGCONT);
            }
            Restart => {
                cluster.stop(victim).await;
                cluster.start([victim]);
            }
            Transfer => {
                let outcome = cluster.transfer_to(follower).await;
                println!("the transfer to member {follower}: {outcome:?}");
            }
            ReplaceMember => replace_member(cluster, victim).await,
            ReplaceDisk => {
                cluster.kill([victim]);
                cluster.member(victim).wipe();
                cluster.start([victim]);
            }
            GrowAndShrink => {
                cluster.resize(5).await;
                cluster.resize(3).await;
            }
            FullDisk => fill_disk(cluster, time).await,
            Upgrade => upgrade(cluster, time / 2).await,
            Partition | DropIncoming | DropOutgoing | CutLink | Delay | Throttle => {
                self.degrade_links(cluster, victim, time, random).await;
            }
            Resets => {
                let peers = peers_of(cluster, victim);
                for _ in 0..20 {
                    cluster.links.reset(victim, *random.pick(&peers));
                    sleep(time / 20).await;
                }
            }
        }
    }

    /// Half of these faults also close the affected connections at their end.
    async fn degrade_links(
        self,
        cluster: &Cluster,
        victim: usize,
        time: Duration,
        random: &mut Random,
    ) {
        let (mut condition, mut peers) = (Condition::default(), peers_of(cluster, victim));
        match self {
            Delay => condition.delay = Duration::from_millis(5 + random.below(200)),
            Throttle => condition.bytes_per_second = Some(2_000 << random.below(6)),
            _ => condition.cut = true,
        }
        if self == CutLink {
            peers = vec![*random.pick(&peers)];
        }
        for &peer in &peers {
            if self != DropIncoming {
                cluster.links.set(victim, peer, condition);
            }
            if !matches!(self, DropOutgoing | CutLink) {
                cluster.links.set(peer, victim, condition);
            }
        }
        sleep(time).await;
        cluster.links.heal();
        if random.percent(50) {
            peers.iter().for_each(|it| cluster.links.reset(victim, *it));
        }
    }
}

fn peers_of(cluster: &Cluster, index: usize) -> Vec<usize> {
    cluster.all().filter(|it| *it != index).collect()
}

async fn kill(cluster: &Cluster, indexes: impl IntoIterator<Item = usize> + Clone, time: Duration) {
    cluster.kill(indexes.clone());
    sleep(time).await;
    cluster.start(indexes);
}

/// Returns once the new member serves a write, because then it has caught up and votes. If another member lost its disk
/// before that, two of three disks would be lost.
async fn replace_member(cluster: &Cluster, index: usize) {
    cluster.kill([index]);
    let name = format!("{}r", cluster.member(index).name());
    let entry = |member: &Member| match member.name.as_str() {
        "" => format!("{name}={}", member.peer_ur_ls[0]),
        known => format!("{known}={}", member.peer_ur_ls[0]),
    };
    let list = Vec::from_iter(remove_and_add(cluster, index).await.iter().map(entry));
    cluster.member(index).wipe();
    cluster.member(index).set_name(&name);
    cluster
        .member(index)
        .set_cluster(&list.join(","), "existing");
    cluster.start([index]);
    within(REPLACEMENT_LIMIT, "a write to the new member", async || {
        let exit = cluster.member(index).reap();
        if let Some(exit) = exit {
            let log = cluster.member(index).stderr();
            assert!(log.contains(REACHES_NOBODY), "{exit}");
            cluster.start([index]);
        }
        let put = PutRequest {
            key: UNCHECKED_PREFIX.to_vec(),
            ..PutRequest::default()
        };
        let mut kv = cluster.connect(index).await?.kv;
        kv.put(put).await.map_err(status_text)
    })
    .await;
    sleep(Duration::from_secs(1)).await;
}

/// Returns the new member list. Any call may fail because of other faults, and may have had its effect all the same.
async fn remove_and_add(cluster: &Cluster, index: usize) -> Vec<Member> {
    let url = cluster.member(index).peer_url();
    let mut peers = peers_of(cluster, index).into_iter().cycle();
    let mut is_removed = false;
    within(REPLACEMENT_LIMIT, "a new member", async || {
        cluster.check_no_exits();
        let mut peer = cluster.connect(peers.next().unwrap()).await?;
        loop {
            let known = peer.members().await?;
            match known.iter().find(|it| it.peer_ur_ls.contains(&url)) {
                Some(_) if is_removed => return Ok(known),
                Some(old) => peer.remove_member(old.id).await?,
                None => {
                    is_removed = true;
                    peer.add_member(&url, false).await?;
                }
            }
        }
    })
    .await
}

async fn fill_disk(cluster: &Cluster, time: Duration) {
    let (pid, data) = {
        let member = cluster.member(0);
        (member.pid(), member.data_dir())
    };
    let filler = format!("/proc/{pid}/root{}/filler", data.display());
    let full = fs::write(&filler, vec![0; 128 << 20]).unwrap_err();
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    wait_for_metric(cluster, "metastore_has_trouble 1").await;
    sleep(time).await;
    fs::remove_file(filler).unwrap();
}

/// The first member is down for its rollback while the last one is upgraded, so the cluster version must not rise until
/// the first one is upgraded again.
async fn upgrade(cluster: &Cluster, pause: Duration) {
    for index in [0, 1, 2, 0] {
        cluster.stop(index).await;
        cluster.member(index).set_variable(NEXT_VERSION, "1");
        if index == 2 {
            cluster.stop(0).await;
            cluster.start([index]);
            cluster.member(index).wait_until_ready();
            cluster.member(0).set_variable(NEXT_VERSION, "0");
            cluster.start([0]);
        } else {
            cluster.start([index]);
        }
        cluster.wait_for_voters().await;
        sleep(pause).await;
    }
    let version = format!("metastore_cluster_version {TEST_VERSION}");
    wait_for_metric(cluster, &version).await;
}

/// Waits until the metrics of the first member have this line.
async fn wait_for_metric(cluster: &Cluster, line: &str) {
    let address = cluster.member(0).client_address();
    eventually(line, async || {
        let (_, metrics) = http_client::get(address, "/metrics").await;
        metrics.find(&format!("\n{line}\n")).ok_or(metrics)
    })
    .await;
}
