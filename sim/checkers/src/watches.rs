//! Checks the guarantees of etcd's watch API for every watcher on every member.

use std::collections::BTreeSet;
use std::time::Duration;

use metastore_model::watch::guarantees::{self, History, NO_WATCH_ID, Silence, Watched};
use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use metastore_proto::mvccpb::event::EventType;
use metastore_proto::mvccpb::{Event, KeyValue};

use super::Failure;
use super::revision_history::RevisionHistory;
use crate::model::KeyChange;
use crate::stream_order::StreamRequest;

/// What one watcher received from one process of a member.
pub struct WatchSession {
    /// The client.
    pub client: u64,
    /// The member.
    pub member: u64,
    /// The request.
    pub create: WatchCreateRequest,
    /// The revision that the member had published when the watcher was created, if known.
    pub revision_at_creation: Option<i64>,
    /// All responses, in order.
    pub responses: Vec<WatchResponse>,
    /// The client's additional observations.
    pub notes: Notes,
    /// Whether the client kept reading until the cluster was quiescent, from a member that was still running.
    pub to_the_end: bool,
}

/// What one stream with several watchers received from one process of a member.
pub struct Stream {
    /// The client.
    pub client: u64,
    /// The member.
    pub member: u64,
    /// The requested watchers, in order.
    pub requested: Vec<RequestedWatch>,
    /// All responses, in order.
    pub responses: Vec<WatchResponse>,
    /// The client's additional observations.
    pub notes: Notes,
    /// Whether the client kept reading until the cluster was quiescent, from a member that was still running.
    pub to_the_end: bool,
}

/// A requested watcher.
pub struct RequestedWatch {
    /// The request.
    pub create: WatchCreateRequest,
    /// The revision that the member had published at the time of the request.
    pub revision_at_creation: i64,
    /// The member's compact revision at the time of the request.
    pub compact_revision: i64,
}

/// What a client observed while it read a stream, apart from the responses. Fields that the client could not observe
/// stay empty.
#[derive(Clone, Debug, Default)]
pub struct Notes {
    /// The compact revision of the member at each response.
    pub compact_revisions: Vec<i64>,
    /// The time of each response.
    pub times: Vec<Duration>,
    /// When each watcher was requested.
    pub creation_times: Vec<Duration>,
    /// When the stream was silent, in order.
    pub silences: Vec<Silence>,
    /// The number of watchers that had been requested when the last silence began.
    pub requested_in_time: usize,
    /// All requests, in order.
    pub requests: Vec<StreamRequest>,
    /// The number of requests that had been sent when the last silence began.
    pub requests_in_time: usize,
    /// The number of responses that had arrived when the client sent its final progress request to the quiescent
    /// cluster.
    pub final_progress_request: Option<usize>,
    /// The positions of the responses that may belong to the window after a progress request.
    pub in_progress_window: BTreeSet<usize>,
    /// The fault-free period at the end of the run.
    pub quiet_period: Option<QuietPeriod>,
}

/// A fault-free period during which the client read continuously.
#[derive(Clone, Copy, Debug)]
pub struct QuietPeriod {
    /// Its start.
    pub since: Duration,
    /// Its end.
    pub until: Duration,
    /// A watcher that requested progress notifications must receive a response at least this often.
    pub timeout: Duration,
}

impl Notes {
    /// The notes for the responses at these positions.
    fn of(&self, places: &[usize]) -> Self {
        let all = |at: &usize| self.compact_revisions.get(*at).copied();
        let times = |at: &usize| self.times.get(*at).copied();
        Self {
            compact_revisions: places.iter().map_while(all).collect(),
            times: places.iter().map_while(times).collect(),
            silences: guarantees::silences_of(places, &self.silences),
            ..self.clone()
        }
    }

