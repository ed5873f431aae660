//! Validates a certification path (RFC 5280, section 6) with `X509_verify_cert`.
//!
//! AWS-LC normally builds the path itself. It follows only the first plausible issuer, and takes a certificate with the
//! same name as its issuer for a root. So the caller chooses the path, and each parsed certificate is renamed after its
//! position, which leaves AWS-LC no other choice. The caller also says which extensions count.
//!
//! Signatures are still verified over the original bytes, which AWS-LC keeps when it parses a certificate. If a later
//! version encoded the changed fields instead, every signature would be invalid, and no path would be accepted.

use std::borrow::Cow;
use std::ffi::{CStr, c_int};
use std::ptr::{null, null_mut};

use aws_lc_sys as lc;

use crate::{Owned, succeeded};

/// One certificate of a path.
pub struct PathCertificate<'a> {
    /// The whole certificate in DER.
    pub der: &'a [u8],
    /// The extensions that are validated in place of those in `der`.
    pub extensions: Vec<Extension<'a>>,
}

/// An extension of a certificate. Whether it is critical makes no difference to [`validate_path`].
pub struct Extension<'a> {
    /// The contents of its object identifier in DER, without tag and length.
    pub oid: &'a [u8],
    /// The contents of its `extnValue`.
    pub value: Cow<'a, [u8]>,
}

/// Why a path is invalid.
#[derive(Debug)]
pub struct PathError {
    /// The index of the certificate at which validation has failed.
    pub position: usize,
    /// AWS-LC's description, such as "permitted subtree violation".
    pub reason: String,
}

