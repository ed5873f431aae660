//! The thread that writes checkpoints and incoming snapshots while the WAL stays in use, and deletes unused files.

use std::io;
use std::time::Duration;

use metastore_core::member::Input;
use metastore_core::raft::disk_op::{DiskReply, Stage};
use metastore_core::state::checkpoint::Checkpoint;
use metastore_disk::files::Files;
use metastore_disk::store::StoreFiles;
use tokio::sync::watch;

use crate::disk::troubles::Troubles;
use crate::metrics;
use crate::sync::mpsc::{Receiver, RecvTimeoutError};
use crate::sync::thread::{self, JoinHandle};

/// How often the thread looks whether the last reader of an obsolete file has ended.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(50);

/// Work for the thread. The core bounds how much of it waits.
pub(crate) enum Job {
    Checkpoint(Box<Checkpoint>),
    Stage(u64, Stage),
}

/// Starts the thread, which exits when the sender of `jobs` is dropped. `on_done` receives the result of each job, and
/// `has_obsolete_files` says whether files wait for their deletion.
pub(crate) fn spawn(
    mut store: StoreFiles<impl Files>,
    jobs: Receiver<Job>,
    has_obsolete_files: watch::Sender<bool>,
    troubles: Troubles,
    mut on_done: impl FnMut(Input) + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    // It keeps the normal priority, because apply waits for it when values fill their budget.
    thread::Builder::new()
        .name("checkpoint".into())
        .spawn(move || {
            loop {
                let is_waiting = store.remove_unused();
                has_obsolete_files.send_replace(is_waiting);
                let job = match is_waiting {
                    true => jobs.recv_timeout(REMOVAL_INTERVAL),
                    false => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
                };
                let result = match job {
                    Ok(job) => troubles.during_job(|| match job {
                        Job::Checkpoint(checkpoint) => write(&mut store, &checkpoint, &troubles),
                        Job::Stage(call, stage) => Input::DiskReply(call, store.stage(&stage)),
                    }),
                    Err(RecvTimeoutError::Timeout) => continue,
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                if let Input::DiskReply(_, DiskReply::Staged(Err(error))) = &result {
                    tracing::error!(
                        error,
                        "cannot store the leader's snapshot; the leader will send it again"
                    );
                }
                has_obsolete_files.send_replace(true);
                on_done(result);
            }
        })
}

fn write(
    store: &mut StoreFiles<impl Files>,
    checkpoint: &Checkpoint,
    troubles: &Troubles,
) -> Input {
    let (_timer, index) = (metrics::CHECKPOINT_SECONDS.start_timer(), checkpoint.index);
    let (result, files) = match store.write(checkpoint) {
        Ok(written) => {
            let bytes = written.files.bytes();
            // With a small budget for values there are many of these in a second.
            match checkpoint.plan.is_urgent && !checkpoint.awaited {
                true => tracing::debug!(index, total_bytes = bytes, "wrote a checkpoint"),
                false => tracing::info!(index, total_bytes = bytes, "wrote a checkpoint"),
            }
            (Ok(written.bytes), Some(written.files))
        }
        Err(error) => {
            // The WAL keeps the entries that the checkpoint would have covered.
            tracing::error!(error = %error, index, "cannot write a checkpoint, and will try again; check the data disk");
            metrics::CHECKPOINT_FAILURES.inc();
            (Err(error.to_string()), None)
        }
    };
    troubles.note_checkpoint(result.clone().err());
    Input::Checkpointed {
        index,
        result,
        files,
    }
}
