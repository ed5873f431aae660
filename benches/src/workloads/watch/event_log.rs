//! The puts and events of a watch run: checks that each watcher receives each put of its keys once and in order.

use std::time::Instant;

use crate::client::request::write_key;
use crate::client::watch_response::Event;

/// All puts and the progress of all watchers.
///
/// Each put has its number in the first eight bytes of its value. Two checks prove that a watcher received every put of
/// its keys once and in order: the revisions of its events grow, and in the end it has as many events as its keys had
/// puts. In addition, every event must match the put whose number it has.
pub(crate) struct EventLog {
    key_bytes: usize,
    watchers: Vec<Watcher>,
    /// Number of watchers of each key.
    readers: Vec<Readers>,
    puts: Vec<Put>,
    /// Latencies of puts before this one are not counted.
    counted_from: usize,
    /// Puts in flight: not acknowledged, or not received by all fast watchers.
    open: usize,
    due: Readers,
    delivered: Readers,
    /// The number of the key in `key`.
    key_number: Option<u64>,
    key: Vec<u8>,
}

/// A watcher of one or more consecutive keys, and its last event.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Watcher {
    pub(crate) first_key: u64,
    pub(crate) keys: u64,
    /// Whether it always reads.
    pub(crate) fast: bool,
    revision: u64,
    version: u64,
    received: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Readers {
    fast: u64,
    all: u64,
}

struct Put {
    key: u64,
    since: Instant,
    acknowledged: Option<Instant>,
    revision: u64,
    undelivered: u64,
}

/// A correct event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Delivery {
    /// When the put was due.
    pub(crate) since: Instant,
    /// When the put was acknowledged. `None` if the event came first.
    pub(crate) acknowledged: Option<Instant>,
    /// Whether the watcher is a fast one.
    pub(crate) fast: bool,
    /// Whether its latency is counted.
    pub(crate) counted: bool,
}

impl Watcher {
    /// Creates a watcher of `keys` consecutive keys, at least one.
    pub(crate) fn new(first_key: u64, keys: u64, fast: bool) -> Self {
        Self {
            first_key,
            keys,
            fast,
            revision: 0,
            version: 0,
            received: 0,
        }
    }
}

impl EventLog {
    /// Creates the log of `watchers` over `keys` keys. The range of a watcher may extend past the last key.
    pub(crate) fn new(key_bytes: usize, keys: u64, watchers: Vec<Watcher>) -> Self {
        let keys = usize::try_from(keys).expect("keys fit the memory");
        let mut begin = vec![Readers::default(); keys + 1];
        let mut end = begin.clone();
        for watcher in &watchers {
            let index = |key: u64| usize::try_from(key).map_or(keys, |key| key.min(keys));
            begin[index(watcher.first_key)].count(watcher.fast);
            end[index(watcher.first_key.saturating_add(watcher.keys))].count(watcher.fast);
        }
        let mut now = Readers::default();
        let readers = begin.iter().zip(&end).take(keys).map(|(begin, end)| {
            now.all = now.all + begin.all - end.all;
            now.fast = now.fast + begin.fast - end.fast;
            now
        });
        Self {
            key_bytes,
            readers: readers.collect(),
            watchers,
            puts: Vec::new(),
            counted_from: 0,
            open: 0,
            due: Readers::default(),
            delivered: Readers::default(),
            key_number: None,
            key: vec![0; key_bytes],
        }
    }

    pub(crate) fn watchers(&self) -> &[Watcher] {
        &self.watchers
    }

    /// Puts in flight: not acknowledged, or not received by all fast watchers.
    pub(crate) fn open(&self) -> usize {
        self.open
    }

    /// Whether all puts are acknowledged and received, with `slow` by the slow watchers too.
    pub(crate) fn all_received(&self, slow: bool) -> bool {
        self.open == 0
            && self.delivered.fast >= self.due.fast
            && (!slow || self.delivered.all >= self.due.all)
    }

    /// Starts to count latencies with the next put.
    pub(crate) fn count_from_here(&mut self) {
        self.counted_from = self.puts.len();
    }

