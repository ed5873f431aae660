//! Parses and formats auth tokens. The input is untrusted. The server supplies the keys, the randomness and the time.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

/// The number of random letters in a simple token, which gives 91 bits of entropy.
pub const SECRET_LETTERS: usize = 16;
/// The longest JWT that is read, in bytes.
pub const JWT_BYTES_MAX: usize = 16 << 10;

/// Extracts the token from a request's `token` and `authorization` metadata. As in etcd, `token` takes precedence even
/// if it is invalid.
pub fn from_metadata<'a>(
    token: Option<&'a [u8]>,
    authorization: Option<&'a [u8]>,
) -> Option<&'a [u8]> {
    let value = token.or(authorization)?;
    Some(value.strip_prefix(b"Bearer ").unwrap_or(value))
}

/// etcd's simple token: random letters, a dot, and a log index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SimpleToken {
    /// ASCII letters.
    pub secret: [u8; SECRET_LETTERS],
    /// The log index of the login entry. A member cannot know the token until it has applied that entry.
    pub index: u64,
}

impl SimpleToken {
    /// Parses a token. Accepts only the exact text that [`SimpleToken::encode`] produces.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (secret, [b'.', digits @ ..]) = text.split_first_chunk()? else {
            return None;
        };
        let index = std::str::from_utf8(digits).ok()?.parse().ok()?;
        let is_canonical =
            secret.iter().all(u8::is_ascii_alphabetic) && matches!(digits, [b'1'..=b'9', ..]);
        is_canonical.then_some(Self {
            secret: *secret,
            index,
        })
    }

    /// The text for the client.
    pub fn encode(&self) -> String {
        format!("{}.{}", String::from_utf8_lossy(&self.secret), self.index)
    }
}

/// The claims of a JWT (RFC 7519) that etcd reads.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Claims {
    /// The name of the user.
    pub username: String,
    /// The auth revision of the login.
    pub revision: u64,
    /// The expiry time, in seconds since the Unix epoch. Tokens from other issuers may have none.
    pub exp: Option<f64>,
    /// The time before which the token is not valid, in seconds since the Unix epoch.
    pub nbf: Option<f64>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    /// Extensions that a reader must know. This one knows none.
    crit: Option<IgnoredAny>,
}

impl Claims {
    /// Returns the claims of a token if `verify` accepts its message and signature, and its header names `algorithm`.
    /// No JSON is parsed before the signature is verified. The caller must still check [`Claims::is_valid_at`].
    pub fn verify(
        token: &[u8],
        algorithm: &str,
        verify: impl FnOnce(&[u8], &[u8]) -> bool,
    ) -> Option<Self> {
        if token.len() > JWT_BYTES_MAX {
            return None;
        }
        let (message, signature) = std::str::from_utf8(token).ok()?.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        if !verify(message.as_bytes(), &BASE64.decode(signature).ok()?) {
            return None;
        }
        decode::<Header>(header).filter(|it| it.alg == algorithm && it.crit.is_none())?;
        decode(claims)
    }

    /// Whether the token is valid at `now`, in seconds since the Unix epoch.
    pub fn is_valid_at(&self, now: f64) -> bool {
        self.exp.is_none_or(|exp| now < exp) && self.nbf.is_none_or(|nbf| nbf <= now)
    }
}

/// Creates a JWT for a user and an auth revision. It expires at `exp`, in seconds since the Unix epoch. `sign` computes
/// the signature of a message.
///
/// # Errors
/// If `sign` fails.
pub fn sign_jwt<E>(
    (username, revision): (&str, u64),
    exp: u64,
    algorithm: &str,
    sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>,
) -> Result<String, E> {
    let header = json!({"alg": algorithm, "typ": "JWT"});
    let claims = json!({"exp": exp, "revision": revision, "username": username});
    let message = [header, claims]
        .map(|it| BASE64.encode(it.to_string()))
        .join(".");
    Ok(format!(
        "{message}.{}",
        BASE64.encode(sign(message.as_bytes())?)
    ))
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(part).ok()?).ok()
}
