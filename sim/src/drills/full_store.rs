//! Fills the store or a prefix using the request patterns that once bypassed a quota, and checks that Kubernetes can
//! still free the space.
//!
//! The reference checks each decision meanwhile. This module checks that the decisions add up to a way out.

use std::rc::Rc;
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_core::api::command::Request;
use metastore_core::api::error::RequestError;
use metastore_core::state::published::Published;
use metastore_proto::etcdserverpb::request_op::Request as Operation;
use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use metastore_proto::metastorepb::{PrefixQuota, Quotas};

use crate::cluster::Cluster;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::story::event::Kind;

/// Why the steps end early.
enum Stop {
    /// The outcome of a request is unknown, so the remaining steps cannot be checked.
    Unknown,
    Failed(String),
}

/// Sends commands directly to the leader. They bypass admission, as if admission had seen an empty store.
struct Filler<'a> {
    cluster: &'a Cluster,
    leader: u64,
}

/// Runs the steps, and leaves an empty store.
pub(crate) async fn stays_within_quotas(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let words = format_args!("the store is filled");
    cluster.trace.tell(None, Kind::Phase, words);
    let Some(leader) = cluster.leader() else {
        return Ok(());
    };
    match (Filler { cluster, leader }).run().await {
        Ok(()) => cluster.sometimes.saw(Situation::FullStoreTried),
        Err(Stop::Unknown) => {}
        Err(Stop::Failed(details)) => return Err(Failure::new("space", details)),
    }
    empty(cluster).await;
    Ok(())
}

/// Deletes and compacts all keys, so that the steps of the final phase find space.
pub(crate) async fn empty(cluster: &Cluster) {
    for _ in 0..10 {
        if let Some(leader) = cluster.leader()
            && (Filler { cluster, leader }).empty().await.is_ok()
        {
            return;
        }
        madsim::time::sleep(Duration::from_millis(500)).await;
    }
}

impl Filler<'_> {
    async fn run(&self) -> Result<(), Stop> {
        let published = self.published()?;
        let store = published.limits.backend.or(published.limits.memory);
        let store = store.ok_or(Stop::Unknown)?.bytes;
        let mut quota = store;
        if store >= 3 * PREFIX_QUOTA && Rng::new(self.cluster.world.seed, "full").permille(500) {
            quota = PREFIX_QUOTA;
            let prefixes = vec![PrefixQuota {
                prefix: b"s/".to_vec(),
                bytes: quota,
            }];
            let users = Vec::new();
            self.fits(Request::Quotas(Quotas { prefixes, users }))
                .await?;
        }
        let step = usize::try_from(quota / 10).expect("a small quota");
        self.empty().await?;
        // Long values do not count against memory, so only long keys can fill a store without another quota.
        let counts_values = published.limits.backend.is_some() || quota == PREFIX_QUOTA;
        if counts_values {
            self.repeat_grown_value(step).await?;
        }
        self.empty().await?;
        self.fill_and_leave(step, counts_values).await?;
        self.empty().await
    }

    /// Sends puts that keep the existing value. They are tiny at admission, but each rewrites a value that has since
    /// grown.
    async fn repeat_grown_value(&self, bytes: usize) -> Result<(), Stop> {
        self.must_fit("a put", Request::Put(put("s/grown", bytes)))
            .await?;
        let again = PutRequest {
            ignore_value: true,
            ..put("s/grown", 0)
        };
        for _ in 0..STEPS_MAX {
            if !self.fits(txn(again.clone())).await? {
                return Ok(());
            }
        }
        Err(Stop::Failed("a value is written again without end".into()))
    }

    async fn fill_and_leave(&self, step: usize, counts_values: bool) -> Result<(), Stop> {
        self.must_fit("a put", Request::Put(put("s/pod", POD_BYTES)))
            .await?;
        let mut number = 0;
        for bytes in [step, step / 10, 0] {
            let (width, bytes) = if counts_values {
                (0, bytes)
            } else {
                (bytes, 0)
            };
            while self
                .fits(Request::Put(put(&format!("s/{number:width$}"), bytes)))
                .await?
            {
                number += 1;
                if number > 5 * STEPS_MAX {
                    return Err(Stop::Failed("new keys are accepted without end".into()));
                }
            }
        }
        let published = self.published()?;
        if published.alarms().next().is_none()
            && published
                .quotas
                .prefixes
                .iter()
                .all(|it| it.prefix != b"s/")
        {
            return Err(Stop::Failed("the store is full, and has no alarm".into()));
        }
        let update = txn(put("s/pod", POD_BYTES + 100));
        self.must_fit("the update before a delete", update).await?;
        if self.fits(txn(put("s/other/compact_rev_key", 1))).await? {
            return Err(Stop::Failed(
                "any key may pass for that of compactions".into(),
            ));
        }
        // Tombstones take the store further beyond its quota.
        self.delete_all().await?;
        let announcement = txn(put("compact_rev_key", 1));
        self.must_fit("the write before a compaction", announcement)
            .await?;
        self.empty().await?;
        match self.published()?.cluster.alarms.as_slice() {
            [] => Ok(()),
            alarms => Err(Stop::Failed(format!("an empty store has {alarms:?}"))),
        }
    }

    async fn empty(&self) -> Result<(), Stop> {
        self.delete_all().await?;
        // A compaction keeps the tombstones of its own revision, so a later revision is needed. Kubernetes writes one
        // too.
        self.must_fit(
            "the write before a compaction",
            txn(put("compact_rev_key", 1)),
        )
        .await?;
        let revision = self.published()?.view.revision();
        let physical = true;
        self.must_fit(
            "a compaction",
            Request::Compact(CompactionRequest { revision, physical }),
        )
        .await
    }

    async fn delete_all(&self) -> Result<(), Stop> {
        let delete = DeleteRangeRequest {
            key: vec![0],
            range_end: vec![0],
            prev_kv: false,
        };
        self.must_fit("a delete", Request::DeleteRange(delete))
            .await
    }

    async fn must_fit(&self, what: &str, request: Request) -> Result<(), Stop> {
        match self.fits(request).await? {
            true => Ok(()),
            false => Err(Stop::Failed(format!(
                "m{} has no space for {what}",
                self.leader
            ))),
        }
    }

    async fn fits(&self, request: Request) -> Result<bool, Stop> {
        match self.cluster.command(self.leader, request).await {
            Some(Ok(_)) => Ok(true),
            Some(Err(RequestError::NoSpace(_))) => Ok(false),
            _ => Err(Stop::Unknown),
        }
    }

    fn published(&self) -> Result<Published, Stop> {
        let process = self.cluster.process(self.leader).ok_or(Stop::Unknown)?;
        Ok(Published::clone(&process.published.borrow()))
    }
}

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'1'; bytes],
        ..PutRequest::default()
    }
}

fn txn(put: PutRequest) -> Request {
    let request = Some(Operation::RequestPut(put));
    Request::Txn(TxnRequest {
        success: vec![RequestOp { request }],
        ..TxnRequest::default()
    })
}

/// Small enough for the reserves of all quotas here.
const POD_BYTES: usize = 2500;
const PREFIX_QUOTA: u64 = 13_000;
/// Writes of a tenth of a quota: more than fit into it and its reserve.
const STEPS_MAX: u64 = 14;
