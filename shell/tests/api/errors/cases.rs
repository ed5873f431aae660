//! Invalid requests with their errors.

use metastore_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use metastore_test_support::operation::Operation;
use tonic::Code;

use super::requests::{
    compact, delete, delete_op, nested, put, put_op, put_op_of, put_request, range, read_op, txn,
};

pub(super) struct ErrorCase {
    pub(super) fact: &'static str,
    pub(super) request: Operation,
    pub(super) code: Code,
    pub(super) message: &'static str,
}

pub(super) fn error_cases() -> Vec<ErrorCase> {
    let mut all = errors_of_single_requests();
    all.extend(errors_of_transactions());
    all
}

fn errors_of_single_requests() -> Vec<ErrorCase> {
    let invalid = |fact, request, message| ErrorCase {
        fact,
        request,
        code: Code::InvalidArgument,
        message,
    };
    let out_of_range = |fact, request, message| ErrorCase {
        fact,
        request,
        code: Code::OutOfRange,
        message,
    };
    let ignoring = |ignore_value, ignore_lease| PutRequest {
        ignore_value,
        ignore_lease,
        ..put_request(b"not there", b"")
    };
    let with_value = PutRequest {
        value: b"v".to_vec(),
        ..ignoring(true, false)
    };
    let with_lease = PutRequest {
        lease: 1,
        ..ignoring(false, true)
    };
    vec![
        invalid("a range needs a key", range(b"", 0), NO_KEY),
        invalid("a put needs a key", put(b"", b"v"), NO_KEY),
        invalid("a delete needs a key", delete(b"", b""), NO_KEY),
        out_of_range(
            "the revision before the compact revision",
            range(b"there", COMPACTED - 1),
            COMPACTED_TEXT,
        ),
        out_of_range(
            "one after the newest is future",
            range(b"there", COMPACTED + 1),
            FUTURE_TEXT,
        ),
        out_of_range(
            "compacting twice at one revision",
            compact(COMPACTED),
            COMPACTED_TEXT,
        ),
        out_of_range("an older compact revision", compact(1), COMPACTED_TEXT),
        out_of_range(
            "compacting at a negative revision",
            compact(-1),
            COMPACTED_TEXT,
        ),
        out_of_range(
            "compacting beyond the newest",
            compact(COMPACTED + 1),
            FUTURE_TEXT,
        ),
        ErrorCase {
            fact: "a put with an unknown lease",
            request: Operation::Put(PutRequest {
                lease: 404,
                ..put_request(b"there", b"v")
            }),
            code: Code::NotFound,
            message: "etcdserver: requested lease not found",
        },
        invalid(
            "a kept value needs a record",
            Operation::Put(ignoring(true, false)),
            NOT_FOUND,
        ),
        invalid(
            "a kept lease needs a record",
            Operation::Put(ignoring(false, true)),
            NOT_FOUND,
        ),
        invalid(
            "both kept need a record",
            Operation::Put(ignoring(true, true)),
            NOT_FOUND,
        ),
        invalid(
            "a kept value leaves no place for one",
            Operation::Put(with_value),
            "etcdserver: value is provided",
        ),
        invalid(
            "a kept lease leaves no place for one",
            Operation::Put(with_lease),
            "etcdserver: lease is provided",
        ),
    ]
}

