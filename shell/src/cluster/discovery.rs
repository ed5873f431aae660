//! Finds the first members without `--initial-cluster`: in DNS, or in another cluster by etcd's protocol.
//!
//! In that protocol the operator puts the size under `/_etcd/registry/TOKEN/_config/size`. Each member puts its name and
//! URLs under `members/` beside it. Those who came first are the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_proto::etcdserverpb::{
    AuthenticateResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use prost::Message;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::{ids, srv};
use crate::config::{Config, Discovery, DiscoveryService, Side, Url};
use crate::logging::rate_limit::LogRateLimit;
use crate::peers::unary;
use crate::tls::Tls;

pub(super) type Members = BTreeMap<String, Vec<Url>>;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The configuration with the members that were found. It waits for as long as some are missing.
pub(crate) fn resolve(config: &Config) -> Result<Config, String> {
    let mut resolved = config.clone();
    match &config.discovery {
        None => return Ok(resolved),
        Some(Discovery::Dns { domain, suffix }) => {
            let found = srv::peer_urls(&srv::name_servers(), domain, suffix);
            let found = found.and_then(|urls| {
                srv::name_members(urls, &config.name, &config.initial_advertise_peer_urls)
            });
            resolved.initial_cluster =
                found.map_err(|error| format!("--discovery-srv {domain}: {error}"))?;
            // All members must make the same id for this one.
            resolved.initial_advertise_peer_urls = resolved.initial_cluster[&config.name].clone();
        }
        Some(Discovery::Service(service)) => {
            resolved.initial_cluster = ask_service(config, service)
                .map_err(|error| format!("--discovery-endpoints: {error}"))?;
            resolved.initial_cluster_token.clone_from(&service.token);
        }
    }
    Ok(resolved)
}

fn ask_service(config: &Config, service: &DiscoveryService) -> Result<Members, String> {
    let tls = Tls::with_settings(config, Side::Client, service.tls.clone())
        .map_err(|it| it.to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|it| it.to_string())?;
    LocalSet::new().block_on(&runtime, async {
        let mut log_limit = LogRateLimit::default();
        for url in service.endpoints.iter().cycle() {
            let mut registry = Registry { service, url, tls: &tls, token: None };
            match registry.join(config).await {
                Ok(members) => return Ok(members),
                Err(status) if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Unauthenticated) => {
                    if log_limit.allows(status.message(), Instant::now()) {
                        tracing::warn!(%url, error = status.message(), "cannot use the discovery service; trying again");
                    }
                }
                Err(status) => return Err(status.message().to_owned()),
            }
            sleep(POLL_INTERVAL).await;
        }
        unreachable!("there is an endpoint")
    })
}

/// One endpoint of the other cluster.
struct Registry<'a> {
    service: &'a DiscoveryService,
    url: &'a Url,
    tls: &'a Tls,
    token: Option<String>,
}

impl Registry<'_> {
    async fn join(&mut self, config: &Config) -> Result<Members, Status> {
        if let Some(login) = &self.service.login {
            match self
                .call::<AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", login)
                .await
            {
                // Auth is not enabled there.
                Err(status) if status.code() == Code::FailedPrecondition => {}
                response => self.token = Some(response?.token),
            }
        }
        let (prefix, urls) = (
            format!("/_etcd/registry/{}", self.service.token),
            &config.initial_advertise_peer_urls,
        );
        let size = self.size(&format!("{prefix}/_config/size")).await?;
        let own = PutRequest {
            key: format!(
                "{prefix}/members/{:x}",
                ids::member_id(urls, &self.service.token)
            )
            .into(),
            value: urls
                .iter()
                .map(|url| format!("{}={url}", config.name))
                .collect::<Vec<_>>()
                .join(",")
                .into(),
            ..PutRequest::default()
        };
        tracing::info!(
            size,
            "waiting for the first members at the discovery service"
        );
        loop {
            let mut found = self
                .range(&format!("{prefix}/members/"), &format!("{prefix}/members0"))
                .await?
                .kvs;
            found.sort_by_key(|it| it.create_revision);
            found.truncate(size);
            match (
                found.iter().any(|it| it.key == own.key),
                found.len() == size,
            ) {
                (true, true) => return parse(found.iter().map(|it| &it.value[..])),
                (true, false) => sleep(POLL_INTERVAL).await,
                (false, false) => drop(
                    self.call::<PutResponse>("/etcdserverpb.KV/Put", &own)
                        .await?,
                ),
                (false, true) => {
                    return Err(Status::aborted(
                        "the cluster is full; use a new token, or `etcdctl member add`",
                    ));
                }
            }
        }
    }

    async fn size(&self, key: &str) -> Result<usize, Status> {
        let found = self.range(key, "").await?.kvs.pop();
        let size = found
            .and_then(|it| String::from_utf8_lossy(&it.value).trim().parse().ok())
            .filter(|it| *it > 0);
        size.ok_or_else(|| {
            Status::aborted(format!(
                "the size of the cluster is missing; run `etcdctl put {key} 3` there"
            ))
        })
    }

    async fn range(&self, key: &str, end: &str) -> Result<RangeResponse, Status> {
        self.call(
            "/etcdserverpb.KV/Range",
            &RangeRequest {
                key: key.into(),
                range_end: end.into(),
                ..RangeRequest::default()
            },
        )
        .await
    }

    async fn call<T: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
    ) -> Result<T, Status> {
        let call = unary::call(
            self.url,
            Some(self.tls),
            self.token.as_deref(),
            path,
            request,
        );
        timeout(self.service.timeout, call)
            .await
            .map_err(|_| Status::unavailable("no answer in time"))?
    }
}

fn parse<'a>(values: impl ExactSizeIterator<Item = &'a [u8]>) -> Result<Members, Status> {
    let (mut members, size) = (Members::new(), values.len());
    for value in values {
        for pair in String::from_utf8_lossy(value).trim().split(',') {
            let parsed = pair
                .split_once('=')
                .and_then(|(name, url)| Some((name, url.parse().ok()?)));
            let (name, url) = parsed.ok_or_else(|| {
                Status::aborted(format!("{pair:?} is registered, which is not name=URL"))
            })?;
            members.entry(name.to_owned()).or_default().push(url);
        }
    }
    match members.len() == size {
        true => Ok(members),
        false => Err(Status::aborted(
            "two members have the same --name; change one, and use a new token",
        )),
    }
}
