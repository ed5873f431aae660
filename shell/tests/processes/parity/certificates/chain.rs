//! Builds chains of certificates field by field, including fields that no certificate library would write.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use base64::prelude::{BASE64_STANDARD, Engine};

pub(super) const SEQUENCE: u8 = 0x30;
pub(super) const UTF8: u8 = 0x0c;

/// The tags of the kinds of names.
pub(super) const EMAIL: u8 = 0x81;
pub(super) const HOST: u8 = 0x82;
pub(super) const DIRECTORY: u8 = 0xa4;
pub(super) const URI: u8 = 0x86;
pub(super) const ADDRESS: u8 = 0x87;

/// The extensions, by their numbers under 2.5.29.
pub(super) const SUBJECT_KEY: u8 = 14;
pub(super) const KEY_USAGE: u8 = 15;
pub(super) const NAMES: u8 = 17;
pub(super) const BASIC_CONSTRAINTS: u8 = 19;
pub(super) const NAME_CONSTRAINTS: u8 = 30;
pub(super) const POLICIES: u8 = 32;
pub(super) const AUTHORITY_KEY: u8 = 35;
pub(super) const PURPOSES: u8 = 37;

const ECDSA_WITH_SHA256: &[u8] = b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02";
const P256: &[u8] =
    b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";

#[derive(Clone)]
pub(super) struct Certificate {
    pub(super) version: u8,
    pub(super) serial: Vec<u8>,
    pub(super) subject: Vec<u8>,
    /// Replaces the subject of the issuing certificate.
    pub(super) issuer: Option<Vec<u8>>,
    /// The first and the last year.
    pub(super) years: [u16; 2],
    /// The object identifier, whether it is critical, and the value.
    pub(super) extensions: Vec<(Vec<u8>, bool, Vec<u8>)>,
    /// Changes one byte before the certificate is signed: its position, modulo the length, and the bits to flip.
    pub(super) damage: (usize, u8),
    /// In PKCS #8.
    pub(super) key: Vec<u8>,
}

/// A leaf, an intermediate CA and a root, by their indexes in `all`. Further certificates may follow.
pub(super) struct Chain {
    /// Each with the index of its issuer.
    pub(super) all: Vec<(Certificate, usize)>,
    /// What the leaf's owner sends, and what the other side trusts.
    pub(super) presented: Vec<usize>,
    pub(super) trusted: Vec<usize>,
}

pub(super) const LEAF: usize = 0;
pub(super) const INTERMEDIATE: usize = 1;
pub(super) const ROOT: usize = 2;

pub(super) fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = match u16::try_from(contents.len()).unwrap().to_be_bytes() {
        [0, low @ ..0x80] => vec![low],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], &length[..], contents].concat()
}

pub(super) fn sequence(items: &[&[u8]]) -> Vec<u8> {
    der(SEQUENCE, &items.concat())
}

/// One attribute of a distinguished name, under 2.5.4.
pub(super) fn attribute(number: u8, tag: u8, value: &[u8]) -> Vec<u8> {
    der(
        0x31,
        &sequence(&[&[6, 3, 0x55, 4, number], &der(tag, value)]),
    )
}

impl Certificate {
    pub(super) fn new(name: &str) -> Self {
        let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
        Self {
            version: 3,
            serial: vec![1],
            subject: attribute(3, UTF8, name.as_bytes()),
            issuer: None,
            years: [2020, 2200],
            extensions: Vec::new(),
            damage: (0, 0),
            key: key.to_pkcs8v1().unwrap().as_ref().to_vec(),
        }
    }

    pub(super) fn ca(name: &str) -> Self {
        let mut ca = Self::new(name);
        ca.set(BASIC_CONSTRAINTS, true, b"\x30\x03\x01\x01\xff");
        ca
    }

    /// Replaces or adds an extension under 2.5.29.
    pub(super) fn set(&mut self, number: u8, is_critical: bool, value: &[u8]) {
        self.set_any(&[0x55, 29, number], is_critical, value);
    }

