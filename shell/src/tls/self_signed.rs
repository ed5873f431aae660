//! Generates the certificates for `--auto-tls` and `--peer-auto-tls`, at the paths that etcd uses.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};
use metastore_disk::directories;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::certificate;
use crate::config::{Config, Endpoint, Side};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the paths of the certificate and its key. Both are generated if they are missing or the certificate has
/// expired.
pub(super) fn provide(config: &Config, side: Side) -> Result<(PathBuf, PathBuf)> {
    let folder = config.data_dir.join("fixtures").join(side.to_string());
    let (cert, key) = (folder.join("cert.pem"), folder.join("key.pem"));
    let is_valid = CertificateDer::from_pem_file(&cert).is_ok_and(|der| {
        certificate::parse(&der)
            .and_then(|it| certificate::check_dates(&it, UnixTime::now()))
            .is_ok()
    });
    if !is_valid || !key.exists() {
        generate(config, side, &folder).map_err(|error| {
            anyhow!(
                "{}: cannot write to {}: {error}",
                side.flag("auto-tls"),
                folder.display()
            )
        })?;
        tracing::info!(path = %cert.display(), "generated a self-signed certificate");
    }
    Ok((cert, key))
}

fn generate(config: &Config, side: Side, folder: &Path) -> Result<()> {
    let advertised = match side {
        Side::Client => &config.advertise_client_urls,
        Side::Peer => &config.initial_advertise_peer_urls,
    };
    let hosts = config
        .listen_urls(side)
        .chain(advertised)
        .map(|url| match &url.endpoint {
            Endpoint::Tcp { host, .. } => host.clone(),
            Endpoint::Unix(_) => "localhost".to_owned(),
        });
    let mut params = CertificateParams::new(hosts.collect::<Vec<_>>())?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "etcd");
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    params.not_before = now - DAY;
    params.not_after = now + DAY * 365 * config.security.self_signed_cert_validity_years;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    // After a crash in between there is no valid certificate, and both are made again.
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    directories::make(folder)?;
    write(&folder.join("key.pem"), &key.serialize_pem(), 0o600)?;
    Ok(write(
        &folder.join("cert.pem"),
        &params.self_signed(&key)?.pem(),
        0o644,
    )?)
}

fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
