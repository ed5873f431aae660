//! Makes and verifies RSA signatures with a key of any size. aws-lc-rs requires 2048 bits, and Go only 1024.

use std::ptr::null_mut;

use aws_lc_sys as lc;

use crate::{Owned, succeeded};

/// The hash function of a signature.
#[derive(Debug, Clone, Copy)]
pub enum Hash {
    /// SHA-256.
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

/// The signature schemes of RFC 8017.
#[derive(Debug, Clone, Copy)]
pub enum Padding {
    /// RSASSA-PKCS1-v1_5.
    Pkcs1,
    /// RSASSA-PSS with a salt as long as the hash, as TLS requires.
    Pss,
}

/// A public or private RSA key.
pub struct RsaKey(Owned<lc::EVP_PKEY>);

// SAFETY: A key is not changed after parsing, and AWS-LC allows concurrent operations with one key.
unsafe impl Send for RsaKey {}
// SAFETY: As above.
unsafe impl Sync for RsaKey {}

impl RsaKey {
    /// Parses a SubjectPublicKeyInfo in DER. Returns `None` unless it holds an RSA key.
    pub fn public(der: &[u8]) -> Option<Self> {
        let length = der.len().try_into().ok()?;
        // SAFETY: The slice is passed with its length, and the result is a new key or null.
        unsafe { Self::new(lc::d2i_PUBKEY(null_mut(), &mut der.as_ptr(), length)) }
    }

    /// Parses a private key in PKCS #1 or PKCS #8 DER. Returns `None` unless it is an RSA key.
    pub fn private(der: &[u8]) -> Option<Self> {
        let length = der.len().try_into().ok()?;
        // SAFETY: The slice is passed with its length, and the result is a new key or null.
        unsafe {
            Self::new(lc::d2i_AutoPrivateKey(
                null_mut(),
                &mut der.as_ptr(),
                length,
            ))
        }
    }

    /// # Safety
    /// `key` must be null or owned by the caller.
    unsafe fn new(key: *mut lc::EVP_PKEY) -> Option<Self> {
        // SAFETY: The caller passes ownership, and `Owned` is not null.
        unsafe {
            let key = Owned::new(key, lc::EVP_PKEY_free)?;
            (lc::EVP_PKEY_id(key.pointer) == lc::EVP_PKEY_RSA).then_some(Self(key))
        }
    }

    /// The size of the modulus in bits.
    pub fn bits(&self) -> usize {
        // SAFETY: The key is valid.
        usize::try_from(unsafe { lc::EVP_PKEY_bits(self.0.pointer) }).unwrap_or(0)
    }

    /// Whether both keys have the same public part.
    pub fn matches(&self, other: &Self) -> bool {
        // SAFETY: Both keys are valid.
        succeeded(unsafe { lc::EVP_PKEY_cmp(self.0.pointer, other.0.pointer) }).is_some()
    }

    /// Signs a message. Returns `None` for a public key, and if the key is too small for the hash.
    pub fn sign(&self, hash: Hash, padding: Padding, message: &[u8]) -> Option<Vec<u8>> {
        let context = self.begin(hash, padding, true)?;
        let mut signature = vec![0; self.bits().div_ceil(8)];
        let mut length = signature.len();
        // SAFETY: The context is ready for signing, and both buffers are passed with their lengths.
        succeeded(unsafe {
            let (out, input) = (signature.as_mut_ptr(), message.as_ptr());
            lc::EVP_DigestSign(context.pointer, out, &mut length, input, message.len())
        })?;
        signature.truncate(length);
        Some(signature)
    }

    /// Whether this key has made `signature` for `message`.
    pub fn verify(&self, hash: Hash, padding: Padding, message: &[u8], signature: &[u8]) -> bool {
        self.begin(hash, padding, false).is_some_and(|context| {
            let (given, input) = (signature.as_ptr(), message.as_ptr());
            // SAFETY: The context is ready for verifying, and both slices are passed with their lengths.
            let result = unsafe {
                lc::EVP_DigestVerify(
                    context.pointer,
                    given,
                    signature.len(),
                    input,
                    message.len(),
                )
            };
            succeeded(result).is_some()
        })
    }

    fn begin(&self, hash: Hash, padding: Padding, signs: bool) -> Option<Owned<lc::EVP_MD_CTX>> {
        let init = match signs {
            true => lc::EVP_DigestSignInit,
            false => lc::EVP_DigestVerifyInit,
        };
        let mut options = null_mut();
        // SAFETY: The digests are static. The context takes its own reference to the key, and owns `options`, which a
        // successful `init` sets.
        unsafe {
            let digest = match hash {
                Hash::Sha256 => lc::EVP_sha256(),
                Hash::Sha384 => lc::EVP_sha384(),
                Hash::Sha512 => lc::EVP_sha512(),
            };
            let context = Owned::new(lc::EVP_MD_CTX_new(), lc::EVP_MD_CTX_free)?;
            succeeded(init(
                context.pointer,
                &mut options,
                digest,
                null_mut(),
                self.0.pointer,
            ))?;
            if let Padding::Pss = padding {
                succeeded(lc::EVP_PKEY_CTX_set_rsa_padding(
                    options,
                    lc::RSA_PKCS1_PSS_PADDING,
                ))?;
                succeeded(lc::EVP_PKEY_CTX_set_rsa_pss_saltlen(
                    options,
                    lc::RSA_PSS_SALTLEN_DIGEST,
                ))?;
            }
            Some(context)
        }
    }
}
