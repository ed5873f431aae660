//! Finds a valid path from a certificate to a trusted one.
//!
//! As in Go, every certificate whose subject equals the issuer is a candidate, whatever the key identifiers say. So a CA
//! may be renewed, cross-signed, or replaced by another one of the same name. AWS-LC validates each candidate path.

use anyhow::{Error, Result, anyhow, bail};
use metastore_x509::{Extension, PathCertificate, validate_path};
use rustls::pki_types::UnixTime;
use x509_parser::prelude::{X509Certificate, X509Version};

use super::certificate::{self, Purpose, REISSUE, REISSUE_CA};
use super::{extensions, name_constraints, profile};

/// How many issuers are tried for one handshake. Go has the same limit.
const ISSUERS_MAX: usize = 100;

/// The search for one handshake.
pub(super) struct Search<'a> {
    pub(super) trusted: &'a [X509Certificate<'a>],
    /// The certificates that the other side has sent after its own.
    pub(super) intermediates: &'a [X509Certificate<'a>],
    pub(super) purpose: Purpose,
    pub(super) now: UnixTime,
    /// The flag that names the trusted certificates, for errors.
    pub(super) ca_flag: &'a str,
}

/// What has been tried so far.
#[derive(Default)]
struct Attempts<'a> {
    issuers: usize,
    /// Why the first complete path is invalid.
    error: Option<Error>,
    /// The first certificate for which there is no issuer.
    orphan: Option<&'a X509Certificate<'a>>,
}

impl<'a> Search<'a> {
    /// Returns a valid path that begins with `leaf`.
    ///
    /// # Errors
    /// If there is none. The error names the certificate that is at fault.
    pub(super) fn find(
        &self,
        leaf: &'a X509Certificate<'a>,
    ) -> Result<Vec<&'a X509Certificate<'a>>> {
        self.check(leaf)?;
        let (mut path, mut attempts) = (vec![leaf], Attempts::default());
        let is_trusted = self.trusted.iter().any(|it| it.as_raw() == leaf.as_raw());
        if is_trusted || self.extend(&mut path, &mut attempts) {
            return Ok(path);
        }
        let orphan = attempts.orphan.unwrap_or(leaf);
        Err(attempts.error.unwrap_or_else(|| {
            anyhow!(
                "the certificate of {} is issued by {}, which is not a trusted CA; name that CA in {}, or append the \
                 intermediate certificates to the certificate file",
                orphan.subject(),
                orphan.issuer(),
                self.ca_flag
            )
        }))
    }

    /// Extends `path` until it is valid, or leaves it as it is and returns false.
    fn extend(&self, path: &mut Vec<&'a X509Certificate<'a>>, attempts: &mut Attempts<'a>) -> bool {
        let last = path[path.len() - 1];
        let trusted = self.trusted.iter().map(|it| (it, true));
        for (issuer, is_trusted) in trusted.chain(self.intermediates.iter().map(|it| (it, false))) {
            let is_used = |it: &&X509Certificate<'_>| is_same_ca(it, issuer);
            if issuer.subject().as_raw() != last.issuer().as_raw() || path.iter().any(is_used) {
                continue;
            }
            attempts.issuers += 1;
            if attempts.issuers > ISSUERS_MAX {
                return false;
            }
            path.push(issuer);
            let is_found = match is_trusted.then(|| self.validate(path)) {
                Some(Ok(())) => true,
                Some(Err(error)) => {
                    attempts.error.get_or_insert(error);
                    false
                }
                None => self.extend(path, attempts),
            };
            if is_found {
                return true;
            }
            path.pop();
        }
        attempts.orphan.get_or_insert(last);
        false
    }

    /// The checks that do not depend on the position in a path.
    fn check(&self, it: &X509Certificate<'_>) -> Result<()> {
        profile::check_usable(it).map_err(|error| fault(it, error))?;
        certificate::check_dates(it, self.now)?;
        certificate::check_purpose(it, self.purpose)
    }

    fn validate(&self, path: &[&X509Certificate<'_>]) -> Result<()> {
        for (at, [subject, issuer]) in path.array_windows().enumerate() {
            profile::check_signature_algorithm(subject).map_err(|error| fault(subject, error))?;
            self.check(issuer)?;
            let is_anchor = at + 2 == path.len();
            if !certificate::is_ca(issuer) || !is_anchor && issuer.version() != X509Version::V3 {
                bail!(
                    "the certificate of {} has issued another one, but lacks CA:TRUE or the key usage keyCertSign; {REISSUE_CA}",
                    issuer.subject()
                );
            }
            let names = subject.subject_alternative_name().ok().flatten();
            let mut names = names.iter().flat_map(|it| &it.value.general_names);
            if path[at + 1..]
                .iter()
                .any(|it| matches!(it.name_constraints(), Ok(Some(_))))
                && let Some(name) = names.find(|it| !name_constraints::is_comparable(it))
            {
                return Err(fault(
                    subject,
                    format!("has the name {name}, which name constraints cannot apply to"),
                ));
            }
        }
        let prepared = path.iter().enumerate().map(|(at, it)| prepare(it, at > 0));
        let now = self.now.as_secs().cast_signed();
        validate_path(&prepared.collect::<Vec<_>>(), now).map_err(|error| {
            let issuers = path[1..].iter().map(|it| it.subject().to_string());
            anyhow!(
                "the certificate of {} is rejected ({}) in the chain of the CAs {}; check their keys and constraints",
                path[error.position].subject(),
                error.reason,
                issuers.collect::<Vec<_>>().join(" and ")
            )
        })
    }
}

/// An error about one certificate. `problem` is the rest of the sentence.
pub(super) fn fault(certificate: &X509Certificate<'_>, problem: impl std::fmt::Display) -> Error {
    let advice = if certificate.is_ca() {
        REISSUE_CA
    } else {
        REISSUE
    };
    anyhow!(
        "the certificate of {} {problem}; {advice}",
        certificate.subject()
    )
}

/// Whether a path with both certificates would have a loop.
fn is_same_ca(one: &X509Certificate<'_>, other: &X509Certificate<'_>) -> bool {
    one.subject().as_raw() == other.subject().as_raw()
        && one.public_key().raw == other.public_key().raw
        && one
            .subject_alternative_name()
            .ok()
            .flatten()
            .map(|it| it.value)
            == other
                .subject_alternative_name()
                .ok()
                .flatten()
                .map(|it| it.value)
}

/// Selects the extensions that count in Go.
fn prepare<'a>(certificate: &'a X509Certificate<'a>, is_ca: bool) -> PathCertificate<'a> {
    let extensions = certificate.extensions().iter().filter_map(|it| {
        let value = extensions::for_validation(it, is_ca)?;
        let oid = it.oid.as_bytes();
        Some(Extension { oid, value })
    });
    PathCertificate {
        der: certificate.as_raw(),
        extensions: extensions.collect(),
    }
}
