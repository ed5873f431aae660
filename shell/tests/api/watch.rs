//! Watch streams.

use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::{
    PutRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse, watch_request::RequestUnion,
};
use metastore_test_support::{
    connection::{Connection, single_threaded_runtime},
    server_process::ServerProcess,
};
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

/// A watch stream.
struct WatchStream {
    requests: Option<mpsc::Sender<WatchRequest>>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    async fn open(connection: &mut Connection) -> Self {
        let (requests, mut receiver) = mpsc::channel(16);
        let receiver = futures_util::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let responses = connection.watch.watch(receiver).await;
        Self {
            requests: Some(requests),
            responses: responses.expect("an open stream").into_inner(),
        }
    }

    async fn send(&self, request: RequestUnion) {
        let requests = self.requests.as_ref().expect("not half-closed");
        let request = WatchRequest {
            request_union: Some(request),
        };
        requests.send(request).await.expect("a live stream");
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        let created = self.next().await.expect("a live stream");
        assert!(created.created && !created.canceled, "{created:?}");
        created
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        let next = tokio::time::timeout(TIMEOUT, self.responses.message());
        let next = next.await.expect("a response in time")?;
        Ok(next.expect("the server does not end a stream by itself"))
    }
}

const TIMEOUT: Duration = Duration::from_secs(20);

fn on(key: &[u8]) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_vec(),
        ..WatchCreateRequest::default()
    }
}

/// Puts a key; returns the revision.
async fn put(connection: &mut Connection, key: &[u8], value: Vec<u8>) -> i64 {
    let request = PutRequest {
        key: key.to_vec(),
        value,
        ..PutRequest::default()
    };
    let put = connection.kv.put(request).await.expect("a fair put");
    revision_of(put.into_inner().header.as_ref())
}

fn revision_of(header: Option<&metastore_proto::etcdserverpb::ResponseHeader>) -> i64 {
    header.expect("every response has one").revision
}

fn revisions(response: &WatchResponse) -> Vec<i64> {
    let kvs = response.events.iter().filter_map(|it| it.kv.as_ref());
    kvs.map(|kv| kv.mod_revision).collect()
}

/// Runs a test against a new server.
fn with_server(flags: &[&str], test: impl AsyncFnOnce(&mut ServerProcess)) {
    let mut server = ServerProcess::metastore(flags);
    server.start();
    single_threaded_runtime().block_on(test(&mut server));
}

#[test]
fn a_new_watch_gets_the_next_write_and_no_write_acknowledged_before() {
    with_server(&[], async |server| {
        let mut connection = server.connect().await;
        let mut stream = WatchStream::open(&mut connection).await;
        for round in 0..300 {
            let before = put(&mut connection, b"k", vec![1]).await;
            let created = stream.create(on(b"k")).await;
            assert_eq!(
                revision_of(created.header.as_ref()),
                before,
                "round {round}"
            );
            let after = put(&mut connection, b"k", vec![2]).await;
            let received = stream.next().await.expect("an event");
            assert_eq!(revisions(&received), [after], "round {round}");
            assert_eq!(revision_of(received.header.as_ref()), after);
            let watch_id = created.watch_id;
            let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
            stream.send(cancel).await;
            let canceled = stream.next().await.expect("a response");
            assert!(canceled.canceled && canceled.watch_id == watch_id);
        }
    });
}

#[test]
fn a_half_closed_stream_goes_on() {
    with_server(&[], async |server| {
        let mut connection = server.connect().await;
        let mut stream = WatchStream::open(&mut connection).await;
        stream.create(on(b"k")).await;
        stream.requests = None;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let revision = put(&mut connection, b"k", vec![]).await;
        let received = stream.next().await.expect("an event");
        assert_eq!(revisions(&received), [revision]);
    });
}

#[test]
fn a_watch_of_old_revisions_after_a_kill_has_no_gap() {
    with_server(&[], async |server| {
        let mut connection = server.connect().await;
        for value in 0..100 {
            put(&mut connection, b"k", vec![value]).await;
        }
        server.kill();
        server.start();
        let mut connection = server.connect().await;
        let mut stream = WatchStream::open(&mut connection).await;
        stream
            .create(WatchCreateRequest {
                start_revision: 50,
                ..on(b"k")
            })
            .await;
        let mut received = revisions(&stream.next().await.expect("history"));
        let last = put(&mut connection, b"k", vec![]).await;
        received.extend(revisions(&stream.next().await.expect("an event")));
        assert_eq!(received, (50..=last).collect::<Vec<i64>>());
    });
}

#[test]
fn progress_is_sent_periodically_and_on_request() {
    with_server(
        &["--watch-progress-notify-interval=100ms"],
        async |server| {
            let mut connection = server.connect().await;
            let mut stream = WatchStream::open(&mut connection).await;
            let created = stream
                .create(WatchCreateRequest {
                    progress_notify: true,
                    ..on(b"k")
                })
                .await;
            let revision = put(&mut connection, b"other", vec![]).await;
            let mut progress = stream.next().await.expect("progress");
            if revision_of(progress.header.as_ref()) < revision {
                progress = stream.next().await.expect("more progress");
            }
            assert_eq!(progress.watch_id, created.watch_id);
            assert_eq!(revision_of(progress.header.as_ref()), revision);
            assert!(progress.events.is_empty());

            let mut idle = WatchStream::open(&mut connection).await;
            idle.create(on(b"k")).await;
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            idle.send(request).await;
            let progress = idle.next().await.expect("progress");
            let reported = revision_of(progress.header.as_ref());
            assert_eq!((progress.watch_id, reported), (-1, revision));
        },
    );
}

