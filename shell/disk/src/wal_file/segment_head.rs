//! The state that each segment repeats in its first batch, so that earlier segments can be removed.

use metastore_core::storage::wal::{Encoder, RecordRef};

#[derive(Debug, Default)]
pub(super) struct SegmentHead {
    pub(super) vote: Option<Vec<u8>>,
    pub(super) committed: Option<Vec<u8>>,
    pub(super) purged: Option<(u64, Vec<u8>)>,
    pub(super) first_index: Option<u64>,
    pub(super) last_index: Option<u64>,
}

impl SegmentHead {
    pub(super) fn absorb(&mut self, newer: SegmentHead) {
        self.vote = newer.vote.or(self.vote.take());
        self.committed = newer.committed.or(self.committed.take());
        self.purged = newer.purged.or(self.purged.take());
    }

    /// Encodes the first batch of a segment. All entries in earlier segments have an index below `next_index`.
    pub(super) fn encode(&self, next_index: u64) -> Encoder {
        let vote = self.vote.as_deref().map(RecordRef::Vote);
        let committed = self.committed.as_deref().map(RecordRef::Committed);
        let purged = self
            .purged
            .as_ref()
            .map(|(index, payload)| RecordRef::Purge {
                payload,
                index: *index,
            });
        let mut encoder = Encoder::new();
        let begin = Some(RecordRef::SegmentBegin { next_index });
        for record in [begin, vote, committed, purged].into_iter().flatten() {
            encoder
                .push(record)
                .expect("records that each fitted into a batch with entries are small");
        }
        encoder
    }
}
