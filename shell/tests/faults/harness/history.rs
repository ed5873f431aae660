//! What the clients have seen, and its checks.
//!
//! A watch of all keys records the changes of each revision. The simulator's checkers compare every response with those
//! revisions and the reference model, so they find a write that was lost, altered, half applied or never sent.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use metastore_checkers::history::{Ending, Moment, Record};
use metastore_checkers::model::{OPEN, Op};
use metastore_checkers::registers::{self, Searched};
use metastore_checkers::revision_history::RevisionHistory;
use metastore_checkers::watches::{self, WatchSession};
use metastore_checkers::{Failure, leases, linearizability};
use metastore_core::api::error::KvError;
use metastore_proto::etcdserverpb::HashKvRequest;
use metastore_test_support::eventually::within;
use metastore_test_support::random::Random;
use tonic::transport::Endpoint;

use super::client::Client;
use super::{RECOVERY_LIMIT, watchers};

/// The number of old revisions that are read after a restart.
const OLD_READS: usize = 30;
/// The history of more restarts than this would take too much memory.
const RESTARTS_KEPT: u64 = 8;
/// The number of revisions that each member must report again for [`History::check_members_agree`].
const COMPARED_REVISIONS: i64 = 2000;

pub(crate) struct History {
    /// The members that new clients use.
    pub(crate) endpoints: Vec<Endpoint>,
    calls: RefCell<Vec<Record>>,
    /// So many of the first calls are grants that [`Self::forget`] has kept, because their leases may still expire.
    old_grants: Cell<usize>,
    pub(crate) revisions: RefCell<RevisionHistory>,
    pub(crate) watch_sessions: RefCell<Vec<WatchSession>>,
    /// The number of acknowledged writes with a value, and the size of those values.
    pub(crate) acknowledged: Cell<u64>,
    pub(crate) acknowledged_bytes: Cell<usize>,
    /// The revision of the newest acknowledged compaction.
    pub(crate) compacted: Cell<i64>,
    is_under_load: Cell<bool>,
    restarts: u64,
    seed: u64,
    last_number: Cell<u64>,
    began: Instant,
}

impl History {
    /// The history of an empty store.
    pub(crate) fn new(endpoints: Vec<Endpoint>, random: &mut Random) -> Self {
        Self {
            endpoints,
            calls: RefCell::default(),
            old_grants: Cell::new(0),
            revisions: RefCell::default(),
            watch_sessions: RefCell::default(),
            acknowledged: Cell::new(0),
            acknowledged_bytes: Cell::new(0),
            compacted: Cell::new(0),
            is_under_load: Cell::new(false),
            restarts: 0,
            seed: random.next_u64(),
            last_number: Cell::new(0),
            began: Instant::now(),
        }
    }

    /// Returns a greater number each time.
    pub(crate) fn unique_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    pub(crate) fn time(&self) -> Duration {
        self.began.elapsed()
    }

    /// The newest revision whose changes are recorded.
    pub(crate) fn last_revision(&self) -> i64 {
        self.revisions.borrow().last()
    }

    pub(crate) fn is_under_load(&self) -> bool {
        self.is_under_load.get()
    }

