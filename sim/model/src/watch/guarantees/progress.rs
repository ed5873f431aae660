//! Checks progress notifications, headers and cancellations by compaction.

use super::delivery::Delivered;
use super::{Guarantee, NO_WATCH_ID, Violation, header_revision, is_progress};

/// Checks that every event up to the revision of a progress notification was delivered before it.
pub(super) fn check_bookmarks(delivered: &Delivered<'_>) -> Result<(), Violation> {
    let violation = |details: String| Err(Violation::new(Guarantee::Bookmarkable, details));
    let create = delivered.watched.create;
    let mut count = 0;
    // The newest revision the watcher knows it has passed.
    let mut passed = 0;
    for (response, positions) in delivered.watched.responses.iter().zip(&delivered.received) {
        count += positions.len();
        passed = positions.last().map_or(passed, |last| passed.max(last.0));
        if !is_progress(response) {
            continue;
        }
        let revision = header_revision(response);
        if response.watch_id != NO_WATCH_ID && !create.progress_notify {
            return violation(format!("progress at {revision} without asking for it"));
        }
        if revision < passed {
            return violation(format!("progress at {revision}, but {passed} had passed"));
        }
        if revision < create.start_revision {
            let start = create.start_revision;
            return violation(format!(
                "progress at {revision} before the start at {start}"
            ));
        }
        if let Some(due) = delivered.expected.get(count)
            && due.0 <= revision
        {
            let due = delivered.describe(*due);
            return violation(format!("progress at {revision} overtook {due}"));
        }
        passed = revision;
    }
    Ok(())
}

/// Checks that a header covers the events of its response and no later one, so that a client may resume after it.
pub(super) fn check_headers(delivered: &Delivered<'_>) -> Result<(), Violation> {
    let violation = |details: String| Err(Violation::new(Guarantee::Header, details));
    let (mut newest, mut created, mut count) = (0, 0, 0);
    for (response, positions) in delivered.watched.responses.iter().zip(&delivered.received) {
        let revision = header_revision(response);
        if response.compact_revision != 0 {
            if revision != 0 {
                return violation(format!("a compacted watcher received revision {revision}"));
            }
            continue;
        }
        if let Some(last) = positions.last()
            && revision < last.0
        {
            let last = delivered.describe(*last);
            return violation(format!("a header at {revision} brought {last}"));
        }
        count += positions.len();
        if let Some(due) = delivered.expected.get(count)
            && !(positions.is_empty() || response.fragment)
            && due.0 <= revision
        {
            let due = delivered.describe(*due);
            return violation(format!("a header at {revision} came before {due}"));
        }
        // Events from the history are older than the watcher.
        let least = newest.max(if positions.is_empty() { created } else { 0 });
        if revision < least {
            return violation(format!("a header went back from {least} to {revision}"));
        }
        if revision > delivered.history.revision() {
            return violation(format!("a header at {revision}, not committed yet"));
        }
        match response.created {
            true => created = revision,
            false => newest = revision,
        }
    }
    Ok(())
}

/// Checks that a compaction cancels a watcher only if it needs a compacted revision, and that the response carries the
/// compact revision.
pub(super) fn check_compaction(delivered: &Delivered<'_>) -> Result<(), Violation> {
    let violation = |details: String| Err(Violation::new(Guarantee::Resumable, details));
    let responses = delivered.watched.responses;
    let Some(end) = responses.last().filter(|last| last.compact_revision != 0) else {
        return Ok(());
    };
    let compact_revision = end.compact_revision;
    if !delivered.history.compactions().contains(&compact_revision) {
        return violation(format!(
            "cancelled at {compact_revision}, which was never a compact revision"
        ));
    }
    if !end.cancel_reason.is_empty() {
        let reason = &end.cancel_reason;
        return violation(format!(
            "the compact revision {compact_revision} comes with \"{reason}\""
        ));
    }
    let progress = responses.iter().filter(|response| is_progress(response));
    let notified = progress.map(header_revision).max();
    let last = delivered
        .received
        .iter()
        .flatten()
        .map(|position| position.0)
        .max();
    // A watcher had all events when its stream was idle. It needs only later ones.
    let silences = delivered.watched.silences.iter();
    let before = silences.filter(|silence| silence.after < responses.len());
    let caught_up = before.map(|silence| silence.revision).max();
    let passed = notified.max(last).max(caught_up);
    let needed = delivered.start.max(passed.map_or(0, |it| it + 1));
    if needed >= compact_revision {
        return violation(format!(
            "cancelled at {compact_revision}, but needed only {needed} on"
        ));
    }
    Ok(())
}
