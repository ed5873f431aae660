//! Checks the TLS flags against each other and against the URLs. As in etcd, a mistake in settings that no
//! listener uses is only a warning.

use std::fmt;

use super::{Config, ConfigError, SecurityConfig, TlsConfig, Url};

/// The two kinds of connections. Each has its own listeners and TLS settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// Clients.
    Client,
    /// Other members.
    Peer,
}

impl Side {
    /// The name of this side's flag for a setting such as `cert-file`.
    pub(crate) fn flag(self, setting: &str) -> String {
        match (self, setting) {
            (Self::Peer, _) | (_, "crl-file" | "cert-allowed-cn" | "cert-allowed-hostname") => {
                format!("--{self}-{setting}")
            }
            (Self::Client, _) => format!("--{setting}"),
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::Peer => "peer",
        })
    }
}

impl SecurityConfig {
    pub(crate) fn tls(&self, side: Side) -> &TlsConfig {
        match side {
            Side::Client => &self.client_tls,
            Side::Peer => &self.peer_tls,
        }
    }
}

impl TlsConfig {
    /// Whether a setting admits only some clients, which is impossible without a CA.
    pub(crate) fn restricts_clients(&self) -> bool {
        self.client_cert_auth || !self.allowed_cns.is_empty() || !self.allowed_hostnames.is_empty()
    }
}

impl Config {
    /// A listener that uses the TLS settings of a side, if there is one.
    pub(crate) fn tls_listener(&self, side: Side) -> Option<&Url> {
        let metrics = self
            .listen_metrics_urls
            .iter()
            .filter(|_| side == Side::Client);
        self.listen_urls(side)
            .chain(metrics)
            .find(|url| url.scheme.is_tls())
    }

    /// The listeners of a side that give access to data.
    pub(crate) fn listen_urls(&self, side: Side) -> impl Iterator<Item = &Url> {
        let lists: [&[Url]; 3] = match side {
            Side::Client => [
                &self.listen_client_urls,
                &self.listen_client_http_urls,
                &self.take_over_client_urls,
            ],
            Side::Peer => [&self.listen_peer_urls, &[], &[]],
        };
        lists.into_iter().flatten()
    }

    /// Returns a warning if other machines can reach this member without TLS or without authentication.
    pub(crate) fn exposure(&self, is_auth_enabled: bool) -> Option<String> {
        let open = |side, has_passwords| {
            let is_checked = has_passwords || self.security.tls(side).trusted_ca_file.is_some();
            self.listen_urls(side)
                .find(|url| !(url.is_local() || url.scheme.is_tls() && is_checked))
        };
        let clients = open(Side::Client, is_auth_enabled).map(|url| {
            format!("{url} with https://, --cert-file, --key-file, and --trusted-ca-file or `etcdctl auth enable`")
        });
        let peers = open(Side::Peer, false).map(|url| {
            format!(
                "{url} with https://, --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
            )
        });
        let steps: Vec<String> = clients.into_iter().chain(peers).collect();
        (!steps.is_empty()).then(|| {
            format!(
                "others on the network can read and change the data; protect {}",
                steps.join("; and ")
            )
        })
    }
}

/// Without a CA file, nothing can verify the generated certificates of peers. etcd then ignores the settings that ask for it.
pub(super) fn without_impossible_checks(peers: TlsConfig, warnings: &mut Vec<String>) -> TlsConfig {
    let is_generated = peers.auto_tls && peers.cert_file.is_none();
    if !is_generated || peers.trusted_ca_file.is_some() || !peers.restricts_clients() {
        return peers;
    }
    warnings.push(
        "with --peer-auto-tls, other members are not authenticated, and --peer-client-cert-auth and the allowed names are \
         ignored, as in etcd; use --peer-cert-file, --peer-key-file and --peer-trusted-ca-file instead"
            .to_owned(),
    );
    TlsConfig {
        auto_tls: true,
        ..TlsConfig::default()
    }
}

pub(super) fn check(
    config: &Config,
    side: Side,
    warnings: &mut Vec<String>,
) -> Result<(), ConfigError> {
    let tls = config.security.tls(side);
    let (cert, key) = (
        ("cert-file", tls.cert_file.is_some()),
        ("key-file", tls.key_file.is_some()),
    );
    let client_cert = ("client-cert-file", tls.client_cert_file.is_some());
    let client_key = ("client-key-file", tls.client_key_file.is_some());
    let ca = ("trusted-ca-file", tls.trusted_ca_file.is_some());
    let listener = config.tls_listener(side);
    // etcd would admit clients with a certificate of any public CA. Members are all rejected instead, so that a single
    // member can still run.
    let is_open = side == Side::Client;
    for ((setting, is_set), (needed, is_there), is_fatal) in [
        (cert, key, true),
        (key, cert, !tls.auto_tls),
        (client_cert, client_key, true),
        (client_key, client_cert, true),
        (("client-cert-auth", tls.client_cert_auth), ca, is_open),
        (("crl-file", tls.crl_file.is_some()), ca, false),
        (
            ("cert-allowed-cn", !tls.allowed_cns.is_empty()),
            ca,
            is_open,
        ),
        (
            ("cert-allowed-hostname", !tls.allowed_hostnames.is_empty()),
            ca,
            is_open,
        ),
    ] {
        if is_set && !is_there {
            let error = ConfigError::Needs {
                setting: side.flag(setting),
                needed: side.flag(needed),
            };
            if is_fatal && listener.is_some() {
                return Err(error);
            }
            warnings.push(error.to_string());
        }
    }
    let has_certificate = cert.1 || tls.auto_tls;
    if !has_certificate && let Some(url) = listener {
        let [cert, key, auto] = [cert.0, key.0, "auto-tls"].map(|it| side.flag(it));
        return Err(ConfigError::Needs {
            setting: format!("listening on {url}"),
            needed: format!("{cert} and {key}, or {auto}"),
        });
    }
    if (has_certificate || ca.1)
        && let Some(url) = config.listen_urls(side).find(|url| !url.scheme.is_tls())
    {
        warnings.push(format!(
            "{url} is plain text and does not ask for a certificate; the TLS flags apply only to https:// URLs"
        ));
    }
    Ok(())
}
