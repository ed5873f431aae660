//! Asks the processes at given peer URLs for the member list. A member does this before it joins or bootstraps a
//! cluster.

use std::io;
use std::time::Duration;

use anyhow::anyhow;
use metastore_core::api::response::MemberInfo;
use metastore_proto::peer::{ListMembersRequest, ListMembersResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::Dialer;
use super::etcd_peer::IS_ETCD;
use super::local_task::{LocalTask, block_on};
use super::unary;
use crate::config::Url;

/// The path of the method that lists the members.
pub(super) const LIST_MEMBERS: &str = "/metastore.peer.v1.Peer/ListMembers";

/// The error of a member that has just started and has not read its raft log yet. Other releases compare this text, so
/// it must not change.
pub(super) const MEMBERS_UNKNOWN: &str = "this member does not know yet who the members are";

/// How long discovery waits for responses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiscoveryTimeout {
    /// The overall timeout. It is extended if a member responds that it does not know the member list yet.
    pub(crate) total: Duration,
    /// How long to keep waiting after the first response, because other members may have a newer list.
    pub(crate) after_first: Duration,
}

/// The cluster as one of its members describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiscoveredCluster {
    pub(crate) cluster_id: u64,
    /// The members, ordered by id.
    pub(crate) members: Vec<MemberInfo>,
}

/// Why a URL has not responded with its members.
#[derive(Debug)]
enum DiscoveryError {
    /// A member responded, but does not know the member list yet.
    Starting,
    /// Anything else.
    Failed(String),
}

/// The pause before a request is repeated: members that start together do not listen at the same moment.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a member may take from its first response until it knows the members. It replays its log in between.
const STARTING_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks all URLs concurrently, retrying until the timeout. Returns the response or the last error for each URL.
///
/// # Errors
/// The outer result is an error if no runtime can be created.
pub(crate) fn discover(
    urls: &[Url],
    dialer: &Dialer,
    timeout: DiscoveryTimeout,
) -> io::Result<Vec<anyhow::Result<DiscoveredCluster>>> {
    block_on(ask_all(urls, dialer, timeout))
}

async fn ask_all(
    urls: &[Url],
    dialer: &Dialer,
    timeout: DiscoveryTimeout,
) -> Vec<anyhow::Result<DiscoveredCluster>> {
    let no_response = |url| Err(anyhow!("{url}: no answer within {:?}", timeout.total));
    let mut results: Vec<_> = urls.iter().map(no_response).collect();
    let (sender, mut responses) = mpsc::unbounded_channel();
    let requests = urls.iter().cloned().enumerate();
    let _requests: Vec<LocalTask> = requests
        .map(|(index, url)| {
            LocalTask::spawn(ask_repeatedly(index, url, dialer.clone(), sender.clone()))
        })
        .collect();
    let began = Instant::now();
    let mut deadline = began + timeout.total;
    let mut missing = urls.len();
    while missing > 0
        && let Ok(Some((index, response))) = timeout_at(deadline, responses.recv()).await
    {
        let has_response = missing < urls.len();
        results[index] = match response {
            Ok(cluster) => {
                missing -= 1;
                deadline = deadline.min(Instant::now() + timeout.after_first);
                Ok(cluster)
            }
            Err(DiscoveryError::Starting) => {
                if !has_response {
                    deadline = deadline.max(began + STARTING_TIMEOUT);
                }
                Err(anyhow!("{}: {MEMBERS_UNKNOWN}", urls[index]))
            }
            Err(DiscoveryError::Failed(reason)) => {
                if reason == IS_ETCD {
                    deadline = deadline.min(Instant::now() + timeout.after_first);
                }
                Err(anyhow!("{}: {reason}", urls[index]))
            }
        };
    }
    results
}

/// Asks until there is a response, and reports each attempt.
async fn ask_repeatedly(
    index: usize,
    url: Url,
    dialer: Dialer,
    results: mpsc::UnboundedSender<(usize, Result<DiscoveredCluster, DiscoveryError>)>,
) {
    loop {
        let result = list_members(&url, &dialer).await;
        let done =
            result.is_ok() || matches!(&result, Err(DiscoveryError::Failed(it)) if it == IS_ETCD);
        if results.send((index, result)).is_err() || done {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn list_members(url: &Url, dialer: &Dialer) -> Result<DiscoveredCluster, DiscoveryError> {
    let response = unary::call(url, dialer, LIST_MEMBERS, &ListMembersRequest {}).await;
    // A proxy in front of a dead member has the same code, but not this text.
    let response: ListMembersResponse = response.map_err(|status| match status.message() {
        MEMBERS_UNKNOWN => DiscoveryError::Starting,
        reason => DiscoveryError::Failed(reason.into()),
    })?;
    let members = response.members.into_iter().map(|member| MemberInfo {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        is_learner: member.is_learner,
    });
    Ok(DiscoveredCluster {
        cluster_id: response.cluster_id,
        members: members.collect(),
    })
}
