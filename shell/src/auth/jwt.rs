//! Signs and verifies JSON Web Tokens with the keys from `--auth-token=jwt,sign-method=…,priv-key=…,pub-key=…,ttl=…`.
//!
//! The algorithms come directly from aws-lc, because the `jsonwebtoken` crate lacks ES512, which etcd supports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self as sig, EcdsaKeyPair, Ed25519KeyPair, KeyPair, ParsedPublicKey, RsaKeyPair,
};
use metastore_core::auth::token::{Claims, sign_jwt};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::Instant;
use x509_parser::pem::Pem;

use super::worker::Worker;
use crate::config::duration;
use crate::overload::Overloaded;

const DEFAULT_TTL: Duration = Duration::from_secs(300);
const METHODS: &str =
    "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, ES512, HS256, HS384, HS512 or EdDSA";

type Sign = Arc<dyn Fn(&[u8]) -> Result<Vec<u8>, Unspecified> + Send + Sync>;
type Verify = Box<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

pub(crate) struct Jwt {
    method: String,
    ttl: Duration,
    /// `None` with only a public key: somebody else issues the tokens.
    sign: Option<Sign>,
    verify: Arc<tokio::sync::Mutex<Verify>>,
    worker: Worker,
}

/// Why a JWT could not be issued.
#[derive(Debug)]
pub(crate) enum SignError {
    VerifyOnly,
    Overloaded,
    Failed,
}

