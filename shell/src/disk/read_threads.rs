//! Performs the reads of the member thread, which must not wait for the disk.
//!
//! Apply waits for a few values at a time, and a lagging follower for megabytes. Each kind has its own thread, so that the
//! follower does not delay the writes of clients.

use std::io;
use std::sync::Arc;

use metastore_core::member::Input;
use metastore_core::mvcc::{Record, Wait};
use metastore_core::raft::disk_op::{DiskReply, Read};
use metastore_disk::files::Files;
use metastore_disk::wal_reader::WalReader;

use crate::sync::mpsc::{Sender, channel};
use crate::sync::thread;

/// A read of up to this many bytes is first tried on the member thread, where it succeeds if the page cache has them.
const SMALL_BYTES_MAX: u64 = 128 << 10;

/// The queues of the threads, which exit when this is dropped.
pub(crate) struct ReadThreads {
    small: Sender<(u64, Read)>,
    large: Sender<(u64, Read)>,
    on_done: Arc<dyn Fn(Input) + Send + Sync>,
}

impl ReadThreads {
    pub(crate) fn spawn(
        reader: WalReader<impl Files>,
        on_done: impl Fn(Input) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let (reader, on_done) = (Arc::new(reader), Arc::new(on_done));
        let spawn = |name: &str| {
            let ((sender, reads), reader, on_done) =
                (channel(), Arc::clone(&reader), Arc::clone(&on_done));
            let serve = move || {
                reads
                    .into_iter()
                    .for_each(|(call, read)| on_done(Input::DiskReply(call, reader.perform(read))))
            };
            thread::Builder::new()
                .name(name.into())
                .spawn(serve)
                .map(|_| sender)
        };
        Ok(Self {
            small: spawn("read-small")?,
            large: spawn("read-large")?,
            on_done,
        })
    }

    pub(crate) fn submit(&self, call: u64, mut read: Read) {
        let mut queue = &self.large;
        if let Read::Values(files, records) = &mut read
            && records.iter().map(Record::size).sum::<u64>() <= SMALL_BYTES_MAX
        {
            if files.load(records, Wait::Never).is_ok() {
                return (self.on_done)(Input::DiskReply(
                    call,
                    DiskReply::Values(std::mem::take(records)),
                ));
            }
            queue = &self.small;
        }
        // A thread ends early only by a panic.
        let _ = queue.send((call, read));
    }
}
