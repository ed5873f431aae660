//! Each error of the key-value API, with its exact code and text.

mod cases;
mod requests;

use cases::{COMPACTED, COMPACTED_TEXT, FUTURE_TEXT, NO_KEY, error_cases};
use http::uri::PathAndQuery;
use metastore_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    PutResponse, RangeRequest, TxnRequest,
};
use metastore_test_support::{
    connection::{Connection, single_threaded_runtime},
    operation::{Operation, Response},
    server_process::ServerProcess,
};
use prost::Message;
use requests::{
    compact, delete, delete_op, everything, put, put_op, put_op_of, put_request, range, range_op,
    read_op, txn,
};
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

fn with_a_server(flags: &[&str], test: impl AsyncFnOnce(Connection)) {
    let mut server = ServerProcess::metastore(flags);
    server.start();
    single_threaded_runtime().block_on(async {
        test(server.connect().await).await;
    });
}

#[test]
fn every_error_has_etcds_code_and_text_and_changes_nothing() {
    with_a_server(&[], async |mut connection| {
        for revision in 2..=COMPACTED {
            let response = put(b"there", revision.to_string().as_bytes())
                .send(&mut connection)
                .await;
            assert_eq!(response.revision(), Some(revision), "{response:?}");
        }
        let negative = compact(-1).send(&mut connection).await;
        assert_eq!(
            negative,
            rejected(Code::OutOfRange, COMPACTED_TEXT),
            "before any compaction"
        );
        let compacted = compact(COMPACTED).send(&mut connection).await;
        assert_eq!(compacted.revision(), Some(COMPACTED), "{compacted:?}");
        let before = everything().send(&mut connection).await;

        let mut wrong = Vec::new();
        for case in error_cases() {
            let response = case.request.send(&mut connection).await;
            if response != rejected(case.code, case.message) {
                wrong.push(format!(
                    "{}: expected {:?} {:?}, got {response:?}",
                    case.fact, case.code, case.message
                ));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        assert_eq!(
            everything().send(&mut connection).await,
            before,
            "a rejected request changed something"
        );
    });
}

#[test]
fn an_unknown_sort_is_rejected() {
    with_a_server(&[], async |mut connection| {
        let good = RangeRequest {
            key: b"a".to_vec(),
            ..RangeRequest::default()
        };
        for (order, target) in [(3, 0), (-1, 0), (0, 5), (0, -1), (1, 5), (9, 9)] {
            let mut request = RangeRequest {
                sort_order: order,
                sort_target: target,
                ..good.clone()
            };
            let invalid = rejected(Code::InvalidArgument, "etcdserver: invalid sort option");
            let response = Operation::Range(request.clone())
                .send(&mut connection)
                .await;
            assert_eq!(response, invalid, "order {order}, target {target}");
            let response = txn(&[], &[range_op(request.clone())])
                .send(&mut connection)
                .await;
            assert_eq!(
                response, invalid,
                "order {order}, target {target} inside a transaction"
            );
            request.key.clear();
            let response = Operation::Range(request).send(&mut connection).await;
            assert_eq!(
                response,
                rejected(Code::InvalidArgument, NO_KEY),
                "the key is checked first"
            );
        }
    });
}

#[test]
fn a_range_stream_rejects_sorts_and_revision_filters() {
    with_a_server(&[], async |mut connection| {
        let good = RangeRequest {
            key: b"a".to_vec(),
            ..RangeRequest::default()
        };
        let sorted = RangeRequest {
            sort_order: 2,
            ..good.clone()
        };
        let filtered = RangeRequest {
            min_mod_revision: 1,
            ..good.clone()
        };
        for (request, code, message) in [
            (RangeRequest::default(), Code::InvalidArgument, NO_KEY),
            (
                sorted,
                Code::Unimplemented,
                "RangeStream does not support custom sort orders",
            ),
            (
                filtered,
                Code::Unimplemented,
                "RangeStream does not support revision filters",
            ),
        ] {
            let status = match connection.kv.range_stream(request).await {
                Err(status) => status,
                Ok(stream) => stream.into_inner().message().await.expect_err("an error"),
            };
            assert_eq!((status.code(), status.message()), (code, message));
        }
        let mut stream = connection
            .kv
            .range_stream(good)
            .await
            .expect("a stream")
            .into_inner();
        let only = stream
            .message()
            .await
            .expect("a chunk")
            .expect("at least one chunk");
        assert_eq!(
            only.range_response
                .expect("a response")
                .header
                .expect("a header")
                .revision,
            1
        );
    });
}

#[test]
fn a_request_above_the_size_limits_is_rejected_and_one_below_is_not() {
    with_a_server(&[], async |mut connection| {
        let below = put(b"a", &vec![b'v'; REQUEST_BYTES_MAX - 1024])
            .send(&mut connection)
            .await;
        assert_eq!(below.revision(), Some(2), "{:?}", below.outcome());

        let too_large = rejected(Code::InvalidArgument, "etcdserver: request is too large");
        let above = put(b"a", &vec![b'v'; REQUEST_BYTES_MAX + 1])
            .send(&mut connection)
            .await;
        assert_eq!(above, too_large);
        let halves = [b"a", b"b"].map(|key| put_op(key, &vec![b'v'; REQUEST_BYTES_MAX / 2]));
        assert_eq!(txn(&[], &halves).send(&mut connection).await, too_large);

        let request = put_request(b"a", &vec![b'v'; FRAME_BYTES_MAX]);
        let length = request.encoded_len();
        let response = Operation::Put(request).send(&mut connection).await;
        let message =
            format!("grpc: received message larger than max ({length} vs. {FRAME_BYTES_MAX})");
        assert_eq!(response, rejected(Code::ResourceExhausted, &message));

        // The connection is still open, and nothing else was written.
        let after = put(b"a", b"").send(&mut connection).await;
        assert_eq!(after.revision(), Some(3), "{after:?}");
    });
}

/// The limit of a request's size holds only for what is written to the log.
#[test]
fn a_read_may_be_as_large_as_a_message() {
    with_a_server(&[], async |mut connection| {
        for length in [REQUEST_BYTES_MAX + 1, FRAME_BYTES_MAX - 1024] {
            let long = vec![b'k'; length];
            let response = range(&long, 0).send(&mut connection).await;
            assert_eq!(response.revision(), Some(1), "{}", response.outcome());
            let request = RangeRequest {
                key: long,
                ..RangeRequest::default()
            };
            let reads = txn(&[], &[range_op(request)]);
            let response = reads.send(&mut connection).await;
            assert_eq!(response.outcome(), "succeeded");
        }
    });
}

/// Sends requests until one is rejected because the store is full.
async fn fill(requests: impl Iterator<Item = Operation>, connection: &mut Connection) {
    for request in requests.take(QUOTA_BYTES / 64) {
        let response = request.send(connection).await;
        if response == rejected(Code::ResourceExhausted, FULL) {
            return;
        }
        assert_eq!(response.outcome(), "ok");
    }
    panic!("there is room for more than the quota");
}

#[test]
fn a_full_store_rejects_writes_that_add_and_accepts_those_that_free() {
    let flag = format!("--quota-backend-bytes={QUOTA_BYTES}");
    with_a_server(&[&flag], async |mut connection| {
        let grant = |id| Operation::Grant(LeaseGrantRequest { id, ttl: 600 });
        assert_eq!(grant(1).send(&mut connection).await.outcome(), "ok");
        for length in [10_000, 1_000, 100, 0] {
            let request = put(b"a", &vec![b'v'; length]);
            fill(std::iter::repeat(request), &mut connection).await;
        }
        fill((2..).map(grant), &mut connection).await;

        let read = range(b"a", 0).send(&mut connection).await;
        let newest = read.revision().expect("reads are served");
        let not_run = Operation::Txn(TxnRequest {
            success: vec![read_op(0)],
            failure: vec![put_op(b"b", b"")],
            ..TxnRequest::default()
        });
        let any = Operation::GrantAnyId { ttl: 600 };
        for adds in [put(b"a", b""), put(b"b", b""), not_run, any.clone()] {
            let response = adds.send(&mut connection).await;
            assert_eq!(
                response,
                rejected(Code::ResourceExhausted, FULL),
                "{adds:?}"
            );
        }

        let deletes = txn(&[], &[delete_op(b"a", b""), delete_op(b"b", b"c")]);
        let response = deletes.send(&mut connection).await;
        assert_eq!(response.revision(), Some(newest + 1), "{response:?}");
        let compaction = Operation::Compact(CompactionRequest {
            revision: newest + 1,
            physical: true,
        });
        let revocation = Operation::Revoke(LeaseRevokeRequest { id: 1 });
        for frees in [delete(b"a", b"b"), compaction, revocation] {
            let response = frees.send(&mut connection).await;
            assert_eq!(response.revision(), Some(newest + 1), "{response:?}");
        }
        // There is space again.
        let response = put(b"a", &[b'v'; 10_000]).send(&mut connection).await;
        assert_eq!(
            response.revision(),
            Some(newest + 2),
            "{}",
            response.outcome()
        );
        assert_eq!(any.send(&mut connection).await.outcome(), "ok");
    });
}

#[test]
fn hash_kv_of_a_compacted_or_future_revision() {
    with_a_server(&[], async |mut connection| {
        for revision in 2..=COMPACTED + 1 {
            let response = put(b"a", b"").send(&mut connection).await;
            assert_eq!(response.revision(), Some(revision), "{response:?}");
        }
        compact(COMPACTED).send(&mut connection).await;
        for (revision, expected) in [
            (1, Err(COMPACTED_TEXT)),
            (COMPACTED - 1, Err(COMPACTED_TEXT)),
            (COMPACTED, Ok(COMPACTED)),
            (0, Ok(COMPACTED + 1)),
            (COMPACTED + 2, Err(FUTURE_TEXT)),
            (i64::MAX, Err(FUTURE_TEXT)),
        ] {
            let request = HashKvRequest { revision };
            let response = connection.maintenance.hash_kv(request).await;
            let reported = response.map(|it| it.into_inner().hash_revision);
            let reported = reported.map_err(|it| (it.code(), it.message().to_owned()));
            let expected = expected.map_err(|text| (Code::OutOfRange, text.to_owned()));
            assert_eq!(reported, expected, "{revision}");
        }
        // The hash at a compacted revision is remembered, with the compact revision before it.
        let request = HashKvRequest {
            revision: COMPACTED,
        };
        let mut hash = async || {
            let response = connection.maintenance.hash_kv(request).await;
            let reported = response.expect("it is remembered").into_inner();
            (
                reported.hash,
                reported.compact_revision,
                reported.hash_revision,
            )
        };
        let before = hash().await;
        assert_eq!((before.1, before.2), (-1, COMPACTED));
        let mut kv = connection.kv.clone();
        let compaction = CompactionRequest {
            revision: COMPACTED + 1,
            physical: true,
        };
        kv.compact(compaction).await.expect("a later compaction");
        assert_eq!(hash().await, before);
    });
}

/// Sends a message that is too large to any method. It is rejected before it is decoded.
async fn send_oversized(channel: &Channel, path: &'static str, messages: &[PutRequest]) -> Status {
    let codec = ProstCodec::<PutRequest, PutResponse>::default();
    let mut client = Grpc::new(channel.clone());
    client.ready().await.expect("a ready server");
    let requests = futures_util::stream::iter(messages.to_vec());
    let path = PathAndQuery::from_static(path);
    let responses = client.streaming(tonic::Request::new(requests), path, codec);
    let mut responses = match responses.await {
        Ok(responses) => responses.into_inner(),
        Err(rejected) => return rejected,
    };
    loop {
        match responses.message().await {
            Ok(response) => assert!(response.is_some(), "the stream ended without an error"),
            Err(rejected) => return rejected,
        }
    }
}

#[test]
fn a_message_above_the_limit_has_the_same_error_in_every_service() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let channel = Channel::from_shared(server.client_url()).expect("a URL");
        let channel = channel.connect().await.expect("a ready server");
        let large = put_request(b"a", &vec![b'v'; FRAME_BYTES_MAX]);
        let length = large.encoded_len();
        let message =
            format!("grpc: received message larger than max ({length} vs. {FRAME_BYTES_MAX})");
        let at_once = [
            "/etcdserverpb.KV/Put",
            "/etcdserverpb.Lease/LeaseGrant",
            "/etcdserverpb.Cluster/MemberList",
            "/etcdserverpb.Maintenance/Status",
            "/v3lockpb.Lock/Lock",
            "/v3electionpb.Election/Campaign",
            "/v3electionpb.Election/Observe",
            "/grpc.health.v1.Health/Check",
        ];
        for path in at_once {
            let rejected = send_oversized(&channel, path, std::slice::from_ref(&large)).await;
            let reported = (rejected.code(), rejected.message());
            assert_eq!(
                reported,
                (Code::ResourceExhausted, message.as_str()),
                "{path}"
            );
        }
        // On an open stream, the error follows the earlier responses.
        let on_the_way = [
            "/etcdserverpb.Watch/Watch",
            "/etcdserverpb.Lease/LeaseKeepAlive",
        ];
        for path in on_the_way {
            let messages = [PutRequest::default(), large.clone()];
            let rejected = send_oversized(&channel, path, &messages).await;
            let reported = (rejected.code(), rejected.message());
            assert_eq!(
                reported,
                (Code::ResourceExhausted, message.as_str()),
                "{path}"
            );
        }
    });
}

