//! A protobuf message that is encoded lazily, as it is read.
//!
//! The message holds references to the store's records. Small records are copied a few kilobytes at a time, and large
//! keys and values are never copied. A response therefore needs 16 bytes per record, regardless of how large the
//! records are and how slowly the client reads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::vec;

use bytes::{Buf, Bytes};

use crate::mvcc::encoding::{Fields, Sink, encode_field_head};
use crate::mvcc::record::Record;
use crate::mvcc::values::file_set::FileSet;
use crate::mvcc::values::piece::Piece;
use crate::sizes::Size;

/// Bytes that are encoded at a time. Longer keys and values are not copied.
const PIECE_BYTES: usize = 4 << 10;

/// The field number of `kvs` in `RangeResponse`.
pub(crate) const TAG_KVS: u32 = 2;

/// The bytes of a message. They are read with [`LazyMessage::into_pieces`] if it [lacks values](LazyMessage::files), and
/// otherwise through [`Buf`].
#[derive(Clone, Debug, Default)]
pub struct LazyMessage {
    /// No part is empty. The first one is encoded, unless values are missing.
    parts: VecDeque<Part>,
    remaining: usize,
    files: Option<Arc<FileSet>>,
}

#[derive(Clone, Debug)]
enum Part {
    Encoded(Bytes),
    Records(vec::IntoIter<Record>, Fields),
}

impl LazyMessage {
    /// Puts encoded bytes before the message.
    pub fn prepend(&mut self, bytes: Vec<u8>) {
        self.remaining += bytes.len();
        if !bytes.is_empty() {
            self.parts.push_front(Part::Encoded(bytes.into()));
        }
    }

    /// Wraps this message as field `tag` of an otherwise empty message.
    pub fn nested(mut self, tag: u32) -> Self {
        let mut head = Vec::new();
        encode_field_head(tag, self.remaining, &mut head);
        self.prepend(head);
        self
    }

    /// The memory that the unread part of the message holds, in bytes, excluding the records themselves.
    pub fn memory_bytes(&self) -> usize {
        let bytes = self.parts.iter().map(|part| match part {
            Part::Encoded(bytes) => bytes.len(),
            Part::Records(records, _) => size_of_val(records.as_slice()),
        });
        bytes.sum::<usize>() + self.parts.len() * size_of::<Part>()
    }

    /// The files with the values that the message lacks, or `None` if it has them all.
    pub fn files(&self) -> Option<&Arc<FileSet>> {
        self.files.as_ref()
    }

    /// Encodes the message in pieces, each of which ends with the record with which it reaches `bytes`.
    pub fn into_pieces(mut self, bytes: usize) -> impl Iterator<Item = Piece> + Send {
        let files = self.files.take().unwrap_or_default();
        std::iter::from_fn(move || {
            self.parts.front()?;
            let mut piece = Piece::new(&files, self.remaining.min(bytes + bytes / 8));
            while piece.bytes().len() < bytes
                && let Some(part) = self.parts.front_mut()
            {
                match part {
                    Part::Encoded(encoded) => piece.bytes().extend_from_slice(encoded),
                    Part::Records(records, fields) => {
                        fields.encode(
                            TAG_KVS,
                            &records.next().expect("no part is empty"),
                            &mut piece,
                        );
                    }
                }
                if !matches!(part, Part::Records(records, _) if records.len() > 0) {
                    self.parts.pop_front();
                }
            }
            Some(piece)
        })
    }

    /// Notes that the records that are appended next lack values, which are in `files`.
    pub(crate) fn set_files(&mut self, files: Option<Arc<FileSet>>) {
        self.files = files.or(self.files.take());
    }

    /// Appends the fields of another message.
    pub(crate) fn append(&mut self, mut other: Self) {
        self.set_files(other.files);
        self.remaining += other.remaining;
        self.parts.append(&mut other.parts);
    }

    /// Appends the `kvs` of a range, which have `len` bytes when encoded.
    pub(crate) fn append_records(&mut self, records: Vec<Record>, fields: Fields, len: usize) {
        self.remaining += len;
        if !records.is_empty() {
            self.parts
                .push_back(Part::Records(records.into_iter(), fields));
            self.encode_first();
        }
    }

    /// Encodes the next piece if the first part is not encoded.
    fn encode_first(&mut self) {
        let (Some(Part::Records(records, fields)), None) = (self.parts.front_mut(), &self.files)
        else {
            return;
        };
        let mut sink = SharingSink {
            pieces: Vec::new(),
            bytes: Vec::with_capacity(self.remaining.min(PIECE_BYTES + PIECE_BYTES / 4)),
        };
        while !Size::RangePieceBytes.is_reached(sink.bytes.len(), PIECE_BYTES)
            && sink.pieces.is_empty()
            && let Some(record) = records.next()
        {
            fields.encode(TAG_KVS, &record, &mut sink);
        }
        let SharingSink { pieces, bytes } = sink;
        if records.len() == 0 {
            self.parts.pop_front();
        }
        for piece in pieces.into_iter().chain([bytes.into()]).rev() {
            if !piece.is_empty() {
                self.parts.push_front(Part::Encoded(piece));
            }
        }
    }
}

/// Shares long keys and values with their records.
struct SharingSink {
    pieces: Vec<Bytes>,
    /// What follows the pieces.
    bytes: Vec<u8>,
}

impl SharingSink {
    fn append(&mut self, record: &Record, content: &[u8]) {
        if !Size::RangePieceBytes.is_exceeded(content.len(), PIECE_BYTES) {
            return self.bytes.extend_from_slice(content);
        }
        self.pieces.push(std::mem::take(&mut self.bytes).into());
        self.pieces.push(record.share().slice_ref(content));
    }
}

impl Sink for SharingSink {
    fn bytes(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    fn append_key(&mut self, record: &Record) {
        self.append(record, record.key());
    }

    fn append_value(&mut self, record: &Record) {
        self.append(record, record.value());
    }
}

impl From<Vec<u8>> for LazyMessage {
    fn from(encoded: Vec<u8>) -> Self {
        let mut message = Self::default();
        message.prepend(encoded);
        message
    }
}

impl Buf for LazyMessage {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        match self.parts.front() {
            Some(Part::Encoded(bytes)) => bytes,
            Some(Part::Records(..)) => unreachable!("the first part is encoded"),
            None => &[],
        }
    }

    fn advance(&mut self, mut count: usize) {
        while count > 0 {
            let Some(Part::Encoded(bytes)) = self.parts.front_mut() else {
                panic!("advanced beyond the end of the message");
            };
            let step = count.min(bytes.len());
            bytes.advance(step);
            count -= step;
            self.remaining -= step;
            if bytes.is_empty() {
                self.parts.pop_front();
                self.encode_first();
            }
        }
        assert_eq!(
            self.remaining == 0,
            self.parts.is_empty(),
            "the announced length is the real one"
        );
    }
}
