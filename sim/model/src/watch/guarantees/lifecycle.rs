//! Checks the creation, rejection and cancellation of a watcher.

use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::{Guarantee, History, Violation, Watched, header_revision};

/// The cancel reason if the range is empty.
pub const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
/// The cancel reason if the stream already has a watcher with this id.
pub const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// The cancel reason if the start revision is negative.
pub const NEGATIVE_START: &str = "etcdserver: mvcc: required revision has been compacted";
/// The watch id of rejections, and of progress notifications for a whole stream.
pub const NO_WATCH_ID: i64 = -1;

/// The first revision whose events the watcher must receive; `None` if it was rejected, or not created yet.
pub(super) fn start_of(history: &History, watched: &Watched<'_>) -> Result<Option<i64>, Violation> {
    let create = watched.create;
    let Some((first, rest)) = watched.responses.split_first() else {
        return match watched.complete_to.is_some() || !watched.silences.is_empty() {
            true => violation("events must have arrived, but the watcher was never created"),
            false => Ok(None),
        };
    };
    if !first.created {
        return violation(format!("the first response is not the creation: {first:?}"));
    }
    if !first.events.is_empty() || first.fragment || first.compact_revision != 0 {
        return violation(format!("a creation says more than that: {first:?}"));
    }
    let revision = header_revision(first);
    let known = watched.revision_at_creation.unwrap_or(revision);
    if known != revision || !(1..=history.revision()).contains(&revision) {
        let details = format!("the creation says revision {revision}, the member was at {known}");
        return Err(Violation::new(Guarantee::Header, details));
    }
    if first.canceled {
        return check_rejection(create, first, rest).map(|()| None);
    }
    if let Some(reason) = causes(create).first() {
        return violation(format!("created, though to be rejected with \"{reason}\""));
    }
    if create.watch_id != 0 && first.watch_id != create.watch_id {
        let (asked, given) = (create.watch_id, first.watch_id);
        return violation(format!("id {asked} was asked for and {given} given"));
    }
    if !first.cancel_reason.is_empty() {
        return violation("a creation gives a reason to cancel");
    }
    Ok(Some(match create.start_revision {
        0 => revision + 1,
        asked => asked,
    }))
}

/// Checks that the watcher is created only once, keeps its id, and receives nothing after its cancellation.
pub(super) fn check_ending(watched: &Watched<'_>) -> Result<(), Violation> {
    let (first, rest) = watched.responses.split_first().expect("it was created");
    let mut ended = false;
    for response in rest {
        if ended {
            return violation(format!("after the cancellation came {response:?}"));
        }
        if response.created {
            return violation("created twice");
        }
        if response.watch_id != first.watch_id && !super::stream::is_for_all(response) {
            let (own, other) = (first.watch_id, response.watch_id);
            return violation(format!("watcher {own} received a response for {other}"));
        }
        let only_events = response.cancel_reason.is_empty() && response.compact_revision == 0;
        if !response.canceled && !only_events {
            return violation(format!("a cancellation without its flag: {response:?}"));
        }
        if response.canceled && (!response.events.is_empty() || response.fragment) {
            return violation(format!("a cancellation brings events: {response:?}"));
        }
        ended = response.canceled;
    }
    Ok(())
}

fn check_rejection(
    create: &WatchCreateRequest,
    rejection: &WatchResponse,
    rest: &[WatchResponse],
) -> Result<(), Violation> {
    let reason = rejection.cancel_reason.as_str();
    if rejection.watch_id != NO_WATCH_ID {
        return violation(format!("a rejection under id {}", rejection.watch_id));
    }
    if reason.is_empty() {
        return violation("rejected without a reason");
    }
    if let Some(response) = rest.first() {
        return violation(format!("after the rejection came {response:?}"));
    }
    // Any of several causes may be reported. Only those that follow from the request alone are checked.
    let checked = [EMPTY_RANGE, NEGATIVE_START];
    if checked.contains(&reason) && !causes(create).contains(&reason) {
        return violation(format!("rejected without cause: {reason}"));
    }
    if reason == DUPLICATE_ID && create.watch_id == 0 {
        return violation("the id that the server chose is said to be in use");
    }
    Ok(())
}

/// The reasons to reject this request in any state.
fn causes(create: &WatchCreateRequest) -> Vec<&'static str> {
    let key = key_of(create);
    let end = create.range_end.as_slice();
    let mut causes = Vec::new();
    if !end.is_empty() && end != [0] && end <= key {
        causes.push(EMPTY_RANGE);
    }
    if create.start_revision < 0 {
        causes.push(NEGATIVE_START);
    }
    causes
}

/// The key of a request. An empty key means the smallest key.
pub(super) fn key_of(create: &WatchCreateRequest) -> &[u8] {
    match create.key.as_slice() {
        [] => &[0],
        key => key,
    }
}

fn violation<T>(details: impl Into<String>) -> Result<T, Violation> {
    Err(Violation::new(Guarantee::Lifecycle, details))
}
