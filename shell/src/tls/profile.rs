//! The rules that Go's `crypto/x509` and `crypto/tls` apply to a single certificate, as of Go 1.26.
//!
//! AWS-LC and x509-parser accept more than Go does. Without these rules, replacing etcd could let in a certificate that
//! etcd rejected. Each error completes a sentence that begins with "the certificate of NAME".

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::oid_registry::{self as oids, Oid};
use x509_parser::prelude::{X509Certificate, X509Name, X509Version};
use x509_parser::public_key::PublicKey;
use x509_parser::signature_algorithm::SignatureAlgorithm;

use super::{certificate, der, extensions};

/// The sizes of RSA keys that Go accepts, in bits.
pub(super) const RSA_BITS: std::ops::RangeInclusive<usize> = 1024..=8192;

/// Checks what Go checks when it parses a certificate. It applies even to certificates that no path uses.
pub(super) fn check_syntax(certificate: &X509Certificate<'_>) -> Result<()> {
    ensure!(
        der::is_strict(certificate.as_raw()),
        "is not valid DER, or has an object identifier with a number of more than 31 bits"
    );
    ensure!(
        certificate
            .raw_serial()
            .first()
            .is_some_and(|it| *it < 0x80),
        "has a negative serial number"
    );
    ensure!(
        certificate.signature == certificate.signature_algorithm,
        "names two different signature algorithms"
    );
    ensure!(
        certificate.version() == X509Version::V3
            || certificate.version().0 < X509Version::V3.0 && certificate.extensions().is_empty(),
        "has an invalid version"
    );
    check_name(certificate.subject())?;
    check_name(certificate.issuer())?;
    if let Some(bits) = rsa_bits(certificate) {
        ensure!(
            bits <= *RSA_BITS.end(),
            "has an RSA key of more than {} bits",
            RSA_BITS.end()
        );
    }
    let mut seen = BTreeSet::new();
    for extension in certificate.extensions() {
        let oid = &extension.oid;
        ensure!(seen.insert(oid.as_bytes()), "has the extension {oid} twice");
        ensure!(
            extensions::is_well_formed(extension),
            "has an invalid extension {oid}"
        );
    }
    Ok(())
}

/// Checks a certificate that is part of a path.
pub(super) fn check_usable(certificate: &X509Certificate<'_>) -> Result<()> {
    check_syntax(certificate)?;
    check_key(certificate)?;
    let mut critical = certificate.extensions().iter().filter(|it| it.critical);
    match critical.find(|it| !extensions::is_understood(it)) {
        Some(extension) => bail!("has the unsupported critical extension {}", extension.oid),
        None => Ok(()),
    }
}

/// Checks the algorithm with which a certificate was signed. It does not matter for a trusted certificate.
pub(super) fn check_signature_algorithm(certificate: &X509Certificate<'_>) -> Result<()> {
    let algorithm = &certificate.signature_algorithm;
    let hashes = [
        (oids::OID_NIST_HASH_SHA256, 32),
        (oids::OID_NIST_HASH_SHA384, 48),
        (oids::OID_NIST_HASH_SHA512, 64),
    ];
    let is_accepted = match SignatureAlgorithm::try_from(algorithm) {
        Ok(SignatureAlgorithm::RSASSA_PSS(pss)) => {
            let hash = pss.hash_algorithm_oid();
            pss.mask_gen_algorithm().is_ok_and(|it| it.hash == *hash)
                && hashes.contains(&(hash.clone(), pss.salt_length()))
        }
        _ => [
            oids::OID_PKCS1_SHA256WITHRSA,
            oids::OID_PKCS1_SHA384WITHRSA,
            oids::OID_PKCS1_SHA512WITHRSA,
            oids::OID_SIG_ECDSA_WITH_SHA256,
            oids::OID_SIG_ECDSA_WITH_SHA384,
            oids::OID_SIG_ECDSA_WITH_SHA512,
            oids::OID_SIG_ED25519,
        ]
        .contains(&algorithm.algorithm),
    };
    ensure!(
        is_accepted,
        "is signed with the weak or unsupported algorithm {}",
        algorithm.algorithm
    );
    Ok(())
}

/// The size of its RSA key in bits, or `None` if it has another kind of key.
pub(super) fn rsa_bits(certificate: &X509Certificate<'_>) -> Option<usize> {
    match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(key)) => Some(bits(key.modulus)),
        _ => None,
    }
}

/// The number of significant bits of a big-endian number.
fn bits(number: &[u8]) -> usize {
    let first = number.iter().position(|it| *it != 0);
    first.map_or(0, |at| {
        8 * (number.len() - at) - number[at].leading_zeros() as usize
    })
}

fn check_key(certificate: &X509Certificate<'_>) -> Result<()> {
    const UNCOMPRESSED_POINT: u8 = 4;
    const P224: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x21];
    let key = certificate.public_key();
    let parameters = key.algorithm.parameters.as_ref();
    let is_accepted = match key.parsed() {
        Ok(PublicKey::RSA(rsa)) => {
            parameters.is_some_and(|it| it.tag() == Tag::Null)
                && RSA_BITS.contains(&bits(rsa.modulus))
                && bits(rsa.exponent) < 32
        }
        Ok(PublicKey::EC(point)) => {
            let curves = [
                oids::OID_EC_P256,
                oids::OID_NIST_EC_P384,
                oids::OID_NIST_EC_P521,
            ];
            let curve = parameters.and_then(|it| Oid::try_from(it).ok());
            curve.is_some_and(|it| curves.contains(&it) || it.as_bytes() == P224)
                && point.data().first() == Some(&UNCOMPRESSED_POINT)
        }
        _ => key.algorithm.algorithm == oids::OID_SIG_ED25519 && parameters.is_none(),
    };
    ensure!(
        is_accepted,
        "has a key that is not RSA of 1024 to 8192 bits, ECDSA on a NIST curve, or Ed25519"
    );
    Ok(())
}

fn check_name(name: &X509Name<'_>) -> Result<()> {
    let mut values = name.iter_attributes().map(|it| it.attr_value());
    ensure!(
        values.all(|it| certificate::text(it).is_some()),
        "has a name with characters that its string type does not allow"
    );
    Ok(())
}
