//! Watch clients that resume on any member, and the client that records the revision history.

use std::rc::Rc;
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_checkers::model::KeyChange;
use metastore_checkers::revision_history::RevisionHistory;
use metastore_checkers::watches::{Notes, WatchSession, resume_at};
use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use metastore_proto::mvccpb::Event;
use metastore_proto::mvccpb::event::EventType;
use metastore_test_support::watch_stream::{WatchStream, create};
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::run::Run;

/// Watches until all writes have ended.
pub(crate) async fn watch(mut client: Client) {
    let mut request = interval(&mut client);
    while !client.run.at_rest.get() {
        client.reconnect_anywhere();
        let watch_session = follow(&mut client, &request).await;
        request.start_revision = resume_at(&request, &watch_session.responses);
        client.run.watch_sessions.borrow_mut().push(watch_session);
    }
}

/// Watches on one member, until it fails, a random time is over, or all writes have ended.
async fn follow(client: &mut Client, request: &WatchCreateRequest) -> WatchSession {
    let mut watch_session = WatchSession {
        client: client.number,
        member: client.index as u64,
        create: request.clone(),
        revision_at_creation: None,
        responses: Vec::new(),
        notes: Notes::default(),
        to_the_end: false,
    };
    let Some(mut connection) = client.connection().await else {
        return watch_session;
    };
    watch_session.member = client.index as u64;
    let opening = WatchStream::open(&mut connection, create(request.clone()));
    let Ok(Ok(mut stream)) = tokio::time::timeout(RESPONSE_TIMEOUT, opening).await else {
        return watch_session;
    };
    let deadline = Instant::now() + Duration::from_millis(100 + client.rng.below(10_000));
    let slow = client.rng.percent(20);
    loop {
        match stream.next(Instant::now() + RESPONSE_TIMEOUT).await {
            Err(_) => return watch_session,
            Ok(Some(response)) => {
                let ended = response.canceled;
                watch_session.responses.push(response);
                if ended {
                    return watch_session;
                }
            }
            Ok(None) if client.run.at_rest.get() => {
                watch_session.to_the_end = !watch_session.responses.is_empty();
                return watch_session;
            }
            Ok(None) => {}
        }
        if client.is_active() && Instant::now() > deadline {
            return watch_session;
        }
        if slow && client.is_active() {
            sleep(Duration::from_millis(client.rng.below(300))).await;
        }
    }
}

fn interval(client: &mut Client) -> WatchCreateRequest {
    let intervals: [(&[u8], &[u8]); 4] = [
        (b"k01", b""),
        (b"a/", b"a0"),
        (b"h/", b"k04"),
        (b"\0", b"\0"),
    ];
    let (key, range_end) = *client.rng.pick(&intervals);
    WatchCreateRequest {
        key: key.to_vec(),
        range_end: range_end.to_vec(),
        start_revision: i64::from(client.rng.percent(50)),
        progress_notify: client.rng.percent(50),
        prev_kv: client.rng.percent(30),
        fragment: client.rng.percent(30),
        ..WatchCreateRequest::default()
    }
}

/// Records the changes of all keys, from any member, until all writes have ended. All members must report the same
/// changes.
pub(crate) async fn revision_history(mut client: Client) {
    let run = Rc::clone(&client.run);
    while !run.at_rest.get() && !run.has_failed() {
        let next = run.revision_history.borrow().last() + 1;
        let until = |run: &Run| run.at_rest.get() || run.has_failed();
        if let Err(failure) = read_on(&mut client, next, until).await {
            run.fail(failure);
        }
        client.reconnect_anywhere();
    }
}

/// Reads the changes from a revision on from one member. Compares them with the revision history and adds the new
/// ones. Ends when the stream fails, or when it is silent and `until` is true.
pub(crate) async fn read_on(
    client: &mut Client,
    from: i64,
    until: impl Fn(&Run) -> bool,
) -> Result<(), Failure> {
    let run = Rc::clone(&client.run);
    let Some(mut connection) = client.connection().await else {
        return Ok(());
    };
    let request = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: from,
        ..WatchCreateRequest::default()
    };
    let opening = WatchStream::open(&mut connection, create(request));
    let Ok(Ok(mut stream)) = tokio::time::timeout(RESPONSE_TIMEOUT, opening).await else {
        return Ok(());
    };
    let mut silent = 0;
    while silent < TIMEOUTS_MAX && !(silent > 0 && until(&run)) {
        match stream.next(Instant::now() + RESPONSE_TIMEOUT).await {
            Ok(Some(response)) => {
                silent = 0;
                learn(
                    &mut run.revision_history.borrow_mut(),
                    &response,
                    run.time(),
                )?;
            }
            Ok(None) => silent += 1,
            Err(_) => return Ok(()),
        }
    }
    Ok(())
}

fn learn(
    revision_history: &mut RevisionHistory,
    response: &WatchResponse,
    time: Duration,
) -> Result<(), Failure> {
    if response.canceled {
        let story = format!("the recording watch was cancelled: {response:?}");
        return Err(Failure::new("compaction", story));
    }
    let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    for events in response
        .events
        .chunk_by(|one, next| revision_of(one) == revision_of(next))
    {
        let revision = revision_of(&events[0]);
        if revision > revision_history.last() + 1 {
            let story = format!("revision {revision} follows {}", revision_history.last());
            return Err(Failure::new("revisions", story));
        }
        revision_history.learn_revision(revision, events.iter().map(change).collect(), time)?;
    }
    Ok(())
}

fn change(event: &Event) -> KeyChange {
    let kv = event.kv.clone().unwrap_or_default();
    let key = Rc::from(kv.key.as_slice());
    match event.r#type() {
        EventType::Put => (key, Some(Rc::new(kv))),
        EventType::Delete => (key, None),
    }
}

/// Timeout for the next response of a stream.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1000);
/// The number of such timeouts after which the client tries another member.
const TIMEOUTS_MAX: u32 = 3;
