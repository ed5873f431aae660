//! A part of an encoded response, with gaps for the values that are not in memory.

use std::sync::Arc;

use super::file_set::{FileSet, ValueError, Wait};
use crate::mvcc::encoding::Sink;
use crate::mvcc::record::Record;

/// Encoded bytes that are available once [`Piece::load`] has succeeded.
#[derive(Debug)]
pub struct Piece {
    bytes: Vec<u8>,
    /// The evicted records, and the offset in `bytes` of each one's value.
    missing: Vec<Record>,
    offsets: Vec<usize>,
    files: Arc<FileSet>,
}

/// Something that may lack values. A server loads it without waiting if it can, and otherwise on another thread.
pub trait Load {
    /// Reads the missing values.
    ///
    /// # Errors
    /// See [`FileSet::read`]. The call may be repeated.
    fn load(&mut self, wait: Wait) -> Result<(), ValueError>;

    /// Supplies a value that [`View::repaired`](crate::mvcc::View::repaired) has found.
    fn supply(&mut self, record: &Record);
}

impl Piece {
    pub(crate) fn new(files: &Arc<FileSet>, capacity: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(capacity),
            missing: Vec::new(),
            offsets: Vec::new(),
            files: Arc::clone(files),
        }
    }

    /// The encoded bytes, with zeros in place of the missing values. They serve only to measure the response.
    pub fn into_outline(self) -> Vec<u8> {
        self.bytes
    }

    /// The encoded bytes.
    ///
    /// # Panics
    /// If values are missing.
    pub fn into_bytes(self) -> Vec<u8> {
        assert!(
            self.missing.is_empty(),
            "a piece is loaded before it is sent"
        );
        self.bytes
    }
}

impl Sink for Piece {
    fn bytes(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    fn append_value(&mut self, record: &Record) {
        if !record.is_evicted() {
            return self.bytes.append_value(record);
        }
        self.missing.push(record.clone());
        self.offsets.push(self.bytes.len());
        self.bytes.resize(self.bytes.len() + record.value_len(), 0);
    }
}

impl Load for Piece {
    fn load(&mut self, wait: Wait) -> Result<(), ValueError> {
        let fill = |index: usize, value: &[u8]| {
            self.bytes[self.offsets[index]..][..value.len()].copy_from_slice(value)
        };
        self.files.read(&self.missing, wait, fill)?;
        self.missing.clear();
        Ok(())
    }

    fn supply(&mut self, record: &Record) {
        while let Some(index) = self
            .missing
            .iter()
            .position(|it| it.position() == record.position())
        {
            self.missing.swap_remove(index);
            self.bytes[self.offsets.swap_remove(index)..][..record.value_len()]
                .copy_from_slice(record.value());
        }
    }
}
