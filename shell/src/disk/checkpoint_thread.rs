//! The thread that writes checkpoints while the WAL stays in use.

use std::io;

use metastore_core::state::checkpoint::Checkpoint;
use metastore_core::storage::checkpoint::Encoder;
use metastore_disk::checkpoint_file::{CheckpointError, CheckpointFile, Checkpoints, Pace};
use metastore_disk::files::Files;

use crate::sync::mpsc::Receiver;
use crate::sync::thread::JoinHandle;
use crate::{background, metrics};

/// Starts the thread, which exits when the sender of `checkpoints` is dropped. `on_done` receives the index of each
/// checkpoint, with its file size in bytes or an error.
pub(crate) fn spawn(
    files: Checkpoints<impl Files>,
    checkpoints: Receiver<Checkpoint>,
    mut on_done: impl FnMut(u64, Result<u64, String>) + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    background::spawn("checkpoint", move || {
        for checkpoint in checkpoints {
            let _timer = metrics::CHECKPOINT_SECONDS.start_timer();
            let index = checkpoint.index;
            let result = match write(&files, checkpoint) {
                Ok(file) => {
                    tracing::info!(index, bytes = file.bytes, "wrote a checkpoint");
                    Ok(file.bytes)
                }
                Err(error) => {
                    // The WAL keeps the entries that the checkpoint would have covered.
                    tracing::error!(error = %error, index, "cannot write a checkpoint; the WAL keeps growing until one succeeds");
                    Err(error.to_string())
                }
            };
            on_done(index, result);
        }
    })
}

fn write(
    files: &Checkpoints<impl Files>,
    checkpoint: Checkpoint,
) -> Result<CheckpointFile, CheckpointError> {
    // A member that installs a snapshot waits for this checkpoint, and votes meanwhile. So it is written without
    // pauses, but in slices: a vote must not wait for all of it.
    let pace = match checkpoint.awaited {
        true => Pace::Slices,
        false => Pace::SlicesWithPauses,
    };
    let chunks = Encoder::new(checkpoint.view, &checkpoint.description.encode());
    files.replace(checkpoint.index, pace, chunks)
}