    pub(super) fn set_any(&mut self, oid: &[u8], is_critical: bool, value: &[u8]) {
        self.extensions.retain(|it| it.0 != oid);
        self.extensions
            .push((oid.to_vec(), is_critical, value.to_vec()));
    }

    pub(super) fn remove(&mut self, number: u8) {
        self.extensions.retain(|it| it.0 != [0x55, 29, number]);
    }

    fn key(&self) -> EcdsaKeyPair {
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &self.key).unwrap()
    }

    fn signed_by(&self, issuer: &Self) -> Vec<u8> {
        let bits = |bytes: &[u8]| der(3, &[&[0], bytes].concat());
        let [from, to] = self
            .years
            .map(|year| der(0x18, format!("{year}0101000000Z").as_bytes()));
        let extensions = self
            .extensions
            .iter()
            .flat_map(|(oid, is_critical, value)| {
                let critical = if *is_critical { &[1, 1, 0xff][..] } else { &[] };
                sequence(&[&der(6, oid), critical, &der(4, value)])
            });
        let extensions: Vec<u8> = extensions.collect();
        let when = |is_present: bool, field: Vec<u8>| if is_present { field } else { Vec::new() };
        let mut signed = sequence(&[
            &when(self.version > 1, der(0xa0, &[2, 1, self.version - 1])),
            &der(2, &self.serial),
            ECDSA_WITH_SHA256,
            &sequence(&[self.issuer.as_ref().unwrap_or(&issuer.subject)]),
            &sequence(&[&from, &to]),
            &sequence(&[&self.subject]),
            &sequence(&[P256, &bits(self.key().public_key().as_ref())]),
            &when(
                self.version == 3 && !extensions.is_empty(),
                der(0xa3, &sequence(&[&extensions])),
            ),
        ]);
        let position = self.damage.0 % signed.len();
        signed[position] ^= self.damage.1;
        let signature = issuer.key().sign(&SystemRandom::new(), &signed).unwrap();
        sequence(&[&signed, ECDSA_WITH_SHA256, &bits(signature.as_ref())])
    }
}

impl Chain {
    /// A valid chain, whose names differ from those of chains with other numbers.
    pub(super) fn new(number: usize) -> Self {
        let mut leaf = Certificate::new(&format!("leaf {number}"));
        leaf.set(NAMES, false, &sequence(&[&der(HOST, b"m1.etcd.example")]));
        let [intermediate, root] =
            ["intermediate", "root"].map(|it| Certificate::ca(&format!("{it} {number}")));
        Self {
            all: vec![(leaf, INTERMEDIATE), (intermediate, ROOT), (root, ROOT)],
            presented: vec![LEAF, INTERMEDIATE],
            trusted: vec![ROOT],
        }
    }

    pub(super) fn at(&mut self, index: usize) -> &mut Certificate {
        &mut self.all[index].0
    }

    /// Adds a certificate, and returns its index. Without an issuer it is self-signed.
    pub(super) fn add(&mut self, certificate: Certificate, issuer: Option<usize>) -> usize {
        self.all
            .push((certificate, issuer.unwrap_or(self.all.len())));
        self.all.len() - 1
    }

    /// Signs all certificates.
    pub(super) fn issue(&self) -> Issued {
        let signed: Vec<_> = self
            .all
            .iter()
            .map(|(it, issuer)| it.signed_by(&self.all[*issuer].0))
            .collect();
        let pem = |index: &usize| {
            let text = BASE64_STANDARD.encode(&signed[*index]);
            format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
        };
        Issued {
            presented: self
                .presented
                .iter()
                .map(|it| signed[*it].clone())
                .collect(),
            key: self.all[LEAF].0.key.clone(),
            trusted: self.trusted.iter().map(pem).collect(),
        }
    }
}

pub(super) struct Issued {
    /// In DER.
    pub(super) presented: Vec<Vec<u8>>,
    pub(super) key: Vec<u8>,
    /// In PEM.
    pub(super) trusted: String,
}