fn errors_of_transactions() -> Vec<ErrorCase> {
    let invalid = |fact, request, message| ErrorCase {
        fact,
        request,
        code: Code::InvalidArgument,
        message,
    };
    let out_of_range = |fact, revision, message| ErrorCase {
        fact,
        request: txn(&[], &[put_op(b"a", b""), read_op(revision)]),
        code: Code::OutOfRange,
        message,
    };
    let keyless = Compare::default();
    let compare_a = Compare {
        key: b"a".to_vec(),
        ..Compare::default()
    };
    let unset = RequestOp { request: None };
    let put_a = put_op(b"a", b"");
    let in_nested = |op: RequestOp| nested(std::slice::from_ref(&op));
    let valued = put_op_of(PutRequest {
        ignore_value: true,
        ..put_request(b"a", b"v")
    });
    let leased = put_op_of(PutRequest {
        lease: 404,
        ..put_request(b"a", b"")
    });
    let kept = put_op_of(PutRequest {
        ignore_value: true,
        ..put_request(b"not there", b"")
    });
    let failure_only = |op: RequestOp| {
        Operation::Txn(TxnRequest {
            failure: vec![op],
            ..TxnRequest::default()
        })
    };
    vec![
        invalid(
            "a compare needs a key",
            txn(std::slice::from_ref(&keyless), &[]),
            NO_KEY,
        ),
        invalid(
            "a put in a txn needs a key",
            txn(&[], &[put_op(b"", b"")]),
            NO_KEY,
        ),
        invalid(
            "a branch that will not run is checked",
            failure_only(put_op(b"", b"")),
            NO_KEY,
        ),
        invalid(
            "a nested op needs a key",
            txn(&[], &[in_nested(put_op(b"", b""))]),
            NO_KEY,
        ),
        invalid(
            "an op must be something",
            txn(&[], std::slice::from_ref(&unset)),
            NOT_FOUND,
        ),
        invalid(
            "a nested op must be something",
            txn(&[], &[in_nested(unset)]),
            NOT_FOUND,
        ),
        invalid(
            "a put in a txn is checked as a put",
            txn(&[], &[valued]),
            "etcdserver: value is provided",
        ),
        invalid(
            "129 ops are too many",
            txn(&[], &vec![read_op(0); 129]),
            TOO_MANY,
        ),
        invalid(
            "129 compares are too many",
            txn(&vec![compare_a; 129], &[]),
            TOO_MANY,
        ),
        invalid(
            "the size is checked before the keys",
            txn(&vec![keyless; 129], &[]),
            TOO_MANY,
        ),
        invalid(
            "ops count through the nesting",
            txn(&[], &vec![in_nested(read_op(0)); 128]),
            TOO_MANY,
        ),
        invalid(
            "one key is put once",
            txn(&[], &[put_a.clone(), put_a.clone()]),
            DUPLICATE,
        ),
        invalid(
            "a put key is not deleted",
            txn(&[], &[put_a.clone(), delete_op(b"a", b"b")]),
            DUPLICATE,
        ),
        invalid(
            "in either order",
            txn(&[], &[delete_op(b"a", b"b"), put_a.clone()]),
            DUPLICATE,
        ),
        invalid(
            "nor in a nested txn",
            txn(&[], &[put_a.clone(), in_nested(put_a.clone())]),
            DUPLICATE,
        ),
        invalid(
            "siblings exclude each other",
            txn(&[], &[in_nested(put_a.clone()), in_nested(put_a)]),
            DUPLICATE,
        ),
        invalid(
            "a kept value in a txn needs a record",
            txn(&[], &[kept]),
            NOT_FOUND,
        ),
        ErrorCase {
            fact: "a put in a txn with an unknown lease",
            request: txn(&[], &[leased]),
            code: Code::NotFound,
            message: "etcdserver: requested lease not found",
        },
        out_of_range(
            "a range in a txn at a future revision",
            COMPACTED + 1,
            FUTURE_TEXT,
        ),
        out_of_range(
            "a range in a txn at a compacted revision",
            COMPACTED - 1,
            COMPACTED_TEXT,
        ),
        out_of_range(
            "a range in a txn at a negative revision",
            -1,
            COMPACTED_TEXT,
        ),
    ]
}

/// The newest revision during these tests, which is also the compact revision.
pub(super) const COMPACTED: i64 = 5;
pub(super) const NO_KEY: &str = "etcdserver: key is not provided";
const NOT_FOUND: &str = "etcdserver: key not found";
const TOO_MANY: &str = "etcdserver: too many operations in txn request";
const DUPLICATE: &str = "etcdserver: duplicate key given in txn request";
pub(super) const COMPACTED_TEXT: &str = "etcdserver: mvcc: required revision has been compacted";
pub(super) const FUTURE_TEXT: &str = "etcdserver: mvcc: required revision is a future revision";
