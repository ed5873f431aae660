//! Checks the events that a watcher received against their positions in the history.

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::watch_create_request::FilterType;
use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use metastore_proto::mvccpb::Event;

use super::history::is_delete;
use super::lifecycle::key_of;
use super::{Guarantee, History, Violation, Watched, header_revision};
use crate::keys::in_range;

/// A revision, and the position of an event within it.
pub(super) type Position = (i64, usize);

/// The expected and the received events.
pub(super) struct Delivered<'a> {
    pub(super) history: &'a History,
    pub(super) watched: &'a Watched<'a>,
    /// The first revision of interest.
    pub(super) start: i64,
    /// All matching events, up to the end of the history.
    pub(super) expected: Vec<Position>,
    /// The events received, per response.
    pub(super) received: Vec<Vec<Position>>,
}

impl<'a> Delivered<'a> {
    /// Finds each event's position in the history. Fails if an event never happened, arrived too often, or does not
    /// match this watcher.
    pub(super) fn read(
        history: &'a History,
        watched: &'a Watched<'a>,
        start: i64,
    ) -> Result<Self, Violation> {
        let mut seen = BTreeMap::new();
        let mut received = Vec::new();
        for response in watched.responses {
            let positions = response.events.iter().map(|event| {
                let position = position_of(history, event, &mut seen)?;
                if !matches(watched.create, event) {
                    let details = format!("{} was not asked for", describe(event));
                    return Err(Violation::new(Guarantee::Reliable, details));
                }
                if position.0 < start {
                    let details = format!("{} lies before the start at {start}", describe(event));
                    return Err(Violation::new(Guarantee::Reliable, details));
                }
                Ok(position)
            });
            received.push(positions.collect::<Result<Vec<Position>, Violation>>()?);
        }
        let expected = (start.max(0)..=history.revision())
            .flat_map(|revision| history.events(revision).iter().enumerate())
            .filter(|(_, event)| matches(watched.create, event))
            .map(|(sub, event)| (revision_of(event), sub))
            .collect();
        Ok(Delivered {
            history,
            watched,
            start,
            expected,
            received,
        })
    }

    /// The positions received, in the order they came.
    fn positions(&self) -> impl Iterator<Item = Position> {
        self.received.iter().flatten().copied()
    }

    pub(super) fn check_order(&self) -> Result<(), Violation> {
        for (earlier, later) in self.positions().zip(self.positions().skip(1)) {
            if later <= earlier {
                let details = format!(
                    "{} came after {}",
                    self.describe(later),
                    self.describe(earlier)
                );
                return Err(Violation::new(Guarantee::Ordered, details));
            }
        }
        Ok(())
    }

    /// Checks for missing events. The events are already known to be ordered, unique and expected, so the first
    /// difference is a missing event.
    pub(super) fn check_gaps(&self) -> Result<(), Violation> {
        for (index, (came, due)) in self.positions().zip(&self.expected).enumerate() {
            if came == *due {
                continue;
            }
            let details = format!(
                "{} came, but not {}",
                self.describe(came),
                self.describe(*due)
            );
            let resumes = index == 0 && self.watched.create.start_revision > 0;
            return Err(match resumes {
                true => Violation::new(
                    Guarantee::Resumable,
                    format!("from {} on, {details}", self.start),
                ),
                false => Violation::new(Guarantee::Reliable, details),
            });
        }
        Ok(())
    }

