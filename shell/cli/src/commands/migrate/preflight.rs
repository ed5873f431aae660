//! Finds what works on the source and would fail on a MetaStore target. It sends only reads.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use metastore_client::{Client, ErrorKind};
use metastore_proto::etcdserverpb::{
    AuthStatusRequest, Compare, MemberListRequest, RangeRequest, StatusRequest, TxnRequest,
};
use metastore_proto::metastorepb::{MemberSettings, MemberStatus, OverviewRequest};
use metastore_server::config::{Endpoint, Url};
use metastore_server::tooling::certificate_names;

use super::source_members::PROBE_TIMEOUT;
use super::{Migrate, Sides};
use crate::commands::connection::Credentials;

/// Both servers receive messages of this much more than `--max-request-bytes`.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// A transaction with more compares would not fit in a message.
const PROBED_OPERATIONS_MAX: u32 = 200_000;

/// A group of checks, which `--ignore` can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Check {
    Members,
    Limits,
    Quota,
    Certificates,
    Addresses,
    Auth,
}

type Problems = BTreeSet<(Check, String)>;

/// Fails if the endpoints of one side belong to different clusters. A client uses one endpoint at a time, so the others
/// would miss the writes or the alarm.
pub(super) async fn check_endpoints(flags: &Migrate, sides: &Sides) -> Result<()> {
    for (flag, urls, credentials, side) in [
        (
            "--from",
            Some(&flags.from),
            &flags.credentials,
            &sides.source,
        ),
        (
            "--to",
            flags.to.as_ref(),
            &flags.target_credentials(),
            &sides.target,
        ),
    ] {
        let expected = side.header().await?.cluster_id;
        for url in urls.iter().flat_map(|it| it.split(',')) {
            let member = credentials.client(url)?;
            let status = member.call_within(PROBE_TIMEOUT, &StatusRequest {}).await;
            let Some(header) = status.ok().and_then(|it| it.header) else {
                say!(
                    "note: {url} in {flag} does not answer; make sure that it belongs to cluster {expected:x}"
                );
                continue;
            };
            ensure!(
                header.cluster_id == expected,
                "{flag} names two clusters: {} is in {expected:x}, and {url} in {:x}; correct that flag, or restore all members \
                 of the target with the same --initial-cluster",
                side.endpoint(),
                header.cluster_id
            );
        }
    }
    Ok(())
}

/// Prints the problems, and returns whether the cut-over may begin.
pub(super) async fn passes(flags: &Migrate, sides: &Sides) -> Result<bool> {
    check_endpoints(flags, sides).await?;
    let members = match sides.target.call(&OverviewRequest::default()).await {
        Err(error) if error.is_unimplemented() => {
            say!(
                "note: etcd does not report its limits; make sure that those of the target are as high as the source's"
            );
            return Ok(true);
        }
        overview => overview?.members,
    };
    let mut problems = Problems::new();
    problems.extend(check_auth(sides).await?);
    let quota = source_quota(&sides.source).await?;
    for member in &members {
        let Some(settings) = &member.settings else {
            problems.insert((
                Check::Members,
                format!(
                    "{} does not report its settings; start or upgrade it",
                    member.name
                ),
            ));
            continue;
        };
        check_limits(&sides.source, &member.name, settings, &mut problems).await;
        problems.extend(check_quota(member, quota).map(|it| (Check::Quota, it)));
        check_clients(
            flags,
            member,
            !settings.take_over_client_urls.is_empty(),
            &mut problems,
        )
        .await?;
    }
    let advertised = sides
        .source
        .call(&MemberListRequest::default())
        .await?
        .members;
    let urls = advertised
        .iter()
        .flat_map(|it| &it.client_ur_ls)
        .flat_map(|it| it.parse());
    for url in urls.chain([sides.source.endpoint().clone()]) {
        problems.extend(check_address(&url, &members));
    }
    for (check, problem) in &problems {
        match flags.ignore.contains(check) {
            true => say!("ignored: {problem}"),
            false => say!(
                "problem: {problem} (or accept this with --ignore {})",
                format!("{check:?}").to_lowercase()
            ),
        }
    }
    Ok(problems.iter().all(|it| flags.ignore.contains(&it.0)))
}

/// The cut-over gives the target the source's users and roles, and its state of authentication.
async fn check_auth(sides: &Sides) -> Result<Option<(Check, String)>> {
    let source = sides.source.call(&AuthStatusRequest {}).await?;
    let target = sides.target.call(&AuthStatusRequest {}).await?;
    let problem = "the cut-over would disable authentication on the target, because the source has none; enable it on the \
        source, or use --root-password-env only after the migration";
    Ok((target.enabled && !source.enabled).then(|| (Check::Auth, problem.into())))
}

