//! Decodes manifests, the directories of value files, and chains of index files. The checksums are made valid, so that
//! the changes reach the code behind them.

#![no_main]

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use metastore_core::mvcc::values::file_set::FileId;
use metastore_core::mvcc::{Changes, Store};
use metastore_core::storage::checkpoint::manifest::Manifest;
use metastore_core::storage::checkpoint::{Decoder, Encoder};
use metastore_core::storage::value_file::Directory;
use metastore_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};

/// Offsets, and the bits to flip there.
type Flips = Vec<(u16, u8)>;

#[derive(Debug, Arbitrary)]
enum Input {
    Manifest(Vec<u8>),
    Values(Vec<Vec<u8>>, Flips),
    Index(Vec<(Vec<Operation>, Flips)>),
}

#[derive(Debug, Arbitrary)]
enum Operation {
    Put { key: u8, len: u8 },
    DeleteFrom { key: u8 },
    Compact { back: u8 },
}

fuzz_target!(|input: Input| match input {
    Input::Manifest(message) => manifest(&message),
    Input::Values(values, flips) => directory(&values, &flips),
    Input::Index(files) => chain(&files),
});

fn flip(bytes: &mut [u8], flips: &Flips) {
    for (at, bits) in flips {
        bytes[usize::from(*at) % bytes.len()] ^= bits;
    }
}

fn manifest(message: &[u8]) {
    let file = [
        &Manifest::header()[..],
        message,
        &crc32c::crc32c(message).to_le_bytes(),
    ]
    .concat();
    if let Ok(manifest) = Manifest::from_bytes(&file) {
        assert_eq!(Manifest::from_bytes(&manifest.to_bytes()), Ok(manifest));
    }
}

fn directory(values: &[Vec<u8>], flips: &Flips) {
    let mut written = Directory::default();
    (2..)
        .zip(values)
        .for_each(|(revision, value)| written.push((revision, 0), value));
    let mut end = written.to_bytes();
    flip(&mut end, flips);
    let file = [&values.concat()[..], &end].concat();
    let id = FileId {
        number: 1,
        bytes: file.len() as u64,
        checksum: crc32c::crc32c(&end),
    };
    let read = Directory::read(id, |bytes, offset| {
        bytes
            .copy_from_slice(&file[usize::try_from(offset).expect("it is small")..][..bytes.len()]);
        Ok(())
    });
    let found = read.map(|it| {
        Vec::from_iter(
            it.entries(0)
                .map(|(at, _)| &file[at.offset as usize..][..at.len as usize]),
        )
    });
    assert!(!flips.is_empty() || found.is_ok_and(|it| it == values));
}

fn chain(files: &[(Vec<Operation>, Flips)]) {
    let (mut original, mut loaded, mut after, mut is_intact) = (Store::new(), None, None, true);
    for (operations, flips) in files {
        operations.iter().for_each(|it| apply(&mut original, it));
        is_intact &= flips.is_empty();
        let (mut decoder, mut heads) = (Decoder::index(loaded.take()), 0);
        let frames = Vec::from_iter(Encoder::index(
            original.view(),
            after.replace(original.revision()),
            4,
        ));
        let count = frames.len();
        for (number, mut frame) in (1..).zip(frames) {
            match count - number {
                0 => frame[17..].copy_from_slice(&u32::to_le_bytes(heads)),
                1 => flip(&mut frame[9..], flips),
                _ => {}
            }
            let checksum = crc32c::crc32c_append(crc32c::crc32c(&frame[..4]), &frame[8..]);
            frame[4..8].copy_from_slice(&checksum.to_le_bytes());
            heads = crc32c::crc32c_append(heads, &frame[..8]);
            // An error comes again at the end.
            let _ = decoder.push(&frame);
        }
        let Ok((store, _)) = decoder.finish() else {
            return assert!(!is_intact, "an intact file is accepted");
        };
        let summary = |it: &Store| (it.state_hash(), it.peak_bytes(), it.view().hash_kv(0));
        assert!(!is_intact || summary(&store) == summary(&original));
        let mut compacted = store.clone();
        apply(&mut compacted, &Operation::Compact { back: 0 });
        compacted.remove_compacted(usize::MAX);
        assert_eq!(compacted.bytes_in_use(), compacted.retained_bytes());
        loaded = Some(store);
    }
}

fn apply(store: &mut Store, operation: &Operation) {
    let changes = &mut Changes::new();
    match *operation {
        Operation::Put { key, len } => {
            drop(store.put(
                &PutRequest {
                    key: vec![key % 8],
                    value: vec![len; usize::from(len % 16)],
                    ..PutRequest::default()
                },
                changes,
            ));
        }
        Operation::DeleteFrom { key } => {
            drop(store.delete_range(
                &DeleteRangeRequest {
                    key: vec![key % 8],
                    range_end: vec![0],
                    prev_kv: false,
                },
                changes,
            ));
        }
        Operation::Compact { back } => {
            let _ = store.compact(&CompactionRequest {
                revision: (store.revision() - i64::from(back % 8)).max(1),
                physical: false,
            });
        }
    }
}
