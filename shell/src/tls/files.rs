//! Loads and reloads the TLS files of one side, and builds the rustls configurations from them.
//!
//! An unusable file is an error at startup. On a reload, the last good contents stay in use instead, because a
//! certificate and its key are never replaced at exactly the same moment.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use anyhow::{Context, Result, anyhow};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::certificate::{self, Names, Purpose, REISSUE};
use super::keys;
use super::protocol::Protocol;
use super::verifier::{Revoked, Verifier};
use crate::config::{Side, TlsConfig};

/// A file with more certificates is a bundle of public CAs, some of which are always expired or weak.
const OWN_CERTIFICATES_MAX: usize = 20;

#[derive(Clone)]
pub(super) struct Configs {
    /// The server configuration, or `None` if this side has no certificate.
    pub(super) server: Option<Arc<ServerConfig>>,
    pub(super) client: Arc<ClientConfig>,
}

/// The flags that name the files for outgoing connections, for error messages.
pub(super) struct DialFlags {
    pub(super) ca: String,
    pub(super) cert: String,
    pub(super) key: String,
}

impl DialFlags {
    pub(super) fn of(side: Side) -> Self {
        let [ca, cert, key] =
            ["trusted-ca-file", "client-cert-file", "client-key-file"].map(|it| side.flag(it));
        Self { ca, cert, key }
    }
}

pub(super) struct Files {
    side: Side,
    ca_flag: String,
    settings: TlsConfig,
    protocol: Protocol,
    server_pair: Source<Arc<CertifiedKey>>,
    client_pair: Source<Arc<CertifiedKey>>,
    trusted: Source<Vec<CertificateDer<'static>>>,
    revoked: Source<Revoked>,
    /// `None` after a change.
    configs: Option<Configs>,
}

/// Files that are read together, and their last good value.
struct Source<T> {
    /// Each with its flag. Empty if the flags are not set.
    paths: Vec<(String, PathBuf)>,
    parse: fn(&[Vec<u8>]) -> Result<T>,
    /// The contents at the last attempt, or the text of its error, so that each change is handled once.
    last_read: Result<Vec<Vec<u8>>, String>,
    value: Option<T>,
}

impl Files {
    pub(super) fn load(
        side: Side,
        flags: DialFlags,
        settings: TlsConfig,
        protocol: Protocol,
    ) -> Result<Self> {
        let path = |flag, path: &Option<PathBuf>| Some((flag, path.clone()?));
        let server = [
            path(side.flag("cert-file"), &settings.cert_file),
            path(side.flag("key-file"), &settings.key_file),
        ];
        let client = [
            path(flags.cert, &settings.client_cert_file),
            path(flags.key, &settings.client_key_file),
        ];
        let files = Self {
            server_pair: Source::load(&server, |files| key_pair(files, Purpose::Server))?,
            client_pair: Source::load(&client, |files| key_pair(files, Purpose::Client))?,
            trusted: Source::load(
                &[path(flags.ca.clone(), &settings.trusted_ca_file)],
                |files| trusted(&files[0]),
            )?,
            revoked: Source::load(
                &[path(side.flag("crl-file"), &settings.crl_file)],
                |files| revoked(&files[0]),
            )?,
            configs: None,
            ca_flag: flags.ca,
            side,
            settings,
            protocol,
        };
        files.check_as_peer();
        Ok(files)
    }

    /// Rereads the files and returns the current configurations.
    pub(super) fn reload(&mut self) -> Configs {
        let changed = self.server_pair.reload()
            | self.client_pair.reload()
            | self.trusted.reload()
            | self.revoked.reload();
        let configs = self
            .configs
            .take()
            .filter(|_| !changed)
            .unwrap_or_else(|| self.build());
        self.configs.insert(configs).clone()
    }

    pub(super) fn certificate(&self) -> Option<Vec<u8>> {
        Some(self.server_pair.value.as_ref()?.cert[0].to_vec())
    }

    /// Applies the allowed names to the certificate of a dialled member. etcd applies them only to callers, so they count only
    /// if this member's own listener has such a certificate.
    pub(super) fn check_member(&self, der: &CertificateDer<'_>) -> Result<()> {
        let (verifier, own) = (self.verifier(), self.server_pair.value.as_ref());
        match own.is_some_and(|it| verifier.check_allowed(&it.cert[0]).is_ok()) {
            true => verifier.check_allowed(der),
            false => Ok(()),
        }
    }

