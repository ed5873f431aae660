//! Reads the discovery flags, with which the initial members find each other without `--initial-cluster`.

use std::time::Duration;

use metastore_proto::etcdserverpb::AuthenticateRequest;

use super::value::FlagValues;
use super::{ConfigError, TlsConfig, Url};

/// Where the first members are listed.
#[derive(Debug, Clone, PartialEq)]
pub enum Discovery {
    /// In SRV records.
    Dns {
        /// The domain.
        domain: String,
        /// What follows `_etcd-server` and `_etcd-server-ssl`: nothing, or a dash and a name.
        suffix: String,
    },
    /// In another cluster.
    Service(Box<DiscoveryService>),
}

/// An etcd or MetaStore cluster in which the initial members register.
#[derive(Debug, Clone, PartialEq)]
pub struct DiscoveryService {
    /// The token that identifies the new cluster at the service.
    pub token: String,
    /// The client URLs of the service. At least one.
    pub endpoints: Vec<Url>,
    /// The timeout for one request, including the time to connect.
    pub timeout: Duration,
    /// The settings for https endpoints. With `auto_tls` and no CA, any certificate is accepted.
    pub tls: TlsConfig,
    /// The credentials for the service.
    pub login: Option<AuthenticateRequest>,
}

pub(super) fn read(settings: &FlagValues) -> Result<Option<Discovery>, ConfigError> {
    check_pairs(settings)?;
    let (domain, name) = (
        settings.text("discovery-srv"),
        settings.text("discovery-srv-name"),
    );
    if !domain.is_empty() {
        let suffix = if name.is_empty() {
            name
        } else {
            format!("-{name}")
        };
        return Ok(Some(Discovery::Dns { domain, suffix }));
    }
    let skips_verify = settings.bool("discovery-insecure-skip-tls-verify");
    let tls = TlsConfig {
        client_cert_file: settings.path("discovery-cert"),
        client_key_file: settings.path("discovery-key"),
        trusted_ca_file: settings.path("discovery-cacert").filter(|_| !skips_verify),
        auto_tls: skips_verify,
        ..TlsConfig::default()
    };
    let is_plain = settings.bool("discovery-insecure-transport") && tls == TlsConfig::default();
    let endpoints = settings
        .list("discovery-endpoints")
        .into_iter()
        .map(|text| {
            let scheme = match (text.contains("://"), is_plain) {
                (true, _) => "",
                (false, true) => "http://",
                (false, false) => "https://",
            };
            format!("{scheme}{text}")
                .parse::<Url>()
                .map_err(|error| settings.invalid("discovery-endpoints", text, error.to_string()))
        });
    let login = AuthenticateRequest {
        name: settings.text("discovery-user"),
        password: settings.text("discovery-password"),
    };
    let service = DiscoveryService {
        token: settings.text("discovery-token"),
        endpoints: endpoints.collect::<Result<_, _>>()?,
        timeout: settings.duration("discovery-dial-timeout")
            + settings.duration("discovery-request-timeout"),
        tls,
        login: Some(login).filter(|it| !it.name.is_empty()),
    };
    Ok((!service.endpoints.is_empty()).then(|| Discovery::Service(service.into())))
}

fn check_pairs(settings: &FlagValues) -> Result<(), ConfigError> {
    for pair in [
        ["token", "endpoints"],
        ["cert", "key"],
        ["user", "password"],
    ] {
        let [one, other] = pair.map(|it| format!("--discovery-{it}"));
        match [&one, &other].map(|it| settings.is_given(&it[2..])) {
            [true, false] => {
                return Err(ConfigError::Needs {
                    setting: one,
                    needed: other,
                });
            }
            [false, true] => {
                return Err(ConfigError::Needs {
                    setting: other,
                    needed: one,
                });
            }
            _ => {}
        }
    }
    Ok(())
}
