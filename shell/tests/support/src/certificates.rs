//! A CA with its certificates, as files in a temporary folder.

use std::fs;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};
use tempfile::TempDir;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// A test CA. Its folder contains `ca.crt`, plus `NAME.crt` and `NAME.key` for `server` and for every other issued
/// name.
pub struct Authority {
    folder: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new(name: &str) -> Self {
        Self::with(name, |_| {})
    }

    /// Creates a CA and its `server` certificate. `change` can modify the CA's own certificate before it is signed.
    pub fn with(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let (mut params, key) = (
            params(name),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let certificate = params.self_signed(&key).expect("a certificate");
        let authority = Self {
            folder: TempDir::new().expect("a folder"),
            issuer: Issuer::new(params, key),
        };
        authority.write("ca.crt", &certificate.pem());
        authority.issue("server");
        authority
    }

    /// Issues a certificate with this common name, for localhost and 127.0.0.1.
    pub fn issue(&self, name: &str) {
        self.issue_with(name, |_| {});
    }

    pub fn issue_with(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) {
        let (mut params, key) = (
            params(name),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
        );
        change(&mut params);
        self.write(
            &format!("{name}.crt"),
            &params
                .signed_by(&key, &self.issuer)
                .expect("a certificate")
                .pem(),
        );
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    /// Writes a revocation list, `crl.pem`, that contains the certificates with these names.
    pub fn revoke(&self, names: &[&str]) {
        let revoked = names.iter().map(|name| RevokedCertParams {
            serial_number: SerialNumber::from_slice(name.as_bytes()),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        self.write(
            "crl.pem",
            &list
                .signed_by(&self.issuer)
                .and_then(|it| it.pem())
                .expect("a list"),
        );
    }

    /// The flags for a member that requires certificates from this CA from both clients and peers.
    pub fn flags(&self) -> Vec<String> {
        let side = |prefix| {
            [
                format!("--{prefix}cert-file={}", self.path("server.crt")),
                format!("--{prefix}key-file={}", self.path("server.key")),
                format!("--{prefix}trusted-ca-file={}", self.path("ca.crt")),
                format!("--{prefix}client-cert-auth"),
            ]
        };
        [side(""), side("peer-")].concat()
    }

    /// The TLS configuration of a client that trusts this CA and presents no certificate.
    pub fn trust(&self) -> ClientTlsConfig {
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(self.read("ca.crt")))
    }

    pub fn identity(&self, name: &str) -> Identity {
        Identity::from_pem(
            self.read(&format!("{name}.crt")),
            self.read(&format!("{name}.key")),
        )
    }

    /// The TLS configuration of a client that trusts this CA and presents the certificate issued for `name`.
    pub fn client(&self, name: &str) -> ClientTlsConfig {
        self.trust().identity(self.identity(name))
    }

    pub fn path(&self, file: &str) -> String {
        self.folder.path().join(file).display().to_string()
    }

    pub fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).expect("a file of the CA")
    }

    pub fn write(&self, file: &str, text: &str) {
        fs::write(self.path(file), text).expect("a file can be written");
    }
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()])
        .expect("valid names");
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from_slice(name.as_bytes()));
    params
}
