//! Detects when all members of the source have stopped.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use metastore_client::{Client, RETRY_PAUSE, RETRY_TIMEOUT};
use metastore_proto::etcdserverpb::{MemberListRequest, StatusRequest};
use tokio::time::{Instant, sleep};

use crate::commands::connection::Credentials;

/// etcd 3.7.4 refuses connections after SIGTERM, but keeps serving its open streams for seven more seconds.
const SHUTDOWN_TIME: Duration = Duration::from_secs(10);
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct SourceMembers {
    cluster_id: u64,
    /// One client for each URL in `--from` and each URL that a member advertises.
    clients: Vec<Rc<Client>>,
}

impl SourceMembers {
    pub(super) async fn list(
        source: &Client,
        endpoints: &str,
        credentials: &Credentials,
    ) -> Result<Self> {
        let list = source.call(&MemberListRequest::default()).await?;
        let advertised = list.members.iter().flat_map(|it| &it.client_ur_ls);
        let urls = BTreeSet::from_iter(endpoints.split(',').chain(advertised.map(String::as_str)));
        let clients = urls.into_iter().map(|url| credentials.client(url));
        Ok(Self {
            cluster_id: list.header.unwrap_or_default().cluster_id,
            clients: clients.collect::<Result<_>>()?,
        })
    }

    /// A URL that does not respond may be a running member behind a network failure, so this waits longer for it than
    /// for a URL that refuses connections.
    pub(super) async fn wait_until_stopped(&self) {
        let mut answered_at = Instant::now();
        loop {
            let runs = join_all(self.clients.iter().map(|it| self.runs(it))).await;
            let wait = match runs.contains(&None) {
                true => RETRY_TIMEOUT,
                false => SHUTDOWN_TIME,
            };
            if runs.contains(&Some(true)) {
                answered_at = Instant::now();
            } else if answered_at.elapsed() > wait {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns whether a member of the source is running at this URL, or `None` if that is unknown.
    async fn runs(&self, member: &Client) -> Option<bool> {
        match member.call_within(PROBE_TIMEOUT, &StatusRequest {}).await {
            // The address may already have been reassigned to the target.
            Ok(status) => Some(status.header?.cluster_id == self.cluster_id),
            Err(error) => error.is_refused().then_some(false),
        }
    }
}