#[test]
fn after_a_progress_request_new_revisions_are_notified_unless_the_window_is_off() {
    for (flag, is_on) in [
        ("--watch-progress-window=1m", true),
        ("--watch-progress-window=0", false),
    ] {
        with_server(&[flag], async |server| {
            let mut connection = server.connect().await;
            let mut stream = WatchStream::open(&mut connection).await;
            let request = WatchCreateRequest {
                progress_notify: true,
                ..on(b"k")
            };
            let id = stream.create(request).await.watch_id;
            stream
                .send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
                .await;
            assert_eq!(stream.next().await.expect("progress").watch_id, -1);
            for _ in 0..20 {
                let revision = put(&mut connection, b"other", vec![]).await;
                if is_on {
                    let progress = stream.next().await.expect("progress");
                    let notified = revision_of(progress.header.as_ref());
                    assert_eq!((progress.watch_id, notified), (id, revision));
                }
            }
            let revision = put(&mut connection, b"k", vec![]).await;
            assert_eq!(
                revisions(&stream.next().await.expect("an event")),
                [revision]
            );
        });
    }
}

#[test]
fn a_slow_watcher_loses_no_event_and_delays_no_other() {
    with_server(&[], async |server| {
        let mut connection = server.connect().await;
        let mut slow_connection = server.connect().await;
        let mut slow = WatchStream::open(&mut slow_connection).await;
        slow.create(on(b"k")).await;
        let mut fast = WatchStream::open(&mut connection).await;
        fast.create(on(b"k")).await;
        let mut written = Vec::new();
        for _ in 0..400 {
            let begin = Instant::now();
            let revision = put(&mut connection, b"k", vec![7; 100_000]).await;
            let received = fast.next().await.expect("an event");
            assert_eq!(revisions(&received), [revision]);
            assert!(begin.elapsed() < Duration::from_secs(5));
            written.push(revision);
        }
        let mut received = Vec::new();
        while received.len() < written.len() {
            received.extend(revisions(&slow.next().await.expect("events")));
        }
        assert_eq!(received, written);
    });
}

#[test]
fn requests_are_read_while_a_stream_always_has_events_to_send() {
    with_server(&[], async |server| {
        const WRITES: usize = 400;
        let mut connection = server.connect().await;
        for _ in 0..WRITES {
            put(&mut connection, b"k", vec![7; 100_000]).await;
        }
        let mut stream = WatchStream::open(&mut connection).await;
        let created = stream
            .create(WatchCreateRequest {
                start_revision: 1,
                ..on(b"k")
            })
            .await;
        let watch_id = created.watch_id;
        let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
        stream.send(RequestUnion::CreateRequest(on(b"other"))).await;
        stream.send(cancel).await;
        let mut other = None;
        let mut received = 0;
        loop {
            // Reads more slowly than the server sends.
            tokio::time::sleep(Duration::from_millis(5)).await;
            let response = stream.next().await.expect("a live stream");
            received += response.events.len();
            if response.created {
                other = Some(response.watch_id);
            }
            if response.canceled {
                assert_eq!(response.watch_id, watch_id);
                break;
            }
        }
        assert!(other.is_some_and(|other| other != watch_id), "{other:?}");
        assert!(
            received < WRITES / 2,
            "it got {received} of {WRITES} writes"
        );
        let revision = put(&mut connection, b"other", vec![]).await;
        let next = stream.next().await.expect("an event");
        assert_eq!(
            (Some(next.watch_id), revisions(&next)),
            (other, vec![revision])
        );
    });
}

#[test]
fn a_stopping_server_ends_its_watches_with_unavailable() {
    with_server(&[], async |server| {
        let mut connection = server.connect().await;
        let mut stream = WatchStream::open(&mut connection).await;
        stream.create(on(b"k")).await;
        let begin = Instant::now();
        server.stop();
        assert!(begin.elapsed() < Duration::from_secs(2));
        let ended = stream.next().await.expect_err("the server is gone");
        assert_eq!(ended.code(), Code::Unavailable, "{ended:?}");
    });
}

/// APISIX 3.18 resumes after the revision in the last header. etcd's headers have the current revision.
#[tokio::test]
async fn a_client_that_resumes_after_each_header_of_a_backlog_loses_nothing() {
    let mut server = ServerProcess::metastore(&["--unsafe-no-fsync"]);
    server.start();
    let mut connection = server.connect().await;
    let mut expected = Vec::new();
    for _ in 0..300 {
        expected.push(put(&mut connection, b"route", vec![7; 2_000]).await);
    }
    let (mut received, mut start_revision, mut streams) = (Vec::new(), 2, 0);
    while start_revision <= expected[299] {
        let mut stream = WatchStream::open(&mut connection).await;
        let request = WatchCreateRequest {
            start_revision,
            ..on(b"route")
        };
        let created = stream.create(request).await;
        assert_eq!(revision_of(created.header.as_ref()), expected[299]);
        let response = stream.next().await.unwrap();
        received.extend(revisions(&response));
        (start_revision, streams) = (revision_of(response.header.as_ref()) + 1, streams + 1);
    }
    assert_eq!(received, expected);
    assert!(streams > 1, "the backlog is longer than one response");
}