/// In bytes. etcd 3.5 reports it only as a metric, and 0 means that it is unknown.
async fn source_quota(source: &Client) -> Result<f64> {
    Ok(match source.call(&StatusRequest {}).await?.db_size_quota {
        0 => {
            let metrics = source.metrics().await.unwrap_or_default();
            let value = metrics
                .lines()
                .find_map(|it| it.strip_prefix("etcd_server_quota_backend_bytes "));
            value.and_then(|it| it.parse().ok()).unwrap_or(0.0)
        }
        bytes => bytes as f64,
    })
}

/// etcd does not report its limits, so it is sent reads that are just above those of the target.
async fn check_limits(
    source: &Client,
    name: &str,
    settings: &MemberSettings,
    problems: &mut Problems,
) {
    let mut report = |flag, limit| {
        problems.insert((Check::Limits, format!("the source accepts more than --{flag}={limit} of {name}; give it the source's value")))
    };
    if settings.max_txn_ops < PROBED_OPERATIONS_MAX {
        let compare = vec![
            Compare {
                key: vec![0],
                ..Compare::default()
            };
            settings.max_txn_ops as usize + 1
        ];
        let probe = source
            .call(&TxnRequest {
                compare,
                ..TxnRequest::default()
            })
            .await;
        if !probe.is_err_and(|it| {
            [ErrorKind::TooManyOperations, ErrorKind::RequestTooLarge].contains(&it.kind())
        }) {
            report("max-txn-ops", settings.max_txn_ops);
        }
    }
    let key = vec![b'k'; settings.max_request_bytes as usize + GRPC_OVERHEAD_BYTES];
    if source
        .call_once(&RangeRequest {
            key,
            ..RangeRequest::default()
        })
        .await
        .is_ok()
    {
        report("max-request-bytes", settings.max_request_bytes);
    }
}

fn check_quota(member: &MemberStatus, source_bytes: f64) -> Option<String> {
    let (used, quota) = (
        member.bytes_in_use,
        Some(member.quota_bytes).filter(|it| *it > 0)?,
    );
    let comparison = match used > quota - quota / 10 {
        true => "is nearly full".into(),
        false if (quota as f64) < source_bytes => format!(
            "the source for {:.0} MiB",
            source_bytes / f64::from(1 << 20)
        ),
        false => return None,
    };
    Some(format!(
        "the target has room for {} MiB of such data, and {comparison}; raise --quota-backend-bytes, the memory limit or the \
         free disk space of its members",
        quota >> 20
    ))
}

/// Connects to a member as the source's clients will.
async fn check_clients(
    flags: &Migrate,
    member: &MemberStatus,
    takes_over: bool,
    problems: &mut Problems,
) -> Result<()> {
    let own = if takes_over {
        flags.credentials.clone()
    } else {
        flags.target_credentials()
    };
    let given = flags.client_cert.chunks(2).map(|pair| {
        let mut credentials = own.clone();
        (credentials.cert, credentials.key) = (pair.first().cloned(), pair.last().cloned());
        credentials
    });
    let Some(url) = member
        .client_urls
        .iter()
        .find(|it| it.starts_with("https:"))
    else {
        return Ok(());
    };
    for credentials @ Credentials { cert, .. } in
        &Vec::from_iter(given.chain(takes_over.then(|| own.clone())))
    {
        if let Err(error) = credentials.client(url)?.call_once(&StatusRequest {}).await
            && error.kind() == ErrorKind::Other
        {
            let cert = cert
                .as_ref()
                .map_or("no certificate".into(), |it| it.display().to_string());
            problems.insert((
                Check::Certificates,
                format!(
                    "a client with {cert} cannot use {}, whose log may say why: {error}",
                    member.name
                ),
            ));
        }
    }
    Ok(())
}

/// If members take over any address of the source, one of them must be able to serve this one.
fn check_address(old: &Url, members: &[MemberStatus]) -> Option<(Check, String)> {
    let Endpoint::Tcp { host, port } = &old.endpoint else {
        return None;
    };
    let is_same = |new: Url| {
        new.scheme == old.scheme
            && new.socket_address().is_some_and(|it| {
                it.port() == *port
                    && (it.ip().is_unspecified()
                        || old.socket_address().is_none_or(|old| old == it))
            })
    };
    let settings = members
        .iter()
        .flat_map(|it| &it.settings)
        .filter(|it| !it.take_over_client_urls.is_empty());
    settings.clone().next()?;
    let mut heirs = settings.filter(|it| {
        it.take_over_client_urls
            .iter()
            .flat_map(|url| url.parse())
            .any(is_same)
    });
    if heirs.clone().next().is_none() {
        return Some((
            Check::Addresses,
            format!("no member has {old} in --take-over-client-urls; add it"),
        ));
    }
    (old.scheme.is_tls() && !heirs.any(|it| certificate_names(&it.certificate, host)))
        .then(|| (Check::Certificates, format!("the --cert-file of the member that takes over {old} does not name {host}; give it etcd's")))
}
