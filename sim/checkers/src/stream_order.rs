//! Checks the order of responses on a watch stream across all its watchers, as the client sees it.
//!
//! `watches.rs` checks what each watcher received. It does not check how the responses of different watchers are
//! interleaved, or how requests are answered. Clients rely on both: they join fragments without looking at the watch
//! id, and they match create responses to their requests by order.

use std::collections::{BTreeMap, BTreeSet};

use metastore_model::watch::guarantees::{DUPLICATE_ID, NO_WATCH_ID};
use metastore_proto::etcdserverpb::WatchResponse;

use super::Failure;
use super::revision_history::RevisionHistory;
use super::watches::{Notes, is_progress};

/// A request on a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamRequest {
    /// The kind of request.
    pub kind: RequestKind,
    /// The number of responses that the client had received when it sent the request.
    pub received: usize,
    /// The revision that the member had published at that time.
    pub revision: i64,
    /// Whether the stream had nothing to send at that revision.
    pub was_idle: bool,
}

/// The kinds of requests on a watch stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Creates a watcher.
    Create {
        /// Its id. 0 lets the member choose.
        watch_id: i64,
        /// Its first revision. 0 for the next one.
        start_revision: i64,
    },
    /// Cancels the watcher with this id.
    Cancel(i64),
    /// Requests a progress notification for the stream.
    Progress,
}

/// Checks one watch stream. Returns the number of periods in which the events of several watchers had to arrive in
/// order, as a measure of coverage.
///
/// # Errors
/// Fails if the fragments of a response are separated, if requests are not answered exactly once and in order, or if a
/// client that keeps up sees revisions decrease.
pub fn check(
    (client, member): (u64, u64),
    responses: &[WatchResponse],
    notes: &Notes,
    history: &RevisionHistory,
) -> Result<u64, Failure> {
    let is_one_change = |at| history.revision(at).is_some_and(|it| it.changes.len() == 1);
    let checked = check_fragments(responses, notes)
        .and_then(|()| check_answers(responses, notes))
        .and_then(|()| check_live_order(responses, notes, is_one_change));
    checked.map_err(|details| {
        Failure::new(
            "stream-order",
            format!("client {client} on m{member}: {details}"),
        )
    })
}

/// The rest of a fragmented response comes next and at once.
fn check_fragments(responses: &[WatchResponse], notes: &Notes) -> Result<(), String> {
    for (at, fragment) in responses.iter().enumerate().filter(|(_, it)| it.fragment) {
        let id = fragment.watch_id;
        if notes.silences.iter().any(|it| it.after == at + 1) {
            return Err(format!(
                "the stream fell silent after a fragment for watcher {id}"
            ));
        }
        if let Some(next) = responses.get(at + 1)
            && (next.watch_id != id || next.events.is_empty() || next.header != fragment.header)
        {
            return Err(format!(
                "after a fragment for watcher {id} came {}",
                describe(next)
            ));
        }
    }
    Ok(())
}

