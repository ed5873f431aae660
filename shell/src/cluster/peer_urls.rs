//! Compares peer URLs as etcd does: two URLs are the same if their texts are, or if they resolve to the same address.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::config::{Config, ConfigError, Endpoint, Url};

/// How long a first start waits for DNS, as in etcd. The record of a new pod appears only after it has started.
pub(crate) const DNS_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Looks up names, and remembers those that it has found. Its methods block.
pub(super) struct Resolver {
    /// Until then, a failed lookup is repeated.
    deadline: Instant,
    found: BTreeMap<Url, Vec<SocketAddr>>,
}

impl Resolver {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout,
            found: BTreeMap::new(),
        }
    }

    /// Whether each URL of one list is the same as a URL of the other.
    pub(super) fn are_same(&mut self, one: &[Url], other: &[Url]) -> bool {
        let mut covers = |these: &[Url], those: &[Url]| {
            let mut unlisted = those.iter().filter(|it| !these.contains(it));
            unlisted.all(|that| these.iter().any(|this| self.is_same(this, that)))
        };
        covers(one, other) && covers(other, one)
    }

    pub(super) fn is_same(&mut self, one: &Url, other: &Url) -> bool {
        let port = |url: &Url| match url.endpoint {
            Endpoint::Tcp { port, .. } => Some(port),
            Endpoint::Unix(_) => None,
        };
        if one == other || (one.scheme, port(one)) != (other.scheme, port(other)) {
            return one == other;
        }
        let addresses = self.addresses(one);
        self.addresses(other)
            .iter()
            .any(|it| addresses.contains(it))
    }

    fn addresses(&mut self, url: &Url) -> Vec<SocketAddr> {
        let Endpoint::Tcp { host, port } = &url.endpoint else {
            return Vec::new();
        };
        let mut has_warned = false;
        while !self.found.contains_key(url) {
            let looked_up = (host.as_str(), *port).to_socket_addrs().map(Vec::from_iter);
            if let Err(error) = &looked_up {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%url, %error, "failed to resolve URL Host");
                }
                if Instant::now() < self.deadline {
                    sleep(RETRY_PAUSE);
                    continue;
                }
            }
            let addresses = looked_up
                .unwrap_or_default()
                .into_iter()
                .chain(url.socket_address());
            self.found.insert(url.clone(), addresses.collect());
        }
        self.found[url].clone()
    }
}

/// Checks that `--initial-cluster` lists this member with the URLs that it advertises. If the texts differ, it waits up to
/// `dns_timeout` for their names to resolve. Call it only for a member without data, because the flag is ignored otherwise.
///
/// # Errors
/// [`ConfigError::PeerUrlsDiffer`], or an error of [`Config::listed_peer_urls`].
pub fn check_advertised(config: &Config, dns_timeout: Duration) -> Result<(), ConfigError> {
    let (listed, advertised) = (
        config.listed_peer_urls()?,
        &config.initial_advertise_peer_urls,
    );
    if Resolver::new(dns_timeout).are_same(listed, advertised) {
        return Ok(());
    }
    let joined = |urls: &[Url]| Vec::from_iter(urls.iter().map(Url::to_string)).join(",");
    Err(ConfigError::PeerUrlsDiffer {
        listed: joined(listed),
        advertised: joined(advertised),
    })
}

/// The peer URLs by which others may know this member: those that it advertises, and its entry in `--initial-cluster` if that
/// only spells them differently.
pub(crate) fn own_urls(config: &Config) -> Vec<String> {
    let advertised = &config.initial_advertise_peer_urls;
    let listed = config
        .initial_cluster
        .get(&config.name)
        .into_iter()
        .flatten();
    let mut resolver = Resolver::new(Duration::ZERO);
    let other_spellings = listed
        .filter(|it| !advertised.contains(it))
        .filter(|it| advertised.iter().any(|own| resolver.is_same(own, it)));
    advertised
        .iter()
        .chain(other_spellings)
        .map(Url::to_string)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, Action};

    fn check(flags: &str) -> Result<(), String> {
        let (flags, no_file) = (flags.split(' ').map(Into::into), |_: &_| Ok(String::new()));
        let Action::Run(config) = config::parse(flags, std::iter::empty(), None, no_file)
            .unwrap()
            .action
        else {
            panic!("the flags start a server");
        };
        check_advertised(&config, Duration::ZERO).map_err(|it| it.to_string())
    }

    #[test]
    fn a_new_member_must_be_in_its_initial_cluster_with_its_urls() {
        assert_eq!(check("--name m1"), Ok(()));
        assert_eq!(
            check("--initial-cluster default=http://127.0.0.1:2380"),
            Ok(())
        );
        assert_eq!(
            check("--name m1 --initial-cluster m2=http://localhost:2380").unwrap_err(),
            "--initial-cluster does not list this member: add \"m1\" with its URLs, or set --name"
        );
        for url in [
            "http://10.0.0.1:2380",
            "https://127.0.0.1:2380",
            "http://127.0.0.1:1",
        ] {
            assert_eq!(
                check(&format!("--initial-cluster default={url}")).unwrap_err(),
                format!(
                    "--initial-cluster gives {url} for this member, but --initial-advertise-peer-urls is \
                     http://localhost:2380; make them equal, or let them resolve to the same addresses"
                )
            );
        }
    }
}
