//! Members as real processes, with a proxy on each link between them.

use std::cell::{Cell, RefCell, RefMut};
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use metastore_links::Links;
use metastore_proto::etcdserverpb::{MoveLeaderRequest, StatusRequest};
use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::{self, status_text};
use metastore_test_support::connection::Connection;
use metastore_test_support::eventually::{eventually, within};
use metastore_test_support::server_process::ServerProcess;
use tempfile::TempDir;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use super::RECOVERY_LIMIT;

/// A paused member accepts connections, but never responds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const LIST_FILE: &str = "members";

/// The members are known by their index. Several faults may use the cluster at once.
pub(crate) struct Cluster {
    members: Vec<RefCell<ServerProcess>>,
    /// The first members form the cluster, and the others do not run.
    size: Cell<usize>,
    pub(crate) links: Links,
    pub(crate) folder: TempDir,
}

impl Cluster {
    /// Prepares members with `--initial-cluster-state new`, without starting them.
    pub(crate) fn new(size: usize, flags: &[&str]) -> Self {
        let mut all = cluster::Cluster::of(size, flags);
        let peers = Vec::from_iter(all.members.iter().map(ServerProcess::peer_address));
        let links = Links::open(&peers);
        for (index, member) in all.members.iter_mut().enumerate() {
            member.advertise_peer_url(&format!("http://{}", links.address(index)));
        }
        all.set_initial_clusters("new");
        Self {
            members: all.members.into_iter().map(RefCell::new).collect(),
            size: Cell::new(size),
            links,
            folder: TempDir::new().unwrap(),
        }
    }

    /// Prepares five members that follow a list in a file. [`Self::resize`] starts them.
    pub(crate) fn self_managed(flags: &[&str], tls: Option<&Authority>) -> Self {
        let cluster = Self::new(5, flags);
        for index in cluster.all() {
            let mut member = cluster.member(index);
            member.set_cluster_file(&cluster.folder.path().join(LIST_FILE));
            if let Some(authority) = tls {
                member.use_tls(&authority.flags());
                member.set_client_tls(authority.client("server"));
                member.advertise_peer_url(&format!("https://{}", cluster.links.address(index)));
            }
        }
        cluster.size.set(0);
        cluster
    }

    /// The indexes of the members that form the cluster.
    pub(crate) fn all(&self) -> Range<usize> {
        0..self.size.get()
    }

    /// The process of a member. The result must not be held across an `await`.
    pub(crate) fn member(&self, index: usize) -> RefMut<'_, ServerProcess> {
        self.members[index].borrow_mut()
    }

    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.all().map(|it| self.member(it).endpoint()).collect()
    }

    /// Starts members without waiting until they serve.
    pub(crate) fn start(&self, indexes: impl IntoIterator<Item = usize>) {
        for index in indexes {
            let mut member = self.member(index);
            member.spawn();
            self.links.set_pid(index, member.pid().cast_unsigned());
        }
    }

    pub(crate) fn kill(&self, indexes: impl IntoIterator<Item = usize>) {
        self.check_no_exits();
        indexes.into_iter().for_each(|it| self.member(it).kill());
    }

    /// Sends SIGTERM, and waits until the member has exited.
    pub(crate) async fn stop(&self, index: usize) {
        self.check_no_exits();
        self.member(index).signal(libc::SIGTERM);
        let exit = async || self.member(index).reap().ok_or("it still runs".into());
        eventually("a graceful stop", exit).await;
    }

    /// Panics if a member has exited by itself. Each kill and stop checks this first, so that no fault hides a crash.
    pub(crate) fn check_no_exits(&self) {
        for index in 0..self.members.len() {
            if let Some(exit) = self.member(index).reap() {
                panic!("member {index}: {exit}");
            }
        }
    }

    /// Changes the list of a self-managed cluster, and waits until the cluster has followed it.
    pub(crate) async fn resize(&self, size: usize) {
        let before = self.size.replace(size);
        let members = self.all().map(|it| self.member(it));
        let list = Vec::from_iter(members.map(|it| format!("{}={}", it.name(), it.peer_url())));
        write_atomically(&self.folder.path().join(LIST_FILE), &list.join(","));
        self.start(before..size);
        self.wait_for_voters().await;
        // A removed member may have exited by itself.
        (size..before).for_each(|it| self.member(it).kill());
    }

    /// Waits until each member serves linearizable reads, and knows exactly as many voters as the cluster should have.
    pub(crate) async fn wait_for_voters(&self) {
        for index in self.all() {
            within(RECOVERY_LIMIT, &format!("member {index}"), async || {
                let known = self.connect(index).await?.members().await?;
                let are_voters = !known.iter().any(|it| it.is_learner);
                let is_complete = are_voters && known.len() == self.size.get();
                is_complete.then_some(()).ok_or(format!("{known:?}"))
            })
            .await;
        }
    }

    pub(crate) async fn connect(&self, index: usize) -> Result<Connection, String> {
        let endpoint = self.member(index).endpoint();
        Connection::open_endpoint(endpoint).await
    }

    /// The id of a member, and the id of the leader that it knows.
    async fn ids(&self, index: usize) -> Result<(u64, u64), String> {
        let ask = async {
            let mut maintenance = self.connect(index).await?.maintenance;
            let status = maintenance.status(StatusRequest {}).await;
            let status = status.map_err(status_text)?.into_inner();
            Ok((status.header.unwrap().member_id, status.leader))
        };
        let answer = timeout(STATUS_TIMEOUT, ask).await;
        answer.map_err(|it| it.to_string())?
    }

    /// The member that reports itself as the leader.
    pub(crate) async fn leader(&self) -> Result<usize, String> {
        for index in self.all() {
            let ids = self.ids(index).await;
            if ids.is_ok_and(|(own, leader)| own == leader && leader != 0) {
                return Ok(index);
            }
        }
        Err("there is no leader".into())
    }

    /// Asks the leader once to transfer the leadership to this member.
    pub(crate) async fn transfer_to(&self, index: usize) -> Result<(), String> {
        let (target_id, _) = self.ids(index).await?;
        let mut leader = self.connect(self.leader().await?).await?.maintenance;
        let moved = leader.move_leader(MoveLeaderRequest { target_id }).await;
        moved.map(drop).map_err(status_text)
    }
}

/// A member that reads the file meanwhile must not find half a list.
pub(crate) fn write_atomically(path: &Path, text: &str) {
    let next = path.with_extension("next");
    fs::write(&next, text).unwrap();
    fs::rename(next, path).unwrap();
}
