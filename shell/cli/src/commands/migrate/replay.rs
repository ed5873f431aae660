//! Replays the revisions of the source on the target, and checks that each gets the same number there.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use metastore_client::{CallError, ErrorKind, RETRY_PAUSE, RETRY_TIMEOUT};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{RangeRequest, TxnRequest, TxnResponse};
use prost::Message;
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, sleep};

use super::leases::Leases;
use super::requests::{self, is_delete};
use super::watch::{Revision, Revisions};
use super::{BEGIN_AGAIN, Sides};

/// The maximum number of revisions in flight. No more are added once they reach the size below.
const WINDOW_MAX: usize = 256;
const WINDOW_BYTES_MAX: usize = 4 << 20;
/// An upper bound on what a server adds to a request before it checks the size.
const REQUEST_OVERHEAD_BYTES: usize = 1024;

const GO_ON: &str = "restart its members, and run this command again";

pub(super) struct Replay {
    pub(super) sides: Sides,
    pub(super) leases: Rc<Leases>,
    /// The revision of the target.
    pub(super) revision: Rc<Cell<i64>>,
    revisions: Revisions,
    /// The revisions that were received from the source, but not yet applied on the target.
    pending: VecDeque<Revision>,
    /// How many revisions are sent together. It adapts to how many of the last window the target executed in order.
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
                let next = self.revisions.recv().await;
                self.pending
                    .push_back(next.context("the watch has ended")??);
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
                Some(error) if error.kind() == ErrorKind::NoSpace => {
                    bail!("{error}; raise --quota-backend-bytes of the target, {GO_ON}")
                }
                Some(error) => bail!(
                    "cannot replay revision {}: {error}; {BEGIN_AGAIN}",
                    self.pending[0].number
                ),
                None => bail!(diverged(self.pending[0].number)),
            }
        }
        Ok(())
    }

    /// Sends one window, and updates `revision` to what the target has reached. Returns the first error of a request.
    async fn send_window(&self, goal: i64) -> Result<Option<CallError>> {
        let mut bytes = 0;
        let window = self.pending.iter().take(self.window).take_while(|it| {
            let fits = it.number <= goal && bytes < WINDOW_BYTES_MAX;
            bytes += it.changes.iter().map(Message::encoded_len).sum::<usize>();
            fits
        });
        let txns = requests::pipeline(window.map(|it| &it.changes[..]));
        let changes = self.pending.range(..txns.len()).flat_map(|it| &it.changes);
        let leases = changes.map(|it| it.lease);
        self.leases.grant_missing(leases).await?;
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
                Err(it) if revision.number == before + 1 && exceeds_a_limit(&it) => {
                    error = self.send_large(revision).await?
                }
                Err(it) => error = error.or(Some(it)),
            }
        }
        // A request that got no response may still have been executed, even one from an earlier window.
        if error.is_some() || self.revision.get() == before {
            let reached = self.sides.target.header().await?.revision;
            let last = self.pending[self.pending.len() - 1].number;
            ensure!(
                (self.revision.get()..=last.min(goal)).contains(&reached),
                diverged(before + 1)
            );
            self.revision.set(reached);
        }
        Ok(error)
    }

    /// Starts each call before the next one. Calls that are polled together get reordered, and a reordered one has no
    /// effect.
    async fn send_in_order(
        &self,
        txns: Vec<TxnRequest>,
    ) -> Result<Vec<Result<TxnResponse, CallError>>> {
        let mut calls = Vec::new();
        for txn in txns {
            let target = Rc::clone(&self.sides.target);
            calls.push(spawn_local(async move { target.call_once(&txn).await }));
            yield_now().await;
        }
        Ok(try_join_all(calls).await?)
    }

    /// Replays a revision with the smallest possible request. This is needed because one small request on the source,
    /// such as a range delete or a lease revocation, can delete many keys.
    async fn send_large(&self, revision: &Revision) -> Result<Option<CallError>> {
        let (number, changes) = (revision.number, &revision.changes);
        let target = &self.sides.target;
        if changes.iter().all(is_delete) && self.leases.revoke_with_keys(changes).await? {
            return Ok(None);
        }
        let deleted = changes.iter().filter(|it| is_delete(it)).map(|it| &it.key);
        let mut keys = BTreeSet::new();
        if let (Some(first), Some(last)) = (deleted.clone().min(), deleted.max()) {
            let between = RangeRequest {
                key: first.clone(),
                range_end: requests::after(last),
                keys_only: true,
                ..RangeRequest::default()
            };
            let response = target.call(&between).await?;
            keys.extend(response.kvs.into_iter().map(|it| it.key));
        }
        let txn = TxnRequest {
            success: requests::with_ranges(changes, keys),
            ..TxnRequest::default()
        };
        let single = txn.success.first().filter(|_| txn.success.len() == 1);
        let error = match single.and_then(|it| it.request.as_ref()) {
            Some(Request::RequestPut(put)) => target.call_once(put).await.err(),
            Some(Request::RequestDeleteRange(delete)) => target.call_once(delete).await.err(),
            _ => target.call_once(&txn).await.err(),
        };
        let (flag, needed) = match error.as_ref().map(CallError::kind) {
            Some(ErrorKind::TooManyOperations) => ("--max-txn-ops", txn.success.len()),
            Some(ErrorKind::RequestTooLarge) => (
                "--max-request-bytes",
                txn.encoded_len() + REQUEST_OVERHEAD_BYTES,
            ),
            _ => return Ok(error),
        };
        bail!(
            "the target cannot replay revision {number}; raise its {flag} to at least {needed}, {GO_ON}"
        )
    }
}

fn exceeds_a_limit(error: &CallError) -> bool {
    use ErrorKind::{RequestTooLarge, TooManyOperations};
    matches!(error.kind(), TooManyOperations | RequestTooLarge)
}

pub(super) fn diverged(revision: i64) -> String {
    format!(
        "the target differs from the source at revision {revision}: a client wrote to it, or a lease expired there; {BEGIN_AGAIN}"
    )
}
