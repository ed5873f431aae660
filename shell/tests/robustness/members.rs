//! Up to five self-managed members behind proxies.

use std::fs;
use std::path::{Path, PathBuf};

use metastore_links::Links;
use metastore_proto::etcdserverpb::{MemberListRequest, MoveLeaderRequest};
use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::{Cluster, status};
use metastore_test_support::eventually::eventually;

pub(crate) struct Members {
    pub(crate) cluster: Cluster,
    pub(crate) links: Links,
    /// The first members are listed, and the others do not run.
    pub(crate) voters: usize,
    list: PathBuf,
}

impl Members {
    pub(crate) fn new(folder: &Path, flags: &[&str], tls: Option<&Authority>) -> Self {
        let (mut cluster, list) = (Cluster::of(5, flags), folder.join("members"));
        let links = Links::open(&Vec::from_iter(
            cluster.members.iter().map(|it| it.peer_address()),
        ));
        for (index, member) in cluster.members.iter_mut().enumerate() {
            if let Some(authority) = tls {
                member.use_tls(&authority.flags());
                member.set_client_tls(authority.client("server"));
            }
            let scheme = tls.map_or("http", |_| "https");
            member.advertise_peer_url(&format!("{scheme}://{}", links.address(index)));
            member.set_cluster_file(&list);
        }
        Self {
            cluster,
            links,
            voters: 0,
            list,
        }
    }

    pub(crate) fn start(&mut self, indexes: impl IntoIterator<Item = usize>) {
        for index in indexes {
            let member = &mut self.cluster.members[index];
            member.spawn();
            self.links.set_pid(index, member.pid().cast_unsigned());
        }
    }

    pub(crate) fn kill(&mut self, indexes: impl IntoIterator<Item = usize>) {
        indexes
            .into_iter()
            .for_each(|it| self.cluster.members[it].kill());
    }

    /// Makes this member the leader. Just after a fault, an election may come in between.
    pub(crate) async fn lead(&self, index: usize) {
        eventually("a transfer of the leadership", async || {
            let known = status(&self.cluster.members[index]).await?;
            let target_id = known.header.unwrap().member_id;
            let leader = &self.cluster.members[self.cluster.leader().await];
            let mut client = leader.connect().await.maintenance;
            let moved = client.move_leader(MoveLeaderRequest { target_id }).await;
            moved.map_err(|it| it.to_string())
        })
        .await;
    }

    /// Changes the list, and waits until the cluster has followed it.
    pub(crate) async fn resize(&mut self, voters: usize) {
        let before = std::mem::replace(&mut self.voters, voters);
        let listed = self.cluster.members[..voters].iter();
        let list = Vec::from_iter(listed.map(|it| format!("{}={}", it.name(), it.peer_url())));
        let next = self.list.with_extension("next");
        fs::write(&next, list.join(","))
            .and_then(|()| fs::rename(next, &self.list))
            .unwrap();
        self.start(before..voters);
        self.wait_for_voters().await;
        self.kill(voters..before);
    }

    /// Waits until each listed member serves linearizable reads, and knows exactly that many voters.
    pub(crate) async fn wait_for_voters(&self) {
        for member in &self.cluster.members[..self.voters] {
            eventually(member.name(), async || {
                status(member).await?;
                let request = MemberListRequest { linearizable: true };
                let list = member.connect().await.cluster.member_list(request).await;
                let all = list.map_err(|it| it.to_string())?.into_inner().members;
                let is_complete = all.len() == self.voters && !all.iter().any(|it| it.is_learner);
                is_complete.then_some(()).ok_or(format!("{all:?}"))
            })
            .await;
        }
    }
}
