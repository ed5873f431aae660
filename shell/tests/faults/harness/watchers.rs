//! The watches that record the revisions, and watch clients that resume on any member.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use metastore_checkers::model::KeyChange;
use metastore_checkers::watches::{Notes, WatchSession, resume_at};
use metastore_proto::etcdserverpb::WatchCreateRequest;
use metastore_proto::mvccpb::Event;
use metastore_proto::mvccpb::event::EventType;
use metastore_test_support::cluster::status_text;
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::history::{History, pass};

/// After the last write, a watcher that has received nothing for this long must have every event.
const SILENCE: Duration = Duration::from_secs(1);
const NO_EVENTS: &str = "the watch is silent";

/// Records the changes of all keys, from any member, until `work` has ended.
pub(crate) async fn record_during<T>(history: &History, work: impl Future<Output = T>) -> T {
    let mut client = history.client(1001);
    let record = async {
        loop {
            // It ends with an error when its member fails or is silent.
            let _ = read_revisions(&mut client, &history.last_revision().into(), i64::MAX).await;
            client.use_any_member();
        }
    };
    tokio::select! {
        result = work => result,
        never = record => never,
    }
}

/// Checks all events of one member, with their previous values, and notes in `received` how far it has got. It never
/// returns, and panics if an open watch is silent for `silence_max`.
pub(crate) async fn follow_member(
    history: &History,
    index: usize,
    received: &Cell<i64>,
    silence_max: Duration,
) {
    let mut client = history.client(1002);
    (client.timeout, client.wants_previous_values) = (silence_max, true);
    loop {
        client.use_member(index);
        let ended = read_revisions(&mut client, received, i64::MAX).await;
        assert_ne!(ended, Err(NO_EVENTS.into()), "member {index}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Reads the revisions after `received` from the client's member, until that has reached `last`. Those that are already
/// recorded must have the same changes.
pub(super) async fn read_revisions(
    client: &mut Client<'_>,
    received: &Cell<i64>,
    last: i64,
) -> Result<(), String> {
    let (history, prev_kv) = (client.history, client.wants_previous_values);
    let request = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: received.get() + 1,
        prev_kv,
        ..WatchCreateRequest::default()
    };
    let mut stream = client.watch(request).await?;
    while received.get() < last {
        let response = stream.next(Instant::now() + client.timeout).await;
        let response = response.map_err(status_text)?.ok_or(NO_EVENTS)?;
        assert!(!response.canceled, "after {received:?}: {response:?}");
        let revision_of = |event: &Event| event.kv.as_ref().unwrap().mod_revision;
        for events in (response.events).chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            let (revision, mut revisions) = (received.get() + 1, history.revisions.borrow_mut());
            assert_eq!(revision_of(&events[0]), revision, "a gap or a repeat");
            let changes = Vec::from_iter(events.iter().map(change));
            if prev_kv {
                let before = revisions.keys(revision - 1).unwrap();
                let expected = changes
                    .iter()
                    .map(|(key, _)| before.get(key).map(|it| &**it));
                let found = events.iter().map(|it| it.prev_kv.as_ref());
                assert!(found.eq(expected), "a wrong previous value at {revision}");
            }
            pass(revisions.learn_revision(revision, changes, history.time()));
            received.set(revision);
        }
    }
    Ok(())
}

fn change(event: &Event) -> KeyChange {
    let kv = event.kv.clone().unwrap();
    let key = Rc::from(kv.key.as_slice());
    (key, (event.r#type() == EventType::Put).then(|| Rc::new(kv)))
}

/// Watches some keys of the mixed load, and records the responses. `at_rest` says when all writes have ended.
pub(crate) async fn watch(mut client: Client<'_>, at_rest: &Cell<bool>) {
    let intervals = [("k01", ""), ("a/", "a0"), ("h/", "k04"), ("\0", "\0")];
    let (key, range_end) = *client.random.pick(&intervals);
    let mut request = WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: i64::from(client.random.percent(50)),
        progress_notify: client.random.percent(50),
        prev_kv: client.random.percent(30),
        fragment: client.random.percent(30),
        ..WatchCreateRequest::default()
    };
    while !at_rest.get() {
        client.use_any_member();
        let mut session = WatchSession {
            client: client.number,
            member: client.member as u64,
            create: request.clone(),
            revision_at_creation: None,
            responses: Vec::new(),
            notes: Notes::default(),
            to_the_end: false,
        };
        follow(&mut client, &mut session, at_rest).await;
        request.start_revision = resume_at(&request, &session.responses);
        client.history.watch_sessions.borrow_mut().push(session);
    }
}

/// Watches on one member until it fails, a random time of the load is over, or all writes have ended.
async fn follow(client: &mut Client<'_>, session: &mut WatchSession, at_rest: &Cell<bool>) {
    let Ok(mut stream) = client.watch(session.create.clone()).await else {
        return;
    };
    let deadline = Instant::now() + Duration::from_millis(100 + client.random.below(10_000));
    let is_slow = client.random.percent(20);
    while !session.responses.last().is_some_and(|it| it.canceled) {
        let was_at_rest = at_rest.get();
        match stream.next(Instant::now() + SILENCE).await {
            Err(_) => return,
            Ok(None) if was_at_rest => return session.to_the_end = !session.responses.is_empty(),
            Ok(response) => session.responses.extend(response),
        }
        if client.history.is_under_load() {
            if Instant::now() > deadline {
                return;
            } else if is_slow {
                sleep(Duration::from_millis(client.random.below(300))).await;
            }
        }
    }
}