    /// Records a put of `key` and returns its number.
    pub(crate) fn issue(&mut self, key: u64, since: Instant) -> u64 {
        let readers = self.readers[usize::try_from(key).expect("a key is one of the keys")];
        self.due.all += readers.all;
        self.due.fast += readers.fast;
        self.open += 1;
        self.puts.push(Put {
            key,
            since,
            acknowledged: None,
            revision: 0,
            undelivered: readers.fast,
        });
        self.puts.len() as u64 - 1
    }

    /// Records that the put `number` was acknowledged. Returns when it was due.
    pub(crate) fn acknowledge(&mut self, number: u64, now: Instant) -> Instant {
        let put = self.put(number).expect("only a put is acknowledged");
        put.acknowledged = Some(now);
        let (since, done) = (put.since, put.undelivered == 0);
        self.open -= usize::from(done);
        since
    }

    /// Records an event of `watcher`, or returns what is wrong with it.
    pub(crate) fn deliver(
        &mut self,
        watcher: usize,
        event: &Event<'_>,
    ) -> Result<Delivery, &'static str> {
        if event.deleted {
            return Err("an event of a deletion, though nothing was deleted");
        }
        let number = event.value.first_chunk().ok_or("an event without value")?;
        let number = u64::from_le_bytes(*number);
        let index = usize::try_from(number).map_err(|_| NEVER_PUT)?;
        let put = self.puts.get_mut(index).ok_or(NEVER_PUT)?;
        // Events of one put arrive together, so the key rarely changes.
        if self.key_number != Some(put.key) {
            write_key(&mut self.key, put.key);
            self.key_number = Some(put.key);
        }
        if event.key != self.key {
            return Err("an event with the key of one put and the value of another");
        }
        if put.revision == 0 {
            put.revision = event.mod_revision;
        }
        if put.revision != event.mod_revision {
            return Err("one put with two revisions");
        }
        let watcher = &mut self.watchers[watcher];
        if put.key.wrapping_sub(watcher.first_key) >= watcher.keys {
            return Err("an event of a key that is not watched");
        }
        if event.mod_revision <= watcher.revision {
            return Err("an event out of order, or twice");
        }
        let follows = watcher.version == 0 || event.version == watcher.version + 1;
        if watcher.keys == 1 && !follows {
            return Err("an event whose predecessor is missing");
        }
        watcher.revision = event.mod_revision;
        watcher.version = event.version;
        watcher.received += 1;
        self.delivered.all += 1;
        if watcher.fast {
            self.delivered.fast += 1;
            put.undelivered = put
                .undelivered
                .checked_sub(1)
                .ok_or("a put received by more watchers than there are")?;
            if put.undelivered == 0 && put.acknowledged.is_some() {
                self.open -= 1;
            }
        }
        Ok(Delivery {
            since: put.since,
            acknowledged: put.acknowledged,
            fast: watcher.fast,
            counted: index >= self.counted_from,
        })
    }

    /// Number of watchers with more or fewer events than their keys had puts.
    pub(crate) fn mismatched(&self) -> u64 {
        let mut puts_before = vec![0; self.readers.len() + 1];
        for put in &self.puts {
            puts_before[usize::try_from(put.key).expect("a key is one of the keys") + 1] += 1;
        }
        for key in 0..self.readers.len() {
            puts_before[key + 1] += puts_before[key];
        }
        let until = |key: u64| {
            let index = usize::try_from(key).unwrap_or(usize::MAX);
            puts_before[index.min(self.readers.len())]
        };
        let mismatched = |watcher: &&Watcher| {
            let end = watcher.first_key.saturating_add(watcher.keys);
            watcher.received != until(end) - until(watcher.first_key)
        };
        self.watchers.iter().filter(mismatched).count() as u64
    }

    /// Length of a key.
    pub(crate) fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    fn put(&mut self, number: u64) -> Option<&mut Put> {
        self.puts.get_mut(usize::try_from(number).ok()?)
    }
}

impl Readers {
    fn count(&mut self, fast: bool) {
        self.all += 1;
        self.fast += u64::from(fast);
    }
}

