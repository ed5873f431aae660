//! Writes a snapshot of records that are not in memory together.

use std::io::{self, Seek, Write};

use super::{
    FRAME_BYTES_MAX, FRAME_HEAD_BYTES, KIND_EXTRA, KIND_RECORDS, PAYLOAD_BYTES, append_record,
    begin_frame, close_frame, cut_frame, end_frame, frame, header_frame,
};
use crate::mvcc::Record;

/// A streaming writer. The extra data may depend on the records, so it is written after them, and the header is filled
/// in last.
pub struct Writer<W> {
    /// Where the bytes go.
    pub output: W,
    pending: Vec<u8>,
    /// The lengths and checksums of the frames after the header.
    heads: Vec<u8>,
    records: u64,
    /// The sum of [`super::index_bytes`] over the records.
    pub(crate) index_bytes: u64,
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(output: W) -> io::Result<Self> {
        Self::at(output, 0, 0)
    }

    /// A writer for a state whose revisions are known. Without extra data, [`Writer::close`] completes its output.
    pub fn at(mut output: W, revision: i64, compact_revision: i64) -> io::Result<Self> {
        output.write_all(&header_frame(revision, compact_revision, &[]))?;
        Ok(Self {
            output,
            pending: begin_frame(KIND_RECORDS, &[], 0),
            heads: Vec::new(),
            records: 0,
            index_bytes: 0,
        })
    }

    /// Appends a record. Records must be ordered by key, then by position.
    pub fn push(&mut self, record: &Record) -> io::Result<()> {
        append_record(record, &mut self.pending);
        self.records += 1;
        self.index_bytes += super::index_bytes(record);
        while self.pending.len() > FRAME_BYTES_MAX {
            let full = cut_frame(&mut self.pending, FRAME_BYTES_MAX, 2 * FRAME_BYTES_MAX);
            self.write(&full)?;
        }
        Ok(())
    }

    /// The checksums of all records so far.
    pub(crate) fn checksums(&self) -> Vec<u8> {
        [
            &self.heads[..],
            &crc32c::crc32c(&self.pending).to_le_bytes(),
        ]
        .concat()
    }

    pub(crate) fn finish(
        mut self,
        revision: i64,
        compact_revision: i64,
        extra: &[u8],
    ) -> io::Result<()>
    where
        W: Seek,
    {
        self.close(revision, compact_revision, extra)?;
        self.output.rewind()?;
        self.output
            .write_all(&header_frame(revision, compact_revision, extra))
    }

    /// Writes everything that follows the records.
    pub fn close(&mut self, revision: i64, compact_revision: i64, extra: &[u8]) -> io::Result<()> {
        let last = end_frame(std::mem::take(&mut self.pending));
        self.write(&last)?;
        for chunk in extra.chunks(PAYLOAD_BYTES) {
            self.write(&frame(KIND_EXTRA, chunk))?;
        }
        let header = header_frame(revision, compact_revision, extra);
        let hash = crc32c::crc32c_append(crc32c::crc32c(&header[..FRAME_HEAD_BYTES]), &self.heads);
        self.output.write_all(&close_frame(self.records, hash))
    }

    fn write(&mut self, frame: &[u8]) -> io::Result<()> {
        self.heads.extend_from_slice(&frame[..FRAME_HEAD_BYTES]);
        self.output.write_all(frame)
    }
}
