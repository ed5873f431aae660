//! Decides whether to trust the other side's certificate.
//!
//! The verdict is meant to be that of Go's verifier, because the certificates of etcd's users were made to pass it. The
//! rules for a single certificate are in [`super::profile`], and those for a chain are in [`super::path`].

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, ProtocolVersion,
    SignatureScheme,
};
use x509_parser::prelude::X509Certificate;

use super::certificate::{self, Names, Purpose, REISSUE};
use super::path::{self, Search};
use super::{keys, profile};
use crate::config::{Side, TlsConfig};

/// The issuers of revoked certificates, by serial number.
pub(super) type Revoked = BTreeMap<Vec<u8>, Vec<String>>;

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
        let presented = [der].into_iter().chain(others).map(|der| {
            let parsed = certificate::parse(der)?;
            profile::check_syntax(&parsed).map_err(|error| path::fault(&parsed, error))?;
            // etcd compares only the serial numbers of what a client presents.
            self.check_revocation(&parsed, purpose == Purpose::Client)?;
            Ok(parsed)
        });
        let presented = presented.collect::<Result<Vec<_>>>()?;
        let trusted = self.trusted.iter().flat_map(|der| certificate::parse(der));
        let trusted = trusted.filter(|it| self.check_revocation(it, false).is_ok());
        let search = Search {
            trusted: &trusted.collect::<Vec<_>>(),
            intermediates: &presented[1..],
            purpose,
            now,
            ca_flag: &self.ca_flag,
        };
        for weak in search
            .find(&presented[0])?
            .iter()
            .filter(|it| keys::is_weak(it))
        {
            keys::warn_of_weak_key(weak);
        }
        Ok(())
    }

    fn check_revocation(&self, it: &X509Certificate<'_>, by_any_issuer: bool) -> Result<()> {
        let issuers = self.revoked.get(&it.serial.to_bytes_be());
        ensure!(
            issuers.is_none_or(|all| !by_any_issuer && !all.contains(&it.issuer().to_string())),
            "the certificate of {} with serial {:x} is revoked",
            it.subject(),
            it.serial
        );
        Ok(())
    }

    pub(super) fn check_allowed(&self, der: &CertificateDer<'_>) -> Result<()> {
        let (cns, hosts) = (&self.settings.allowed_cns, &self.settings.allowed_hostnames);
        let (side, names) = (self.side, Names::of(der));
        if !cns.is_empty() && !cns.contains(&names.common_name) {
            bail!(
                "client certificate authentication failed: the common name {:?} is not in --{side}-cert-allowed-cn",
                names.common_name
            );
        }
        if !hosts.is_empty() && !hosts.iter().any(|it| names.include(it)) {
            bail!(
                "client certificate authentication failed: the certificate of {:?} has none of the names in --{side}-cert-allowed-hostname",
                names.common_name
            );
        }
        Ok(())
    }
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
            keys::verify(
                ProtocolVersion::TLSv1_2,
                message,
                der,
                signature,
                &self.algorithms,
            )
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            der: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            keys::verify(
                ProtocolVersion::TLSv1_3,
                message,
                der,
                signature,
                &self.algorithms,
            )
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
        self.settings.trusted_ca_file.is_some() || self.settings.restricts_clients()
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
        if self.settings.trusted_ca_file.is_none() {
            let flag = &self.ca_flag;
            return Err(rejection(anyhow!(
                "a certificate is required, but cannot be verified without {flag}"
            )));
        }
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
        match Names::of(der).include(&name.to_str()) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(rejection(anyhow!(
                "its certificate does not name {}; {REISSUE}",
                name.to_str()
            ))),
        }
    }
}