    pub(super) fn check_completeness(&self) -> Result<(), Violation> {
        let canceled = self.watched.responses.last();
        let compacted = canceled.is_some_and(|last| last.canceled && last.compact_revision != 0);
        let Some(complete_to) = self.watched.complete_to.filter(|_| !compacted) else {
            return Ok(());
        };
        match self.expected.get(self.positions().count()) {
            Some(due) if due.0 <= complete_to => {
                let details = format!("{} never came", self.describe(*due));
                Err(Violation::new(Guarantee::Reliable, details))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the watcher had all its events whenever the stream was idle, unless it had been cancelled.
    pub(super) fn check_silences(&self) -> Result<(), Violation> {
        let mut counts = vec![0];
        for positions in &self.received {
            counts.push(counts[counts.len() - 1] + positions.len());
        }
        for silence in self.watched.silences {
            let before = self.watched.responses.get(..silence.after);
            let canceled = before.is_some_and(|it| it.last().is_some_and(|last| last.canceled));
            let Some(count) = counts.get(silence.after).filter(|_| !canceled) else {
                continue;
            };
            if let Some(due) = self.expected.get(*count)
                && due.0 <= silence.revision
            {
                let (due, after) = (self.describe(*due), silence.after);
                let details = format!("{due} had not come after {after} responses");
                let details = format!("{details}, and nothing came at {}", silence.revision);
                return Err(Violation::new(Guarantee::Reliable, details));
            }
        }
        Ok(())
    }

    /// Checks that a response without the fragment flag ends at the end of a revision.
    pub(super) fn check_whole_revisions(&self) -> Result<(), Violation> {
        let mut count = 0;
        for (response, positions) in self.watched.responses.iter().zip(&self.received) {
            count += positions.len();
            let (Some(last), Some(due)) = (positions.last(), self.expected.get(count)) else {
                continue;
            };
            if !response.fragment && due.0 == last.0 {
                let details = format!("a response ends at {}", self.describe(*last));
                let details = format!("{details}, before {}", self.describe(*due));
                return Err(Violation::new(Guarantee::Atomic, details));
            }
        }
        Ok(())
    }

    /// Checks that the fragments of a response are consecutive and have the same header, and that all but the last are
    /// flagged.
    pub(super) fn check_fragments(&self) -> Result<(), Violation> {
        let violation = |details: String| Err(Violation::new(Guarantee::Atomic, details));
        let mut open: Option<&WatchResponse> = None;
        for response in self.watched.responses {
            if let Some(fragment) = open
                && (response.events.is_empty() || response.header != fragment.header)
            {
                let revision = header_revision(fragment);
                return violation(format!(
                    "a fragment of a response at {revision} was followed by {response:?}"
                ));
            }
            if response.fragment && !self.watched.create.fragment {
                return violation(format!(
                    "a fragment, though none were allowed: {response:?}"
                ));
            }
            if response.fragment && response.events.is_empty() {
                return violation(format!("a fragment without events: {response:?}"));
            }
            open = Some(response).filter(|response| response.fragment);
        }
        // A client delivers the events of fragments only after the last fragment.
        let first_fragment = self.watched.responses.iter().zip(&self.received).rev();
        let first_fragment = first_fragment
            .take_while(|(response, _)| response.fragment)
            .last();
        let held_back = first_fragment.and_then(|(_, positions)| positions.first());
        match (held_back, self.watched.complete_to) {
            (Some(position), Some(complete_to)) if position.0 <= complete_to => violation(format!(
                "the last fragment after {} is missing",
                self.describe(*position)
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn check_contents(&self) -> Result<(), Violation> {
        let responses = self.watched.responses.iter().enumerate();
        let events = responses.flat_map(|(at, it)| it.events.iter().map(move |event| (at, event)));
        for ((at, event), position) in events.zip(self.positions()) {
            let committed = self.event(position);
            if event.kv != committed.kv {
                let details = format!("{} came as {:?}", self.describe(position), event.kv);
                return Err(Violation::new(
                    Guarantee::Content,
                    format!("{details}, committed was {:?}", committed.kv),
                ));
            }
            let due = committed
                .prev_kv
                .as_ref()
                .filter(|_| self.watched.create.prev_kv);
            // The previous record may be missing if its revision was compacted.
            let compacted = position.0 <= self.compact_revision(at);
            if event.prev_kv.as_ref() != due && !(compacted && event.prev_kv.is_none()) {
                let [found, due] = [event.prev_kv.as_ref(), due].map(|kv| match kv {
                    Some(kv) => {
                        format!("{} bytes from revision {}", kv.value.len(), kv.mod_revision)
                    }
                    None => "empty".into(),
                });
                let details = format!(
                    "the prev_kv of {} is {found}, but should be {due}",
                    self.describe(position)
                );
                return Err(Violation::new(Guarantee::PrevKv, details));
            }
        }
        Ok(())
    }

    /// The highest possible compact revision at the time of this response.
    fn compact_revision(&self, response: usize) -> i64 {
        let known = self.watched.compact_revisions.get(response);
        known
            .copied()
            .unwrap_or_else(|| self.history.compact_revision())
    }

    fn event(&self, (revision, sub): Position) -> &Event {
        &self.history.events(revision)[sub]
    }

    pub(super) fn describe(&self, position: Position) -> String {
        describe(self.event(position))
    }
}

/// The position of an event among those committed.
///
/// A revision puts a key at most once, but may delete it before and after. Such deletes are matched by their order.
fn position_of<'a>(
    history: &History,
    event: &'a Event,
    seen: &mut BTreeMap<(i64, &'a [u8], i32), usize>,
) -> Result<Position, Violation> {
    let revision = revision_of(event);
    let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
    let same = |other: &Event| {
        let same_key = other.kv.as_ref().is_some_and(|kv| kv.key == key);
        same_key && other.r#type == event.r#type
    };
    let committed = history.events(revision).iter().enumerate();
    let subs: Vec<usize> = committed
        .filter(|(_, other)| same(other))
        .map(|(sub, _)| sub)
        .collect();
    let times = seen.entry((revision, key, event.r#type)).or_insert(0);
    *times += 1;
    match subs.get(*times - 1) {
        Some(sub) => Ok((revision, *sub)),
        None if subs.is_empty() => {
            let details = format!("{} never happened", describe(event));
            Err(Violation::new(Guarantee::Reliable, details))
        }
        None => {
            let details = format!("{} came {times} times", describe(event));
            Err(Violation::new(Guarantee::Unique, details))
        }
    }
}

/// Whether the event matches the range and the filters of the request.
fn matches(create: &WatchCreateRequest, event: &Event) -> bool {
    let unwanted = match is_delete(event) {
        true => FilterType::Nodelete,
        false => FilterType::Noput,
    };
    let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
    in_range(key, key_of(create), &create.range_end)
        && !create.filters.contains(&i32::from(unwanted))
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn describe(event: &Event) -> String {
    let verb = if is_delete(event) { "delete" } else { "put" };
    let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
    format!("{verb} \"{}\"@{}", key.escape_ascii(), revision_of(event))
}
