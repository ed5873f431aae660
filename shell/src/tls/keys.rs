//! Makes and verifies the signatures of a handshake.
//!
//! rustls does that through webpki, which parses the whole certificate and rejects many that Go accepts. So only the
//! public key is passed to it. RSA keys of fewer than 2048 bits, which Go also accepts, bypass it.

use std::fmt;
use std::sync::{Arc, LazyLock};

use anyhow::{Result, anyhow, ensure};
use metastore_x509::{Hash, Padding, RsaKey};
use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, ProtocolVersion, SignatureAlgorithm,
    SignatureScheme,
};
use tokio::time::Instant;
use webpki::RawPublicKeyEntity;
use x509_parser::prelude::X509Certificate;

use super::certificate::{self, REISSUE};
use super::profile::{self, RSA_BITS};
use crate::logging::rate_limit::LogRateLimit;

/// The least size of an RSA key that is considered safe (NIST SP 800-57), in bits.
const SAFE_RSA_BITS: usize = 2048;

/// The signature schemes of RSA, in the order of preference. PSS with SHA-512 does not fit into 1024 bits.
const RSA_SCHEMES: [(SignatureScheme, Hash, Padding); 6] = [
    (SignatureScheme::RSA_PSS_SHA256, Hash::Sha256, Padding::Pss),
    (SignatureScheme::RSA_PSS_SHA384, Hash::Sha384, Padding::Pss),
    (
        SignatureScheme::RSA_PKCS1_SHA256,
        Hash::Sha256,
        Padding::Pkcs1,
    ),
    (
        SignatureScheme::RSA_PKCS1_SHA384,
        Hash::Sha384,
        Padding::Pkcs1,
    ),
    (
        SignatureScheme::RSA_PKCS1_SHA512,
        Hash::Sha512,
        Padding::Pkcs1,
    ),
    (SignatureScheme::RSA_PSS_SHA512, Hash::Sha512, Padding::Pss),
];

/// Whether the certificate has an RSA key that is too small to be safe.
pub(super) fn is_weak(certificate: &X509Certificate<'_>) -> bool {
    profile::rsa_bits(certificate).is_some_and(|it| it < SAFE_RSA_BITS)
}

/// Logs that a certificate has such a key, unless that was logged recently.
pub(super) fn warn_of_weak_key(certificate: &X509Certificate<'_>) {
    static LIMIT: LazyLock<Mutex<LogRateLimit>> = LazyLock::new(Mutex::default);
    let subject = certificate.subject().to_string();
    if LIMIT.lock().allows(&subject, Instant::now()) {
        tracing::warn!(
            subject,
            "a certificate has an RSA key of fewer than 2048 bits, which is unsafe; replace it"
        );
    }
}

/// Verifies that the other side has signed `message` with the key of its certificate.
pub(super) fn verify(
    version: ProtocolVersion,
    message: &[u8],
    der: &[u8],
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = certificate::parse(der).map_err(|_| CertificateError::BadEncoding)?;
    let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
    let is_tls13 = version == ProtocolVersion::TLSv1_3;
    let is_valid = if is_weak(&certificate) {
        let scheme = RSA_SCHEMES.iter().find(|it| it.0 == signed.scheme);
        // TLS 1.3 allows PKCS #1 only in certificates (RFC 8446, section 4.2.3).
        let scheme = scheme.filter(|it| !is_tls13 || matches!(it.2, Padding::Pss));
        let key = RsaKey::public(&key).filter(|it| RSA_BITS.contains(&it.bits()));
        key.zip(scheme)
            .is_some_and(|(key, it)| key.verify(it.1, it.2, message, signed.signature()))
    } else if is_tls13 {
        return verify_tls13_signature_with_raw_key(message, &key, signed, algorithms);
    } else {
        // In TLS 1.2 a scheme does not name the curve, so it has several algorithms.
        let mapped = algorithms.mapping.iter().filter(|it| it.0 == signed.scheme);
        RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
            let mut candidates = mapped.flat_map(|it| it.1);
            candidates.any(|it| {
                key.verify_signature(*it, message, signed.signature())
                    .is_ok()
            })
        })
    };
    match is_valid {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// Loads the private key of a certificate.
///
/// # Errors
/// If the key is of an unsupported kind, or belongs to another certificate.
pub(super) fn load(
    key: &PrivateKeyDer<'_>,
    leaf: &X509Certificate<'_>,
) -> Result<Arc<dyn SigningKey>> {
    let public = leaf.public_key().raw;
    let is_small = |it: &RsaKey| (*RSA_BITS.start()..SAFE_RSA_BITS).contains(&it.bits());
    let (key, matches): (Arc<dyn SigningKey>, _) = match RsaKey::private(key.secret_der())
        .filter(is_small)
    {
        Some(key) => {
            let matches = RsaKey::public(public).is_some_and(|it| it.matches(&key));
            (Arc::new(SmallRsaKey(Arc::new(key))), matches)
        }
        None => {
            let key = any_supported_type(key).map_err(|_| {
                anyhow!("the key is not RSA of 1024 to 8192 bits, P-256, P-384, P-521 or Ed25519; {REISSUE}")
            })?;
            let matches = key.public_key().is_some_and(|it| *it == *public);
            (key, matches)
        }
    };
    ensure!(
        matches,
        "the key does not match the first certificate; put CA certificates after it, or use the matching key"
    );
    Ok(key)
}

#[derive(Clone)]
struct SmallRsaKey(Arc<RsaKey>);

#[derive(Debug)]
struct SmallRsaSigner(SmallRsaKey, (SignatureScheme, Hash, Padding));

impl fmt::Debug for SmallRsaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RSA key of {} bits", self.0.bits())
    }
}

impl SigningKey for SmallRsaKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let scheme = RSA_SCHEMES.iter().find(|it| offered.contains(&it.0))?;
        Some(Box::new(SmallRsaSigner(self.clone(), *scheme)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

impl Signer for SmallRsaSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let Self(SmallRsaKey(key), (scheme, hash, padding)) = self;
        let signature = key.sign(*hash, *padding, message);
        signature.ok_or_else(|| Error::General(format!("the key is too small for {scheme:?}")))
    }

    fn scheme(&self) -> SignatureScheme {
        self.1.0
    }
}
