//! Repeats the revisions of the source at the target, and checks that each gets the same number there.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use prost::Message;
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, sleep};

use super::leases::Leases;
use super::requests::{self, is_delete};
use super::watch::{Revision, Revisions};
use super::{BEGIN_AGAIN, Sides};
use crate::commands::client::{CallError, RETRY_PAUSE, RETRY_TIMEOUT};

/// The most revisions that are under way together, and the most bytes beside the first.
const WINDOW_MAX: usize = 256;
const WINDOW_BYTES_MAX: usize = 4 << 20;
/// More than a server adds to a request before it checks its size.
const REQUEST_OVERHEAD_BYTES: usize = 1024;

const GO_ON: &str = "restart its members, and run this command again";

pub(super) struct Replay {
    pub(super) sides: Sides,
    pub(super) leases: Rc<Leases>,
    /// That of the target.
    pub(super) revision: Rc<Cell<i64>>,
    revisions: Revisions,
    /// The next revisions.
    pending: VecDeque<Revision>,
    /// How many are sent together. It follows how many the target has executed in order.
    window: usize,
}

impl Replay {
    pub(super) fn new(
        sides: Sides,
        revisions: Revisions,
        leases: Rc<Leases>,
        revision: i64,
    ) -> Self {
        Self {
            sides,
            leases,
            revision: Rc::new(Cell::new(revision)),
            revisions,
            pending: VecDeque::new(),
            window: 1,
        }
    }

    /// Brings the target to the revision that the source has now.
    pub(super) async fn catch_up(&mut self) -> Result<()> {
        self.advance_to(self.sides.source.header().await?.revision)
            .await
    }

    /// Brings the target to this revision, and no further.
    pub(super) async fn advance_to(&mut self, goal: i64) -> Result<()> {
        let mut advanced_at = Instant::now();
        while self.revision.get() < goal {
            while self.pending.is_empty()
                || (self.pending.len() < self.window && !self.revisions.is_empty())
            {
                self.pending.push_back(
                    self.revisions
                        .recv()
                        .await
                        .context("the watch has ended")??,
                );
            }
            let error = self.send_window(goal).await?;
            let done = self
                .pending
                .partition_point(|it| it.number <= self.revision.get());
            self.pending.drain(..done);
            self.window = (done + done / 4 + 4).min(WINDOW_MAX);
            match error {
                _ if done > 0 => advanced_at = Instant::now(),
                Some(error) if error.is_transient() && advanced_at.elapsed() < RETRY_TIMEOUT => {
                    sleep(RETRY_PAUSE).await
                }
                Some(error) if error.says("space exceeded") => {
                    bail!("{error}; raise --quota-backend-bytes of the target, {GO_ON}")
                }
                Some(error) => bail!(
                    "cannot repeat revision {}: {error}; {BEGIN_AGAIN}",
                    self.pending[0].number
                ),
                None => bail!(diverged(self.pending[0].number)),
            }
        }
        Ok(())
    }

    /// Sets the revision that the target has reached. Returns the error of the first request that failed.
    async fn send_window(&self, goal: i64) -> Result<Option<CallError>> {
        let mut bytes = 0;
        let window = self.pending.iter().take(self.window).take_while(|it| {
            let fits = it.number <= goal && bytes < WINDOW_BYTES_MAX;
            bytes += it.changes.iter().map(Message::encoded_len).sum::<usize>();
            fits
        });
        let txns = requests::pipeline(window.map(|it| &it.changes[..]));
        self.leases
            .grant_missing(
                self.pending
                    .range(..txns.len())
                    .flat_map(|it| &it.changes)
                    .map(|it| it.lease),
            )
            .await?;
        let results = self.send_in_order(txns).await?;
        let (before, mut error) = (self.revision.get(), None);
        for (result, revision) in results.into_iter().zip(&self.pending) {
            match result {
                Ok(response) if response.succeeded => {
                    ensure!(
                        response.header.unwrap_or_default().revision == revision.number,
                        diverged(revision.number)
                    );
                    self.revision.set(revision.number);
                }
                Ok(_) => {}
                Err(it)
                    if revision.number == before + 1
                        && (has_too_many(&it) || is_too_large(&it)) =>
                {
                    error = self.send_large(revision).await?
                }
                Err(it) => error = error.or(Some(it)),
            }
        }
        // A request without an answer may have been executed, also one of an earlier window.
        if error.is_some() || self.revision.get() == before {
            let (reached, last) = (
                self.sides.target.header().await?.revision,
                self.pending[self.pending.len() - 1].number,
            );
            ensure!(
                (self.revision.get()..=last.min(goal)).contains(&reached),
                diverged(before + 1)
            );
            self.revision.set(reached);
        }
        Ok(error)
    }

    /// Each is started before the next. Polled together, they would overtake each other, and half would be in vain.
    async fn send_in_order(
        &self,
        txns: Vec<TxnRequest>,
    ) -> Result<Vec<Result<TxnResponse, CallError>>> {
        let mut calls = Vec::new();
        for txn in txns {
            let target = Rc::clone(&self.sides.target);
            calls.push(spawn_local(async move {
                target.call_once::<TxnResponse>("KV/Txn", &txn).await
            }));
            yield_now().await;
        }
        Ok(try_join_all(calls).await?)
    }

    /// Repeats a revision with the smallest request there is. One small request at the source can delete many keys.
    async fn send_large(
        &self,
        Revision {
            number, changes, ..
        }: &Revision,
    ) -> Result<Option<CallError>> {
        let target = &self.sides.target;
        if changes.iter().all(is_delete) && self.leases.revoke_with_keys(changes).await? {
            return Ok(None);
        }
        let (deleted, mut keys) = (
            changes.iter().filter(|it| is_delete(it)).map(|it| &it.key),
            BTreeSet::new(),
        );
        if let (Some(first), Some(last)) = (deleted.clone().min(), deleted.max()) {
            let between = RangeRequest {
                key: first.clone(),
                range_end: requests::after(last),
                keys_only: true,
                ..RangeRequest::default()
            };
            let response: RangeResponse = target.call("KV/Range", &between).await?;
            keys.extend(response.kvs.into_iter().map(|it| it.key));
        }
        let txn = TxnRequest {
            success: requests::with_ranges(changes, keys),
            ..TxnRequest::default()
        };
        let sent = match &txn.success[..] {
            [
                RequestOp {
                    request: Some(Request::RequestPut(put)),
                },
            ] => target.call_once("KV/Put", put).await,
            [
                RequestOp {
                    request: Some(Request::RequestDeleteRange(delete)),
                },
            ] => target.call_once("KV/DeleteRange", delete).await,
            _ => target.call_once::<()>("KV/Txn", &txn).await,
        };
        let (flag, needed) = match sent {
            Err(error) if has_too_many(&error) => ("--max-txn-ops", txn.success.len()),
            Err(error) if is_too_large(&error) => (
                "--max-request-bytes",
                txn.encoded_len() + REQUEST_OVERHEAD_BYTES,
            ),
            sent => return Ok(sent.err()),
        };
        bail!(
            "the target cannot repeat revision {number}; raise its {flag} to at least {needed}, {GO_ON}"
        )
    }
}

fn has_too_many(error: &CallError) -> bool {
    error.says("too many operations")
}

fn is_too_large(error: &CallError) -> bool {
    error.says("request is too large") || error.says("larger than max")
}

pub(super) fn diverged(revision: i64) -> String {
    format!(
        "the target differs from the source at revision {revision}: a client wrote to it, or a lease expired there; {BEGIN_AGAIN}"
    )
}
