//! A tenant whose prefixes have quotas, and the operator who changes those quotas. Most quotas are so close to the
//! stored size that a few bytes decide whether a write fits.

use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::model::Op;
use metastore_checkers::prefix_quota::{self, Settings};
use metastore_core::api::command::Request;
use metastore_core::api::error::SpaceError;
use metastore_proto::etcdserverpb::request_op::Request as Operation;
use metastore_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use metastore_proto::metastorepb::{PrefixQuota, Quotas};

use crate::clients::client::Client;
use crate::cluster::Process;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;

/// Three nested prefixes, a sibling, and one under which other clients write, delete and compact. The quota of the last
/// one is never reached.
const PREFIXES: [&str; 5] = ["q", "q/a", "q/a/", "q/b", "k0"];
/// The tenant writes all but the last.
const KEYS: [&str; 6] = ["q/a", "q/ab", "q/a/1", "q/b1", "q/c", "k01"];

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    let mut settings = Settings::default();
    while client.is_active() {
        client.pick_member();
        if let Some(process) = client.cluster.process(client.member) {
            if client.rng.permille(200) {
                set_quota(&mut client, &process, &mut settings).await;
            } else if let Err(mut failure) = write(&mut client, &process, &settings).await {
                failure.details = format!("m{}: {}", process.id, failure.details);
                return client.cluster.fail(failure);
            }
        }
        sleep(Duration::from_millis(client.rng.between(20, 300))).await;
    }
}

async fn set_quota(client: &mut Client, process: &Process, settings: &mut Settings) {
    let prefix: Vec<u8> = PREFIXES[client.rng.index(PREFIXES.len())].into();
    let stored = prefix_quota::stored(&process.published.borrow().view, &prefix);
    let bytes = match client.rng.permille(200) {
        true => 0,
        false if prefix == PREFIXES[PREFIXES.len() - 1].as_bytes() => 1 << 40,
        false => stored + client.rng.between(1, 2000),
    };
    let quota = PrefixQuota { prefix, bytes };
    let change = Request::Quotas(Quotas {
        prefixes: vec![quota.clone()],
        ..Quotas::default()
    });
    let result = client.cluster.command(process.id, change).await;
    let applied = process.published.borrow().applied;
    settings.changed(&quota, result.and_then(Result::ok).map(|_| applied));
}

/// Asks the admission about a transaction, which is not sent, and about a put, which is sent.
async fn write(client: &mut Client, process: &Process, settings: &Settings) -> Result<(), Failure> {
    {
        let published = process.published.borrow();
        settings.check(&published.quotas, published.applied)?;
    }
    let txn = txn(&mut client.rng, 1);
    check_verdict(client, process, &txn)?;
    let key: Vec<u8> = KEYS[client.rng.index(KEYS.len() - 1)].into();
    let value = client.unique_word();
    let txn = TxnRequest {
        success: vec![put(key.clone(), value.clone())],
        ..TxnRequest::default()
    };
    check_verdict(client, process, &txn)?;
    client.perform(Op::put(key, value)).await;
    Ok(())
}

fn check_verdict(client: &Client, process: &Process, txn: &TxnRequest) -> Result<(), Failure> {
    let request = match (txn.success.as_slice(), txn.failure.is_empty()) {
        ([only], true) if let Some(Operation::RequestPut(put)) = &only.request => {
            Request::Put(put.clone())
        }
        _ => Request::Txn(txn.clone()),
    };
    let (cluster, published) = (&client.cluster, process.published.borrow());
    let rejection = match published.space().check(&request.into()) {
        Ok(()) => None,
        Err(SpaceError::Prefix(full)) => Some(*full),
        Err(_) => return Ok(()),
    };
    let some = &cluster.sometimes;
    some.saw_if(rejection.is_some(), Situation::PrefixFull);
    let state = (&published.view, &*published.quotas);
    prefix_quota::check_admission(state, txn, rejection.as_ref())
}

fn txn(rng: &mut Rng, depth: u64) -> TxnRequest {
    let mut branch = || (0..rng.index(3)).map(|_| operation(rng, depth)).collect();
    TxnRequest {
        compare: Vec::new(),
        success: branch(),
        failure: branch(),
    }
}

fn operation(rng: &mut Rng, depth: u64) -> RequestOp {
    match depth > 0 && rng.permille(250) {
        true => RequestOp {
            request: Some(Operation::RequestTxn(txn(rng, depth - 1))),
        },
        false => put(KEYS[rng.index(KEYS.len())].into(), vec![0; rng.index(200)]),
    }
}

fn put(key: Vec<u8>, value: Vec<u8>) -> RequestOp {
    let put = PutRequest {
        key,
        value,
        ..PutRequest::default()
    };
    RequestOp {
        request: Some(Operation::RequestPut(put)),
    }
}
