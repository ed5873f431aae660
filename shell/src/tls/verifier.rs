//! Decides whether to trust the other side's certificate.
//!
//! webpki builds the chain. This module adds the rules of Go's verifier, because the certificates of etcd users were
//! made to pass them: a certificate that is itself in the CA file is trusted, and a CA is accepted only if it is marked
//! as a CA and is currently valid.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage};

use super::certificate::{self, Names, Purpose, REISSUE};
use crate::config::{Side, TlsConfig};

/// Revoked certificates, by issuer and serial number.
pub(super) type Revoked = BTreeSet<(String, Vec<u8>)>;

#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) side: Side,
    /// The flag that names the CA file, for error messages.
    pub(super) ca_flag: String,
    pub(super) settings: TlsConfig,
    pub(super) trusted: Vec<CertificateDer<'static>>,
    /// The subjects of the trusted CAs. A client with several certificates uses them to pick one.
    pub(super) hints: Vec<DistinguishedName>,
    pub(super) revoked: Revoked,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn verify(
        &self,
        der: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<()> {
        let leaf = certificate::parse(der)?;
        certificate::check_version(&leaf)?;
        certificate::check_dates(&leaf, now)?;
        certificate::check_purpose(&leaf, purpose)?;
        for der in others.iter().chain([der]) {
            self.check_revocation(der)?;
        }
        if self.trusted.contains(der) {
            return Ok(());
        }
        let flag = &self.ca_flag;
        self.verify_chain(der, others, purpose, now)
            .map_err(|error| {
                let reason = match error {
                    webpki::Error::UnknownIssuer => format!(
                        "is issued by {}, which is not a valid CA in {flag}; add that CA",
                        leaf.issuer()
                    ),
                    webpki::Error::CaUsedAsEndEntity => {
                        format!("has CA:TRUE and is not itself in {flag}; add it, or {REISSUE}")
                    }
                    other => format!("is rejected ({other}); {REISSUE}"),
                };
                anyhow!("the certificate of {} {reason}", leaf.subject())
            })
    }

    fn verify_chain(
        &self,
        der: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), webpki::Error> {
        let is_valid_ca = |der: &&CertificateDer<'_>| {
            certificate::parse(der).is_ok_and(|ca| {
                certificate::is_ca(&ca)
                    && certificate::check_dates(&ca, now).is_ok()
                    && certificate::check_purpose(&ca, purpose).is_ok()
                    && self.check_revocation(der).is_ok()
            })
        };
        let anchors: Vec<_> = self
            .trusted
            .iter()
            .filter(is_valid_ca)
            .flat_map(webpki::anchor_from_trusted_cert)
            .collect();
        let usage = match purpose {
            Purpose::Server => KeyUsage::server_auth(),
            Purpose::Client => KeyUsage::client_auth(),
        };
        let leaf = EndEntityCert::try_from(der)?;
        leaf.verify_for_usage(
            self.algorithms.all,
            &anchors,
            others,
            now,
            usage,
            None,
            None,
        )
        .map(drop)
    }

    fn check_revocation(&self, der: &[u8]) -> Result<()> {
        if self.revoked.is_empty() {
            return Ok(());
        }
        let parsed = certificate::parse(der)?;
        let id = (parsed.issuer().to_string(), parsed.serial.to_bytes_be());
        ensure!(
            !self.revoked.contains(&id),
            "the certificate of {} with serial {:x} is revoked",
            parsed.subject(),
            parsed.serial
        );
        Ok(())
    }

    pub(super) fn check_allowed(&self, der: &CertificateDer<'_>) -> Result<()> {
        let (cns, hosts) = (&self.settings.allowed_cns, &self.settings.allowed_hostnames);
        let (side, names) = (self.side, Names::of(der));
        if !cns.is_empty() && !cns.contains(&names.common_name) {
            bail!(
                "the common name {:?} is not in --{side}-cert-allowed-cn",
                names.common_name
            );
        }
        let is_named = |host: &String| {
            names.hosts.contains(host)
                || ServerName::try_from(host.as_str()).is_ok_and(|it| is_for(der, &it))
        };
        if !hosts.is_empty() && !hosts.iter().any(is_named) {
            bail!(
                "the certificate of {:?} has none of the names in --{side}-cert-allowed-hostname",
                names.common_name
            );
        }
        Ok(())
    }
}

fn is_for(der: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    EndEntityCert::try_from(der).is_ok_and(|it| it.verify_is_valid_for_subject_name(name).is_ok())
}

fn rejection(reason: anyhow::Error) -> Error {
    CertificateError::Other(OtherError(Arc::new(io::Error::other(reason.to_string())))).into()
}

/// The proof that the other side has the key of its certificate. Both traits of rustls ask for the same methods.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            der: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, der, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            der: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, der, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    verify_signatures!();

    /// As in etcd, a CA file alone makes certificates mandatory.
    fn offer_client_auth(&self) -> bool {
        self.settings.trusted_ca_file.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(der, others, Purpose::Client, now)
            .map_err(rejection)?;
        self.check_allowed(der).map_err(rejection)?;
        Ok(ClientCertVerified::assertion())
    }
}

impl ServerCertVerifier for Verifier {
    verify_signatures!();

    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // Generated certificates only encrypt: nobody can know them beforehand.
        if self.settings.auto_tls && self.settings.trusted_ca_file.is_none() {
            return Ok(ServerCertVerified::assertion());
        }
        self.verify(der, others, Purpose::Server, now)
            .map_err(rejection)?;
        match is_for(der, name) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(rejection(anyhow!(
                "its certificate does not name {}; {REISSUE}",
                name.to_str()
            ))),
        }
    }
}
