//! Compares watches over a long history, with more revisions than fit into one batch and more bytes than fit into one
//! response.

use std::{collections::BTreeSet, time::Duration};

use metastore_proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest, WatchResponse},
    mvccpb::Event,
};
use metastore_test_support::{
    connection::Connection,
    operation::{Operation, Response},
    watch_stream::{WatchStream, create},
};
use prost::Message;
use tokio::time::Instant;

use super::transcript::{Creation, Transcript, key_and_revision};

/// The responses to one watcher, beside their events.
#[derive(Debug)]
pub(crate) struct WatchResult {
    pub(crate) events: Vec<Event>,
    /// The number of fragments that were not the last.
    pub(crate) parts: usize,
    /// The size of the largest response with more than one event.
    pub(crate) bytes_max: usize,
    /// The number of responses with events.
    pub(crate) responses: usize,
    /// The largest number of revisions in one response.
    pub(crate) revisions_max: usize,
    more_parts: bool,
}

/// Puts `count` values of `bytes` bytes, one revision each, and then deletes all keys in one revision.
pub(crate) async fn fill(server: &mut Connection, count: usize, bytes: usize) {
    for number in 0..count {
        let put = Operation::Put(PutRequest {
            key: format!("key/{}", number % KEYS).into_bytes(),
            value: vec![b'v'; bytes],
            ..PutRequest::default()
        });
        let response = put.send(server).await;
        assert!(matches!(response, Response::Put(_)), "{response:?}");
    }
    let delete = Operation::Delete(DeleteRangeRequest {
        key: b"key/".to_vec(),
        range_end: b"key0".to_vec(),
        ..DeleteRangeRequest::default()
    });
    let response = delete.send(server).await;
    assert!(matches!(response, Response::Delete(_)), "{response:?}");
}

/// Like [`watch`], but repeats a watch whose options etcd has ignored.
///
/// etcd 3.7.5 starts a watcher before it has recorded the options and sent the `created` response. If its timer for
/// catching up fires in between, the first events are sent without fragments, and possibly without previous values
/// (`recvLoop` and `sendLoop` in `server/etcdserver/api/v3rpc/watch.go`). MetaStore is never given a second attempt.
pub(crate) async fn watch_on_etcd(
    server: &mut Connection,
    from: i64,
    until: i64,
    fragment: bool,
) -> WatchResult {
    for _ in 1..ETCD_ATTEMPTS {
        let result = watch(server, from, until, fragment).await;
        let lacks_previous =
            |it: &Event| it.prev_kv.is_none() && it.kv.as_ref().is_some_and(|kv| kv.version != 1);
        if (result.parts > 0 || !fragment) && !result.events.iter().any(lacks_previous) {
            return result;
        }
        println!("etcd has ignored the options of a watch, so the watch is repeated");
    }
    watch(server, from, until, fragment).await
}

/// Watches everything from revision `from` to revision `until`.
pub(crate) async fn watch(
    server: &mut Connection,
    from: i64,
    until: i64,
    fragment: bool,
) -> WatchResult {
    let request = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: from,
        prev_kv: true,
        fragment,
        ..WatchCreateRequest::default()
    };
    let mut stream = WatchStream::open(server, create(request.clone()))
        .await
        .expect("a watch stream");
    let mut transcript = Transcript::new();
    transcript.add_request(Creation {
        request,
        newest: until,
        compacted: -1,
        kept_at_start: Vec::new(),
    });
    let mut result = WatchResult {
        events: Vec::new(),
        parts: 0,
        bytes_max: 0,
        responses: 0,
        revisions_max: 0,
        more_parts: false,
    };
    let deadline = Instant::now() + Duration::from_secs(30);
    while result.more_parts || result.last_revision() < until {
        let response = stream.next(deadline).await.expect("the stream goes on");
        let response = response.expect("all events come in time");
        result.note(&response);
        let promise = transcript.take(response, until);
        promise.expect("every promise is kept");
    }
    result
}

impl WatchResult {
    fn last_revision(&self) -> i64 {
        self.events
            .last()
            .map_or(0, |last| key_and_revision(last).1)
    }

    fn note(&mut self, response: &WatchResponse) {
        self.responses += usize::from(!response.events.is_empty());
        let revisions: BTreeSet<i64> = response
            .events
            .iter()
            .map(|event| key_and_revision(event).1)
            .collect();
        self.revisions_max = self.revisions_max.max(revisions.len());
        self.more_parts = response.fragment;
        self.parts += usize::from(response.fragment);
        if response.events.len() > 1 {
            self.bytes_max = self.bytes_max.max(response.encoded_len());
        }
        self.events.extend(response.events.iter().cloned());
    }
}

pub(crate) const KEYS: usize = 6;
const ETCD_ATTEMPTS: usize = 4;