/// Each request has its answer, in the order of the requests, and there are no other answers.
fn check_answers(responses: &[WatchResponse], notes: &Notes) -> Result<(), String> {
    let mut answers = responses
        .iter()
        .enumerate()
        .filter(|(_, it)| is_answer(it))
        .peekable();
    // The ids in use, with the position of their creation and their start. A compacted watcher keeps its id.
    let mut ids: BTreeMap<i64, (usize, i64)> = BTreeMap::new();
    for (number, request) in notes.requests.iter().enumerate() {
        let is_due = match request.kind {
            RequestKind::Create { .. } => true,
            RequestKind::Cancel(id) if ids.contains_key(&id) => true,
            RequestKind::Cancel(_) => continue,
            RequestKind::Progress => request.was_idle && are_started(&ids, responses, request),
        };
        // A progress request may go unanswered. The answer to a later request must then not be mistaken for its answer.
        let next_idle = notes.requests[number + 1..].iter().find(|it| it.was_idle);
        let in_time = request.received..next_idle.map_or(usize::MAX, |it| it.received);
        let answer =
            answers.next_if(|(at, it)| in_time.contains(at) && answers_request(it, request));
        match (answer, request.kind) {
            (
                Some((at, answer)),
                RequestKind::Create {
                    watch_id,
                    start_revision,
                },
            ) => {
                let is_taken = watch_id != 0 && ids.contains_key(&watch_id);
                let is_reused =
                    !answer.canceled && ids.insert(answer.watch_id, (at, start_revision)).is_some();
                if is_reused || is_taken != (answer.cancel_reason == DUPLICATE_ID) {
                    return Err(format!(
                        "{request:?} got {}, and these ids are in use: {:?}",
                        describe(answer),
                        ids.keys()
                    ));
                }
            }
            (Some(_), RequestKind::Cancel(id)) => drop(ids.remove(&id)),
            (Some(_), RequestKind::Progress) => {}
            (None, _) if !is_due => {}
            (None, _) => {
                return match answers.peek() {
                    Some((_, other)) => Err(format!(
                        "{request:?} is next, and there came {}",
                        describe(other)
                    )),
                    None if number < notes.requests_in_time => {
                        Err(format!("{request:?} has no answer"))
                    }
                    // The stream ended first.
                    None => Ok(()),
                };
            }
        }
    }
    match answers.next() {
        Some((_, answer)) => Err(format!("no request explains {}", describe(answer))),
        None => Ok(()),
    }
}

/// Whether a watcher runs at the time of a request, and all that run have reached their start.
fn are_started(
    ids: &BTreeMap<i64, (usize, i64)>,
    responses: &[WatchResponse],
    request: &StreamRequest,
) -> bool {
    let runs = |(id, (created, _)): &(&i64, &(usize, i64))| {
        let mut since = responses.iter().take(request.received).skip(*created);
        !since.any(|it| it.watch_id == **id && it.canceled)
    };
    let latest = ids.iter().filter(runs).map(|(_, (_, start))| *start).max();
    latest.is_some_and(|start| start <= request.revision)
}

/// Whether a response is there only because of a request.
fn is_answer(response: &WatchResponse) -> bool {
    let is_confirmation =
        response.canceled && response.compact_revision == 0 && response.cancel_reason.is_empty();
    response.created || is_confirmation || is_progress(response) && response.watch_id == NO_WATCH_ID
}

fn answers_request(answer: &WatchResponse, request: &StreamRequest) -> bool {
    let is_of_its_kind = match request.kind {
        RequestKind::Create { .. } => answer.created,
        RequestKind::Cancel(id) => answer.canceled && !answer.created && answer.watch_id == id,
        RequestKind::Progress => is_progress(answer),
    };
    is_of_its_kind
        && answer
            .header
            .as_ref()
            .is_some_and(|it| it.revision == request.revision)
}

/// Checks that revisions arrive in order across all watchers while no watcher is behind. That is certain between two
/// silences if little data arrived, each revision had a single change, and no watcher was created or cancelled. Returns
/// the number of such periods that had several watchers and revisions.
///
/// The condition of a single change also applies to revisions without an event on this stream. If a revision has too
/// many events for other streams, all watchers of the hub read it from the history.
fn check_live_order(
    responses: &[WatchResponse],
    notes: &Notes,
    is_one_change: impl Fn(i64) -> bool,
) -> Result<u64, String> {
    let mut stretches = 0;
    for pair in notes.silences.windows(2) {
        let stretch = responses
            .get(pair[0].after..pair[1].after)
            .unwrap_or_default();
        let bytes: usize = stretch.iter().map(buffered_bytes).sum();
        if bytes > KEEPS_UP_BYTES || stretch.iter().any(|it| it.created || it.canceled) {
            continue;
        }
        let events: Vec<(i64, i64)> = stretch.iter().flat_map(revisions_with_watcher).collect();
        let newest = events.iter().map(|(revision, _)| *revision).max();
        if !(pair[0].revision + 1..=newest.unwrap_or(0)).all(&is_one_change) {
            continue;
        }
        if let Some(&[(newer, one), (older, other)]) =
            events.windows(2).find(|it| it[0].0 > it[1].0)
        {
            return Err(format!(
                "it kept up, and watcher {one} got revision {newer} before watcher {other} got revision {older}"
            ));
        }
        let (revisions, watchers): (BTreeSet<i64>, BTreeSet<i64>) = events.into_iter().unzip();
        stretches += u64::from(revisions.len() > 1 && watchers.len() > 1);
    }
    Ok(stretches)
}

