//! A small store with watchers and leases, for tests. It implements the calls that the load generator makes.

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::compare::TargetUnion;
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use metastore_proto::mvccpb::event::EventType;
use metastore_proto::mvccpb::{Event, KeyValue};
use prost::Message;

use super::{Call, Response, StreamId};

/// Keys, watchers and leases.
#[derive(Default)]
pub(crate) struct Store {
    revision: i64,
    records: BTreeMap<Vec<u8>, KeyValue>,
    /// Stream, watch id and request of each watcher.
    watchers: Vec<(StreamId, i64, WatchCreateRequest)>,
    /// Every event so far.
    history: Vec<Event>,
    leases: i64,
    /// Executes transactions even if their compares fail, which is wrong.
    pub(crate) ignores_compares: bool,
}

impl Store {
    /// The responses to `call`, on its stream and on watch streams.
    pub(crate) fn respond(&mut self, call: &Call<'_>) -> Vec<Response> {
        match call.path {
            "/etcdserverpb.KV/Put" => {
                self.revision += 1;
                let mut responses = self.put(decoded::<PutRequest>(call));
                responses.push(last(call, &PutResponse::default()));
                responses
            }
            "/etcdserverpb.KV/Range" => {
                let range = decoded::<RangeRequest>(call);
                let kvs = self.range(&range.key, &range.range_end);
                let count = i64::try_from(kvs.len()).expect("a test has few keys");
                let response = RangeResponse {
                    header: self.header(),
                    kvs,
                    count,
                    ..RangeResponse::default()
                };
                vec![last(call, &response)]
            }
            "/etcdserverpb.KV/DeleteRange" => {
                self.revision += 1;
                let mut responses = self.delete(&decoded(call));
                let response = DeleteRangeResponse {
                    header: self.header(),
                    ..DeleteRangeResponse::default()
                };
                responses.push(last(call, &response));
                responses
            }
            "/etcdserverpb.KV/Compact" | "/etcdserverpb.Lease/LeaseRevoke" => vec![last(call, &())],
            "/etcdserverpb.KV/Txn" => self.txn(call),
            "/etcdserverpb.Watch/Watch" => self.watch(call),
            "/etcdserverpb.Lease/LeaseGrant" => {
                self.leases += 1;
                let response = LeaseGrantResponse {
                    id: self.leases,
                    ttl: 60,
                    ..LeaseGrantResponse::default()
                };
                vec![last(call, &response)]
            }
            "/etcdserverpb.Lease/LeaseKeepAlive" => {
                let id = decoded::<LeaseKeepAliveRequest>(call).id;
                let response = LeaseKeepAliveResponse {
                    id,
                    ttl: if id <= self.leases { 60 } else { 0 },
                    ..LeaseKeepAliveResponse::default()
                };
                vec![more(call.stream, &response)]
            }
            path => panic!("{path} is not implemented"),
        }
    }

    /// Writes a key. Returns the events for its watchers.
    fn put(&mut self, put: PutRequest) -> Vec<Response> {
        let before = self.records.get(&put.key);
        let record = KeyValue {
            mod_revision: self.revision,
            version: before.map_or(0, |record| record.version) + 1,
            key: put.key.clone(),
            value: put.value,
            ..KeyValue::default()
        };
        let prev_kv = self.records.insert(put.key, record.clone());
        self.publish(EventType::Put, record, prev_kv)
    }

    /// Deletes keys. Returns the events for their watchers.
    fn delete(&mut self, delete: &DeleteRangeRequest) -> Vec<Response> {
        let mut responses = Vec::new();
        for KeyValue { key, .. } in self.range(&delete.key, &delete.range_end) {
            let prev_kv = self.records.remove(&key);
            let tombstone = KeyValue {
                key,
                mod_revision: self.revision,
                ..KeyValue::default()
            };
            responses.extend(self.publish(EventType::Delete, tombstone, prev_kv));
        }
        responses
    }

    fn publish(
        &mut self,
        kind: EventType,
        kv: KeyValue,
        prev_kv: Option<KeyValue>,
    ) -> Vec<Response> {
        let event = Event {
            r#type: kind.into(),
            kv: Some(kv),
            prev_kv,
        };
        let responses = self
            .watchers
            .iter()
            .filter_map(|watcher| notify(watcher, &event))
            .collect();
        self.history.push(event);
        responses
    }

    fn range(&self, key: &[u8], end: &[u8]) -> Vec<KeyValue> {
        self.records
            .values()
            .filter(|record| covers(key, end, &record.key))
            .cloned()
            .collect()
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.revision,
            ..ResponseHeader::default()
        })
    }

    fn txn(&mut self, call: &Call<'_>) -> Vec<Response> {
        let txn = decoded::<TxnRequest>(call);
        let held = txn.compare.iter().all(|compare| {
            let record = self.records.get(&compare.key);
            let (revision, version) =
                record.map_or((0, 0), |record| (record.mod_revision, record.version));
            compare.target_union == Some(TargetUnion::ModRevision(revision))
                || compare.target_union == Some(TargetUnion::Version(version))
        });
        let succeeded = held || self.ignores_compares;
        self.revision += i64::from(succeeded);
        let mut responses = Vec::new();
        for operation in txn.success.into_iter().filter(|_| succeeded) {
            match operation.request {
                Some(Request::RequestPut(put)) => responses.extend(self.put(put)),
                Some(Request::RequestDeleteRange(delete)) => responses.extend(self.delete(&delete)),
                _ => {}
            }
        }
        let response = TxnResponse {
            header: self.header(),
            succeeded,
            ..TxnResponse::default()
        };
        responses.push(last(call, &response));
        responses
    }

    fn watch(&mut self, call: &Call<'_>) -> Vec<Response> {
        let Some(RequestUnion::CreateRequest(create)) = decoded::<WatchRequest>(call).request_union
        else {
            return Vec::new();
        };
        let on_stream = self
            .watchers
            .iter()
            .filter(|(stream, ..)| *stream == call.stream);
        let watch_id = i64::try_from(on_stream.count()).expect("a test has few watchers");
        let replays = create.start_revision > 0;
        let watcher = (call.stream, watch_id, create);
        let response = WatchResponse {
            watch_id,
            created: true,
            ..WatchResponse::default()
        };
        let mut responses = vec![more(call.stream, &response)];
        if replays {
            responses.extend(
                self.history
                    .iter()
                    .filter_map(|event| notify(&watcher, event)),
            );
        }
        self.watchers.push(watcher);
        responses
    }
}

/// The response that tells a watcher of `event`, if it watches that.
fn notify(
    (stream, watch_id, create): &(StreamId, i64, WatchCreateRequest),
    event: &Event,
) -> Option<Response> {
    let kv = event.kv.as_ref()?;
    if kv.mod_revision < create.start_revision || !covers(&create.key, &create.range_end, &kv.key) {
        return None;
    }
    let mut event = event.clone();
    event.prev_kv.take_if(|_| !create.prev_kv);
    let response = WatchResponse {
        watch_id: *watch_id,
        events: vec![event],
        ..WatchResponse::default()
    };
    Some(more(*stream, &response))
}

fn covers(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    key == start || (start..end).contains(&key)
}

fn decoded<M: Message + Default>(call: &Call<'_>) -> M {
    M::decode(call.message).expect("the client writes good messages")
}

fn last(call: &Call<'_>, message: &impl Message) -> Response {
    Response {
        stream: call.stream,
        message: message.encode_to_vec(),
        last: true,
    }
}

fn more(stream: StreamId, message: &impl Message) -> Response {
    Response {
        stream,
        message: message.encode_to_vec(),
        last: false,
    }
}
