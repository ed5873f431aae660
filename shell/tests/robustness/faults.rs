//! The faults of a cluster of three.

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs, io};

use metastore_core::state::cluster::VERSION;
use metastore_links::Condition;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client;
use metastore_test_support::random::Random;
use metastore_test_support::server_process::{ServerProcess, program_under_test};
use tokio::time::sleep;

use self::Fault::*;
use crate::members::Members;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    KillSoleMember,
    KillAll,
    KillQuorum,
    KillLeader,
    KillFollower,
    Pause,
    Partition,
    OneWayPartition,
    Delay,
    Resets,
    ReplaceDisk,
    GrowAndShrink,
    FullDisk,
    Upgrade,
}

#[rustfmt::skip]
pub(crate) const FAULTS: [Fault; 14] = [
    KillSoleMember, KillAll, KillLeader, KillFollower, Pause, Partition, OneWayPartition, Delay, Resets, ReplaceDisk,
    GrowAndShrink, FullDisk, KillQuorum, Upgrade,
];

impl Fault {
    /// Returns the size of the cluster.
    pub(crate) fn prepare(self, members: &mut Members) -> usize {
        let all = &mut members.cluster.members;
        match self {
            KillSoleMember => return 1,
            FullDisk => {
                let data = all[0].data_dir().display().to_string();
                all[0].mount(&format!(
                    "mkdir -p {data} && mount -t tmpfs -o size=128m,mode=700 disk {data}"
                ));
            }
            Upgrade => all
                .iter_mut()
                .for_each(|it| it.set_program(oldest_release())),
            _ => {}
        }
        3
    }

    /// Injects the fault and ends it. Its victim is the leader or the next member.
    pub(crate) async fn inject(self, members: &mut Members, leader: usize, random: &mut Random) {
        let (follower, links) = ((leader + 1) % 3, members.links.clone());
        let victim = *random.pick(&[leader, leader, follower]);
        let peers = [(victim + 1) % 3, (victim + 2) % 3];
        let time = Duration::from_millis(500 + random.below(2000));
        match self {
            KillSoleMember | KillAll => restart(members, 0..members.voters, time / 10).await,
            KillLeader => restart(members, [leader], time).await,
            KillFollower => restart(members, [follower], time).await,
            KillQuorum => restart(members, [leader, follower], time).await,
            Pause => {
                members.cluster.members[victim].signal(libc::SIGSTOP);
                sleep(time).await;
                members.cluster.members[victim].signal(libc::SIGCONT);
            }
            Partition | OneWayPartition | Delay => {
                let condition = Condition {
                    cut: !matches!(self, Delay),
                    delay: time / 25,
                    ..Condition::default()
                };
                for peer in peers {
                    links.set(peer, victim, condition);
                    if !matches!(self, OneWayPartition) {
                        links.set(victim, peer, condition);
                    }
                }
                sleep(time).await;
                links.heal();
            }
            Resets => {
                for _ in 0..20 {
                    links.reset(victim, *random.pick(&peers));
                    sleep(time / 20).await;
                }
            }
            ReplaceDisk => {
                members.kill([victim]);
                members.cluster.members[victim].wipe();
                members.start([victim]);
            }
            GrowAndShrink => {
                members.resize(5).await;
                members.resize(3).await;
            }
            FullDisk => fill_disk(&members.cluster.members[0], time).await,
            Upgrade => upgrade(members, time / 2).await,
        }
    }
}

fn oldest_release() -> PathBuf {
    env::var("METASTORE_TEST_OLDEST_RELEASE")
        .expect("`cargo x robustness` sets it")
        .into()
}

/// Upgrades the members in turn. The first one is down for a rollback while the last one is upgraded, and is upgraded again.
async fn upgrade(members: &mut Members, pause: Duration) {
    for index in [0, 1, 2, 0] {
        members.cluster.members[index].stop();
        members.cluster.members[index].set_program(program_under_test());
        if index == 2 {
            members.cluster.members[0].stop();
            members.start([index]);
            members.cluster.members[index].wait_until_ready();
            members.cluster.members[0].set_program(oldest_release());
            members.start([0]);
        } else {
            members.start([index]);
        }
        members.wait_for_voters().await;
        sleep(pause).await;
    }
    let expected = format!("metastore_cluster_version {VERSION}\n");
    eventually("the new cluster version", async || {
        let (_, metrics) =
            http_client::get(members.cluster.members[0].client_address(), "/metrics").await;
        metrics.find(&expected).ok_or(metrics)
    })
    .await;
}

async fn restart(
    members: &mut Members,
    indexes: impl IntoIterator<Item = usize> + Clone,
    pause: Duration,
) {
    members.kill(indexes.clone());
    sleep(pause).await;
    members.start(indexes);
}

async fn fill_disk(member: &ServerProcess, time: Duration) {
    let filler = format!(
        "/proc/{}/root{}/filler",
        member.pid(),
        member.data_dir().display()
    );
    let full = fs::write(&filler, vec![0; 128 << 20]).unwrap_err();
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    eventually("the member notices its full disk", async || {
        let (_, metrics) = http_client::get(member.client_address(), "/metrics").await;
        metrics
            .contains("\nmetastore_has_trouble 1")
            .then_some(())
            .ok_or("no trouble".into())
    })
    .await;
    sleep(time).await;
    fs::remove_file(filler).unwrap();
}
