//! Decrypts and authenticates snapshots with the keys that a command is given.

use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use age::{DecryptError, Decryptor, Identity, IdentityFile};
use anyhow::{Context, Result, bail, ensure};
use metastore_server::tooling::backup_encoding::StoredHash;
use metastore_server::tooling::backup_keys::{HmacKeys, read_keys};
use metastore_server::tooling::{Marker, backup_names as names};

use super::progress::Progress;
use super::scratch::Scratch;

const AGE_MAGIC: [u8; 19] = *b"age-encryption.org/";

// This struct has no doc comment, because clap would use it as the description of each command.
#[derive(clap::Args)]
pub(crate) struct KeyFlags {
    /// Decrypt with the age private keys in this file. May be repeated
    #[arg(long, value_name = "FILE")]
    identity_file: Vec<PathBuf>,
    /// Refuse every backup that was not authenticated with a secret in this file
    #[arg(long, value_name = "FILE")]
    hmac_key_file: Option<PathBuf>,
}

#[derive(Default)]
pub(crate) struct RestoreKeys {
    identities: Vec<Box<dyn Identity + Send + Sync>>,
    pub(crate) hmac: Option<HmacKeys>,
}

impl KeyFlags {
    pub(crate) fn load(&self) -> Result<RestoreKeys> {
        let parse = |line: &str| {
            let parsed = IdentityFile::from_buffer(line.as_bytes()).ok();
            let expected =
                "expected a private key from `age-keygen`, which begins with AGE-SECRET-KEY-";
            Ok(parsed.context(expected)?.into_identities()?)
        };
        let mut identities = Vec::new();
        for path in &self.identity_file {
            let keys = read_keys(path, parse).context("--identity-file")?;
            identities.extend(keys.into_iter().flatten());
        }
        let hmac = self.hmac_key_file.as_deref().map(HmacKeys::load);
        let hmac = hmac.transpose().context("--hmac-key-file")?;
        Ok(RestoreKeys { identities, hmac })
    }
}

pub(crate) fn is_encrypted(file: &File) -> bool {
    let mut head = [0; AGE_MAGIC.len()];
    file.read_exact_at(&mut head, 0).is_ok() && head == AGE_MAGIC
}

/// The path of the marker of a snapshot file.
pub(crate) fn marker_path(path: &Path) -> PathBuf {
    path.with_added_extension(names::MARKER.trim_start_matches('.'))
}

impl RestoreKeys {
    /// Returns `file`, or if it is encrypted, an unnamed file in `folder` with its contents.
    pub(super) fn decrypt(&self, file: File, folder: &Path) -> Result<File> {
        const DAMAGED: &str = "cannot decrypt it";
        if !is_encrypted(&file) {
            return Ok(file);
        }
        ensure!(
            !self.identities.is_empty(),
            "it is encrypted; give its private key with --identity-file"
        );
        let decryptor = Decryptor::new_buffered(Progress::reader("decrypting", file)?);
        let identities = self.identities.iter().map(|it| &**it as _);
        let mut plain = match decryptor.and_then(|it| it.decrypt(identities)) {
            Err(DecryptError::NoMatchingKeys) => bail!(
                "no key in --identity-file decrypts it; add the key that was in use when it was written, which `snapshot list` shows for scheduled backups"
            ),
            other => other.context(DAMAGED)?,
        };
        let mut out = Scratch::new(folder)?;
        io::copy(&mut plain, &mut out).context(DAMAGED)?;
        Ok(out.finish()?)
    }

    /// With an HMAC key, checks a file against the marker beside it. It then returns a copy in `folder`, which nobody can
    /// alter after the check.
    pub(super) fn authenticate(&self, file: File, path: &Path, folder: &Path) -> Result<File> {
        let Some(keys) = &self.hmac else {
            return Ok(file);
        };
        let mut bytes = Vec::new();
        File::open(marker_path(path))
            .and_then(|it| it.take(Marker::BYTES_MAX as u64).read_to_end(&mut bytes))
            .context("--hmac-key-file needs the .verified file next to it")?;
        let marker = Marker::decode(&bytes, Some(keys))?.expect("it has an HMAC");
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if names::parse_object(&name).is_some() {
            marker.check_path(&path.with_file_name("").to_string_lossy(), &name)?;
        }
        let (mut hash, mut copy) = (StoredHash::default(), Scratch::new(folder)?);
        let mut reader = Progress::reader("authenticating", file)?;
        while let piece @ [_, ..] = reader.fill_buf()? {
            let count = copy.write(piece)?;
            hash.push(&piece[..count]);
            reader.consume(count);
        }
        hash.check(&marker.stored)?;
        Ok(copy.finish()?)
    }
}
