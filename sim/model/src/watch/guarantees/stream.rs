//! Splits the responses of a stream by watcher.

use metastore_proto::etcdserverpb::WatchResponse;

use super::{Guarantee, NO_WATCH_ID, Silence, Violation, is_progress};

/// Splits the responses of a stream into one list per watcher, in the order in which the watchers were created.
///
/// # Errors
/// Fails like [`positions_by_watcher`].
pub fn by_watcher(stream: &[WatchResponse]) -> Result<Vec<Vec<WatchResponse>>, Violation> {
    let of_one =
        |positions: Vec<usize>| positions.into_iter().map(|at| stream[at].clone()).collect();
    Ok(positions_by_watcher(stream)?
        .into_iter()
        .map(of_one)
        .collect())
}

/// Returns the positions of each watcher's responses in a stream, in the order in which the watchers were created.
///
/// A rejected create request gets its own list. A progress notification for the whole stream belongs to all active
/// watchers. A compacted watcher keeps its id until the client cancels it, and the response to that cancellation is
/// omitted.
///
/// # Errors
/// Fails if a response belongs to a watcher that was never created.
pub fn positions_by_watcher(stream: &[WatchResponse]) -> Result<Vec<Vec<usize>>, Violation> {
    let mut watchers: Vec<Vec<usize>> = Vec::new();
    let mut forgotten: Vec<usize> = Vec::new();
    for (at, response) in stream.iter().enumerate() {
        if response.created {
            watchers.push(vec![at]);
        } else if is_for_all(response) {
            let running = watchers
                .iter_mut()
                .filter(|positions| !positions.iter().any(|at| stream[*at].canceled));
            running.for_each(|positions| positions.push(at));
        } else {
            // An id may be used again after a cancellation. It means the newest watcher.
            let own = |positions: &Vec<usize>| stream[positions[0]].watch_id == response.watch_id;
            let Some(newest) = watchers.iter().rposition(own) else {
                let details = format!("a response for a watcher never created: {response:?}");
                return Err(Violation::new(Guarantee::Lifecycle, details));
            };
            let positions = &mut watchers[newest];
            let last = positions.last().map(|last| &stream[*last]);
            let compacted = last.is_some_and(|last| last.compact_revision != 0);
            if compacted && is_end_after_compaction(response) && !forgotten.contains(&newest) {
                forgotten.push(newest);
            } else {
                positions.push(at);
            }
        }
    }
    Ok(watchers)
}

/// Maps the silences of a stream to the watcher whose responses are at `positions`. Silences before the watcher's
/// creation are omitted.
pub fn silences_of(positions: &[usize], stream: &[Silence]) -> Vec<Silence> {
    let mut silences: Vec<Silence> = Vec::new();
    for silence in stream {
        let after = positions.partition_point(|at| *at < silence.after);
        match silences.last_mut() {
            Some(last) if last.after == after => {
                last.revision = last.revision.max(silence.revision)
            }
            _ if after == 0 => {}
            _ => silences.push(Silence { after, ..*silence }),
        }
    }
    silences
}

/// Whether this is the response to a cancel request.
fn is_end_after_compaction(response: &WatchResponse) -> bool {
    response.canceled
        && response.compact_revision == 0
        && response.cancel_reason.is_empty()
        && response.events.is_empty()
}

/// Whether this is a progress notification for the whole stream.
pub(super) fn is_for_all(response: &WatchResponse) -> bool {
    response.watch_id == NO_WATCH_ID && is_progress(response)
}
