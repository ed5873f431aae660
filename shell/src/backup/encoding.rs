//! Turns a snapshot into the bytes that are stored: one zstd frame that declares its size, inside an age file. Each of the
//! two layers is optional, and is recognized by its first bytes.

use std::cell::RefCell;
use std::io::{self, Write};
use std::rc::Rc;

use age::stream::StreamWriter;
use anyhow::{Context, Result, ensure};
use aws_lc_rs::digest::{self, SHA256};
use serde::{Deserialize, Serialize};
use zstd::stream::write as zstd_stream;

use super::keys::Recipients;
use crate::snapshot::HASH_BYTES;
use crate::snapshot::stream::{Chunks, HashCheck};

const ZSTD_LEVEL: i32 = 1;

/// Describes the bytes of a stored file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// The size of the file.
    pub bytes: u64,
    /// The SHA-256 of the file, in hexadecimal.
    pub sha256: String,
    /// Whether it has the layer of zstd.
    pub compressed: bool,
    /// Whether it has the layer of age.
    pub encrypted: bool,
}

/// Counts and hashes the bytes of a stored file.
pub struct StoredHash(u64, digest::Context);

impl Default for StoredHash {
    fn default() -> Self {
        Self(0, digest::Context::new(&SHA256))
    }
}

impl StoredHash {
    /// Adds the next bytes of the file.
    pub fn push(&mut self, piece: &[u8]) {
        self.0 += piece.len() as u64;
        self.1.update(piece);
    }

    /// Fails unless these were the bytes that `stored` describes.
    pub fn check(self, stored: &Stored) -> Result<()> {
        let (found, written) = (self.0, stored.bytes);
        ensure!(
            found == written,
            "it has {found} bytes, but {written} were written"
        );
        ensure!(
            hex::encode(self.1.finish()) == stored.sha256,
            "its SHA-256 is not that of the bytes that were written"
        );
        Ok(())
    }
}

/// Compresses and encrypts one snapshot in memory, piece by piece.
///
/// Nobody here can decrypt the result. So the input of the encryption is checked: it is decompressed again, and must end
/// with its own SHA-256.
#[derive(Default)]
pub struct Encoder {
    zstd: Option<Compressor>,
    age: Option<StreamWriter<Buffer>>,
    encrypted: Buffer,
    plain: HashCheck,
    stored: StoredHash,
    is_begun: bool,
}

impl Encoder {
    /// Without compression and recipients, which is the default, the output is the input.
    pub fn new(compresses: bool, recipients: Option<&Recipients>) -> Result<Self> {
        let encrypted = Buffer::default();
        let encryptor = recipients.map(Recipients::encryptor).transpose()?;
        Ok(Self {
            zstd: compresses.then(Compressor::new).transpose()?,
            age: encryptor
                .map(|it| it.wrap_output(encrypted.clone()))
                .transpose()?,
            encrypted,
            ..Self::default()
        })
    }

    /// Takes the next piece of the snapshot, and returns the next bytes to store. `remaining` is the number of bytes between
    /// the piece and the snapshot's SHA-256, as in etcd's `SnapshotResponse`.
    pub fn push(&mut self, mut piece: Vec<u8>, remaining: u64) -> Result<Vec<u8>> {
        match &mut self.zstd {
            None => self.plain.push(&piece),
            Some(zstd) => {
                if !std::mem::replace(&mut self.is_begun, true) {
                    let bytes = remaining.saturating_add((piece.len() + HASH_BYTES) as u64);
                    zstd.encoder.set_pledged_src_size(Some(bytes))?;
                }
                zstd.encoder.write_all(&piece)?;
                piece = zstd.take_output()?;
            }
        }
        self.encrypt(piece)
    }

    fn encrypt(&mut self, mut piece: Vec<u8>) -> Result<Vec<u8>> {
        if let Some(age) = &mut self.age {
            age.write_all(&piece)?;
            piece = self.encrypted.0.take();
        }
        self.stored.push(&piece);
        Ok(piece)
    }

    /// Returns the last bytes to store, and the description of all.
    ///
    /// # Errors
    /// If the snapshot was incomplete or damaged.
    pub fn finish(mut self) -> Result<(Vec<u8>, Stored)> {
        let (compressed, encrypted) = (self.zstd.is_some(), self.age.is_some());
        let mut last = Vec::new();
        if let Some(mut zstd) = self.zstd.take() {
            zstd.encoder
                .do_finish()
                .context("the snapshot is incomplete")?;
            last = self.encrypt(zstd.take_output()?)?;
            zstd.decoder.flush()?;
            self.plain = zstd.decoder.into_inner();
        }
        self.plain.finish().context("the snapshot is damaged")?;
        if let Some(age) = self.age {
            let end = age.finish()?.0.take();
            self.stored.push(&end);
            last.extend(end);
        }
        let (bytes, sha256) = (self.stored.0, hex::encode(self.stored.1.finish()));
        Ok((
            last,
            Stored {
                bytes,
                sha256,
                compressed,
                encrypted,
            },
        ))
    }
}

struct Compressor {
    encoder: zstd_stream::Encoder<'static, Vec<u8>>,
    decoder: zstd_stream::Decoder<'static, HashCheck>,
}

impl Compressor {
    fn new() -> io::Result<Self> {
        Ok(Self {
            encoder: zstd_stream::Encoder::new(Vec::new(), ZSTD_LEVEL)?,
            decoder: zstd_stream::Decoder::new(HashCheck::default())?,
        })
    }

    fn take_output(&mut self) -> io::Result<Vec<u8>> {
        let output = std::mem::take(self.encoder.get_mut());
        self.decoder.write_all(&output)?;
        Ok(output)
    }
}

/// It is shared, because age does not lend out its output.
#[derive(Clone, Default)]
struct Buffer(Rc<RefCell<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the next piece of a file at each call, and `None` from its end on.
pub(super) trait Pieces: AsyncFnMut() -> Result<Option<Vec<u8>>> {}

impl<T: AsyncFnMut() -> Result<Option<Vec<u8>>>> Pieces for T {}

/// Encodes the chunks of a snapshot as they are asked for. `stored` is set with the last piece.
pub(super) fn pieces(mut chunks: Chunks, encoder: Encoder, stored: &mut Stored) -> impl Pieces {
    let mut encoder = Some(encoder);
    async move || {
        if let (Some(encoder), Some(chunk)) = (&mut encoder, chunks.recv().await.transpose()?) {
            return encoder.push(chunk.bytes, chunk.remaining).map(Some);
        }
        let Some((last, all)) = encoder.take().map(Encoder::finish).transpose()? else {
            return Ok(None);
        };
        *stored = all;
        Ok(Some(last))
    }
}