    /// Each flag with the validity of its certificates. A chain lasts as long as all of them, and a file of CAs as any.
    pub(super) fn validities(&self) -> Vec<(String, Range<i64>)> {
        let validity = |der: &CertificateDer<'_>| {
            let parsed = certificate::parse(der).ok()?;
            Some(parsed.validity().not_before.timestamp()..parsed.validity().not_after.timestamp())
        };
        let chains = [&self.server_pair, &self.client_pair].map(|it| {
            (
                &it.paths,
                it.value
                    .iter()
                    .flat_map(|it| &it.cert)
                    .filter_map(validity)
                    .min_by_key(|it| it.end),
            )
        });
        let trusted = self
            .trusted
            .value
            .iter()
            .flatten()
            .filter_map(validity)
            .max_by_key(|it| it.end);
        let all = chains.into_iter().chain([(&self.trusted.paths, trusted)]);
        all.filter_map(|(paths, it)| Some((paths.first()?.0.clone(), it?)))
            .collect()
    }

    /// The other members will verify this one's certificate as it verifies theirs. A failure is only a warning, because
    /// there may be no others, and their CA files may differ.
    fn check_as_peer(&self) {
        let (Side::Peer, Some(pair), Some(_)) =
            (self.side, self.shown_as_client(), &self.trusted.value)
        else {
            return;
        };
        let (verifier, leaf) = (self.verifier(), &pair.cert[0]);
        let verified = verifier.verify(leaf, &pair.cert[1..], Purpose::Client, UnixTime::now());
        if let Err(error) = verified.and_then(|()| verifier.check_allowed(leaf)) {
            tracing::warn!(%error, "members with the same flags will reject this one when it connects to them");
        }
    }

    fn shown_as_client(&self) -> Option<&Arc<CertifiedKey>> {
        self.client_pair
            .value
            .as_ref()
            .or(self.server_pair.value.as_ref())
    }

    fn verifier(&self) -> Arc<Verifier> {
        let trusted = self.trusted.value.clone().unwrap_or_else(system_roots);
        let parsed = trusted.iter().flat_map(|der| certificate::parse(der));
        let hints = parsed.map(|it| match certificate::is_ca(&it) {
            true => it.subject().as_raw().to_vec().into(),
            false => it.issuer().as_raw().to_vec().into(),
        });
        Arc::new(Verifier {
            side: self.side,
            ca_flag: self.ca_flag.clone(),
            settings: self.settings.clone(),
            hints: hints.collect(),
            trusted,
            revoked: self.revoked.value.clone().unwrap_or_default(),
            algorithms: self.protocol.provider.signature_verification_algorithms,
        })
    }

    /// Sessions are never resumed, so every connection shows a certificate that is valid now.
    fn build(&self) -> Configs {
        let Protocol { provider, versions } = &self.protocol;
        let resolver = |pair| Arc::new(SingleCertAndKey::from(Arc::clone(pair)));
        let server = self.server_pair.value.as_ref().map(|pair| {
            let mut server = ServerConfig::builder_with_provider(Arc::clone(provider))
                .with_protocol_versions(versions)
                .expect("each version has a suite")
                .with_client_cert_verifier(self.verifier())
                .with_cert_resolver(resolver(pair));
            server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Arc::new(server)
        });
        let client = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(versions)
            .expect("each version has a suite")
            .dangerous()
            .with_custom_certificate_verifier(self.verifier());
        let mut client = match self.shown_as_client() {
            Some(pair) => client.with_client_cert_resolver(resolver(pair)),
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![b"h2".to_vec()];
        client.resumption = Resumption::disabled();
        Configs {
            server,
            client: Arc::new(client),
        }
    }
}

impl<T> Source<T> {
    fn load(
        paths: &[Option<(String, PathBuf)>],
        parse: fn(&[Vec<u8>]) -> Result<T>,
    ) -> Result<Self> {
        // One file of a pair is as good as none. The configuration has warned about it.
        let paths = paths
            .iter()
            .cloned()
            .collect::<Option<_>>()
            .unwrap_or_default();
        let mut source = Self {
            paths,
            parse,
            last_read: Ok(Vec::new()),
            value: None,
        };
        source.read()?;
        Ok(source)
    }

    /// Returns whether there is a new value.
    fn reload(&mut self) -> bool {
        let read = self.read();
        match &read {
            Ok(true) => tracing::info!(files = self.names(), "reloaded TLS files"),
            Ok(false) => {}
            Err(error) => tracing::error!(%error,
                "cannot reload TLS files; the last good ones stay in use"
            ),
        }
        read.unwrap_or(false)
    }

