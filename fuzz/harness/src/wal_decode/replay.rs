//! A model of log replay. It keeps a map of all entries, including those that a checkpoint covers.

use std::collections::BTreeMap;

use metastore_core::storage::wal::{Record, ReplayError, Replayed};

/// The state after the records so far.
#[derive(Default)]
struct LogState<'r> {
    checkpoint: Option<u64>,
    begun: bool,
    entries: BTreeMap<u64, &'r [u8]>,
    next: Option<u64>,
    purged: Option<(u64, &'r [u8])>,
    vote: Option<&'r Vec<u8>>,
    committed: Option<&'r Vec<u8>>,
    closed: bool,
}

/// Applies the records, then checks the result.
pub fn replay<'r>(
    records: impl Iterator<Item = &'r Record>,
    checkpoint: Option<u64>,
) -> Result<Replayed, ReplayError> {
    let mut state = LogState {
        checkpoint,
        ..LogState::default()
    };
    for record in records {
        state.record(record)?;
    }
    state.finish()
}

impl<'r> LogState<'r> {
    fn record(&mut self, record: &'r Record) -> Result<(), ReplayError> {
        let purged = self.purged.map(|(index, _)| index);
        self.closed = *record == Record::Closed;
        match record {
            Record::Entry { index, payload } => {
                let (expected, found) = (self.next.unwrap_or(*index), *index);
                if expected != found {
                    return Err(ReplayError::EntryOutOfOrder { expected, found });
                }
                self.next = Some(after(found)?);
                self.entries.insert(found, payload);
            }
            Record::TruncateFrom { index } => {
                let found = *index;
                if let Some(purged) = purged.filter(|purged| found <= *purged) {
                    return Err(ReplayError::TruncatesPurged { purged, found });
                }
                self.next = Some(self.next.unwrap_or(found).min(found));
                self.entries.split_off(&found);
            }
            Record::Purge { index, payload } => {
                let found = *index;
                if let Some(purged) = purged.filter(|purged| found < *purged) {
                    return Err(ReplayError::PurgeWentBack { purged, found });
                }
                let first = after(found)?;
                self.next = self.next.map(|next| next.max(first));
                self.entries = self.entries.split_off(&first);
                self.purged = Some((found, payload));
            }
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Committed(position) => self.committed = Some(position),
            Record::SegmentBegin { next_index } => {
                let checkpoint = self.checkpoint;
                let covered = checkpoint.map_or(0, |it| it.saturating_add(1));
                if !self.begun && *next_index > covered {
                    let last = next_index - 1;
                    return Err(ReplayError::BeginningMissing { last, checkpoint });
                }
                self.begun = true;
            }
            Record::Opened | Record::Closed | Record::SegmentEnd { .. } => {}
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Replayed, ReplayError> {
        let checkpoint = self.checkpoint;
        if let Some((purged, _)) = self.purged
            && checkpoint.is_none_or(|covered| purged > covered)
        {
            return Err(ReplayError::CheckpointMissing { purged, checkpoint });
        }
        let expected = checkpoint.map_or(Ok(0), after)?;
        let wanted = self.entries.split_off(&expected);
        match wanted.first_key_value() {
            Some((&found, _)) if found != expected => {
                return Err(ReplayError::EntriesMissing { expected, found });
            }
            _ => {}
        }
        let owned = |(index, payload): (u64, &[u8])| (index, payload.to_vec());
        Ok(Replayed {
            is_too_long: false,
            vote: self.vote.cloned(),
            committed: self.committed.cloned(),
            purged: self.purged.map(owned),
            entries: wanted.into_iter().map(owned).collect(),
            closed_cleanly: self.closed,
        })
    }
}

fn after(index: u64) -> Result<u64, ReplayError> {
    index.checked_add(1).ok_or(ReplayError::IndexOutOfRange)
}
