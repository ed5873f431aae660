//! An external merge sort, which sorts records by key and position in bounded memory.
//!
//! The sorted runs are stored in one unnamed file, so a crash leaves nothing behind. Merging needs 32 KiB and one
//! record per run, which is 16 MiB for a store of 8 GiB.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Take, Write};
use std::os::unix::fs::FileExt;

use metastore_core::mvcc::Record;

use super::progress::Progress;

pub(super) const RUN_BYTES: u64 = 16 << 20;
const READ_BYTES: usize = 32 << 10;
const WRITE_BYTES: usize = 256 << 10;

pub(super) struct Sorter {
    file: BufWriter<File>,
    /// Where each run begins, and where the last one ends.
    offsets: Vec<u64>,
    unsorted: Vec<Record>,
    unsorted_bytes: u64,
    run_bytes: u64,
}

impl Sorter {
    /// Creates a sorter. `file` must be empty.
    pub(super) fn new(file: File, run_bytes: u64) -> Self {
        let file = BufWriter::with_capacity(WRITE_BYTES, file);
        Self {
            file,
            offsets: vec![0],
            unsorted: Vec::new(),
            unsorted_bytes: 0,
            run_bytes,
        }
    }

    pub(super) fn push(&mut self, record: Record) -> io::Result<()> {
        self.unsorted_bytes += record.size();
        self.unsorted.push(record);
        if self.unsorted_bytes >= self.run_bytes {
            self.write_run()?;
        }
        Ok(())
    }

    pub(super) fn merge(
        mut self,
        mut visit: impl FnMut(Record) -> io::Result<()>,
    ) -> io::Result<()> {
        self.write_run()?;
        let mut progress = Progress::new("sorting", self.file.stream_position()?);
        let (mut runs, mut heads, mut buffer) = (Vec::new(), BinaryHeap::new(), Vec::new());
        for &[offset, end] in self.offsets.array_windows() {
            let mut run = BufReader::with_capacity(
                READ_BYTES,
                Cursor {
                    file: self.file.get_ref(),
                    offset,
                }
                .take(end - offset),
            );
            heads.extend(read_record(&mut run, &mut buffer)?.map(|record| Head {
                record,
                run: runs.len(),
            }));
            runs.push(run);
        }
        while let Some(mut head) = heads.peek_mut() {
            let record = match read_record(&mut runs[head.run], &mut buffer)? {
                Some(next) => std::mem::replace(&mut head.record, next),
                None => PeekMut::pop(head).record,
            };
            progress.add(record.stored_len())?;
            visit(record)?;
        }
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<()> {
        let mut sorted: Vec<_> = self
            .unsorted
            .iter()
            .map(|it| (it.key(), it.position(), it))
            .collect();
        sorted.sort_unstable_by_key(|&(key, position, _)| (key, position));
        for (.., record) in sorted {
            let bytes = record.to_bytes();
            self.file.write_all(&bytes.len().to_le_bytes())?;
            self.file.write_all(&bytes)?;
        }
        self.unsorted.clear();
        self.unsorted_bytes = 0;
        self.offsets.push(self.file.stream_position()?);
        self.file.flush()
    }
}

fn read_record(
    run: &mut BufReader<Take<Cursor<'_>>>,
    buffer: &mut Vec<u8>,
) -> io::Result<Option<Record>> {
    if run.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; size_of::<usize>()];
    run.read_exact(&mut length)?;
    buffer.resize(usize::from_le_bytes(length), 0);
    run.read_exact(buffer)?;
    Record::from_bytes(buffer)
        .map(Some)
        .ok_or_else(|| io::Error::other("a temporary file was corrupted on disk"))
}

/// One of several readers of a file.
struct Cursor<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for Cursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file
            .read_at(buffer, self.offset)
            .inspect(|read| self.offset += *read as u64)
    }
}

/// The next record of a run. The one that comes first is the greatest.
#[derive(PartialEq, Eq)]
struct Head {
    record: Record,
    run: usize,
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        let (own, other) = (&self.record, &other.record);
        other
            .key()
            .cmp(own.key())
            .then_with(|| other.position().cmp(&own.position()))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::record::RecordPacker;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_of_any_size_merge_to_the_order_of_keys(keys in prop::collection::vec("[ab]{1,4}", 0..100), run_bytes in 1..2000_u64) {
            let record = |(key, revision): (&String, _)| RecordPacker::default().tombstone(key.as_bytes(), (revision, 0));
            let mut records: Vec<_> = keys.iter().zip(2..).map(record).collect();
            let (mut sorter, mut merged) = (Sorter::new(tempfile::tempfile()?, run_bytes), Vec::new());
            records.iter().try_for_each(|it| sorter.push(it.clone()))?;
            sorter.merge(|it| {
                merged.push(it);
                Ok(())
            })?;
            records.sort_by(|a, b| a.key().cmp(b.key()));
            prop_assert_eq!(merged, records);
        }
    }
}