const NEVER_PUT: &str = "an event of something that was never put";

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::{EventLog, Watcher};
    use crate::client::watch_response::Event;

    /// Delivers the event of the put `number` of `key`. The error, if any.
    fn deliver(
        event_log: &mut EventLog,
        watcher: usize,
        (number, key): (u64, &str),
        (mod_revision, version): (u64, u64),
    ) -> Option<&'static str> {
        let value = [&number.to_le_bytes()[..], b"more"].concat();
        let event = Event {
            deleted: false,
            key: key.as_bytes(),
            mod_revision,
            version,
            value: &value,
        };
        event_log.deliver(watcher, &event).err()
    }

    /// Two watchers of key 0, one of them slow, and a watcher of keys 0 to 2.
    fn event_log() -> EventLog {
        let watchers = [(1, true), (1, false), (3, true)];
        let watchers = watchers.map(|(keys, fast)| Watcher::new(0, keys, fast));
        EventLog::new(2, 4, watchers.into())
    }

    #[test]
    fn a_run_is_complete_when_every_watcher_has_every_event() {
        let (mut event_log, now) = (event_log(), Instant::now());
        assert!(event_log.all_received(true));
        assert_eq!(event_log.issue(0, now), 0);
        assert_eq!(event_log.issue(1, now), 1);
        assert_eq!(deliver(&mut event_log, 0, (0, "00"), (5, 1)), None);
        assert_eq!(deliver(&mut event_log, 2, (0, "00"), (5, 1)), None);
        event_log.acknowledge(0, now);
        event_log.acknowledge(1, now);
        assert_eq!((event_log.open(), event_log.mismatched()), (1, 2));
        assert_eq!(deliver(&mut event_log, 2, (1, "01"), (6, 1)), None);
        assert!(event_log.all_received(false) && !event_log.all_received(true));
        assert_eq!(deliver(&mut event_log, 1, (0, "00"), (5, 1)), None);
        assert!(event_log.all_received(true));
        assert_eq!(event_log.mismatched(), 0);
    }

    #[test]
    fn missing_reordered_and_duplicate_events_are_errors() {
        let (mut event_log, now) = (event_log(), Instant::now());
        (0..4).for_each(|_| _ = event_log.issue(0, now));
        assert_eq!(deliver(&mut event_log, 0, (0, "00"), (5, 1)), None);
        let gap = deliver(&mut event_log, 0, (2, "00"), (7, 3));
        assert_eq!(gap, Some("an event whose predecessor is missing"));
        let again = deliver(&mut event_log, 0, (0, "00"), (5, 1));
        assert_eq!(again, Some("an event out of order, or twice"));
        assert_eq!(deliver(&mut event_log, 2, (1, "00"), (6, 2)), None);
        let exchanged = deliver(&mut event_log, 2, (0, "00"), (5, 1));
        assert_eq!(exchanged, Some("an event out of order, or twice"));
    }

    #[test]
    fn an_event_that_is_not_a_put_of_a_watched_key_is_an_error() {
        let (mut event_log, now) = (event_log(), Instant::now());
        event_log.issue(0, now);
        event_log.issue(3, now);
        let never = deliver(&mut event_log, 0, (2, "00"), (5, 1));
        assert_eq!(never, Some("an event of something that was never put"));
        let other = deliver(&mut event_log, 2, (1, "03"), (5, 1));
        assert_eq!(other, Some("an event of a key that is not watched"));
        let mixed = deliver(&mut event_log, 2, (0, "01"), (5, 1));
        let expect = "an event with the key of one put and the value of another";
        assert_eq!(mixed, Some(expect));
        assert_eq!(deliver(&mut event_log, 0, (0, "00"), (6, 1)), None);
        let moved = deliver(&mut event_log, 2, (0, "00"), (7, 1));
        assert_eq!(moved, Some("one put with two revisions"));
    }

    #[test]
    fn a_missing_event_leaves_a_mismatched_watcher() {
        let (mut event_log, now) = (event_log(), Instant::now());
        for number in 0..2 {
            event_log.issue(2, now);
            event_log.acknowledge(number, now);
        }
        assert_eq!(deliver(&mut event_log, 2, (1, "02"), (6, 2)), None);
        assert!(!event_log.all_received(false));
        assert_eq!(event_log.mismatched(), 1);
    }
}
