//! Bounded queues: the log in memory, requests in flight, stream buffers, and timeouts without end.

use std::time::Duration;

use super::Failure;

/// The current load of one member.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Bytes of log entries in memory.
    pub log_bytes: usize,
    /// Requests without a response.
    pub pending: usize,
}

/// The largest load that is allowed.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    log_bytes_max: usize,
    pending_max: usize,
}

impl Bounds {
    /// For a member that keeps this many entries in memory, and this many clients with one request each.
    pub fn new(snapshot_entries: u64, catch_up_entries: u64, clients: u64) -> Self {
        // The log is compacted some time after it is due, and in batches.
        let entries = 4 * (snapshot_entries + catch_up_entries) + 2 * PURGE_ENTRIES;
        Self {
            log_bytes_max: usize::try_from(entries * ENTRY_BYTES_MAX).unwrap_or(usize::MAX),
            // A restarted member receives requests of the same clients again.
            pending_max: usize::try_from(2 * clients + 2).unwrap_or(usize::MAX),
        }
    }

    /// Checks the load of a member.
    pub fn hold(&self, load: Load) -> Result<(), Failure> {
        if load.log_bytes <= self.log_bytes_max && load.pending <= self.pending_max {
            return Ok(());
        }
        Err(Failure::new("bounds", format!("{load:?} exceeds {self:?}")))
    }
}

/// How often a member was woken by a timeout alone within a second. A timeout that is always due at once keeps a whole
/// core busy.
#[derive(Debug, Default)]
pub struct TimerWakeups {
    since: Duration,
    count: u64,
}

impl TimerWakeups {
    /// The member was woken at a time. `alone` says that there was no input.
    ///
    /// # Errors
    /// If timeouts alone wake it all the time.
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

/// The buffer of a watch stream holds at most its limit and one response, however slowly the client reads.
pub fn check_stream_buffer(bytes: usize, kept: usize) -> Result<(), Failure> {
    match bytes > kept + RESPONSE_BYTES_MAX {
        true => {
            let details = format!("{bytes} bytes wait for one reader, and {kept} are to be kept");
            Err(Failure::new("bounds", details))
        }
        false => Ok(()),
    }
}

/// A collection with a limit holds at most one element more, which it drops at once.
///
/// # Errors
/// If it was further above its limit.
pub fn check_collection(name: &str, excess: usize) -> Result<(), Failure> {
    match excess > 1 {
        true => {
            let details = format!("a member had {excess} elements more than the limit {name}");
            Err(Failure::new("bounds", details))
        }
        false => Ok(()),
    }
}

/// Far more than a member needs. During a compaction it is woken two thousand times a second.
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