    /// In quiescence the response to a progress request names the newest revision, unless no watcher is left or one has
    /// not started yet.
    fn check_progress_when_quiescent(
        &self,
        responses: &[WatchResponse],
        going_on: &[&WatchCreateRequest],
        newest: i64,
    ) -> Result<(), String> {
        let Some(answers) = self
            .final_progress_request
            .and_then(|at| responses.get(at..))
        else {
            return Ok(());
        };
        let begun = going_on.iter().all(|it| it.start_revision <= newest);
        let told = answers.iter().any(|answer| {
            let header = answer.header.as_ref();
            let revision = header.map_or(0, |header| header.revision);
            answer.watch_id == NO_WATCH_ID && is_progress(answer) && revision == newest
        });
        match going_on.is_empty() || !begun || told {
            true => Ok(()),
            false => Err(format!(
                "in quiescence at {newest} it requested progress, and got {answers:?}"
            )),
        }
    }

    /// A watcher with periodic progress that has started receives a response regularly.
    fn check_periodic_progress(
        &self,
        create: &WatchCreateRequest,
        responses: &[WatchResponse],
    ) -> Result<(), String> {
        let created = responses.first().and_then(|first| first.header.as_ref());
        let begun = created.is_some_and(|header| create.start_revision <= header.revision);
        let wanted = create.progress_notify && begun;
        let (Some(quiet_period), Some(created)) =
            (self.quiet_period.filter(|_| wanted), self.times.first())
        else {
            return Ok(());
        };
        let own = responses.iter().zip(&self.times);
        let own = own.filter(|(response, _)| response.watch_id != NO_WATCH_ID);
        let mut last = quiet_period.since.max(*created);
        for time in own.map(|(_, time)| *time).chain([quiet_period.until]) {
            if time > last + quiet_period.timeout {
                let (from, to) = (last.as_secs_f64(), time.as_secs_f64());
                return Err(format!(
                    "it requested periodic progress, and got nothing from {from:.3}s to {to:.3}s"
                ));
            }
            last = last.max(time);
        }
        Ok(())
    }
}

/// Whether a response is a progress notification.
pub(crate) fn is_progress(response: &WatchResponse) -> bool {
    !response.created && !response.canceled && response.events.is_empty()
}

impl Stream {
    /// Returns the requests that resume the first few watchers of this stream, skipping those that the client
    /// cancelled.
    pub fn resume_requests(&self) -> Vec<WatchCreateRequest> {
        let watchers = guarantees::by_watcher(&self.responses).unwrap_or_default();
        let each = self.requested.iter().zip(&watchers);
        let resumed = each.filter_map(|(requested, responses)| {
            let last = responses.last()?;
            let given_up = last.canceled && last.compact_revision == 0;
            (!given_up).then(|| WatchCreateRequest {
                start_revision: resume_at(&requested.create, responses),
                watch_id: 0,
                ..requested.create.clone()
            })
        });
        resumed.take(RESUMED_MAX).collect()
    }

    fn check(&self, history: &History) -> Result<(), Failure> {
        let wrong = |requested: &str, details: &str| {
            let (client, member) = (self.client, self.member);
            let details =
                format!("client {client} on m{member}: {details}\n  it requested {requested}");
            Failure::new("watch", details)
        };
        let watchers = guarantees::positions_by_watcher(&self.responses);
        let watchers = watchers.map_err(|broken| wrong("several", &broken.to_string()))?;
        let due = match self.to_the_end {
            true => self.requested.len(),
            false => self.notes.requested_in_time,
        };
        if watchers.len() > self.requested.len() || watchers.len() < due {
            let details = format!("{} of its watchers were created", watchers.len());
            return Err(wrong(&self.requested.len().to_string(), &details));
        }
        let mut going_on = Vec::new();
        for (requested, places) in self.requested.iter().zip(&watchers) {
            let create = &requested.create;
            let told = |details: String| wrong(&format!("{create:?}"), &details);
            let responses: Vec<WatchResponse> = places
                .iter()
                .map(|at| self.responses[*at].clone())
                .collect();
            let notes = self.notes.of(places);
            requested.check_compacted_start(&responses).map_err(told)?;
            let ended = responses.last().is_some_and(|last| last.canceled);
            let watched = Watched {
                revision_at_creation: Some(requested.revision_at_creation),
                compact_revisions: &notes.compact_revisions,
                silences: &notes.silences,
                complete_to: (self.to_the_end && !ended).then(|| history.revision()),
                ..Watched::of(create, &responses)
            };
            let checked = guarantees::check_watcher(history, &watched);
            checked.map_err(|broken| told(broken.to_string()))?;
            if self.to_the_end && !ended {
                notes
                    .check_periodic_progress(create, &responses)
                    .map_err(told)?;
                going_on.push(create);
            }
        }
        if !self.to_the_end {
            return Ok(());
        }
        let told = self.notes.check_progress_when_quiescent(
            &self.responses,
            &going_on,
            history.revision(),
        );
        told.map_err(|details| wrong(&format!("{} watchers", self.requested.len()), &details))
    }
}

