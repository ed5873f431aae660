//! The requests of a Kubernetes API server: guarded writes, events with leases, lists in pages, and compactions.

use std::cell::Cell;
use std::time::Duration;

use metastore_checkers::history::Ending;
use metastore_checkers::model::{OPEN, Op, RangeQuery, at_or_after};
use metastore_test_support::eventually::within;
use tokio::time::{Instant, sleep, sleep_until};

use crate::harness::client::Client;
use crate::harness::history::History;

const WRITERS: u64 = 9;
const PODS_PER_WRITER: usize = 300;
const LISTS_PER_COMPACTION: u32 = 6;
/// No fault keeps a member from its clients for this long.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct Load {
    /// The time between compactions, and the TTL of events. It is five minutes in a full run.
    retention: Duration,
    next_write: Cell<Instant>,
    next_list: Cell<Instant>,
    lists: Cell<u32>,
    /// The revision that the next compaction goes up to.
    obsolete: Cell<i64>,
    /// The lease for new events, and the time until which it is used.
    lease: Cell<(i64, Instant)>,
}

impl Load {
    pub(super) fn new(retention: Duration) -> Self {
        Self {
            retention,
            next_write: Cell::new(Instant::now()),
            next_list: Cell::new(Instant::now()),
            lists: Cell::new(0),
            obsolete: Cell::new(1),
            lease: Cell::new((0, Instant::now())),
        }
    }

    /// Writes `rate` times a second until `faults` has ended.
    pub(super) async fn run(&self, history: &History, rate: u32, faults: impl Future<Output = ()>) {
        let step = async |client: &mut Client<'_>| {
            if client.number == WRITERS {
                return self.list_and_compact(client).await;
            }
            let due = self.next_write.get().max(Instant::now());
            self.next_write.set(due + Duration::from_secs(1) / rate);
            sleep_until(due).await;
            self.write(client).await;
        };
        history.under_load(WRITERS + 1, step, faults).await;
    }

    /// Each writer has its own pods, and never reuses a name. It knows them from the watch, as an API server does.
    async fn write(&self, client: &mut Client<'_>) {
        let history = client.history;
        let keys = history
            .revisions
            .borrow()
            .keys(history.last_revision())
            .unwrap();
        let prefix = format!("/registry/pods/{}/", client.number);
        let own = at_or_after(&keys, prefix.as_bytes()).map(|(_, kv)| kv);
        let pods = Vec::from_iter(own.take_while(|it| it.key.starts_with(prefix.as_bytes())));
        let name = format!(
            "{:010}-{:08x}",
            history.unique_number(),
            client.random.below(1 << 32)
        );
        let value = name.repeat(5 + client.random.index(190)).into_bytes();
        if pods.len() < PODS_PER_WRITER {
            change(client, (prefix + &name).as_bytes(), 0, Some(value)).await;
        } else if client.random.percent(5) {
            change(client, &pods[0].key, pods[0].mod_revision, None).await;
        } else if client.random.percent(5) {
            let key = format!("/registry/events/{name}").into_bytes();
            let lease = self.lease(client).await;
            insist(client, Op::Put { key, value, lease }).await;
        } else {
            let pod = *client.random.pick(&pods);
            change(client, &pod.key, pod.mod_revision, Some(value)).await;
            if client.random.percent(10) {
                insist(client, Op::read(pod.key.clone(), Vec::new())).await;
            }
        }
    }

    async fn lease(&self, client: &mut Client<'_>) -> i64 {
        if self.lease.get().1 <= Instant::now() {
            let ttl_seconds = self.retention.as_secs().cast_signed();
            // A grant that is repeated needs another id.
            let id = within(OUTAGE_MAX, "a lease", async || {
                let id = client.history.unique_number().cast_signed();
                client
                    .perform(Op::Grant { id, ttl_seconds })
                    .await
                    .map(|_| id)
            });
            self.lease
                .set((id.await, Instant::now() + self.retention / 5));
        }
        self.lease.get().0
    }

    /// Lists all keys through the members in turn.
    async fn list_and_compact(&self, client: &mut Client<'_>) {
        if Instant::now() < self.next_list.get() {
            return sleep(Duration::from_millis(50)).await;
        }
        self.next_list
            .set(Instant::now() + self.retention / LISTS_PER_COMPACTION);
        self.lists.update(|it| it + 1);
        client.use_member(self.lists.get() as usize);
        let mut page = RangeQuery {
            interval: (vec![0], OPEN.to_vec()),
            revision: client.history.last_revision(),
            limit: 500,
            ..RangeQuery::default()
        };
        while let Ending::Read(Ok(found)) = insist(client, Op::Range(page.clone())).await
            && found.more
        {
            page.interval.0 = [&found.kvs.last().unwrap().key[..], &[0]].concat();
        }
        if self.lists.get().is_multiple_of(LISTS_PER_COMPACTION) {
            let (revision, physical) = (self.obsolete.replace(page.revision), false);
            insist(client, Op::Compact { revision, physical }).await;
        }
    }
}

/// Puts or deletes a key if it still has this revision.
async fn change(client: &mut Client<'_>, key: &[u8], revision: i64, value: Option<Vec<u8>>) {
    let txn = Op::Txn {
        guards: vec![(key.to_vec(), revision)],
        deletes: Vec::from_iter(value.is_none().then(|| key.to_vec())),
        puts: Vec::from_iter(value.map(|it| (key.to_vec(), it))),
    };
    insist(client, txn).await;
}

/// Repeats a request on the client's member until it is answered.
async fn insist(client: &mut Client<'_>, op: Op) -> Ending {
    let member = client.member;
    within(OUTAGE_MAX, "a response", async || {
        client.perform(op.clone()).await.inspect_err(|error| {
            assert!(!error.starts_with("DataLoss"), "{error}");
            client.use_member(member);
        })
    })
    .await
}
