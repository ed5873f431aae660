//! Decodes arbitrary bytes as raft values. Decoding must not panic or exceed libFuzzer's memory limit, and decoded
//! values must round-trip.

#![no_main]

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use metastore_core::api::join::{Answer, Question};
use metastore_core::raft::layout;
use metastore_core::raft::position_of;
use metastore_core::raft::types::{Entry, LogId, Peer, SnapshotMeta, StoredMembership, Vote};
use metastore_core::storage::codec;

#[derive(Arbitrary, Debug)]
struct Input<'a> {
    kind: Kind,
    bytes: &'a [u8],
}

#[derive(Arbitrary, Debug)]
enum Kind {
    Vote,
    LogId,
    Entry,
    Peer,
    SnapshotMeta,
    Membership,
    SnapshotMetadata,
    Question,
    Answer,
}

/// Checks that a decoded value round-trips.
macro_rules! stable {
    ($codec:ident, $type:ty, $bytes:expr) => {
        if let Ok(value) = $codec::decode::<$type>($bytes) {
            let encoded = $codec::encode(&value);
            let again = $codec::decode::<$type>(&encoded).expect("what was just encoded");
            assert_eq!($codec::encode(&again), encoded);
        }
    };
}

fuzz_target!(|input: Input<'_>| {
    let bytes = input.bytes;
    match input.kind {
        Kind::Vote => stable!(layout, Vote, bytes),
        Kind::LogId => stable!(layout, LogId, bytes),
        Kind::Entry => stable!(layout, Entry, bytes),
        Kind::Peer => stable!(codec, Peer, bytes),
        Kind::SnapshotMeta => stable!(layout, SnapshotMeta, bytes),
        Kind::Membership => stable!(layout, StoredMembership, bytes),
        Kind::SnapshotMetadata => drop(position_of(bytes)),
        Kind::Question => stable!(codec, Question, bytes),
        Kind::Answer => stable!(codec, Answer, bytes),
    }
});
