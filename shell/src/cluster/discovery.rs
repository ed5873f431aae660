//! Finds the initial members without `--initial-cluster`, either in DNS or with etcd's discovery protocol.
//!
//! That protocol uses another cluster as a registry. The operator stores the size of the new cluster under
//! `/_etcd/registry/TOKEN/_config/size`, and each member stores its name and peer URLs under
//! `/_etcd/registry/TOKEN/members/`. The members that register first form the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use metastore_client::{CallError, Client, Options};
use metastore_proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::time::{Instant, sleep};

use super::{ids, srv};
use crate::config::{Config, Discovery, DiscoveryService, Url};
use crate::logging::rate_limit::LogRateLimit;
use crate::peers::local_task;
use crate::tls;

pub(super) type Members = BTreeMap<String, Vec<Url>>;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const FLAG_PREFIX: &str = "--discovery-";

/// Returns the configuration with the discovered members in it. With a discovery service, this blocks until all members
/// have registered, and keeps retrying while the service is unavailable.
pub(crate) fn resolve(config: &Config) -> Result<Config> {
    let mut resolved = config.clone();
    match &config.discovery {
        None => return Ok(resolved),
        Some(Discovery::Dns { domain, suffix }) => {
            let found = srv::peer_urls(&srv::name_servers(), domain, suffix);
            let found = found.and_then(|urls| {
                srv::name_members(urls, &config.name, &config.initial_advertise_peer_urls)
            });
            resolved.initial_cluster =
                found.with_context(|| format!("--discovery-srv {domain}"))?;
            // The member ID is derived from these URLs, and all members must derive the same one.
            resolved.initial_advertise_peer_urls = resolved.initial_cluster[&config.name].clone();
        }
        Some(Discovery::Service(service)) => {
            resolved.initial_cluster =
                ask_service(config, service).context("--discovery-endpoints")?;
            resolved.initial_cluster_token.clone_from(&service.token);
        }
    }
    Ok(resolved)
}

fn ask_service(config: &Config, service: &DiscoveryService) -> Result<Members> {
    let options = Options {
        tls: tls::client_config(service.tls.clone(), Some(&config.security), FLAG_PREFIX)?,
        login: service.login.clone(),
        connect_timeout: service.timeout,
        flag_prefix: FLAG_PREFIX,
    };
    local_task::block_on(async {
        let client = Client::new(service.endpoints.clone(), options);
        let mut log_limit = LogRateLimit::default();
        loop {
            let error = match register(&client, config, service).await {
                Err(error) if error.downcast_ref().is_some_and(CallError::is_transient) => {
                    error.to_string()
                }
                result => return result,
            };
            if log_limit.allows(&error, Instant::now()) {
                tracing::warn!(error, "cannot use the discovery service; trying again");
            }
            sleep(POLL_INTERVAL).await;
        }
    })?
}

/// Registers this member, unless it is registered already, and waits for the others.
async fn register(client: &Client, config: &Config, service: &DiscoveryService) -> Result<Members> {
    let range = async |key: String, end: String| {
        let request = RangeRequest {
            key: key.into(),
            range_end: end.into(),
            ..RangeRequest::default()
        };
        client.call_within(service.timeout, &request).await
    };
    let prefix = format!("/_etcd/registry/{}", service.token);
    let size_key = format!("{prefix}/_config/size");
    let size = range(size_key.clone(), String::new()).await?.kvs.pop();
    let size = size.and_then(|it| String::from_utf8_lossy(&it.value).trim().parse().ok());
    let Some(size @ 1_usize..) = size else {
        bail!(
            "the size of the cluster is not set; run `etcdctl put {size_key} 3` against the discovery service"
        );
    };
    let urls = &config.initial_advertise_peer_urls;
    let id = ids::member_id(urls, &service.token);
    let pairs = Vec::from_iter(urls.iter().map(|url| format!("{}={url}", config.name)));
    let own = PutRequest {
        key: format!("{prefix}/members/{id:x}").into(),
        value: pairs.join(",").into(),
        ..PutRequest::default()
    };
    tracing::info!(
        size,
        "waiting for the initial members to register with the discovery service"
    );
    loop {
        let members = range(format!("{prefix}/members/"), format!("{prefix}/members0"));
        let mut found = members.await?.kvs;
        found.sort_by_key(|it| it.create_revision);
        found.truncate(size);
        let is_registered = found.iter().any(|it| it.key == own.key);
        match (is_registered, found.len() == size) {
            (true, true) => return parse(found.iter().map(|it| &it.value[..])),
            (true, false) => sleep(POLL_INTERVAL).await,
            (false, false) => drop(client.call_within(service.timeout, &own).await?),
            (false, true) => bail!("the cluster is full; use a new token, or `etcdctl member add`"),
        }
    }
}

fn parse<'a>(values: impl ExactSizeIterator<Item = &'a [u8]>) -> Result<Members> {
    let (mut members, size) = (Members::new(), values.len());
    for value in values {
        for pair in String::from_utf8_lossy(value).trim().split(',') {
            let (name, url) = pair
                .split_once('=')
                .and_then(|(name, url)| Some((name, url.parse().ok()?)))
                .with_context(|| {
                    format!("the registration {pair:?} is not of the form name=URL")
                })?;
            members.entry(name.to_owned()).or_default().push(url);
        }
    }
    ensure!(
        members.len() == size,
        "two members have the same --name; change one, and use a new token"
    );
    Ok(members)
}
