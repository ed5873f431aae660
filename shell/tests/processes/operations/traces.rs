//! Compares the spans of MetaStore with those of etcd, through one OTLP receiver.

use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use http::{HeaderMap, Response};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::*;
use metastore_test_support::etcd_programs::etcd;
use metastore_test_support::server_process::{ServerProcess, program_under_test};
use metastore_test_support::watch_stream::create;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, Span};
use prost::Message;
use tokio::net::{TcpListener, TcpStream};

/// The spans below a write that only MetaStore has.
const STAGES: [&str; 4] = ["queue", "replication", "fsync", "apply"];

async fn receive(socket: TcpStream, spans: Sender<ResourceSpans>) -> Option<()> {
    let mut connection = h2::server::handshake(socket).await.ok()?;
    loop {
        let ((request, mut respond), spans) = (connection.accept().await?.ok()?, spans.clone());
        tokio::spawn(async move {
            let (mut body, mut bytes) = (request.into_body(), Vec::new());
            while let Some(Ok(data)) = body.data().await {
                bytes.extend(data);
            }
            ExportTraceServiceRequest::decode(&bytes[5..])
                .unwrap()
                .resource_spans
                .into_iter()
                .for_each(|it| drop(spans.send(it)));
            let head = Response::builder()
                .header("content-type", "application/grpc")
                .body(())
                .unwrap();
            let mut stream = respond.send_response(head, false)?;
            stream.send_data(vec![0; 5].into(), false)?;
            stream.send_trailers(HeaderMap::from_iter([(
                tonic::Status::GRPC_STATUS,
                0.into(),
            )]))
        });
    }
}

fn with_parent<T>(message: T, flags: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let parent = format!("00-{}-{}-{flags}", "11".repeat(16), "22".repeat(8));
    request
        .metadata_mut()
        .insert("traceparent", parent.parse().unwrap());
    request
}

#[rustfmt::skip]
async fn make_calls(server: &ServerProcess) {
    let mut to = server.connect().await;
    let put = |key: &'static str| PutRequest { key: key.into(), ..Default::default() };
    let range = |revision| RangeRequest { key: "a".into(), range_end: "z".into(), limit: 3, revision, ..Default::default() };
    to.kv.put(put("no parent")).await.unwrap();
    to.kv.put(with_parent(put("not sampled"), "00")).await.unwrap();
    to.kv.put(with_parent(put("sampled"), "01")).await.unwrap();
    to.kv.range(with_parent(range(0), "01")).await.unwrap();
    to.kv.range(with_parent(range(99), "01")).await.unwrap_err();
    for op in [Op::RequestPut(put("t")), Op::RequestRange(range(0))] {
        let compare = vec![Compare { key: "c".into(), ..Default::default() }];
        to.kv.txn(with_parent(TxnRequest { compare, success: vec![RequestOp { request: Some(op) }], failure: vec![] }, "01")).await.unwrap();
    }
    to.kv.delete_range(with_parent(DeleteRangeRequest { key: "t".into(), ..Default::default() }, "01")).await.unwrap();
    to.kv.compact(with_parent(CompactionRequest { revision: 2, physical: true }, "01")).await.unwrap();
    to.lease.lease_grant(with_parent(LeaseGrantRequest { id: 7, ttl: 60 }, "01")).await.unwrap();
    let renewals = futures_util::stream::iter([LeaseKeepAliveRequest { id: 7 }]);
    let mut renewed = to.lease.lease_keep_alive(with_parent(renewals, "01")).await.unwrap().into_inner();
    while renewed.message().await.unwrap().is_some() {}
    to.lease.lease_revoke(with_parent(LeaseRevokeRequest { id: 7 }, "01")).await.unwrap();
    let watches = futures_util::stream::iter([create(WatchCreateRequest { key: "w".into(), prev_kv: true, ..Default::default() })]);
    to.watch.watch(with_parent(watches, "01")).await.unwrap().into_inner().message().await.unwrap();
}

/// One line for each call and for each of its children, without what must differ.
fn describe(spans: &[Span]) -> Vec<String> {
    let line = |span: &Span| {
        let parent = match spans.iter().find(|it| it.span_id == span.parent_span_id) {
            Some(parent) => parent.name.contains('/').then(|| parent.name.clone())?,
            None => span
                .name
                .contains('/')
                .then(|| format!("{:x?}", span.parent_span_id))?,
        };
        let attributes = span.attributes.iter().map(|it| {
            (
                &it.key,
                it.value.as_ref().filter(|_| it.key != "server.port"),
            )
        });
        let (attributes, events) = (
            std::collections::BTreeMap::from_iter(attributes),
            Vec::from_iter(span.events.iter().map(|it| &it.name)),
        );
        Some(format!(
            "{parent} > {} {} {attributes:?} {events:?} {}",
            span.name,
            span.kind,
            span.trace_id == [0x11; 16]
        ))
    };
    let mut lines = Vec::from_iter(
        spans
            .iter()
            .filter(|it| !STAGES.contains(&&*it.name))
            .filter_map(line),
    );
    lines.sort();
    lines
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_spans_and_their_sampling_are_those_of_etcd() {
    let (listener, (sender, received)) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), channel());
    let address = format!(
        "--distributed-tracing-address={}",
        listener.local_addr().unwrap()
    );
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(receive(socket, sender.clone()));
        }
    });
    for (rate, count) in [(0, 22), (1_000_000, 24)] {
        let spans_of = async |program: std::path::PathBuf| {
            let rate = format!("--distributed-tracing-sampling-rate={rate}");
            let mut server =
                ServerProcess::of(&program, &["--enable-distributed-tracing", &address, &rate]);
            server.start();
            make_calls(&server).await;
            // Both export every five seconds.
            tokio::time::sleep(Duration::from_secs(7)).await;
            Vec::from_iter(
                received
                    .try_iter()
                    .flat_map(|it| it.scope_spans)
                    .flat_map(|it| it.spans),
            )
        };
        let (theirs, ours) = (spans_of(etcd()).await, spans_of(program_under_test()).await);
        for (ours, theirs) in describe(&ours).iter().zip(&describe(&theirs)) {
            assert_eq!(ours, theirs);
        }
        assert_eq!([describe(&ours).len(), describe(&theirs).len()], [count; 2]);
        let put = ours.iter().find(|it| it.name == "put").unwrap();
        for stage in STAGES {
            assert!(
                ours.iter()
                    .any(|it| it.name == stage && it.parent_span_id == put.span_id),
                "{stage}"
            );
        }
    }
}
