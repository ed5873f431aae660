//! Checks that every API server receives every write: once, in order, and with the previous value.

use std::collections::HashMap;
use std::time::Instant;

use super::model::{Object, Resource};
use super::requests::wrong;
use crate::client::status::Failure;
use crate::client::watch_response::Event;

/// The watchers of all API servers, and the events that they still expect.
pub(super) struct Watchers {
    /// The revision of the last event, by API server and resource.
    revisions: Vec<[i64; Resource::ALL.len()]>,
    expected: HashMap<Change, Expected>,
}

/// Identifies a write without its revision: its event may arrive before its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Change {
    pub(super) object: Object,
    /// The revision of the object before the write, 0 for a creation.
    pub(super) previous: i64,
    pub(super) deletes: bool,
}

struct Expected {
    since: Instant,
    /// Known when the write has its response.
    revision: Option<i64>,
    deliveries: usize,
}

impl Watchers {
    /// One watcher per API server and resource.
    pub(super) fn new(api_servers: usize) -> Self {
        Self {
            revisions: vec![Default::default(); api_servers],
            expected: HashMap::new(),
        }
    }

    /// Records a write that was due at `since`.
    pub(super) fn issue(&mut self, change: Change, since: Instant) {
        let expected = Expected {
            since,
            revision: None,
            deliveries: 0,
        };
        self.expected.insert(change, expected);
    }

    /// Records the response to a write.
    pub(super) fn acknowledge(&mut self, change: Change, revision: i64) {
        if let Some(expected) = self.expected.get_mut(&change) {
            expected.revision = Some(revision);
        }
    }

    /// Checks an event. Returns when its write was due.
    pub(super) fn deliver(
        &mut self,
        api_server: usize,
        resource: Resource,
        event: &Event<'_>,
    ) -> Result<Instant, Failure> {
        let revision = event.mod_revision.cast_signed();
        let last = &mut self.revisions[api_server][resource as usize];
        if std::mem::replace(last, revision) >= revision {
            return Err(wrong("an event is repeated or out of order"));
        }
        let unknown = || wrong("an event or its prev_kv matches no write");
        let previous = event.previous().map_err(|_| unknown())?;
        let change = Change {
            object: Object::parse(resource, event.key).ok_or_else(unknown)?,
            previous: previous.mod_revision.cast_signed(),
            deletes: event.deleted,
        };
        let bytes = |exists| if exists { resource.value_bytes() } else { 0 };
        if event.value.len() != bytes(!change.deletes)
            || previous.value.len() != bytes(change.previous != 0)
        {
            return Err(unknown());
        }
        let expected = self.expected.get_mut(&change).ok_or_else(unknown)?;
        let since = expected.since;
        expected.deliveries += 1;
        if expected.deliveries == self.revisions.len() {
            self.expected.remove(&change);
        }
        Ok(since)
    }

    /// When the writes were due that some watcher has not received.
    pub(super) fn outstanding(&self) -> impl Iterator<Item = Instant> {
        self.expected.values().map(|expected| expected.since)
    }

    /// Whether a watcher has passed the revision of a write without receiving it.
    pub(super) fn lost_event(&self) -> bool {
        self.expected.iter().any(|(change, expected)| {
            let lasts = self
                .revisions
                .iter()
                .map(|last| last[change.object.resource as usize]);
            let passed = lasts.filter(|last| expected.revision.is_some_and(|own| *last >= own));
            passed.count() > expected.deliveries
        })
    }
}
