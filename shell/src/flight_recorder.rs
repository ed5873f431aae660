//! Records the member's inputs in a ring of files, for `metastore replay`.
//!
//! The member thread encodes events into a buffer and never waits for the recorder's disk. If the buffer is full,
//! events are dropped until a new segment can start. A panic on any thread flushes the buffer before the process exits.

pub(crate) mod ring;

use std::io;
use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use metastore_core::flight_recorder::{
    Base, Status, record_entries, record_gap, record_input, record_panic,
};
use metastore_core::member::{Input, Member, Output};
use parking_lot::Mutex;

use self::ring::{Recording, SegmentWriter};
use crate::background;

/// Bytes of events that may wait for the disk.
const BUFFER_BYTES_MAX: usize = 64 << 20;

/// How often they are written. `kill -9` loses that much.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// How long a process that ends waits for the last write.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The member thread's handle to the recorder. Dropping it flushes the remaining events.
pub(crate) struct FlightRecorder {
    link: Link,
    /// A segment ends after so many bytes of events, or those of the state if that is larger.
    segment_bytes: u64,
    /// Bytes of events in the present segment.
    recorded: u64,
    outputs: u64,
    /// The index of the last installed snapshot that a base has.
    installed: Option<u64>,
    /// Whether events are being left out.
    is_in_gap: bool,
}

/// The way to the recorder's thread.
#[derive(Clone)]
struct Link {
    shared: Arc<Shared>,
    /// Asks for a write now, and is answered after it.
    flushes: Sender<Sender<()>>,
}

#[derive(Default)]
struct Shared {
    pending: Mutex<Pending>,
    /// From the moment that a base is taken until it is durable. There is one at a time.
    is_writing_base: AtomicBool,
    has_failed: AtomicBool,
}

#[derive(Default)]
struct Pending {
    events: Vec<u8>,
    /// A new segment begins at this offset of the events.
    base: Option<(usize, Base)>,
}

impl FlightRecorder {
    /// Starts the recorder thread. The ring keeps between `bytes / 2` and `bytes` of events.
    pub(crate) fn start(recording: Recording, bytes: u64) -> io::Result<Self> {
        let (flushes, requests) = channel();
        let shared = Arc::<Shared>::default();
        let own = Arc::clone(&shared);
        let builder = thread::Builder::new().name("flight-recorder".into());
        builder.spawn(move || own.stop_after_error(write(&own, &recording, &requests)))?;
        Ok(Self {
            link: Link { shared, flushes },
            segment_bytes: bytes / 2,
            recorded: 0,
            outputs: 0,
            installed: None,
            is_in_gap: false,
        })
    }

    /// Installs a panic hook that records the panic.
    pub(crate) fn catch_panics(&self) {
        let (link, previous) = (self.link.clone(), panic::take_hook());
        panic::set_hook(Box::new(move |info| {
            previous(info);
            link.record_panic(&info.to_string());
        }));
    }

    /// Starts a segment. The base of the first segment is the member's initial state.
    pub(crate) fn begin_segment(&mut self, base: Base) {
        let shared = &self.link.shared;
        shared.is_writing_base.store(true, Ordering::Relaxed);
        let mut pending = shared.pending.lock();
        pending.base = Some((pending.events.len(), base));
        (self.recorded, self.is_in_gap) = (0, false);
    }

    /// Records an input. Call it before the member handles the input.
    pub(crate) fn input(&mut self, now: Duration, input: &Input) {
        self.record(|events| record_input(events, now, input));
    }

    /// Records an output. Call it for every output.
    pub(crate) fn output(&mut self, output: &Output) {
        self.outputs += 1;
        if matches!(output, Output::Disk(_)) {
            self.record(|events| record_entries(events, output));
        }
    }

