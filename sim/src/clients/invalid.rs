//! A client whose requests are mostly invalid. Admission must reject exactly the requests that the reference model
//! rejects, with the same error. Puts that ask to keep the value or the lease of a missing key must be rejected when
//! they are applied.

use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::{KvError, RequestError};
use metastore_core::api::validate::TxnLimits;
use metastore_core::member::admission::{self, AdmissionError, AdmissionLimits, Operation};
use metastore_model::{Error, validate};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::clients::client::Client;
use crate::cluster::Process;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    while client.is_active() {
        client.pick_member();
        if let Some(process) = client.cluster.process(client.member) {
            let checked = match client.rng.permille(900) {
                true => check_admission(&mut client, &process),
                false => check_missing_key(&mut client, &process).await,
            };
            if let Err(details) = checked {
                return client.cluster.fail(Failure::new(
                    "answers",
                    format!("m{}: {details}", process.id),
                ));
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
}

fn check_admission(client: &mut Client, process: &Process) -> Result<(), String> {
    let txn = txn(&mut client.rng, 2);
    let limits = AdmissionLimits {
        request_bytes_max: u64::MAX,
        shape: TxnLimits {
            txn_operations_max: OPERATIONS_MAX,
        },
    };
    let command = Command::from(Request::Txn(txn.clone()));
    let found = match admission::admit(
        Operation::Command(&command),
        &process.published.borrow(),
        &limits,
    ) {
        Err(AdmissionError::Invalid(error)) => Err(Error::of(error)),
        _ => Ok(()),
    };
    let expected = validate::txn(&txn, OPERATIONS_MAX);
    client
        .cluster
        .sometimes
        .saw_if(found.is_err(), Situation::InvalidRejected);
    match found == expected {
        true => Ok(()),
        false => Err(format!("{txn:?} is {found:?}, and should be {expected:?}")),
    }
}

async fn check_missing_key(client: &mut Client, process: &Process) -> Result<(), String> {
    let (ignore_value, ignore_lease) =
        [(true, false), (false, true), (true, true)][client.rng.index(3)];
    let put = PutRequest {
        key: b"never".to_vec(),
        ignore_value,
        ignore_lease,
        ..PutRequest::default()
    };
    let answer = Channel::new();
    process
        .inbox
        .push(Call::Command(Request::Put(put.clone()), answer.clone()));
    match answer
        .recv_until(Some(now() + Duration::from_secs(4)))
        .await
    {
        Some(Err(RequestError::Kv(KvError::KeyNotFound))) => Ok(()),
        Some(wrong @ (Ok(_) | Err(RequestError::Kv(_)))) => {
            Err(format!("{put:?} of a missing key gets {wrong:?}"))
        }
        _ => Ok(()),
    }
}

fn txn(rng: &mut Rng, depth: u64) -> TxnRequest {
    let compares = rng.index(3);
    let compare = (0..compares)
        .map(|_| Compare {
            key: key(rng),
            ..Compare::default()
        })
        .collect();
    let mut branch = || (0..rng.index(4)).map(|_| operation(rng, depth)).collect();
    TxnRequest {
        compare,
        success: branch(),
        failure: branch(),
    }
}

fn operation(rng: &mut Rng, depth: u64) -> RequestOp {
    let request = match rng.index(30) {
        0 => None,
        1..5 if depth > 0 => Some(Op::RequestTxn(txn(rng, depth - 1))),
        1..10 => Some(Op::RequestRange(RangeRequest {
            key: key(rng),
            sort_order: 3 * i32::from(rng.permille(50)),
            ..RangeRequest::default()
        })),
        10..15 => Some(Op::RequestDeleteRange(DeleteRangeRequest {
            key: key(rng),
            range_end: [&b""[..], b"\0", b"c"][rng.index(3)].to_vec(),
            prev_kv: false,
        })),
        _ => Some(Op::RequestPut(PutRequest {
            key: key(rng),
            value: vec![b'v'; rng.index(2)],
            lease: rng.permille(500).into(),
            ignore_value: rng.permille(50),
            ignore_lease: rng.permille(50),
            prev_kv: false,
        })),
    };
    RequestOp { request }
}

fn key(rng: &mut Rng) -> Vec<u8> {
    match rng.permille(30) {
        true => Vec::new(),
        false => vec![b"abcde"[rng.index(5)]],
    }
}

/// So few that nested transactions exceed them.
const OPERATIONS_MAX: usize = 5;
