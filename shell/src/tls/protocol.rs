//! Selects the TLS versions and cipher suites to offer.

use std::sync::Arc;

use anyhow::{Result, bail};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use crate::config::{SecurityConfig, TlsVersion};

pub(super) struct Protocol {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) versions: Vec<&'static SupportedProtocolVersion>,
}

impl Default for Protocol {
    fn default() -> Self {
        Self {
            provider: Arc::new(aws_lc_rs::default_provider()),
            versions: vec![&TLS13, &TLS12],
        }
    }
}

impl Protocol {
    /// As in etcd, `--cipher-suites` limits TLS 1.2 only.
    pub(super) fn new(config: &SecurityConfig) -> Result<Self> {
        let mut provider = aws_lc_rs::default_provider();
        let (suites, wanted) = (&mut provider.cipher_suites, &config.cipher_suites);
        for name in wanted
            .iter()
            .filter(|name| !suites.iter().any(|it| is_called(it, name)))
        {
            if !["TLS_RSA_", "_CBC_", "_RC4_"]
                .iter()
                .any(|weak| name.contains(weak))
            {
                bail!(
                    "--cipher-suites: {name} is unknown; use names such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
                );
            }
            tracing::warn!(
                suite = name,
                "--cipher-suites names a weak suite, which is not offered"
            );
        }
        suites.retain(|it| {
            it.tls13().is_some()
                || wanted.is_empty()
                || wanted.iter().any(|name| is_called(it, name))
        });
        let allowed = config.tls_min_version..=config.tls_max_version.unwrap_or(TlsVersion::Tls13);
        let versions: Vec<_> = [(TlsVersion::Tls13, &TLS13), (TlsVersion::Tls12, &TLS12)]
            .into_iter()
            .filter(|(name, version)| {
                allowed.contains(name) && suites.iter().any(|it| it.version() == *version)
            })
            .map(|(_, version)| version)
            .collect();
        if versions.is_empty() {
            bail!(
                "--tls-min-version, --tls-max-version and --cipher-suites leave nothing to offer; unset one"
            );
        }
        Ok(Self {
            provider: Arc::new(provider),
            versions,
        })
    }
}

/// By its name at the IANA. Go also has the names of ChaCha20 without their end.
fn is_called(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = suite
        .suite()
        .as_str()
        .unwrap_or_default()
        .replace("TLS13_", "TLS_");
    own == name || own.replace("POLY1305_SHA256", "POLY1305") == name
}
