//! Finds out when all members of the source have stopped.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use metastore_proto::etcdserverpb::{MemberListResponse, StatusResponse};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::client::{Client, Credentials, RETRY_PAUSE, RETRY_TIMEOUT};

/// etcd 3.7.4 refuses connections from SIGTERM on, and serves its streams for seven seconds more.
const SHUTDOWN_TIME: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct SourceMembers {
    cluster_id: u64,
    /// One for each URL that was given, or that a member advertises.
    clients: Vec<Rc<Client>>,
}

impl SourceMembers {
    pub(super) async fn list(
        source: &Client,
        endpoints: &str,
        credentials: &Credentials,
    ) -> Result<Self> {
        let list: MemberListResponse = source.call("Cluster/MemberList", &()).await?;
        let advertised = list
            .members
            .iter()
            .flat_map(|it| &it.client_ur_ls)
            .map(String::as_str);
        let urls: BTreeSet<_> = endpoints.split(',').chain(advertised).collect();
        let clients = urls
            .into_iter()
            .map(|url| Client::new(url, credentials))
            .collect::<Result<_>>()?;
        Ok(Self {
            cluster_id: list.header.unwrap_or_default().cluster_id,
            clients,
        })
    }

    /// A URL that is silent may be behind a broken network, so it gets more time than one that refuses.
    pub(super) async fn wait_until_stopped(&self) {
        let mut answered_at = Instant::now();
        loop {
            let runs = join_all(self.clients.iter().map(|it| self.runs(it))).await;
            if runs.contains(&Some(true)) {
                answered_at = Instant::now();
            } else if answered_at.elapsed()
                > if runs.contains(&None) {
                    RETRY_TIMEOUT
                } else {
                    SHUTDOWN_TIME
                }
            {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// `None` if it is unknown.
    async fn runs(&self, member: &Client) -> Option<bool> {
        match timeout(
            PROBE_TIMEOUT,
            member.call_once::<StatusResponse>("Maintenance/Status", &()),
        )
        .await
        .ok()?
        {
            // The address may lead to the target by now.
            Ok(status) => Some(status.header?.cluster_id == self.cluster_id),
            Err(error) => error.is_refused().then_some(false),
        }
    }
}
