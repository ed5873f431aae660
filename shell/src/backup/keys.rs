//! Reads the keys that protect backups. Their files have one key on each line, and comments that begin with `#`. No error
//! quotes a line, because it may be a secret.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use aws_lc_rs::{agreement, hmac};

/// Anybody who reads a marker can test guesses of the key, so a password is not enough.
const HMAC_KEY_BYTES_MIN: usize = 32;

/// The keys with which backups are written.
#[derive(Default)]
pub struct Keys {
    /// `None` if backups are not encrypted.
    pub recipients: Option<Recipients>,
    /// `None` if backups are not authenticated.
    pub hmac: Option<HmacKeys>,
}

impl Keys {
    /// Reads the files that are given. An error names the flag, which begins with `flag_prefix`.
    pub fn load(recipients: Option<&Path>, hmac: Option<&Path>, flag_prefix: &str) -> Result<Self> {
        let recipients = recipients.map(Recipients::load).transpose();
        let hmac = hmac.map(HmacKeys::load).transpose();
        Ok(Self {
            recipients: recipients.with_context(|| format!("{flag_prefix}recipients-file"))?,
            hmac: hmac.with_context(|| format!("{flag_prefix}hmac-key-file"))?,
        })
    }

    /// Tells the keys apart. A whole public key would let the reader plant a backup.
    pub(super) fn names(&self) -> Vec<String> {
        let recipients = self.recipients.iter().flat_map(|it| &it.0);
        let recipients = recipients.map(|(text, _)| format!("{text:.16}…"));
        let hmac = self
            .hmac
            .iter()
            .map(|it| format!("hmac-{:.12}", hex::encode(it.sign(b"name"))));
        recipients.chain(hmac).collect()
    }

    /// A number that changes if a restore needs other keys. It is 0 without keys.
    pub(super) fn fingerprint(&self) -> u64 {
        self.names()
            .iter()
            .map(|it| u64::from(crc32c::crc32c(it.as_bytes())))
            .sum()
    }
}

type Recipient = Box<dyn age::Recipient + Send>;

/// One or more public keys of [age](https://age-encryption.org/v1), each with its text.
pub struct Recipients(Vec<(String, Recipient)>);

impl Recipients {
    fn load(path: &Path) -> Result<Self> {
        let all = read_keys(path, |line| Ok((line.to_owned(), parse_recipient(line)?)))?;
        let post_quantum = all.iter().filter(|it| it.0.starts_with("age1pq1")).count();
        ensure!(
            [0, all.len()].contains(&post_quantum),
            "{} has post-quantum keys and others, which age cannot combine; keep one kind",
            path.display()
        );
        Ok(Self(all))
    }

    /// Draws the key for one file.
    pub(super) fn encryptor(&self) -> Result<age::Encryptor> {
        Ok(age::Encryptor::with_recipients(
            self.0.iter().map(|it| &*it.1 as _),
        )?)
    }
}

#[expect(deprecated, reason = "`age-keygen` makes X25519 keys by default")]
fn parse_recipient(line: &str) -> Result<Recipient> {
    ensure!(
        !line.starts_with("AGE-SECRET-KEY-"),
        "this is a private key; give the public one, which `age-keygen -y` prints"
    );
    if let Ok(recipient) = line.parse::<age::pq::Recipient>() {
        return Ok(Box::new(recipient));
    }
    let recipient = line.parse::<age::x25519::Recipient>().ok();
    let recipient = recipient.filter(|_| agree_with(line).is_ok()).context(
        "this is not a public key from `age-keygen`, or it has a typo; SSH keys and plugins are not supported",
    )?;
    Ok(Box::new(recipient))
}

/// Tries the key with AWS-LC first. age 0.13.0 can panic on a key that it has parsed, which would end the member.
fn agree_with(recipient: &str) -> Result<()> {
    let public =
        agreement::UnparsedPublicKey::new(&agreement::X25519, bech32::decode(recipient)?.1);
    let private = agreement::PrivateKey::generate(&agreement::X25519)?;
    agreement::agree(&private, public, anyhow!("no shared secret"), |_| Ok(()))
}

/// One or more secrets for HMAC-SHA-256. The first one authenticates new backups, and a restore accepts any of them.
pub struct HmacKeys(Vec<hmac::Key>);

impl HmacKeys {
    /// Reads a file. Each line is used as it is, without the spaces around it, and needs at least 32 bytes.
    pub fn load(path: &Path) -> Result<Self> {
        let parse = |line: &str| {
            ensure!(
                line.len() >= HMAC_KEY_BYTES_MIN
                    && !line.starts_with("age1")
                    && !line.starts_with("AGE-"),
                "expected a secret of at least {HMAC_KEY_BYTES_MIN} characters that is no key of age; make one with `openssl rand -hex 32`"
            );
            Ok(hmac::Key::new(hmac::HMAC_SHA256, line.as_bytes()))
        };
        read_keys(path, parse).map(Self)
    }

    pub(super) fn sign(&self, message: &[u8]) -> hmac::Tag {
        hmac::sign(&self.0[0], message)
    }

    pub(super) fn verify(&self, message: &[u8], tag: &[u8]) -> bool {
        self.0
            .iter()
            .any(|key| hmac::verify(key, message, tag).is_ok())
    }
}

/// Parses each line that has a key. There must be at least one.
pub fn read_keys<T>(path: &Path, parse: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
    let name = path.display().to_string();
    let is_hmac_key = name.len() >= HMAC_KEY_BYTES_MIN && hex::decode(&name).is_ok();
    ensure!(
        path.exists() || !(is_hmac_key || name.contains("AGE-SECRET-KEY-")),
        "expected the path of a file, not the key itself"
    );
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {name} as text"))?;
    let lines = text.lines().map(str::trim).zip(1..);
    let keys = lines
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
        .map(|(line, number)| parse(line).with_context(|| format!("{name}, line {number}")))
        .collect::<Result<Vec<_>>>()?;
    ensure!(!keys.is_empty(), "{name} has no key");
    Ok(keys)
}