    /// Ends a step. Call it after the last output of the startup, and after the last output of each input.
    pub(crate) fn end_step(&mut self, now: Duration, member: &Member) {
        let status = Status::of(member, self.outputs);
        self.record(|events| status.record(events));
        // So a large state is not written more often than the events are worth.
        let is_full = self.recorded >= self.segment_bytes.max(member.published().bytes_in_use);
        let shared = &self.link.shared;
        if (is_full || self.is_in_gap || status.installed != self.installed)
            && !shared.is_writing_base.load(Ordering::Relaxed)
            && !shared.has_failed.load(Ordering::Relaxed)
            && shared.pending.lock().events.len() < BUFFER_BYTES_MAX / 2
        {
            self.installed = status.installed;
            self.begin_segment(Base::of(member, now));
        }
    }

    fn record(&mut self, append: impl FnOnce(&mut Vec<u8>)) {
        if self.is_in_gap || self.link.shared.has_failed.load(Ordering::Relaxed) {
            return;
        }
        let events = &mut self.link.shared.pending.lock().events;
        let before = events.len();
        append(events);
        if events.len() > BUFFER_BYTES_MAX {
            events.truncate(before);
            record_gap(events);
            self.is_in_gap = true;
        }
        self.recorded += (events.len() - before) as u64;
    }
}

impl Drop for FlightRecorder {
    fn drop(&mut self) {
        self.link.flush();
    }
}

impl Link {
    fn record_panic(&self, message: &str) {
        let (link, message) = (self.clone(), message.to_owned());
        let (done, is_done) = channel();
        // The thread that panics may hold the lock.
        let _ = thread::Builder::new().spawn(move || {
            record_panic(&mut link.shared.pending.lock().events, &message);
            link.flush();
            while link.shared.is_writing_base.load(Ordering::Relaxed)
                && !link.shared.has_failed.load(Ordering::Relaxed)
            {
                thread::sleep(WRITE_INTERVAL / 10);
            }
            let _ = done.send(());
        });
        let _ = is_done.recv_timeout(FLUSH_TIMEOUT);
    }

    /// After an error or a timeout the last events are lost, which must not keep the process alive.
    fn flush(&self) {
        let (done, is_done) = channel();
        let _ = self.flushes.send(done);
        let _ = is_done.recv_timeout(FLUSH_TIMEOUT);
    }
}

impl Shared {
    fn stop_after_error(&self, result: io::Result<()>) {
        if let Err(error) = result {
            self.has_failed.store(true, Ordering::Relaxed);
            *self.pending.lock() = Pending::default();
            tracing::error!(
                %error,
                "the flight recorder cannot write and has stopped; the member keeps running. Free up space in the \
                 --flight-recorder directory and restart the member"
            );
        }
    }
}

/// The loop of the recorder's thread.
fn write(
    shared: &Arc<Shared>,
    recording: &Recording,
    flushes: &Receiver<Sender<()>>,
) -> io::Result<()> {
    let (mut segment, mut number) = (None::<SegmentWriter>, 0);
    let mut events = Vec::new();
    loop {
        let flush = flushes.recv_timeout(WRITE_INTERVAL);
        let base = {
            let mut pending = shared.pending.lock();
            std::mem::swap(&mut events, &mut pending.events);
            pending.base.take()
        };
        let (before, after) = events.split_at(base.as_ref().map_or(events.len(), |it| it.0));
        if let Some(segment) = &mut segment {
            segment.append(before)?;
        }
        if let Some((_, base)) = base {
            segment.take().map(SegmentWriter::finish).transpose()?;
            number += 1;
            segment
                .insert(recording.create_events(number)?)
                .append(after)?;
            let (shared, recording) = (Arc::clone(shared), recording.clone());
            background::spawn("flight-base", move || {
                shared.stop_after_error(recording.write_base(number, base));
                shared.is_writing_base.store(false, Ordering::Relaxed);
            })?;
        }
        // A burst must not keep its memory.
        events.shrink_to(2 * events.len());
        events.clear();
        match flush {
            Ok(done) => drop(done.send(())),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