    /// The same, but returns each error once.
    fn read(&mut self) -> Result<bool> {
        let read = self.paths.iter().map(|(flag, path)| {
            std::fs::read(path)
                .map_err(|error| format!("{flag}: cannot read {}: {error}", path.display()))
        });
        let read = read.collect();
        if read == self.last_read {
            return Ok(false);
        }
        self.last_read = read;
        let value = (self.parse)(self.last_read.as_ref().map_err(|it| anyhow!("{it}"))?);
        self.value = Some(value.map_err(|error| anyhow!("{}: {error}", self.names()))?);
        Ok(true)
    }

    fn names(&self) -> String {
        let names = self
            .paths
            .iter()
            .map(|(flag, path)| format!("{flag} {}", path.display()));
        names.collect::<Vec<_>>().join(" and ")
    }
}

/// Without a CA file these verify the servers that this member connects to, as in etcd. They never verify a client.
fn system_roots() -> Vec<CertificateDer<'static>> {
    static ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
        LazyLock::new(|| rustls_native_certs::load_native_certs().certs);
    ROOTS.clone()
}

/// At least one certificate. No error quotes the file, which may hold a key.
fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let all = all.ok().filter(|all| !all.is_empty());
    let all = all.context("found no complete PEM certificate; check that it is not the key, and convert other formats with `openssl x509 -in FILE -out FILE.pem`")?;
    for der in &all {
        let parsed = certificate::parse(der)?;
        if all.len() > OWN_CERTIFICATES_MAX {
            continue;
        }
        if let Err(error) = certificate::check_dates(&parsed, UnixTime::now()) {
            tracing::warn!("{error}");
        }
        if keys::is_weak(&parsed) {
            keys::warn_of_weak_key(&parsed);
        }
    }
    Ok(all)
}

fn key_pair(files: &[Vec<u8>], purpose: Purpose) -> Result<Arc<CertifiedKey>> {
    let chain = certificates(&files[0])?;
    // As in Go, the contents of a key say what kind it is, not its label.
    let pem = String::from_utf8_lossy(&files[1]).replace("ECDSA PRIVATE KEY", "EC PRIVATE KEY");
    let labelled = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok();
    let key = labelled.and_then(|it| PrivateKeyDer::try_from(it.secret_der().to_vec()).ok()).context("found no unencrypted PEM key; decrypt or convert it with `openssl pkey -in FILE -out FILE.pem`")?;
    let leaf = certificate::parse(&chain[0])?;
    let key = keys::load(&key, &leaf)?;
    if let Err(error) = certificate::check_purpose(&leaf, purpose) {
        tracing::warn!("{error}");
    }
    // Some clients still go by the common name.
    if purpose == Purpose::Server && Names::of(&chain[0]).names_no_host() {
        tracing::warn!(
            "the certificate of {} has no subjectAltName, so most clients reject it; {REISSUE}",
            leaf.subject()
        );
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

fn trusted(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let all = certificates(pem)?;
    for parsed in all
        .iter()
        .flat_map(|der| certificate::parse(der))
        .filter(|it| !certificate::is_ca(it))
    {
        tracing::warn!(
            "the trusted certificate of {} is not a CA, so only that certificate itself is trusted",
            parsed.subject()
        );
    }
    Ok(all)
}

/// PEM or DER. As in etcd, the file is trusted: its signature and dates are not looked at.
fn revoked(file: &[u8]) -> Result<Revoked> {
    const INVALID: &str = "found no complete revocation list; make one with `openssl ca -gencrl`";
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(file).collect();
    let lists = lists.map_err(|_| anyhow!(INVALID))?;
    let der = match lists.is_empty() {
        true => file.to_vec(),
        false => lists.iter().flat_map(|it| it.to_vec()).collect(),
    };
    let (mut rest, mut revoked) = (der.as_slice(), Revoked::new());
    loop {
        let list;
        (rest, list) = CertificateRevocationList::from_der(rest).map_err(|_| anyhow!(INVALID))?;
        for it in list.iter_revoked_certificates() {
            let issuers = revoked.entry(it.serial().to_bytes_be()).or_default();
            issuers.push(list.issuer().to_string());
        }
        if rest.trim_ascii().is_empty() {
            return Ok(revoked);
        }
    }
}
