//! Gives files wrong contents with valid checksums, as a bug in a writer or a mix-up of directories would. Random
//! damage never reaches the checks behind a checksum.

use std::path::Path;

use metastore_core::storage::checkpoint::manifest::Manifest;
use metastore_core::storage::wal::{
    BATCH_HEADER_BYTES, Encoder, Expected, RecordRef, SEGMENT_HEADER_BYTES, SegmentContents,
    SegmentHeader, decode_segment, segment_end,
};
use metastore_disk::data_dir::SNAP_DIR;

use super::DATA_DIR;
use super::Disk;
use crate::runner::rng::Rng;

/// An index that no simulated log reaches.
const FAR: u64 = 1 << 40;
/// A checksum ends the header of a segment and that of a batch.
const CHECKSUM_BYTES: usize = 4;

/// Changes the contents of a file. See [`Disk::forge`] for the result.
type Forgery = fn(&mut Vec<u8>, &mut Rng) -> (String, &'static str);

impl Disk {
    /// Forges a checkpoint or a WAL segment of a stopped member. Returns what was done, and words that the error
    /// of the next start must contain.
    pub(super) fn forge(&mut self, rng: &mut Rng) -> (String, &'static str) {
        if rng.permille(100) && self.lose_beginning() {
            return (
                "only the newest WAL segment is left".into(),
                "the earlier segments",
            );
        }
        let mut segments = self.segments();
        let newest = segments.pop().expect("a WAL has a segment");
        let framed = match self.checkpoints().pop() {
            Some((_, inode)) if self.contents(inode).starts_with(&Manifest::header()) => {
                // A crash may have left newer files that no manifest names.
                let manifest = Manifest::from_bytes(&self.contents(inode)).expect("it is intact");
                let name = format!(
                    "{:016x}.index",
                    manifest.index_files[manifest.index_files.len() - 1].number
                );
                self.files_in(&Path::new(DATA_DIR).join(SNAP_DIR), "index")
                    .into_iter()
                    .find(|(path, _)| path.ends_with(&name))
            }
            single_file => single_file,
        };
        // The end of a segment may be missing as long as the next one has only its head, but a stop writes more.
        let (forge, (path, inode)): (Forgery, _) = match (rng.index(10), framed, segments.pop()) {
            (0..3, Some(checkpoint), _) => (change_frame, checkpoint),
            (0..6, _, Some(sealed)) => (change_end, sealed),
            (6, ..) => (change_header, newest),
            _ => (append_batch, newest),
        };
        let mut forged = self.contents(inode);
        let (what, error) = forge(&mut forged, rng);
        self.change(inode, |bytes| bytes.clone_from(&forged));
        (format!("{} {what}", path.display()), error)
    }

    /// Deletes all checkpoints and older segments, unless no entry precedes the newest segment.
    fn lose_beginning(&mut self) -> bool {
        let mut older = self.segments();
        let (_, inode) = older.pop().expect("a WAL has a segment");
        let bytes = self.contents(inode);
        let head = contents(&bytes).batches[0];
        let has_earlier = head
            .records()
            .any(|it| matches!(it, RecordRef::SegmentBegin { next_index: 1.. }));
        for (path, _) in older
            .iter()
            .chain(&self.checkpoints())
            .filter(|_| has_earlier)
        {
            self.lose(path);
        }
        has_earlier
    }
}

/// A frame of a checkpoint is its length, its checksum and its contents. The last frame covers all checksums.
fn change_frame(file: &mut Vec<u8>, rng: &mut Rng) -> (String, &'static str) {
    let (mut frames, mut start) = (Vec::new(), 0);
    while let Some(length) = file[start..].first_chunk() {
        let end = start + 8 + u32::from_le_bytes(*length) as usize;
        frames.push(start..end);
        start = end;
    }
    let frame = frames.swap_remove(rng.index(frames.len()));
    let what = format!("has a forged frame at {frame:?}");
    match rng.index(8) {
        0 => drop(file.drain(frame)),
        1 => drop(file.splice(frame.start..frame.start, file[frame].to_vec())),
        _ => {
            let (head, contents) = file[frame].split_at_mut(8);
            contents[rng.index(contents.len())] ^= 1 << rng.index(8);
            let checksum = crc32c::crc32c_append(crc32c::crc32c(&head[..4]), contents);
            head[4..].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    (what, SNAP_DIR)
}

#[expect(clippy::ptr_arg, reason = "all forgeries have one signature")]
fn change_header(file: &mut Vec<u8>, rng: &mut Rng) -> (String, &'static str) {
    let fields = [
        (8, "has format"),
        (12, "another log"),
        (16, "cluster"),
        (24, "member"),
        (32, "does not match its name"),
    ];
    let (offset, error) = fields[rng.index(fields.len())];
    file[offset] ^= 4;
    end_with_checksum(&mut file[..SEGMENT_HEADER_BYTES], 0);
    (
        format!("has another number at byte {offset} of its header"),
        error,
    )
}

/// Drops the last batches of a segment that has a successor, or lets it name another successor.
#[expect(clippy::ptr_arg, reason = "all forgeries have one signature")]
fn change_end(file: &mut Vec<u8>, rng: &mut Rng) -> (String, &'static str) {
    let SegmentContents {
        header,
        batches,
        file_bytes,
        ..
    } = contents(file);
    let first = batches[(batches.len() - 1 - rng.index(2)).max(1)];
    let (offset, sequence) = (first.offset, first.sequence);
    file[offset..].fill(0);
    if rng.permille(600) {
        return (
            format!("has zeros from batch {sequence} on"),
            "a later segment is in use",
        );
    }
    let end = segment_end(&header, sequence, file_bytes, &header);
    file[offset..][..end.len()].copy_from_slice(&end);
    ("names another successor".into(), "different successor")
}

fn contents(file: &[u8]) -> SegmentContents<'_> {
    let SegmentHeader {
        identity, segment, ..
    } = SegmentHeader::decode(file).expect("the disk is intact");
    decode_segment(
        file,
        Expected {
            identity,
            segment,
            first_batch: None,
        },
    )
    .expect("the disk is intact")
}

fn append_batch(file: &mut Vec<u8>, rng: &mut Rng) -> (String, &'static str) {
    let SegmentContents {
        header,
        end,
        next_batch: mut sequence,
        ..
    } = contents(file);
    let entry = |index| RecordRef::Entry {
        index,
        payload: &[],
    };
    let purge = |index| RecordRef::Purge {
        index,
        payload: &[],
    };
    let (records, wrong_byte, error) = match rng.index(9) {
        0 => (vec![entry(FAR)], None, "entry 1099511627776"),
        1 => (
            vec![purge(FAR), entry(FAR + 1), entry(FAR + 1)],
            None,
            "expected entry",
        ),
        2 => (
            vec![purge(FAR), purge(FAR)],
            None,
            "put the missing checkpoint",
        ),
        3 => (vec![purge(FAR), purge(FAR - 1)], None, "and then only"),
        4 => (
            vec![purge(FAR), RecordRef::TruncateFrom { index: FAR }],
            None,
            "are committed",
        ),
        5 => (vec![purge(u64::MAX)], None, "out of range"),
        6 => (
            vec![RecordRef::Closed],
            Some(BATCH_HEADER_BYTES),
            "unknown record type",
        ),
        // Byte 4 is the number of records.
        7 => (vec![RecordRef::Closed], Some(4), "malformed record"),
        _ => {
            sequence += 1;
            (vec![RecordRef::Closed], None, "expected batch")
        }
    };
    let mut encoder = Encoder::new();
    records
        .iter()
        .for_each(|it| encoder.push(*it).expect("the batch is small"));
    file.resize(file.len().max(end + encoder.sealed_len()), 0);
    let mut batch = encoder.seal(sequence, &header, file.len() as u64).to_vec();
    if let Some(at) = wrong_byte {
        batch[at] = 99;
        let (head, payload) = batch.split_at_mut(BATCH_HEADER_BYTES);
        head[24..28].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        end_with_checksum(
            head,
            crc32c::crc32c(&file[..SEGMENT_HEADER_BYTES - CHECKSUM_BYTES]),
        );
    }
    file[end..][..batch.len()].copy_from_slice(&batch);
    (
        format!("ends with the forged batch {sequence}: {records:?}"),
        error,
    )
}

fn end_with_checksum(header: &mut [u8], seed: u32) {
    let (covered, checksum) = header.split_at_mut(header.len() - CHECKSUM_BYTES);
    checksum.copy_from_slice(&crc32c::crc32c_append(seed, covered).to_le_bytes());
}
