//! Checks that a member's resource use is bounded: the in-memory raft log, the requests in flight, the buffers of watch
//! streams, and the rate of timer wake-ups.

use std::time::Duration;

use super::Failure;

/// The current load of one member.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Bytes of log entries in memory.
    pub log_bytes: usize,
    /// The number of requests that are waiting for a response.
    pub pending: usize,
}

/// The maximum [`Load`] that a member may have.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    log_bytes_max: usize,
    pending_max: usize,
}

impl Bounds {
    /// Computes the bounds from the member's log settings and the number of clients, each of which has at most one
    /// request in flight.
    pub fn new(snapshot_entries: u64, catch_up_entries: u64, clients: u64) -> Self {
        // The log is compacted some time after it is due, and in batches.
        let entries = 4 * (snapshot_entries + catch_up_entries) + 2 * PURGE_ENTRIES;
        Self {
            log_bytes_max: usize::try_from(entries * ENTRY_BYTES_MAX).unwrap_or(usize::MAX),
            // A restarted member receives requests of the same clients again.
            pending_max: usize::try_from(2 * clients + 2).unwrap_or(usize::MAX),
        }
    }

    /// Checks that `load` is within the bounds.
    pub fn hold(&self, load: Load) -> Result<(), Failure> {
        if load.log_bytes <= self.log_bytes_max && load.pending <= self.pending_max {
            return Ok(());
        }
        Err(Failure::new("bounds", format!("{load:?} exceeds {self:?}")))
    }
}

/// Counts how often a member is woken within one second by a timeout without any input. A timeout that is always due
/// immediately would keep a CPU core busy.
#[derive(Debug, Default)]
pub struct TimerWakeups {
    since: Duration,
    count: u64,
}

impl TimerWakeups {
    /// Records that the member was woken at the time `at`. `alone` is true if there was no input.
    ///
    /// # Errors
    /// Fails if timeouts wake the member in a busy loop.
    pub fn record(&mut self, at: Duration, alone: bool) -> Result<(), Failure> {
        if alone && at < self.since + Duration::from_secs(1) {
            self.count += 1;
        } else {
            *self = Self {
                since: at,
                count: 0,
            };
        }
        match self.count > WAKEUPS_MAX {
            true => Err(Failure::new("bounds", "timeouts fire without end")),
            false => Ok(()),
        }
    }
}

/// Checks that a watch stream that buffers `bytes` exceeds its limit of `kept` bytes by at most one response, however
/// slowly the client reads.
pub fn check_stream_buffer(bytes: usize, kept: usize) -> Result<(), Failure> {
    match bytes > kept + RESPONSE_BYTES_MAX {
        true => {
            let details = format!("{bytes} bytes wait for one reader, and {kept} are to be kept");
            Err(Failure::new("bounds", details))
        }
        false => Ok(()),
    }
}

/// Checks a bounded collection that held `excess` elements more than its limit. One extra element is allowed, because a
/// collection inserts before it evicts.
///
/// # Errors
/// Fails if `excess` is greater than one.
pub fn check_collection(name: &str, excess: usize) -> Result<(), Failure> {
    match excess > 1 {
        true => {
            let details = format!("a member had {excess} elements more than the limit {name}");
            Err(Failure::new("bounds", details))
        }
        false => Ok(()),
    }
}

/// The limit on wake-ups per second. A member needs far fewer: about 2,000 during a compaction.
const WAKEUPS_MAX: u64 = 10_000;
const PURGE_ENTRIES: u64 = 256;
/// The longest value of a client, with its key and frame.
const ENTRY_BYTES_MAX: u64 = 3400;
/// All events of one revision with their previous values. No client changes more at once.
const RESPONSE_BYTES_MAX: usize = 96 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_without_end_are_noticed() {
        let mut wakeups = TimerWakeups::default();
        let moment = Duration::from_secs(1);
        let mut record = |at, alone, times: u64| {
            let mut rung = (0..times).map(|_| wakeups.record(at, alone));
            rung.find(Result::is_err).map(|_| "bounds")
        };
        assert_eq!(record(moment, true, WAKEUPS_MAX), None);
        assert_eq!(record(moment, false, 1), None);
        assert_eq!(record(moment, true, WAKEUPS_MAX), None);
        assert_eq!(record(moment * 2, true, WAKEUPS_MAX), None);
        assert_eq!(record(moment * 2, true, 2), Some("bounds"));
    }

    #[test]
    fn a_stream_without_a_buffer_limit_is_noticed() {
        let verdict = |bytes| check_stream_buffer(bytes, 8192).map_err(|it| it.checker);
        assert_eq!(verdict(10_000), Ok(()));
        assert_eq!(verdict(1 << 20), Err("bounds"));
    }

    #[test]
    fn a_collection_that_outgrows_its_limit_is_noticed() {
        assert!(check_collection("Digests", 1).is_ok());
        assert!(check_collection("Digests", 2).is_err());
    }

    #[test]
    fn a_log_that_is_never_compacted_is_noticed() {
        let bounds = Bounds::new(20, 5, 3);
        let load = |log_bytes, pending| Load { log_bytes, pending };
        let verdict = |load| bounds.hold(load).map_err(|it| it.checker);
        assert_eq!(verdict(load(1 << 20, 3)), Ok(()));
        assert_eq!(verdict(load(1 << 24, 3)), Err("bounds"));
        assert_eq!(verdict(load(0, 9)), Err("bounds"));
    }
}
