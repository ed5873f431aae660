//! A small store with watchers and leases, for tests. It implements the calls that the load generator makes.

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::compare::TargetUnion;
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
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
    leases: i64,
    /// Executes transactions even if their compares fail, which is wrong.
    pub(crate) ignores_compares: bool,
}

impl Store {
    /// The responses to `call`, on its stream and on watch streams.
    pub(crate) fn respond(&mut self, call: &Call<'_>) -> Vec<Response> {
        match call.path {
            "/etcdserverpb.KV/Put" => {
                let mut responses = self.put(decoded::<PutRequest>(call));
                responses.push(last(call, &PutResponse::default()));
                responses
            }
            "/etcdserverpb.KV/Range" => {
                let range = decoded::<RangeRequest>(call);
                let kvs: Vec<KeyValue> =
                    self.records.get(&range.key).cloned().into_iter().collect();
                let count = i64::from(!kvs.is_empty());
                let response = RangeResponse {
                    kvs,
                    count,
                    ..RangeResponse::default()
                };
                vec![last(call, &response)]
            }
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
        self.revision += 1;
        let before = self.records.get(&put.key);
        let record = KeyValue {
            mod_revision: self.revision,
            version: before.map_or(0, |record| record.version) + 1,
            key: put.key.clone(),
            value: put.value,
            ..KeyValue::default()
        };
        let events = self
            .watchers
            .iter()
            .filter(|(_, _, create)| watches(create, &put.key));
        let responses = events.map(|(stream, watch_id, _)| {
            let event = Event {
                kv: Some(record.clone()),
                ..Event::default()
            };
            let response = WatchResponse {
                watch_id: *watch_id,
                events: vec![event],
                ..WatchResponse::default()
            };
            more(*stream, &response)
        });
        let responses = responses.collect();
        self.records.insert(put.key, record);
        responses
    }

    fn txn(&mut self, call: &Call<'_>) -> Vec<Response> {
        let txn = decoded::<TxnRequest>(call);
        let held = txn.compare.iter().all(|compare| {
            let revision = self
                .records
                .get(&compare.key)
                .map_or(0, |record| record.mod_revision);
            compare.target_union == Some(TargetUnion::ModRevision(revision))
        });
        let succeeded = held || self.ignores_compares;
        let mut responses = Vec::new();
        for operation in txn.success.into_iter().filter(|_| succeeded) {
            if let Some(Request::RequestPut(put)) = operation.request {
                responses.extend(self.put(put));
            }
        }
        let response = TxnResponse {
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
        self.watchers.push((call.stream, watch_id, create));
        let response = WatchResponse {
            watch_id,
            created: true,
            ..WatchResponse::default()
        };
        vec![more(call.stream, &response)]
    }
}

fn watches(create: &WatchCreateRequest, key: &Vec<u8>) -> bool {
    key == &create.key || (&create.key..&create.range_end).contains(&key)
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