#[test]
fn a_client_version_must_be_text_and_any_text_is_accepted() {
    with_a_server(&[], async |mut connection| {
        for (version, code) in [(&b"\xff"[..], Code::InvalidArgument), (b"3.7", Code::Ok)] {
            let version = AsciiMetadataValue::try_from(version).expect("bytes a header may have");
            let mut request = tonic::Request::new(put_request(b"k", b"v"));
            let mut renewals = tonic::Request::new(futures_util::stream::empty());
            for metadata in [request.metadata_mut(), renewals.metadata_mut()] {
                metadata.insert("client-api-version", version.clone());
            }
            let put = connection.kv.put(request).await.map(drop);
            let stream = connection.lease.lease_keep_alive(renewals).await.map(drop);
            for response in [put, stream] {
                let status = response.err().unwrap_or_else(|| Status::new(Code::Ok, ""));
                assert_eq!(status.code(), code, "{status}");
                if code != Code::Ok {
                    assert_eq!(status.message(), "etcdserver: invalid client api version");
                }
            }
        }
    });
}

/// A delete with `range_end` = `\0` does not count as overlapping a put, so this request passes every check.
#[test]
fn a_put_that_keeps_a_value_that_its_txn_deleted_never_stops_the_server() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    let keeping = put_op_of(PutRequest {
        ignore_value: true,
        ..put_request(b"a", b"")
    });
    let request = txn(&[], &[delete_op(b"a", &[0]), keeping]);
    let before_and_after = [false, true].map(|again| {
        if again {
            server.kill();
            server.start();
        }
        single_threaded_runtime().block_on(async {
            let mut connection = server.connect().await;
            if !again {
                let response = put(b"a", b"v").send(&mut connection).await;
                assert_eq!(response.revision(), Some(2));
                request.send(&mut connection).await;
            }
            match everything().send(&mut connection).await {
                Response::Range(response) => response.kvs,
                other => panic!("the server no longer reads: {other:?}"),
            }
        })
    });
    assert_eq!(
        before_and_after[0], before_and_after[1],
        "replaying the log gave another state"
    );
}

fn rejected(code: Code, message: &str) -> Response {
    Response::Error {
        code,
        message: message.to_owned(),
    }
}

const REQUEST_BYTES_MAX: usize = 1_572_864;
const FRAME_BYTES_MAX: usize = REQUEST_BYTES_MAX + 512 * 1024;
const QUOTA_BYTES: usize = 100_000;
const FULL: &str = "etcdserver: mvcc: database space exceeded";
