//! Encodes a snapshot on a background thread, only as fast as its chunks are consumed, and verifies incoming snapshots.

use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use metastore_core::etcd_snapshot::{Export, LeaseTime};
use metastore_core::mvcc::{Damage, Record, View};
use metastore_core::state::StateView;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::HASH_BYTES;
use crate::background;

const CHUNK_BYTES: usize = 512 << 10;
const QUEUED_CHUNKS: usize = 4;

/// See [`Export`].
pub enum Selection {
    /// The whole state.
    Snapshot(LeaseTime),
    /// Only these records, for an incremental backup, and the views that had the compacted ones among them.
    Changes(Vec<Record>, Vec<View>),
}

/// A piece of a snapshot file.
pub struct Chunk {
    /// At most 512 KiB.
    pub bytes: Vec<u8>,
    /// The number of database bytes that follow this chunk.
    pub remaining: u64,
    /// Whether this chunk is the SHA-256, which comes last.
    pub is_hash: bool,
}

/// The chunks of a snapshot. They end with an error if a value is damaged.
pub type Chunks = Receiver<io::Result<Chunk>>;

/// Starts the encoding thread. It exits when the receiver is dropped, and drops `repair` then. That function may wait for an
/// intact copy of a damaged value.
pub fn spawn(
    state: StateView,
    selection: Selection,
    repair: impl Fn(&Damage) -> Option<Record> + Send + 'static,
) -> io::Result<Chunks> {
    let (sender, chunks) = channel(QUEUED_CHUNKS);
    background::spawn("snapshot", move || {
        let export = match &selection {
            Selection::Snapshot(lease_time) => Export::snapshot(&state, *lease_time),
            Selection::Changes(records, views) => {
                Export::changes(&state, records).with_earlier_views(views)
            }
        };
        let mut output = Chunker {
            sender,
            pending: Vec::new(),
            remaining: export.bytes(),
            hash: Context::new(&SHA256),
        };
        if let Err(error) = export.with_repair(&repair).write(&mut output) {
            // If the receiver is gone, that was the error.
            let _ = output.sender.blocking_send(Err(error));
            return Ok(());
        }
        output.flush()?;
        output.send(output.hash.clone().finish().as_ref().to_vec(), true)
    })?;
    Ok(chunks)
}

struct Chunker {
    sender: Sender<io::Result<Chunk>>,
    pending: Vec<u8>,
    remaining: u64,
    hash: Context,
}

impl Chunker {
    fn send(&self, bytes: Vec<u8>, is_hash: bool) -> io::Result<()> {
        let sent = self.sender.blocking_send(Ok(Chunk {
            bytes,
            remaining: self.remaining,
            is_hash,
        }));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for Chunker {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let taken = bytes.len().min(CHUNK_BYTES - self.pending.len());
        self.pending.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let bytes = std::mem::replace(&mut self.pending, Vec::with_capacity(CHUNK_BYTES));
        self.hash.update(&bytes);
        self.remaining -= bytes.len() as u64;
        self.send(bytes, false)
    }
}

/// Checks that a stream, fed in pieces of any size, ends with the SHA-256 of all preceding bytes.
pub struct HashCheck {
    hash: Context,
    /// The last bytes, which are not hashed.
    tail: Vec<u8>,
}

impl Default for HashCheck {
    fn default() -> Self {
        Self {
            hash: Context::new(&SHA256),
            tail: Vec::new(),
        }
    }
}

impl HashCheck {
    /// Adds the next bytes of the file.
    pub fn push(&mut self, piece: &[u8]) {
        let (front, back) = piece.split_at(piece.len().saturating_sub(HASH_BYTES));
        self.tail.extend_from_slice(back);
        let old = self.tail.len().saturating_sub(HASH_BYTES);
        self.hash.update(self.tail.drain(..old).as_slice());
        self.hash.update(front);
    }

    /// Fails unless the last 32 bytes are the SHA-256 of all bytes before them.
    pub fn finish(self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.hash.finish().as_ref() == self.tail,
            "the SHA-256 at its end does not match its contents"
        );
        Ok(())
    }
}

impl Write for HashCheck {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_checked_in_pieces_of_any_size() {
        let mut file: Vec<u8> = (0..100).collect();
        file.extend(aws_lc_rs::digest::digest(&SHA256, &file).as_ref());
        for size in 1..file.len() {
            let passes = |bytes: &[u8]| {
                let mut check = HashCheck::default();
                bytes.chunks(size).for_each(|it| check.push(it));
                check.finish().is_ok()
            };
            let mut damaged = file.clone();
            damaged[size] ^= 1;
            assert!(passes(&file) && !passes(&damaged) && !passes(&file[..size]));
        }
    }
}