impl WatchSession {
    fn check(&self, history: &History) -> Result<(), Failure> {
        let wrong = |details: String| {
            let (client, member) = (self.client, self.member);
            let details = format!("client {client} on m{member}: {details}");
            let details = format!("{details}\n  it requested {:?}", self.create);
            Failure::new("watch", details)
        };
        let watched = Watched {
            revision_at_creation: self.revision_at_creation,
            compact_revisions: &self.notes.compact_revisions,
            silences: &self.notes.silences,
            complete_to: self.to_the_end.then(|| history.revision()),
            ..Watched::of(&self.create, &self.responses)
        };
        let checked = guarantees::check_watcher(history, &watched);
        checked.map_err(|broken| wrong(broken.to_string()))?;
        if !self.to_the_end {
            return Ok(());
        }
        let (create, responses) = (&self.create, &self.responses);
        let told = self.notes.check_periodic_progress(create, responses);
        told.map_err(wrong)?;
        let told =
            self.notes
                .check_progress_when_quiescent(responses, &[create], history.revision());
        told.map_err(wrong)
    }
}

impl RequestedWatch {
    /// A watcher whose start revision is compacted receives only that error after its creation.
    fn check_compacted_start(&self, responses: &[WatchResponse]) -> Result<(), String> {
        let start = self.create.start_revision;
        let Some(next) = responses.get(1) else {
            return Ok(());
        };
        let compacted = (1..self.compact_revision).contains(&start);
        let told = next.compact_revision >= self.compact_revision;
        // The client may have cancelled it first.
        let given_up = next.canceled && next.compact_revision == 0;
        match compacted && !told && !given_up {
            false => Ok(()),
            true => Err(format!(
                "{} was compacted, and it got {next:?}",
                self.compact_revision
            )),
        }
    }
}

/// The most watchers that the next stream resumes.
const RESUMED_MAX: usize = 3;

/// Returns the start revision for resuming a watcher: the one after the last revision it received, or the compact
/// revision if a compaction cancelled it.
pub fn resume_at(create: &WatchCreateRequest, responses: &[WatchResponse]) -> i64 {
    let Some(last) = responses.last() else {
        return create.start_revision;
    };
    if last.compact_revision > 0 {
        return last.compact_revision;
    }
    let passed = responses.iter().map(|response| {
        let events = response.events.last().and_then(|event| event.kv.as_ref());
        let event = events.map_or(0, |kv| kv.mod_revision);
        match response.events.is_empty() && !response.canceled {
            true => response.header.as_ref().map_or(0, |header| header.revision),
            false if response.fragment => event - 1,
            false => event,
        }
    });
    // Without a start revision a watcher starts after the revision of its creation.
    let created = create.start_revision == 0;
    let passed = passed.skip(usize::from(!created)).max().unwrap_or(0);
    create.start_revision.max(passed + 1)
}

/// Checks all watchers against the revision history. Watchers that read until the cluster was quiescent must have
/// received all their events.
pub fn check(
    sessions: &[WatchSession],
    streams: &[Stream],
    revision_history: &RevisionHistory,
) -> Result<(), Failure> {
    if sessions.is_empty() && streams.is_empty() {
        return Ok(());
    }
    let history = history_of(revision_history);
    streams
        .iter()
        .try_for_each(|stream| stream.check(&history))?;
    sessions
        .iter()
        .try_for_each(|session| session.check(&history))
}

