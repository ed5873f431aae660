//! A cluster of several members.

use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::{
    MoveLeaderRequest, PutRequest, RangeRequest, StatusRequest, StatusResponse,
};
use tonic::Status;

use crate::{connection::Connection, server_process::ServerProcess};

/// The members, named `m1`, `m2`, and so on.
pub struct Cluster {
    pub members: Vec<ServerProcess>,
}

impl Cluster {
    /// Prepares `count` members without starting them. Each lists all of them in `--initial-cluster`.
    pub fn of(count: usize, extra_flags: &[&str]) -> Self {
        let named =
            (1..=count).map(|n| ServerProcess::metastore(extra_flags).named(&format!("m{n}")));
        let mut cluster = Self {
            members: named.collect(),
        };
        cluster.set_initial_clusters("new");
        cluster
    }

    /// Sets `--initial-cluster` of every member to the current list.
    pub fn set_initial_clusters(&mut self, state: &'static str) {
        let list = self.initial_cluster();
        for member in &mut self.members {
            member.set_cluster(&list, state);
        }
    }

    /// Makes all URLs https, and adds these flags.
    pub fn use_tls(&mut self, flags: &[String]) {
        self.members.iter_mut().for_each(|it| it.use_tls(flags));
        self.set_initial_clusters("new");
    }

    /// The value of `--initial-cluster` for these members.
    pub fn initial_cluster(&self) -> String {
        metastore_launcher::initial_cluster(self.members.iter().map(|it| &it.member))
    }

    /// Starts all members and waits until each is healthy.
    pub fn start(&mut self) {
        self.members.iter_mut().for_each(ServerProcess::spawn);
        self.members
            .iter_mut()
            .for_each(ServerProcess::wait_until_healthy);
    }

    /// All client addresses, for `--endpoints`.
    pub fn endpoints(&self) -> String {
        let each = self
            .members
            .iter()
            .map(|member| member.client_address().to_string());
        each.collect::<Vec<_>>().join(",")
    }

    /// Waits for a leader; returns its index in `members`.
    pub async fn leader(&self) -> usize {
        let deadline = Instant::now() + LEADER_LIMIT;
        loop {
            for (index, member) in self.members.iter().enumerate() {
                let status = status(member).await;
                let leads = |it: &StatusResponse| {
                    it.leader != 0 && it.header.as_ref().is_some_and(|h| h.member_id == it.leader)
                };
                if status.as_ref().is_ok_and(leads) {
                    return index;
                }
            }
            assert!(Instant::now() < deadline, "there is no leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Transfers leadership and waits until the new leader leads.
    pub async fn move_leader(&self, from: usize, to: usize) {
        let header = status(&self.members[to]).await.expect("a status").header;
        let target_id = header.expect("a header").member_id;
        let mut maintenance = self.members[from].connect().await.maintenance;
        let moved = maintenance
            .move_leader(MoveLeaderRequest { target_id })
            .await;
        assert!(moved.is_ok(), "{moved:?}");
        assert_eq!(self.leader().await, to);
    }

    /// Tries a put on each member in turn until one succeeds, and returns how long that took. Panics after `limit`.
    pub async fn write_through_any(&self, key: &str, limit: Duration) -> Duration {
        let all: Vec<usize> = (0..self.members.len()).collect();
        self.write_through_any_of(&all, key, limit).await
    }

    /// Like [`Self::write_through_any`], but uses only the members at `indexes`.
    pub async fn write_through_any_of(
        &self,
        indexes: &[usize],
        key: &str,
        limit: Duration,
    ) -> Duration {
        let began = Instant::now();
        let mut last = None;
        while began.elapsed() < limit {
            for member in indexes.iter().map(|index| &self.members[*index]) {
                let deadline = limit.saturating_sub(began.elapsed());
                match tokio::time::timeout(deadline, put(member, key, "")).await {
                    Ok(Ok(())) => return began.elapsed(),
                    Ok(Err(error)) => last = Some(error),
                    Err(_) => last = Some("no response".into()),
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("no write within {limit:?}: {last:?}");
    }
}

/// The status of a member.
pub async fn status(member: &ServerProcess) -> Result<StatusResponse, String> {
    let mut connection = Connection::open_endpoint(member.endpoint()).await?;
    let status = connection.maintenance.status(StatusRequest {}).await;
    status.map(tonic::Response::into_inner).map_err(status_text)
}

/// Puts a key through one member.
pub async fn put(member: &ServerProcess, key: &str, value: &str) -> Result<(), String> {
    let mut connection = Connection::open_endpoint(member.endpoint()).await?;
    let put = PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    connection
        .kv
        .put(put)
        .await
        .map(|_| ())
        .map_err(status_text)
}

/// Reads a key through one member. A serializable read returns that member's local state.
pub async fn get(
    member: &ServerProcess,
    key: &str,
    serializable: bool,
) -> Result<Option<String>, String> {
    let mut connection = Connection::open_endpoint(member.endpoint()).await?;
    let range = RangeRequest {
        key: key.into(),
        serializable,
        ..RangeRequest::default()
    };
    let found = connection.kv.range(range).await.map_err(status_text)?;
    let found = found.into_inner().kvs.into_iter().next();
    Ok(found.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
}

/// Formats a gRPC status as `Code: message`.
pub fn status_text(status: Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

const LEADER_LIMIT: Duration = Duration::from_secs(15);
