//! Compressed requests and responses.

use futures_util::stream;
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest,
};
use metastore_test_support::{
    connection::single_threaded_runtime, server_process::ServerProcess, watch_stream::create,
};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Code, Response};

/// A value that is worth compressing.
const VALUE_BYTES: usize = 100_000;

/// The `grpc-encoding` of a response.
fn encoding<T>(response: &Response<T>) -> Option<&str> {
    let encoding = response.metadata().get("grpc-encoding")?;
    encoding.to_str().ok()
}

fn put(bytes: usize) -> PutRequest {
    PutRequest {
        key: b"k".to_vec(),
        value: vec![b'v'; bytes],
        ..PutRequest::default()
    }
}

fn range() -> RangeRequest {
    RangeRequest {
        key: b"k".to_vec(),
        ..RangeRequest::default()
    }
}

#[test]
fn responses_are_compressed_if_and_only_if_the_request_was() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let connection = server.connect().await;
        let mut kv = connection.kv.clone().send_compressed(Gzip);
        kv = kv.accept_compressed(Gzip);
        let written = kv.put(put(VALUE_BYTES)).await.expect("a put");
        assert_eq!(encoding(&written), Some("gzip"));
        let read = kv.range(range()).await.expect("a range");
        assert_eq!(encoding(&read), Some("gzip"));
        assert_eq!(read.into_inner().kvs[0].value.len(), VALUE_BYTES);

        let mut only_accepts = connection.kv.clone().accept_compressed(Gzip);
        let read = only_accepts.range(range()).await.expect("a range");
        assert_eq!(encoding(&read), None);
        assert_eq!(read.into_inner().kvs[0].value.len(), VALUE_BYTES);

        // A large message is sent uncompressed although the header names gzip: compressing it would take too long.
        kv.put(put(1 << 20)).await.expect("a put");
        let read = kv.range(range()).await.expect("a range").into_inner();
        assert_eq!(read.kvs[0].value.len(), 1 << 20);
    });
}

#[test]
fn streams_are_compressed_both_ways() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut connection = server.connect().await;
        connection.kv.put(put(VALUE_BYTES)).await.expect("a put");

        let first = create(WatchCreateRequest {
            key: b"k".to_vec(),
            start_revision: 1,
            ..WatchCreateRequest::default()
        });
        let mut watch = connection.watch.send_compressed(Gzip);
        watch = watch.accept_compressed(Gzip);
        let watching = watch.watch(stream::iter([first])).await.expect("a stream");
        assert_eq!(encoding(&watching), Some("gzip"));
        let mut watching = watching.into_inner();
        let created = watching.message().await.expect("a live stream");
        assert!(created.expect("a response").created);
        let reported = watching.message().await.expect("a live stream");
        let event = reported.expect("what happened").events.remove(0);
        assert_eq!(event.kv.expect("a key").value.len(), VALUE_BYTES);

        let mut lease = connection.lease.send_compressed(Gzip);
        lease = lease.accept_compressed(Gzip);
        let grant = LeaseGrantRequest { id: 7, ttl: 60 };
        lease.lease_grant(grant).await.expect("a lease");
        let renewals = stream::iter([LeaseKeepAliveRequest { id: 7 }]);
        let renewed = lease.lease_keep_alive(renewals).await.expect("a stream");
        let renewed = renewed.into_inner().message().await.expect("a lease");
        assert_eq!(renewed.expect("a response").ttl, 60);
    });
}

#[test]
fn size_limits_count_uncompressed_bytes() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let kv = server.connect().await.kv;
        let mut kv = kv.send_compressed(Gzip).accept_compressed(Gzip);
        for (bytes, code, text) in [
            (
                1_600_000,
                Code::InvalidArgument,
                "etcdserver: request is too large",
            ),
            (
                64 << 20,
                Code::ResourceExhausted,
                "grpc: received message after decompression larger than max 2097152",
            ),
        ] {
            let rejected = kv.put(put(bytes)).await.expect_err("it is too large");
            assert_eq!((rejected.code(), rejected.message()), (code, text));
        }
        let found = kv.range(range()).await.expect("a response").into_inner();
        assert_eq!(found.count, 0);
    });
}