fn history_of(revision_history: &RevisionHistory) -> History {
    let base = revision_history.base();
    let keys = revision_history.keys(base).unwrap_or_default();
    let mut history = History::after(base, keys.values().map(|kv| (**kv).clone()));
    for number in revision_history.known() {
        let revision = revision_history
            .revision(number)
            .expect("the history has no gaps");
        let events: Vec<Event> = revision
            .changes
            .iter()
            .map(|change| event(change, number))
            .collect();
        history.commit(&events);
    }
    for compact_revision in revision_history.compact_revisions() {
        history.compact(compact_revision);
    }
    history
}

fn event((key, record): &KeyChange, revision: i64) -> Event {
    let (kind, kv) = match record {
        Some(kv) => (EventType::Put, (**kv).clone()),
        None => {
            let gone = KeyValue {
                key: key.to_vec(),
                mod_revision: revision,
                ..KeyValue::default()
            };
            (EventType::Delete, gone)
        }
    };
    Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: None,
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::Changes;
    use metastore_proto::etcdserverpb::{PutRequest, ResponseHeader};

    use super::super::revision_history::tests::{shown_by, store_with};
    use super::*;

    #[test]
    fn a_missing_event_is_noticed_in_quiescence() {
        let mut revision_history = RevisionHistory::default();
        let shown = shown_by(&store_with("a"), 2, 1);
        revision_history
            .learn(1, &shown, Duration::ZERO)
            .expect("an honest store");
        let created = WatchResponse {
            header: Some(ResponseHeader {
                revision: 2,
                ..ResponseHeader::default()
            }),
            created: true,
            ..WatchResponse::default()
        };
        let mut session = WatchSession {
            client: 1,
            member: 1,
            create: WatchCreateRequest {
                key: b"k".to_vec(),
                start_revision: 2,
                ..WatchCreateRequest::default()
            },
            revision_at_creation: Some(2),
            responses: vec![created],
            notes: Notes::default(),
            to_the_end: false,
        };
        let verdict = |session: WatchSession| {
            check(&[session], &[], &revision_history).map_err(|failure| failure.checker)
        };
        let unfinished = WatchSession {
            create: session.create.clone(),
            responses: session.responses.clone(),
            notes: Notes::default(),
            ..session
        };
        assert_eq!(verdict(unfinished), Ok(()));
        session.to_the_end = true;
        assert_eq!(verdict(session), Err("watch"));
    }

    fn response(watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            watch_id,
            header: Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            }),
            ..WatchResponse::default()
        }
    }

    fn created(watch_id: i64) -> WatchResponse {
        WatchResponse {
            created: true,
            ..response(watch_id, 3)
        }
    }

    /// A store with two puts, the first of them compacted, and a stream with one watcher from a revision on.
    fn verdict(start_revision: i64, rest: Vec<WatchResponse>) -> Result<(), &'static str> {
        corrupted(start_revision, rest, |_| ())
    }

    fn corrupted(
        start_revision: i64,
        rest: Vec<WatchResponse>,
        spoil: impl FnOnce(&mut Stream),
    ) -> Result<(), &'static str> {
        let mut revision_history = RevisionHistory::default();
        let mut store = store_with("a");
        let request = PutRequest {
            key: b"k".to_vec(),
            ..PutRequest::default()
        };
        let put = store.put(&request, &mut Changes::new());
        put.expect("a plain put");
        let shown = shown_by(&store, 3, 1);
        let learnt = revision_history.learn(1, &shown, Duration::ZERO);
        learnt.expect("an honest store");
        revision_history.compacted(3, Duration::ZERO);
        let create = WatchCreateRequest {
            key: b"k".to_vec(),
            start_revision,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let mut stream = Stream {
            client: 1,
            member: 1,
            requested: vec![RequestedWatch {
                create,
                revision_at_creation: 3,
                compact_revision: 3,
            }],
            responses: [vec![created(0)], rest].concat(),
            notes: Notes::default(),
            to_the_end: false,
        };
        spoil(&mut stream);
        check(&[], &[stream], &revision_history).map_err(|failure| failure.checker)
    }

    #[test]
    fn a_watcher_below_the_compact_revision_receives_only_that_error() {
        let told = WatchResponse {
            canceled: true,
            compact_revision: 3,
            ..response(0, 0)
        };
        assert_eq!(verdict(2, vec![told.clone()]), Ok(()));
        assert_eq!(verdict(2, vec![response(0, 3)]), Err("watch"));
        assert_eq!(verdict(3, vec![told]), Err("watch"));
    }

    #[test]
    fn progress_before_the_start_of_a_watcher_is_noticed() {
        assert_eq!(verdict(4, Vec::new()), Ok(()));
        assert_eq!(verdict(4, vec![response(0, 3)]), Err("watch"));
        assert_eq!(verdict(4, vec![response(-1, 3)]), Err("watch"));
    }

    #[test]
    fn a_creation_below_the_published_revision_is_noticed() {
        let behind = |shown| {
            let spoil = |stream: &mut Stream| stream.requested[0].revision_at_creation = shown;
            corrupted(4, Vec::new(), spoil)
        };
        assert_eq!(behind(3), Ok(()));
        assert_eq!(behind(4), Err("watch"));
    }

    #[test]
    fn a_silent_stream_has_sent_all_events_and_creations() {
        let silent = |revision, requested_in_time| {
            corrupted(3, Vec::new(), |stream| {
                stream.notes.silences = vec![Silence { after: 1, revision }];
                stream.notes.requested_in_time = requested_in_time;
            })
        };
        assert_eq!(silent(2, 1), Ok(()));
        assert_eq!(silent(3, 1), Err("watch"), "revision 3 is its own");
        assert_eq!(silent(2, 2), Err("watch"), "another was requested for");
    }

    #[test]
    fn a_quiescent_stream_answers_progress_requests() {
        let requested = |start: i64, answers: Vec<WatchResponse>| {
            corrupted(start, answers, |stream| {
                stream.to_the_end = true;
                stream.notes.final_progress_request = Some(1);
            })
        };
        assert_eq!(requested(0, vec![response(NO_WATCH_ID, 3)]), Ok(()));
        assert_eq!(requested(0, Vec::new()), Err("watch"));
        assert_eq!(requested(0, vec![response(0, 3)]), Err("watch"), "regular");
        assert_eq!(requested(4, Vec::new()), Ok(()), "it has not begun");
        let canceled = WatchResponse {
            canceled: true,
            ..response(0, 3)
        };
        assert_eq!(requested(0, vec![canceled]), Ok(()), "there is none left");
    }

    #[test]
    fn periodic_progress_comes_in_time() {
        let seconds = |times: &[u64]| times.iter().copied().map(Duration::from_secs).collect();
        let heard = |start: i64, answer: WatchResponse, times: &[u64]| {
            corrupted(start, vec![answer], |stream| {
                stream.to_the_end = true;
                stream.notes.times = seconds(times);
                stream.notes.quiet_period = Some(QuietPeriod {
                    since: Duration::from_secs(10),
                    until: Duration::from_secs(20),
                    timeout: Duration::from_secs(6),
                });
            })
        };
        assert_eq!(heard(0, response(0, 3), &[1, 15]), Ok(()));
        assert_eq!(
            heard(0, response(0, 3), &[1, 12]),
            Err("watch"),
            "then no more"
        );
        assert_eq!(heard(0, response(0, 3), &[1, 17]), Err("watch"), "late");
        assert_eq!(heard(0, response(0, 3), &[13, 19]), Ok(()), "created later");
        let of_all = response(NO_WATCH_ID, 3);
        assert_eq!(heard(0, of_all, &[1, 15]), Err("watch"), "on request");
    }
}
