//! Checks, as etcd does, that a peer's certificate names the address that the peer connects from. Certificates that
//! name no host are exempt.

use std::net::IpAddr;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use metastore_core::api::response::MemberInfo;
use tokio::sync::Semaphore;
use tokio_util::either::Either;

use super::dns;
use crate::config::{Endpoint, Side, Url};
use crate::tls::{Names, Tls};
use crate::transport::rejection::log_rejection;
use crate::transport::socket::{self, MaybeTlsStream, Stream};

/// A lookup takes a thread and cannot be cancelled.
static REVERSE_LOOKUPS: Semaphore = Semaphore::const_new(4);

/// Performs the TLS handshake and the address check. Failures are logged.
pub(super) async fn accept(
    tls: &Tls,
    socket: Stream,
    members: &[MemberInfo],
) -> Option<MaybeTlsStream> {
    let remote = match socket {
        Either::Left(_) => Some(socket::remote_address(&socket)?),
        Either::Right(_) => None,
    };
    let (stream, names) = tls.accept(socket, false).await?;
    let names = names.map(|it| with_member_hosts(it, members));
    match names.zip(remote) {
        Some((names, from)) if !is_named(&names, from.ip()).await => {
            let error = format!(
                "the certificate of {:?} does not name the address {}; add it, or set --peer-skip-client-san-verification",
                names.common_name,
                from.ip()
            );
            log_rejection(Side::Peer, remote, &error);
            None
        }
        _ => Some(stream),
    }
}

/// Adds the hosts of members that a wildcard stands for. A reverse lookup finds only one name, and a pod has several.
fn with_member_hosts(mut names: Names, members: &[MemberInfo]) -> Names {
    for url in members
        .iter()
        .flat_map(|it| &it.peer_urls)
        .flat_map(|it| it.parse::<Url>())
    {
        if let Endpoint::Tcp { host, .. } = url.endpoint
            && let Some((_, domain)) = host.split_once('.')
            && names.hosts.contains(&format!("*.{domain}"))
        {
            names.hosts.push(host);
        }
    }
    names
}

async fn is_named(names: &Names, address: IpAddr) -> bool {
    if names.names_no_host() || names.addresses.contains(&address) {
        return true;
    }
    // All at once: a name that does not resolve must not hold up one that does.
    let lookups: FuturesUnordered<_> = names
        .hosts
        .iter()
        .map(|host| has_address(host, address))
        .collect();
    lookups.any(std::future::ready).await
}

async fn has_address(host: &str, address: IpAddr) -> bool {
    match host.strip_prefix('*').filter(|it| it.starts_with('.')) {
        Some(domain) => name_of(address)
            .await
            .is_some_and(|name| name.ends_with(domain)),
        None => {
            let found = dns::resolve(host, 0).await.unwrap_or_default();
            found.iter().any(|it| it.ip() == address)
                || name_of(address).await.is_some_and(|name| name == host)
        }
    }
}

async fn name_of(address: IpAddr) -> Option<String> {
    let permit = REVERSE_LOOKUPS.acquire().await.ok()?;
    let lookup = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        dns_lookup::lookup_addr(&address)
    });
    Some(
        lookup
            .await
            .ok()?
            .ok()?
            .trim_end_matches('.')
            .to_ascii_lowercase(),
    )
}
