//! Shortens a WAL that has grown beyond the memory while checkpoints failed, or under a higher memory limit.

use metastore_core::config::ValueConfig;
use metastore_core::raft::{LongReplay, ReplayError};

use super::Loaded;
use crate::files::Files;
use crate::store::StoreFiles;
use crate::wal_reader::WalReader;

/// Applies the entries up to the index `committed` to `checkpoint`, and writes the result as a new one. Each checkpoint on the
/// way is one that the member could have written itself, so a crash loses nothing.
pub(super) fn shorten<F: Files>(
    store: &mut StoreFiles<F>,
    checkpoint: Loaded,
    (wal, committed): (&WalReader<F>, u64),
    values: ValueConfig,
) -> Result<(), ReplayError> {
    let mut replay = LongReplay::new(checkpoint, values)?;
    while replay.next_index() <= committed {
        let payloads = wal.first_entries(replay.next_index()..committed + 1);
        if payloads.is_empty() {
            return Err(format!("entry {} cannot be read", replay.next_index()).into());
        }
        for payload in payloads {
            replay.apply(&payload)?;
            if replay.is_full() || replay.next_index() > committed {
                write(store, &mut replay)?;
            }
        }
    }
    Ok(())
}

fn write(store: &mut StoreFiles<impl Files>, replay: &mut LongReplay) -> Result<(), ReplayError> {
    let checkpoint = replay.checkpoint().expect("an entry has been applied");
    let written = store.write(&checkpoint)?;
    drop(checkpoint);
    replay.evict(written.files);
    store.remove_unused();
    Ok(())
}