/// The kind of a private key, and how it signs.
#[derive(Clone, Copy)]
enum KeyKind {
    Rsa(&'static dyn sig::RsaEncoding),
    Ecdsa(&'static sig::EcdsaSigningAlgorithm),
    Ed25519,
}

impl Jwt {
    pub(super) fn new(options: &str) -> Result<Self> {
        let options = parse_options(options)?;
        let read = |name| {
            let read = |path| {
                std::fs::read(path).map_err(|error| anyhow!("cannot read {name} {path}: {error}"))
            };
            options.get(name).copied().map(read).transpose()
        };
        let method = options.get("sign-method").copied().unwrap_or_default();
        let (private, public) = (read("priv-key")?, read("pub-key")?);
        let (sign, verify) = match method {
            "HS256" => shared_key(hmac::HMAC_SHA256, private),
            "HS384" => shared_key(hmac::HMAC_SHA384, private),
            "HS512" => shared_key(hmac::HMAC_SHA512, private),
            _ => key_pair(method, private, public),
        }?;
        let ttl = match options
            .get("ttl")
            .map(|text| duration::parse_nanoseconds(text))
        {
            None | Some(Ok(0)) => DEFAULT_TTL,
            Some(Ok(nanoseconds @ 1..)) => Duration::from_nanos(nanoseconds.unsigned_abs()),
            Some(_) => bail!("ttl must be a duration such as 10m"),
        };
        Ok(Self {
            method: method.to_owned(),
            ttl,
            sign,
            verify: Arc::new(verify.into()),
            worker: Worker::new("jwt"),
        })
    }

    /// Issues a token for a user at the given auth revision.
    pub(crate) async fn issue(
        &self,
        user: String,
        revision: u64,
        deadline: Instant,
    ) -> Result<String, SignError> {
        let sign = self.sign.clone().ok_or(SignError::VerifyOnly)?;
        let (method, ttl) = (self.method.clone(), self.ttl);
        let job = move || {
            sign_jwt(
                (&user, revision),
                (unix_time() + ttl).as_secs(),
                &method,
                &*sign,
            )
        };
        let signed = self
            .worker
            .run(deadline, job)
            .await
            .map_err(|Overloaded| SignError::Overloaded)?;
        signed.map_err(|Unspecified| SignError::Failed)
    }

    /// Verifies a token and returns its claims. Verification runs on another thread, one token at a time, because
    /// anybody can send forged tokens.
    pub(super) async fn verify(&self, token: &[u8]) -> Option<Claims> {
        let verify = Arc::clone(&self.verify).lock_owned().await;
        let (token, method) = (token.to_vec(), self.method.clone());
        tokio::task::spawn_blocking(move || Claims::verify(&token, &method, &*verify))
            .await
            .ok()?
    }
}

/// The wall clock, which the claims of a JWT refer to.
pub(super) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn parse_options(text: &str) -> Result<BTreeMap<&str, &str>> {
    let mut options = BTreeMap::new();
    for option in text.split(',').filter(|it| !it.is_empty()) {
        let (name, value) = option
            .split_once('=')
            .context("write each option as name=value")?;
        if !["sign-method", "priv-key", "pub-key", "ttl"].contains(&name) {
            tracing::warn!(
                option = name,
                "--auth-token has an unknown option, which is ignored"
            );
        }
        if !value.is_empty() && options.insert(name, value).is_some() {
            bail!("{name} is given twice");
        }
    }
    Ok(options)
}

/// As in etcd, the key is the whole file, with its last newline.
fn shared_key(
    algorithm: hmac::Algorithm,
    secret: Option<Vec<u8>>,
) -> Result<(Option<Sign>, Verify)> {
    let secret = secret.filter(|it| !it.trim_ascii().is_empty());
    let secret = secret
        .context("priv-key must name a file with a secret; make one with `openssl rand -hex 32`")?;
    let (signing, verifying) = (
        hmac::Key::new(algorithm, &secret),
        hmac::Key::new(algorithm, &secret),
    );
    Ok((
        Some(Arc::new(move |message| {
            Ok(hmac::sign(&signing, message).as_ref().to_vec())
        })),
        Box::new(move |message, signature| hmac::verify(&verifying, message, signature).is_ok()),
    ))
}

fn key_pair(
    method: &str,
    private: Option<Vec<u8>>,
    public: Option<Vec<u8>>,
) -> Result<(Option<Sign>, Verify)> {
    let (kind, algorithm, options) =
        algorithms(method).with_context(|| format!("sign-method must be {METHODS}"))?;
    let unfit = |name| {
        anyhow!(
            "{name} is not an unencrypted PEM key for {method}; make one with `openssl genpkey -algorithm {options}`"
        )
    };
    let private = private.map(|pem| private_key(kind, &pem).ok_or_else(|| unfit("priv-key")));
    let (sign, derived) = private.transpose()?.unzip();
    let public = public
        .map(|pem| public_key(&pem).ok_or_else(|| unfit("pub-key")))
        .transpose()?;
    let public = public
        .or(derived)
        .context("give priv-key, or pub-key to accept the tokens of another issuer")?;
    let public = ParsedPublicKey::new(algorithm, public).map_err(|_| unfit("pub-key"))?;
    if sign.as_ref().is_some_and(|sign| {
        sign(b"")
            .and_then(|it| public.verify_sig(b"", &it))
            .is_err()
    }) {
        bail!("pub-key does not belong to priv-key; leave it out");
    }
    Ok((
        sign,
        Box::new(move |message, signature| public.verify_sig(message, signature).is_ok()),
    ))
}

/// How a method signs and verifies, and how openssl makes a key for it.
#[rustfmt::skip]
fn algorithms(method: &str) -> Option<(KeyKind, &'static dyn sig::VerificationAlgorithm, &'static str)> {
    use KeyKind::{Ecdsa, Ed25519, Rsa};
    Some(match method {
        "RS256" => (Rsa(&sig::RSA_PKCS1_SHA256), &sig::RSA_PKCS1_2048_8192_SHA256, "RSA"),
        "RS384" => (Rsa(&sig::RSA_PKCS1_SHA384), &sig::RSA_PKCS1_2048_8192_SHA384, "RSA"),
        "RS512" => (Rsa(&sig::RSA_PKCS1_SHA512), &sig::RSA_PKCS1_2048_8192_SHA512, "RSA"),
        "PS256" => (Rsa(&sig::RSA_PSS_SHA256), &sig::RSA_PSS_2048_8192_SHA256, "RSA"),
        "PS384" => (Rsa(&sig::RSA_PSS_SHA384), &sig::RSA_PSS_2048_8192_SHA384, "RSA"),
        "PS512" => (Rsa(&sig::RSA_PSS_SHA512), &sig::RSA_PSS_2048_8192_SHA512, "RSA"),
        "ES256" => (Ecdsa(&sig::ECDSA_P256_SHA256_FIXED_SIGNING), &sig::ECDSA_P256_SHA256_FIXED, "EC -pkeyopt group:P-256"),
        "ES384" => (Ecdsa(&sig::ECDSA_P384_SHA384_FIXED_SIGNING), &sig::ECDSA_P384_SHA384_FIXED, "EC -pkeyopt group:P-384"),
        "ES512" => (Ecdsa(&sig::ECDSA_P521_SHA512_FIXED_SIGNING), &sig::ECDSA_P521_SHA512_FIXED, "EC -pkeyopt group:P-521"),
        "EdDSA" => (Ed25519, &sig::ED25519, "ED25519"),
        _ => return None,
    })
}

/// How a key signs, and its public part.
fn private_key(kind: KeyKind, pem: &[u8]) -> Option<(Sign, Vec<u8>)> {
    let der = PrivateKeyDer::from_pem_slice(pem).ok()?;
    let (der, rng) = (der.secret_der(), SystemRandom::new());
    Some(match kind {
        KeyKind::Rsa(padding) => {
            let key = RsaKeyPair::from_pkcs8(der)
                .or_else(|_| RsaKeyPair::from_der(der))
                .ok()?;
            let public = key.public_key().as_ref().to_vec();
            let sign = move |message: &[u8]| {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(padding, &rng, message, &mut signature)
                    .map(|()| signature)
            };
            (Arc::new(sign), public)
        }
        KeyKind::Ecdsa(algorithm) => {
            let key = EcdsaKeyPair::from_private_key_der(algorithm, der).ok()?;
            let public = key.public_key().as_ref().to_vec();
            (
                Arc::new(move |message| Ok(key.sign(&rng, message)?.as_ref().to_vec())),
                public,
            )
        }
        KeyKind::Ed25519 => {
            let key = Ed25519KeyPair::from_pkcs8(der).ok()?;
            let public = key.public_key().as_ref().to_vec();
            (
                Arc::new(move |message| Ok(key.sign(message).as_ref().to_vec())),
                public,
            )
        }
    })
}

/// As in etcd, a certificate stands for its key.
fn public_key(pem: &[u8]) -> Option<Vec<u8>> {
    let pem = Pem::iter_from_buffer(pem).next()?.ok()?;
    match pem.label.as_str() {
        "CERTIFICATE" => Some(pem.parse_x509().ok()?.public_key().raw.to_vec()),
        _ => Some(pem.contents),
    }
}
