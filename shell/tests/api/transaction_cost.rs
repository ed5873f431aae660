//! A small transaction that would read hundreds of millions of keys is rejected before it is proposed.

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, StatusRequest, TxnRequest,
};
use metastore_test_support::{
    connection::{Connection, single_threaded_runtime},
    operation::{Operation, Response},
    server_process::ServerProcess,
};
use tonic::Code;

/// Written in batches of the largest transaction.
const KEYS: usize = 20 * BATCH;
const BATCH: usize = 128;

#[test]
fn a_transaction_that_does_too_much_is_rejected_before_it_is_proposed() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut connection = server.connect().await;
        for batch in 0..KEYS / BATCH {
            let puts = (0..BATCH).map(|index| put(format!("k{batch}-{index}")));
            let filled = txn(Vec::new(), puts.collect()).send(&mut connection).await;
            assert!(matches!(filled, Response::Txn(_)), "{filled:?}");
        }
        let before = log_length(&mut connection).await;
        // 3,660 compares in a request of 60 kB.
        let error = Response::Error {
            code: Code::InvalidArgument,
            message: "etcdserver: too many operations in txn request".to_owned(),
        };
        assert_eq!(nested(60).send(&mut connection).await, error);
        assert_eq!(log_length(&mut connection).await, before);
        let fair = nested(10).send(&mut connection).await;
        assert!(matches!(fair, Response::Txn(_)), "{fair:?}");
        // A single delete has no such limit.
        let all = DeleteRangeRequest {
            key: b"k".to_vec(),
            range_end: b"l".to_vec(),
            ..DeleteRangeRequest::default()
        };
        let deleted = Operation::Delete(all).send(&mut connection).await;
        let Response::Delete(deleted) = deleted else {
            panic!("{deleted:?}")
        };
        assert_eq!(deleted.deleted, KEYS as i64);
    });
}

async fn log_length(connection: &mut Connection) -> u64 {
    let status = connection
        .maintenance
        .status(StatusRequest::default())
        .await;
    status.expect("a status").into_inner().raft_index
}

fn txn(compare: Vec<Compare>, success: Vec<RequestOp>) -> Operation {
    Operation::Txn(TxnRequest {
        compare,
        success,
        ..TxnRequest::default()
    })
}

fn put(key: String) -> RequestOp {
    let put = PutRequest {
        key: key.into_bytes(),
        ..PutRequest::default()
    };
    RequestOp {
        request: Some(Request::RequestPut(put)),
    }
}

/// A transaction of `width` nested ones, each with `width` compares over all keys.
fn nested(width: usize) -> Operation {
    let all_exist = Compare {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        target: CompareTarget::Version as i32,
        result: CompareResult::Greater as i32,
        target_union: Some(TargetUnion::Version(0)),
    };
    let inner = TxnRequest {
        compare: vec![all_exist.clone(); width],
        ..TxnRequest::default()
    };
    let inner = RequestOp {
        request: Some(Request::RequestTxn(inner)),
    };
    txn(vec![all_exist; width], vec![inner; width])
}
