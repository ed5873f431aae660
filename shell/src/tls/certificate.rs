//! Reads and checks the names, validity period and purposes of a single certificate.

use std::net::IpAddr;

use anyhow::{Result, anyhow, bail, ensure};
use rustls::pki_types::UnixTime;
use x509_parser::der_parser::asn1_rs::{Any, Class, Tag};
use x509_parser::oid_registry::OID_X509_EXT_EXTENDED_KEY_USAGE;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Extension, X509Version};

use super::der;

/// Advice with a command that issues a certificate suitable for every use in MetaStore.
pub(super) const REISSUE: &str = "issue a new one: openssl req -x509 -newkey rsa:2048 -nodes -days 365 -CA ca.crt -CAkey ca.key \
    -subj /CN=NAME -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST,IP:ADDRESS -keyout NAME.key -out NAME.crt";

/// The same for an intermediate CA.
pub(super) const REISSUE_CA: &str = "issue it again with its key: openssl req -x509 -key NAME.key -days 3650 -CA root.crt \
    -CAkey root.key -subj /CN=NAME -addext basicConstraints=critical,CA:TRUE -out NAME.crt";

/// The names in a certificate.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The common name, or an empty string if there is none. If there are several, the last one is used, as in etcd.
    pub(crate) common_name: String,
    pub(crate) hosts: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
}

/// The role of the side that presents a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Server,
    Client,
}

impl Names {
    pub(crate) fn of(der: &[u8]) -> Self {
        let mut names = Self::default();
        let Ok(certificate) = parse(der) else {
            return names;
        };
        let common_name = certificate.subject().iter_common_name().last();
        names.common_name = common_name
            .and_then(|it| text(it.attr_value()))
            .unwrap_or_default();
        let alternatives = certificate.subject_alternative_name().ok().flatten();
        for name in alternatives.iter().flat_map(|it| &it.value.general_names) {
            match *name {
                GeneralName::DNSName(host) => names.hosts.push(host.to_ascii_lowercase()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                    names.addresses.extend(address.map(|it| it.to_canonical()));
                }
                _ => {}
            }
        }
        names
    }

    /// Whether one of the names is for this host name or address. As in Go, a wildcard stands for exactly one label,
    /// however few labels follow it.
    pub(crate) fn include(&self, host: &str) -> bool {
        if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return self.addresses.contains(&address.to_canonical());
        }
        let host = host.to_ascii_lowercase();
        let relative = host.strip_suffix('.').unwrap_or(&host);
        let is_label = |label: &str| {
            let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"-_".contains(&it);
            !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed)
        };
        let domain = relative.split_once('.').map(|it| it.1);
        let matches = |name: &String| {
            name == relative || domain.is_some() && name.strip_prefix("*.") == domain
        };
        self.hosts.contains(&host)
            || relative.split('.').all(is_label) && self.hosts.iter().any(matches)
    }

    /// Whether it has no subject alternative name.
    pub(crate) fn names_no_host(&self) -> bool {
        self.hosts.is_empty() && self.addresses.is_empty()
    }
}

/// Decodes a value in a distinguished name. Returns `None` for a string type or a character that Go rejects.
pub(super) fn text(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    let is_printable = |it: &u8| it.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(it);
    let is_valid = match value.tag() {
        _ if value.class() != Class::Universal || value.header.is_constructed() => false,
        Tag::Utf8String => true,
        Tag::PrintableString => bytes.iter().all(is_printable),
        Tag::Ia5String => bytes.is_ascii(),
        Tag::NumericString => bytes.iter().all(|it| it.is_ascii_digit() || *it == b' '),
        Tag::TeletexString => return Some(bytes.iter().map(|it| char::from(*it)).collect()),
        Tag::BmpString => {
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks() else {
                return None;
            };
            let units = units.iter().map(|it| u16::from_be_bytes(*it));
            let is_character = |it: &char| !matches!(it, '\u{fdd0}'..='\u{fdef}' | '\u{fffe}'..);
            return units
                .map(|it| char::from_u32(it.into()).filter(is_character))
                .collect();
        }
        _ => false,
    };
    String::from_utf8(bytes.to_vec()).ok().filter(|_| is_valid)
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>> {
    let parsed = X509Certificate::from_der(der)
        .map_err(|error| anyhow!("a certificate cannot be read: {error}"))?;
    ensure!(
        parsed.0.is_empty(),
        "a certificate is followed by other data"
    );
    Ok(parsed.1)
}

/// Whether the certificate may sign others. X.509 version 1 cannot express that, so such a certificate counts as a CA
/// if it is trusted.
pub(super) fn is_ca(certificate: &X509Certificate<'_>) -> bool {
    let may_sign = certificate
        .key_usage()
        .is_ok_and(|it| it.is_none_or(|it| it.value.key_cert_sign()));
    certificate.is_ca() && may_sign || certificate.version() == X509Version::V1
}

pub(super) fn check_dates(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<()> {
    let (from, to) = (
        certificate.validity().not_before,
        certificate.validity().not_after,
    );
    match (from.timestamp()..=to.timestamp()).contains(&now.as_secs().cast_signed()) {
        true => Ok(()),
        false => bail!(
            "the certificate of {} is valid only from {from} to {to}; renew it, or check the system clock",
            certificate.subject()
        ),
    }
}

pub(super) fn check_purpose(certificate: &X509Certificate<'_>, purpose: Purpose) -> Result<()> {
    // As in Go, an empty list restricts nothing.
    let is_empty = |it: &X509Extension<'_>| {
        it.oid == OID_X509_EXT_EXTENDED_KEY_USAGE && it.value == [der::SEQUENCE, 0]
    };
    if certificate.extensions().iter().any(is_empty) {
        return Ok(());
    }
    let usage = certificate.extended_key_usage()?;
    let missing = match (usage.map(|it| it.value).filter(|it| !it.any), purpose) {
        (Some(usage), Purpose::Server) if !usage.server_auth => "serverAuth",
        (Some(usage), Purpose::Client) if !usage.client_auth => "clientAuth",
        _ => return Ok(()),
    };
    bail!(
        "the certificate of {} lacks the extended key usage {missing}; issue it again with \
         `-addext extendedKeyUsage=serverAuth,clientAuth`, or without that extension",
        certificate.subject()
    )
}