    pub(crate) fn client(&self, number: u64) -> Client<'_> {
        let seed = self.seed.wrapping_add(self.unique_number() << 32);
        Client::new(self, number, Random::seeded(seed))
    }

    /// A client for the checks. It waits long for a response, which may have all keys.
    pub(crate) fn probe(&self) -> Client<'_> {
        let mut probe = self.client(1000);
        probe.timeout = RECOVERY_LIMIT;
        probe
    }

    /// Lets clients with the numbers `0..clients` repeat `step` until `faults` has ended, and waits for their last
    /// calls. `faults` begins once they have connected.
    pub(crate) async fn under_load(
        &self,
        clients: u64,
        step: impl AsyncFn(&mut Client<'_>),
        faults: impl Future<Output = ()>,
    ) {
        let mut clients = Vec::from_iter((0..clients).map(|it| self.client(it)));
        join_all(clients.iter_mut().map(Client::connection)).await;
        self.is_under_load.set(true);
        let load = join_all(clients.iter_mut().map(async |client| {
            while self.is_under_load() {
                step(client).await;
            }
        }));
        let faults = async {
            faults.await;
            self.is_under_load.set(false);
        };
        watchers::record_during(self, async { tokio::join!(faults, load) }).await;
    }

    /// Records a call and its outcome.
    pub(super) async fn record(&self, client: u64, op: &Op, call: impl Future<Output = Ending>) {
        let now = || Moment {
            ordinal: self.unique_number(),
            time: self.time(),
        };
        let (index, begun) = (self.calls.borrow().len(), now());
        self.calls.borrow_mut().push(Record {
            client,
            op: op.clone(),
            begun,
            ended: None,
        });
        let ending = call.await;
        let is_acknowledged = matches!(ending, Ending::Wrote(_));
        if let Some(value) = op.own_value().filter(|_| is_acknowledged) {
            self.acknowledged.update(|it| it + 1);
            self.acknowledged_bytes.update(|it| it + value.len());
        }
        if let Op::Compact { revision, .. } = *op {
            if is_acknowledged {
                self.compacted.update(|it| it.max(revision));
            }
            if !ending.had_no_effect() {
                self.revisions.borrow_mut().compacted(revision, begun.time);
            }
        }
        self.calls.borrow_mut()[index].ended = Some((now(), ending));
    }

    /// Waits until the changes of all revisions so far are recorded.
    pub(crate) async fn catch_up(&self) {
        let mut probe = self.probe();
        within(RECOVERY_LIMIT, "a watch of all revisions", async || {
            let read = probe.perform(Op::read(b"k00".to_vec(), Vec::new())).await?;
            let newest = read.revision().ok_or_else(|| read.to_string())?;
            watchers::read_revisions(&mut probe, &self.last_revision().into(), newest).await
        })
        .await;
    }

    /// The newest revision that may have been compacted.
    fn compaction_tried(&self) -> i64 {
        let revisions = self.revisions.borrow();
        revisions.compact_revisions().last().unwrap_or(0)
    }

    /// Reads all keys and some old revisions from a restarted member, writes to it, and checks the whole history.
    pub(crate) async fn check_after_restart(&mut self) {
        let mut probe = self.probe();
        probe.expect(Op::read(vec![0], OPEN.to_vec())).await;
        let put = Op::put(b"after".to_vec(), probe.unique_value());
        probe.expect(put).await;
        self.catch_up().await;
        let base = self.revisions.borrow().base();
        let oldest = self.compaction_tried().max(base + 1);
        for _ in 0..OLD_READS {
            let at = probe.random.between(oldest, self.last_revision());
            let key = self.revisions.borrow().revision(at).unwrap().changes[0]
                .0
                .to_vec();
            probe.expect(read_at(key, Vec::new(), at)).await;
        }
        // Nothing lies below revision 1, because a request for revision 0 means the current one.
        if let compacted @ 2.. = self.compacted.get() {
            let below = read_at(b"after".to_vec(), Vec::new(), compacted - 1);
            let error = probe.expect(below).await.refused_by_state();
            assert_eq!(error, Some(KvError::Compacted), "a compaction is lost");
        }
        self.check();
        self.restarts += 1;
        if self.restarts.is_multiple_of(RESTARTS_KEPT) {
            self.forget();
        }
    }

    /// Checks that every member reports the recorded changes, and that all have the same hash.
    pub(crate) async fn check_members_agree(&self) {
        self.catch_up().await;
        let (revision, mut probe) = (self.last_revision(), self.probe());
        let oldest = self.compaction_tried().max(revision - COMPARED_REVISIONS);
        let mut hashes = Vec::new();
        for index in 0..self.endpoints.len() {
            probe.use_member(index);
            let read = watchers::read_revisions(&mut probe, &oldest.max(1).into(), revision).await;
            read.unwrap_or_else(|error| panic!("member {index}: {error}"));
            let mut maintenance = probe.connection().await.unwrap().maintenance;
            let response = maintenance.hash_kv(HashKvRequest { revision }).await;
            let response = response.unwrap().into_inner();
            hashes.push((response.hash, response.compact_revision));
        }
        assert!(
            hashes.iter().all(|it| *it == hashes[0]),
            "at revision {revision}, the members' hashes and compact revisions are {hashes:?}"
        );
    }

    /// Runs the checkers of linearizability, leases, watches and registers. All revisions must have been recorded.
    pub(crate) fn check(&self) -> Searched {
        let (calls, revisions) = (self.calls.borrow(), self.revisions.borrow());
        let new_calls = &calls[self.old_grants.get()..];
        let ends = pass(linearizability::check_history(new_calls, &revisions));
        let clock_rate = leases::CLOCK_RATE_PPM_MAX;
        pass(leases::check(&calls, &revisions, &ends, clock_rate));
        pass(watches::check(
            &self.watch_sessions.borrow(),
            &[],
            &revisions,
        ));
        let first_keys = revisions.keys(revisions.base()).unwrap();
        pass(registers::check(&calls, &first_keys))
    }

    /// Discards the calls and revisions that have been checked. No call may be in flight.
    pub(crate) fn forget(&self) {
        let mut calls = self.calls.borrow_mut();
        calls.retain(|it| matches!(it.op, Op::Grant { .. }));
        self.old_grants.set(calls.len());
        self.revisions.borrow_mut().forget();
    }

    pub(crate) fn summary(&self) -> String {
        format!(
            "{} writes of {} MiB acknowledged, revision {}, compacted at {}",
            self.acknowledged.get(),
            self.acknowledged_bytes.get() >> 20,
            self.last_revision(),
            self.compacted.get()
        )
    }
}

/// A linearizable read of an earlier revision.
pub(crate) fn read_at(key: Vec<u8>, end: Vec<u8>, revision: i64) -> Op {
    Op::Read {
        key,
        end,
        revision,
        serializable: false,
    }
}

/// Panics if a checker has failed. The message is cut off, because it may quote megabytes of values.
pub(crate) fn pass<T>(result: Result<T, Failure>) -> T {
    result.unwrap_or_else(|it| panic!("the checker `{}` failed: {:.5000}", it.checker, it.details))
}