/// An upper bound on the bytes that a response takes in the buffer of its stream.
fn buffered_bytes(response: &WatchResponse) -> usize {
    let records = response
        .events
        .iter()
        .flat_map(|it| it.kv.iter().chain(&it.prev_kv));
    let bytes = records.map(|kv| kv.key.len() + kv.value.len() + RECORD_BYTES);
    RESPONSE_BYTES + bytes.sum::<usize>()
}

fn revisions_with_watcher(response: &WatchResponse) -> impl Iterator<Item = (i64, i64)> {
    let records = response.events.iter().filter_map(|it| it.kv.as_ref());
    records.map(|kv| (kv.mod_revision, response.watch_id))
}

fn describe(response: &WatchResponse) -> String {
    let what = match (response.created, response.canceled) {
        (true, true) => format!("the rejection \"{}\"", response.cancel_reason),
        (true, false) => "the creation".into(),
        (false, true) => "the cancellation".into(),
        _ if response.events.is_empty() => "progress".into(),
        _ => format!("{} events", response.events.len()),
    };
    let revision = response.header.as_ref().map_or(0, |it| it.revision);
    format!(
        "{what} for watcher {} at revision {revision}",
        response.watch_id
    )
}

/// The buffer of every stream holds this much.
const KEEPS_UP_BYTES: usize = 1500;
/// Upper bounds on the overhead of a buffered response beyond its events, and of a record beyond its key and value.
const RESPONSE_BYTES: usize = 100;
const RECORD_BYTES: usize = 40;

#[cfg(test)]
mod tests {
    use metastore_model::watch::guarantees::Silence;
    use metastore_proto::etcdserverpb::ResponseHeader;
    use metastore_proto::mvccpb::{Event, KeyValue};

    use super::RequestKind::{Cancel, Progress};
    use super::*;

    const NOW: i64 = 9;

    fn progress(watch_id: i64) -> WatchResponse {
        let header = ResponseHeader {
            revision: NOW,
            ..ResponseHeader::default()
        };
        WatchResponse {
            watch_id,
            header: Some(header),
            ..WatchResponse::default()
        }
    }

    fn created(id: i64) -> WatchResponse {
        WatchResponse {
            created: true,
            ..progress(id)
        }
    }

    fn canceled(id: i64) -> WatchResponse {
        WatchResponse {
            canceled: true,
            ..progress(id)
        }
    }

    fn event(id: i64, mod_revision: i64, fragment: bool) -> WatchResponse {
        let kv = Some(KeyValue {
            mod_revision,
            ..KeyValue::default()
        });
        WatchResponse {
            events: vec![Event {
                kv,
                ..Event::default()
            }],
            fragment,
            ..progress(id)
        }
    }

    fn silent_after(positions: &[usize]) -> Notes {
        let silence = |&after| Silence {
            after,
            revision: NOW,
        };
        Notes {
            silences: positions.iter().map(silence).collect(),
            ..Notes::default()
        }
    }

    fn create(watch_id: i64) -> RequestKind {
        RequestKind::Create {
            watch_id,
            start_revision: 0,
        }
    }

    /// Whether these are all answers to requests that were made at once.
    fn are_answers(kinds: &[RequestKind], responses: &[WatchResponse]) -> bool {
        let request = |&kind| StreamRequest {
            kind,
            received: 0,
            revision: NOW,
            was_idle: false,
        };
        let notes = Notes {
            requests: kinds.iter().map(request).collect(),
            requests_in_time: kinds.len(),
            ..Notes::default()
        };
        check_answers(responses, &notes).is_ok()
    }

