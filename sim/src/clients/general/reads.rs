//! Serves reads from a published view in each of the ways that a server does, and compares them with the model.

use std::sync::Arc;

use metastore_core::api::auth::Caller;
use metastore_core::api::command::Request;
use metastore_core::api::error::KvError;
use metastore_core::member::admission::Operation;
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{LazyMessage, RangeSelection, View, txn};
use metastore_core::state::published::Published;
use metastore_model::Error;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use prost::Message;
use prost::encoding::message::{encoded_len, encoded_len_repeated};

use super::requests::Draw;
use super::{LIMITS, wait_for_view};
use crate::clients::client::Client;
use crate::cluster::Process;
use crate::cluster::requests::range_as_sent;
use crate::cluster::values;
use crate::reference::difference::{brief, same};
use crate::reference::{Model, work};

/// Runs `check` on the newest view of a process and on the model at its index. `request` describes the request.
pub(super) fn compare(
    client: &Client,
    process: &Process,
    request: &dyn std::fmt::Debug,
    check: impl FnOnce(&Published, &Model) -> Result<(), String>,
) {
    let (published, reference) = (
        process.published.borrow(),
        client.cluster.reference.borrow(),
    );
    if let Some(Err(why)) = reference
        .at(published.applied)
        .map(|model| check(&published, model))
    {
        let why = format!("client {} reads {}\n{why}", client.number, brief(request));
        client
            .cluster
            .fail_at("reference", process.id, published.applied, why);
    }
}

/// Reads a range at once, as a page of limited size, or as a stream.
pub(super) async fn range(mut draw: Draw<'_>, process: &Process, caller: &Caller) {
    let (request, way, bytes) = (
        draw.range(),
        draw.client.rng.index(3),
        draw.pick(&[1, 60, 200, 5000]),
    );
    let operation = match way {
        0 => Operation::RangeStream(&request, caller),
        _ => Operation::Range(&request, caller),
    };
    let counts_first = draw.odds(500);
    let Ok(admission) = draw.client.cluster.admit(process, operation, &LIMITS) else {
        return;
    };
    if !wait_for_view(draw.client, admission).await {
        return;
    }
    compare(
        draw.client,
        process,
        &request,
        |Published { view, .. }, model| {
            let mut expected = model.kv.range(&request);
            expected
                .iter()
                .try_for_each(|it| check_read_cost(view, &request, it))?;
            let found = match way {
                0 => stream(view, &request, bytes, counts_first),
                1 => {
                    expected.iter_mut().for_each(|it| cut_to_page(it, bytes));
                    let page = view.select_page(
                        &request,
                        bytes,
                        &mut Work::cancellable(u64::MAX, Arc::default()),
                    );
                    page.map(|page| {
                        let announced = (page.count(), page.kvs_bytes());
                        let response: RangeResponse = decode(page.into_message());
                        assert_eq!(
                            announced,
                            (response.count, encoded_len_repeated(2, &response.kvs))
                        );
                        response
                    })
                }
                _ => range_as_sent(view, &request),
            };
            same("response", &found.map_err(Error::of), &expected)
        },
    );
}

/// Joins the chunks of a stream. Only the last one may have more than records.
fn stream(
    view: &View,
    request: &RangeRequest,
    bytes: usize,
    counts_first: bool,
) -> Result<RangeResponse, KvError> {
    let mut stream = view.range_stream(request, bytes)?;
    if counts_first {
        stream = stream.counted(&mut Work::at_most(u64::MAX))?;
    }
    let at = stream.at_revision();
    assert!(
        !stream.overtaken_by(at) && stream.overtaken_by(at + 1),
        "only a later compaction ends a stream"
    );
    Ok(stream.fold(RangeResponse::default(), |mut all, chunk| {
        let chunk = chunk.read().expect("checkers read intact files");
        assert_eq!(
            (all.header, all.more, all.count),
            (None, false, 0),
            "a chunk follows the last"
        );
        let before_last: usize = chunk
            .kvs
            .iter()
            .rev()
            .skip(1)
            .map(Message::encoded_len)
            .sum();
        assert!(
            before_last < bytes || request.sort_target != 0,
            "a full chunk takes no more records"
        );
        all.kvs.extend(chunk.kvs);
        RangeResponse {
            kvs: all.kvs,
            ..chunk
        }
    }))
}

