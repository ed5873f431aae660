//! Defines when two servers have sent a watcher equivalent responses.
//!
//! The timing of responses and the grouping of events into responses are not compared. The guarantees about them are
//! checked for each server separately. Everything else is compared: the response to the create request, all events in
//! order with all their fields, and the cancellation.

use metastore_proto::mvccpb::Event;

use super::{
    comparison::{Difference, keep_only_whether_ids_are_filled},
    transcript::{Watcher, is_delete, key_and_revision},
};

/// `None` if both servers sent the same.
pub(crate) fn watch_difference(actual: &Watcher, reference: &Watcher) -> Option<Difference> {
    let (mut actual, mut expected) = (actual.clone(), reference.clone());
    for watcher in [&mut actual, &mut expected] {
        forget_what_a_compaction_may_take(watcher);
        let responses = watcher.ends.iter_mut().chain([&mut watcher.created]);
        for header in responses.filter_map(|it| it.header.as_mut()) {
            keep_only_whether_ids_are_filled(header);
        }
    }
    restore_what_etcd_has_lost(&mut expected, &actual);
    if actual.cut_short {
        let both = actual.events.len().min(expected.events.len());
        actual.events.truncate(both);
        expected.events.truncate(both);
        if actual.ends.len() != expected.ends.len() {
            forget_a_compaction_reported_in_time(&mut actual);
            forget_a_compaction_reported_in_time(&mut expected);
        }
    }
    let same = actual.created == expected.created
        && actual.events == expected.events
        && actual.ends == expected.ends;
    (!same).then(|| Difference {
        expected: shown(&expected, &actual),
        actual: shown(&actual, &expected),
    })
}

/// A compaction of etcd 3.7.5 sometimes drops a record that is still current at the compact revision. The subject must
/// keep it, so its event is compared with the one that etcd itself reported before the compaction.
fn restore_what_etcd_has_lost(reference: &mut Watcher, actual: &Watcher) {
    let kept = reference.creation.kept_at_start.iter();
    for (place, (kept, event)) in kept.zip(&actual.events).enumerate() {
        let is_kept = |it: &Event| (it.r#type, &it.kv) == (kept.r#type, &kept.kv);
        if is_kept(event)
            && place <= reference.events.len()
            && !reference.events.iter().any(is_kept)
        {
            reference.events.insert(place, event.clone());
        }
    }
}

/// If a client cancels at once, the server may or may not first report that a compaction cancelled the watcher.
fn forget_a_compaction_reported_in_time(watcher: &mut Watcher) {
    if let [reported, cancelled] = watcher.ends.as_slice()
        && reported.compact_revision != 0
        && cancelled.compact_revision == 0
    {
        watcher.ends.remove(0);
    }
}

/// Of several events of one key at the compact revision, only the last must be kept. How long the others stay depends
/// on when the old records are really removed. A filter may hide the last from the watcher.
fn forget_what_a_compaction_may_take(watcher: &mut Watcher) {
    if !watcher.creation.starts_at_the_compact_revision() {
        return;
    }
    let (compact_revision, kept) = (watcher.creation.compacted, &watcher.creation.kept_at_start);
    let is_kept = |event: &Event| {
        let id = |it| (key_and_revision(it), is_delete(it));
        kept.iter().any(|kept| id(kept) == id(event))
    };
    let events = std::mem::take(&mut watcher.events);
    for (index, event) in events.iter().enumerate() {
        let mut later = events[index + 1..].iter();
        let place = key_and_revision(event);
        if place.1 != compact_revision
            || is_kept(event) && later.all(|later| key_and_revision(later) != place)
        {
            watcher.events.push(event.clone());
        }
    }
}

/// A line for each part that differs. Of the events it has the first few from the first difference on.
fn shown(watcher: &Watcher, other: &Watcher) -> String {
    let mut lines = Vec::new();
    if watcher.created != other.created {
        lines.push(format!("created: {:?}", watcher.created));
    }
    if watcher.events != other.events {
        let equal = watcher.events.iter().zip(&other.events);
        let equal = equal.take_while(|(one, other)| one == other).count();
        let differing = watcher.events[equal..].iter().take(EVENTS_SHOWN);
        let differing: Vec<_> = differing.collect();
        let all = watcher.events.len();
        lines.push(format!(
            "of {all} events, after {equal} equal ones: {differing:?}"
        ));
    }
    if watcher.ends != other.ends {
        lines.push(format!("ends: {:?}", watcher.ends));
    }
    lines.join("\n")
}

const EVENTS_SHOWN: usize = 3;