    #[test]
    fn an_idle_stream_answers_a_progress_request_once_its_watchers_have_started() {
        let is_right = |start_revision, answers: &[WatchResponse]| {
            let request = |kind, received| StreamRequest {
                kind,
                received,
                revision: NOW,
                was_idle: received > 0,
            };
            let create = RequestKind::Create {
                watch_id: 0,
                start_revision,
            };
            let requests = vec![
                request(create, 0),
                request(Progress, 0),
                request(Progress, 1),
            ];
            let notes = Notes {
                requests,
                requests_in_time: 3,
                ..Notes::default()
            };
            check_answers(&[&[created(0)], answers].concat(), &notes).is_ok()
        };
        assert!(is_right(NOW, &[progress(NO_WATCH_ID)]));
        assert!(!is_right(NOW, &[]));
        assert!(is_right(NOW + 1, &[]));
    }

    #[test]
    fn anything_between_two_fragments_is_noticed() {
        let after_fragment = |next, silences| {
            check_fragments(&[event(1, 5, true), next], &silent_after(silences)).is_ok()
        };
        assert!(after_fragment(event(1, 5, false), &[2]));
        assert!(!after_fragment(event(1, 5, false), &[1]));
        for other in [
            event(2, 5, false),
            progress(1),
            progress(NO_WATCH_ID),
            created(2),
            canceled(1),
        ] {
            assert!(!after_fragment(other, &[]));
        }
    }

    #[test]
    fn an_answer_that_is_missing_early_or_unrequested_is_noticed() {
        let requests = [create(0), Cancel(7), Progress, Cancel(0), create(0)];
        let answers = [created(0), progress(NO_WATCH_ID), canceled(0), created(1)];
        assert!(are_answers(&requests, &answers));
        for at in 0..answers.len() {
            let [mut missing, mut twice, mut swapped] = [(); 3].map(|()| answers.to_vec());
            let answer = missing.remove(at);
            // A stream that is not idle may leave progress unanswered.
            assert_eq!(are_answers(&requests, &missing), is_progress(&answer));
            twice.insert(at, answer);
            swapped.swap(at, (at + 1) % answers.len());
            assert!(!are_answers(&requests, &twice) && !are_answers(&requests, &swapped));
        }
    }

    #[test]
    fn an_id_is_in_use_from_its_creation_to_its_cancellation() {
        let rejected = WatchResponse {
            created: true,
            cancel_reason: DUPLICATE_ID.into(),
            ..canceled(NO_WATCH_ID)
        };
        assert!(are_answers(
            &[create(3), create(3)],
            &[created(3), rejected.clone()]
        ));
        assert!(!are_answers(
            &[create(3), create(3)],
            &[created(3), created(3)]
        ));
        assert!(!are_answers(
            &[create(3), create(0)],
            &[created(3), created(3)]
        ));
        let again = [create(3), Cancel(3), create(3)];
        assert!(are_answers(&again, &[created(3), canceled(3), created(3)]));
        assert!(!are_answers(&again, &[created(3), canceled(3), rejected]));
    }

    #[test]
    fn revisions_that_go_back_across_watchers_are_noticed_unless_one_may_be_behind() {
        let check = |responses: &[WatchResponse], large_revision| {
            let notes = silent_after(&[0, responses.len()]);
            check_live_order(responses, &notes, |it| it != large_revision).ok()
        };
        let forward = [event(1, NOW + 2, false), event(2, NOW + 3, false)];
        assert_eq!(check(&forward, 0), Some(1));
        let back = [event(2, NOW + 3, false), event(1, NOW + 2, false)];
        for before_or_after in [NOW, NOW + 4] {
            assert_eq!(check(&back, before_or_after), None);
        }
        for large_revision in NOW + 1..=NOW + 3 {
            assert_eq!(check(&back, large_revision), Some(0));
        }
        assert_eq!(check(&[&[created(1)], &back[..]].concat(), 0), Some(0));
    }
}
