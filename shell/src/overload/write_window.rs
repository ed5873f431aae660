//! Lets a connection have more writes in flight when the members are far apart, for as long as no queue builds up.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use metastore_core::raft::flow_control::{DISTANT, Window};
use parking_lot::Mutex;

/// The window on a local network, in bytes. A write stays in the window until its response is sent. So one connection never
/// has a long queue of proposals, and nothing is executed for a client that does not read.
const BYTES_MIN: usize = 1 << 20;
const BYTES_MAX: usize = 16 << 20;

/// The write permits of a connection. They stand for its whole window, so a write needs fewer of them as that grows.
pub(super) const PERMITS: u32 = 1 << 20;

/// The round trip between members. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Distance(Arc<AtomicU32>);

impl Distance {
    /// Zero on a local network.
    pub(crate) fn get(&self) -> Duration {
        Duration::from_micros(self.0.load(Relaxed).into())
    }

    pub(crate) fn set(&self, round_trip: Duration) {
        let micros = if round_trip < DISTANT {
            0
        } else {
            round_trip.as_micros()
        };
        self.0.store(micros.try_into().unwrap_or(u32::MAX), Relaxed);
    }
}

/// The window of one connection.
pub(super) struct WriteWindow {
    distance: Distance,
    window: Mutex<Window>,
}

impl WriteWindow {
    pub(super) fn new(distance: Distance) -> Self {
        Self {
            distance,
            window: Window::new(BYTES_MIN, BYTES_MAX).into(),
        }
    }

    pub(super) fn is_distant(&self) -> bool {
        self.distance.0.load(Relaxed) > 0
    }

    /// The permits for a write of `bytes`.
    pub(super) fn permits(&self, bytes: usize) -> u32 {
        let scaled = match self.is_distant() {
            true => bytes.saturating_mul(BYTES_MIN) / self.window.lock().size(),
            false => bytes,
        };
        u32::try_from(scaled).map_or(PERMITS, |it| it.min(PERMITS))
    }

    /// Records that a write has held `permits` for `latency`, while `free` ones are left. Returns whether the window grew.
    pub(super) fn release(&self, permits: usize, free: usize, latency: Duration) -> bool {
        let mut window = self.window.lock();
        let size = window.size();
        let [bytes, unused] = [permits, free].map(|it| it * size / PERMITS as usize);
        // A write through a follower takes two round trips.
        let round_trips = 2 * self.distance.get();
        window.acknowledge(bytes, size - unused, latency, round_trips);
        window.size() > size
    }
}