/// Keeps as many records as fit into `bytes_max`, but at least one.
fn cut_to_page(response: &mut RangeResponse, bytes_max: usize) {
    let mut bytes = 0;
    let fits = response.kvs.iter().take_while(|kv| {
        bytes += encoded_len(2, *kv);
        bytes <= bytes_max
    });
    let count = fits.count().max(1);
    response.more |= count < response.kvs.len();
    response.kvs.truncate(count);
}

/// Runs a read-only transaction.
pub(super) fn txn(client: &Client, process: &Process, request: &TxnRequest) {
    compare(client, process, request, |Published { view, .. }, model| {
        // As a server does, it first tries with little work and memory.
        let selected = match view.select_txn(request, &mut Work::at_most(20), 16) {
            Ok(None) | Err(KvError::TooManyOperations) => {
                view.select_txn(request, &mut Work::at_most(u64::MAX), usize::MAX)
            }
            selected => selected,
        };
        let selection = selected.map(|it| it.expect("there is no limit"));
        let found = selection.map(|selection| {
            let bytes = selection
                .ranges()
                .iter()
                .map(RangeSelection::kvs_bytes)
                .sum();
            let announced = (
                selection.succeeded(),
                selection.ranges().len(),
                selection.kvs_bytes(),
            );
            let response: TxnResponse = decode(selection.into_message());
            assert_eq!(
                announced,
                (response.succeeded, response.responses.len(), bytes)
            );
            response
        });
        same(
            "response",
            &found.map_err(Error::of),
            &model.kv.clone().txn(request),
        )
    });
}

/// Checks the estimates by which a server limits writes before it proposes them.
pub(super) fn check_cost(client: &Client, process: &Process, request: &Request) {
    compare(client, process, request, |Published { view, .. }, model| {
        let cost = view
            .write_cost(request, &mut Work::at_most(u64::MAX))
            .map_err(|it| it.to_string())?;
        let with_less = view.write_cost(request, &mut Work::at_most(cost.saturating_sub(1)));
        same(
            "the cost exceeds a lower limit",
            &with_less.is_err(),
            &(cost > 0),
        )?;
        if let Request::Txn(request) = request {
            same(
                "the certain cost exceeds the estimate",
                &view.txn_exceeds(request, cost),
                &false,
            )?;
            same(
                "may_be_expensive",
                &txn::may_be_expensive(request),
                &is_nested_or_ranged(request),
            )?;
            if model.kv.clone().txn(request).is_ok()
                && let Some(certain @ 1..) = work::certain_cost(&model.kv, request)
            {
                let found = [certain - 1, certain].map(|it| view.txn_exceeds(request, it));
                same(
                    &format!("txn_exceeds just below and at {certain}"),
                    &found,
                    &[true, false],
                )?;
            }
        }
        same(
            "the cost",
            &cost,
            &work::write_cost(&model.kv, request).unwrap_or(cost),
        )
    });
}

fn operations(request: &TxnRequest) -> impl Iterator<Item = &Op> {
    request
        .success
        .iter()
        .chain(&request.failure)
        .filter_map(|it| it.request.as_ref())
}

fn is_nested_or_ranged(request: &TxnRequest) -> bool {
    request.compare.iter().any(|it| !it.range_end.is_empty())
        || operations(request).any(|it| match it {
            Op::RequestRange(it) => !it.range_end.is_empty(),
            Op::RequestDeleteRange(it) => !it.range_end.is_empty(),
            Op::RequestPut(_) => false,
            Op::RequestTxn(_) => true,
        })
}

/// A server moves a read to another thread if it exceeds a limit on work, so no read may be charged too little.
fn check_read_cost(
    view: &View,
    request: &RangeRequest,
    response: &RangeResponse,
) -> Result<(), String> {
    let least = work::read_cost_min(
        request,
        response.count.unsigned_abs(),
        response.kvs.len() as u64,
    );
    let mut counters = [
        Work::at_most(least.saturating_sub(1)),
        Work::cancellable(u64::MAX, Arc::new(true.into())),
    ];
    match least > 0
        && counters
            .iter_mut()
            .any(|it| view.select_range(request, it).is_ok())
    {
        true => Err(format!(
            "it costs less than {least}, or cannot be cancelled"
        )),
        false => Ok(()),
    }
}

fn decode<T: Message + Default>(message: LazyMessage) -> T {
    assert!(message.memory_bytes() > 0, "a response has a header");
    values::decode(message)
}
