//! Watcher: the options of a watch, and how far it has received events.

use metastore_proto::etcdserverpb::WatchCreateRequest;
use metastore_proto::etcdserverpb::watch_create_request::FilterType;

use super::hub::StreamKey;
use super::index::WatchRange;
use super::intervals::End;
use crate::api::key::{Key, KeyRange};
use crate::mvcc::Record;

/// A watcher of a stream.
///
/// It is *synced* if all its events so far were sent or queued. Only synced watchers get live events. An *unsynced*
/// watcher reads the history from `next` on.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream: StreamKey,
    pub(super) id: i64,
    /// Unique among all watchers of the hub, including removed ones.
    pub(super) serial: u64,
    pub(super) range: WatchRange,
    /// The watcher's position in the index.
    pub(super) position: usize,
    /// The requested start revision. 0 if none was requested.
    pub(super) start: i64,
    /// The first revision that the watcher has not received. For a synced watcher, this may lag behind the newest
    /// revision.
    pub(super) next: i64,
    pub(super) unsynced: bool,
    /// Whether the watcher has had no events since the last progress notification.
    pub(super) quiet: bool,
    pub(super) options: WatchOptions,
}

/// The options of a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchOptions {
    pub(super) puts: bool,
    pub(super) deletes: bool,
    pub(super) previous: bool,
    pub(super) fragments: bool,
    pub(super) progress: bool,
}

impl Watcher {
    /// The approximate memory of the watcher and its index entries, in bytes. An idle watcher was measured at 250
    /// bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let end = match &self.range.end {
            Some(End::Before(key)) => key.as_bytes().len(),
            _ => 0,
        };
        250 + self.range.start.as_bytes().len() + end
    }

    /// Whether this live event must be sent to the watcher.
    pub(super) fn matches(&self, record: &Record) -> bool {
        !self.unsynced && self.next <= record.mod_revision() && self.options.matches(record)
    }
}

impl WatchOptions {
    pub(super) fn of(request: &WatchCreateRequest) -> Self {
        let filtered = |kind: FilterType| request.filters.contains(&(kind as i32));
        Self {
            puts: !filtered(FilterType::Noput),
            deletes: !filtered(FilterType::Nodelete),
            previous: request.prev_kv,
            fragments: request.fragment,
            progress: request.progress_notify,
        }
    }

    pub(super) fn matches(self, record: &Record) -> bool {
        match record.is_tombstone() {
            true => self.deletes,
            false => self.puts,
        }
    }
}

/// The keys that a request wants to watch. An empty key means the smallest key.
pub fn requested_range(request: &WatchCreateRequest) -> KeyRange<'_> {
    let key: &[u8] = match request.key.as_slice() {
        [] => &[0],
        key => key,
    };
    KeyRange::new(key, &request.range_end)
}

/// The key range of a request. `None` if its end is not after its start.
pub(super) fn range_of(request: &WatchCreateRequest) -> Option<WatchRange> {
    let range = requested_range(request);
    let end = match range {
        KeyRange::One(_) => None,
        KeyRange::From(_) => Some(End::Open),
        KeyRange::Between(start, end) if start < end => Some(End::Before(Key::from(end))),
        KeyRange::Between(..) => return None,
    };
    Some(WatchRange {
        start: Key::from(range.start()),
        end,
    })
}