/// Validates signatures, validity periods, basic constraints, key usage of CAs, name constraints and policies. `path`
/// begins with the leaf and ends with the trust anchor. `now` is in seconds since the Unix epoch.
///
/// It does not check that the names of adjacent certificates match, nor extended key usage, critical extensions, the
/// strength of algorithms, or revocation.
///
/// # Errors
/// If the path is invalid or empty, or a certificate cannot be parsed.
pub fn validate_path(path: &[PathCertificate<'_>], now: i64) -> Result<(), PathError> {
    let error = |position, reason: &str| PathError {
        position,
        reason: reason.to_owned(),
    };
    let parsed = path.iter().enumerate().map(|(position, certificate)| {
        prepare(certificate, position, position + 1 == path.len())
            .ok_or_else(|| error(position, "malformed certificate"))
    });
    let parsed = parsed.collect::<Result<Vec<_>, _>>()?;
    verify(&parsed, now).unwrap_or_else(|| Err(error(0, "cannot start the validation")))
}

fn prepare(
    certificate: &PathCertificate<'_>,
    position: usize,
    is_anchor: bool,
) -> Option<Owned<lc::X509>> {
    let (mut der, length) = (certificate.der.as_ptr(), certificate.der.len());
    // SAFETY: `der` points to `length` bytes, which are copied. `x509` is a new object that nothing else refers to. The
    // setters copy their arguments, and a deleted extension belongs to the caller.
    unsafe {
        let x509 = lc::d2i_X509(null_mut(), &mut der, length.try_into().ok()?);
        let x509 = Owned::new(x509, lc::X509_free)?;
        // Version 1 has no basic constraints, so AWS-LC accepts it as a CA only if it is self-issued.
        let is_old_root = is_anchor && lc::X509_get_version(x509.pointer) == 0;
        let issuer = name(position + usize::from(!is_old_root))?;
        let subject = name(position)?;
        succeeded(lc::X509_set_subject_name(x509.pointer, subject.pointer))?;
        succeeded(lc::X509_set_issuer_name(x509.pointer, issuer.pointer))?;
        for index in (0..lc::X509_get_ext_count(x509.pointer)).rev() {
            lc::X509_EXTENSION_free(lc::X509_delete_ext(x509.pointer, index));
        }
        for it in &certificate.extensions {
            succeeded(lc::X509_add_ext(x509.pointer, extension(it)?.pointer, -1))?;
        }
        Some(x509)
    }
}

fn name(position: usize) -> Option<Owned<lc::X509_NAME>> {
    let text = position.to_string();
    // SAFETY: `name` is a new object, and the text is passed with its length and copied.
    unsafe {
        let name = Owned::new(lc::X509_NAME_new(), lc::X509_NAME_free)?;
        succeeded(lc::X509_NAME_add_entry_by_NID(
            name.pointer,
            lc::NID_serialNumber,
            lc::MBSTRING_ASC,
            text.as_ptr(),
            text.len().try_into().ok()?,
            -1,
            0,
        ))?;
        Some(name)
    }
}

fn extension(Extension { oid, value }: &Extension<'_>) -> Option<Owned<lc::X509_EXTENSION>> {
    // SAFETY: Both slices are passed with their lengths, and every function copies its arguments.
    unsafe {
        let oid = lc::ASN1_OBJECT_create(lc::NID_undef, oid.as_ptr(), oid.len(), null(), null());
        let oid = Owned::new(oid, lc::ASN1_OBJECT_free)?;
        let data = Owned::new(lc::ASN1_OCTET_STRING_new(), lc::ASN1_OCTET_STRING_free)?;
        let length = c_int::try_from(value.len()).ok()?;
        succeeded(lc::ASN1_OCTET_STRING_set(
            data.pointer,
            value.as_ptr(),
            length,
        ))?;
        let extension = lc::X509_EXTENSION_create_by_OBJ(null_mut(), oid.pointer, 0, data.pointer);
        Owned::new(extension, lc::X509_EXTENSION_free)
    }
}

/// Returns `None` if the path is empty or memory has run out.
fn verify(path: &[Owned<lc::X509>], now: i64) -> Option<Result<(), PathError>> {
    let (anchor, untrusted) = path.split_last()?;
    let flags = lc::X509_V_FLAG_PARTIAL_CHAIN | lc::X509_V_FLAG_POLICY_CHECK;
    // SAFETY: The context borrows the store, the stack and the certificates, and is dropped before them. The stack is
    // freed without its elements. The description of an error is a static string.
    unsafe {
        let store = Owned::new(lc::X509_STORE_new(), lc::X509_STORE_free)?;
        succeeded(lc::X509_STORE_add_cert(store.pointer, anchor.pointer))?;
        let stack = Owned::new(lc::OPENSSL_sk_new_null(), lc::OPENSSL_sk_free)?;
        for certificate in untrusted {
            let count = lc::OPENSSL_sk_push(stack.pointer, certificate.pointer.cast());
            succeeded((count > 0).into())?;
        }
        let context = Owned::new(lc::X509_STORE_CTX_new(), lc::X509_STORE_CTX_free)?;
        succeeded(lc::X509_STORE_CTX_init(
            context.pointer,
            store.pointer,
            path[0].pointer,
            stack.pointer.cast(),
        ))?;
        lc::X509_STORE_CTX_set_flags(context.pointer, flags.try_into().ok()?);
        // Without a set of acceptable policies, AWS-LC rejects every path that requires a policy. The object is static.
        let parameters = lc::X509_STORE_CTX_get0_param(context.pointer);
        succeeded(lc::X509_VERIFY_PARAM_add0_policy(
            parameters,
            lc::OBJ_nid2obj(lc::NID_any_policy),
        ))?;
        lc::X509_STORE_CTX_set_time_posix(context.pointer, 0, now);
        Some(
            succeeded(lc::X509_verify_cert(context.pointer)).ok_or_else(|| {
                let code = lc::X509_STORE_CTX_get_error(context.pointer);
                let depth = lc::X509_STORE_CTX_get_error_depth(context.pointer);
                let reason = CStr::from_ptr(lc::X509_verify_cert_error_string(code.into()));
                PathError {
                    position: usize::try_from(depth).map_or(0, |it| it.min(untrusted.len())),
                    reason: reason.to_string_lossy().into_owned(),
                }
            }),
        )
    }
}
