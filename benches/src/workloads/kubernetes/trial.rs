//! The result of a trial with one cluster size: the latencies by kind of operation, and whether the size passed.

use std::fmt;
use std::time::Duration;

use super::Plan;
use crate::client::status::Failure;
use crate::measurement::histogram::Histogram;
use crate::measurement::report::format_duration;
use crate::measurement::{Measurement, Metric};

/// The result of a trial with one cluster size.
pub(crate) struct Trial {
    pub(crate) nodes: u32,
    pub(crate) measurement: Measurement,
    /// Why it failed. `None` if it passed.
    pub(crate) limit: Option<Limit>,
    /// The failure, or else the highest p99.
    pub(crate) detail: String,
}

/// The factor that limits the size of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    Latency,
    Errors,
    /// A lost event, a failed compare, or another wrong response.
    Correctness,
    Quota,
    Generator,
    NodesMax,
}

/// The kinds of operations whose latencies are recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    NodeLease,
    NodeStatus,
    PodCreation,
    PodUpdate,
    PodDeletion,
    Event,
    LeaseGrant,
    ListPage,
    WatchDelivery,
    /// A compaction. Its latency has no limit, because no Kubernetes client waits for it.
    Compaction,
    /// How late the load generator itself sent a request that nothing else delayed. This has no limit.
    GeneratorDelay,
}

/// One histogram per [`Kind`].
pub(super) struct Latencies([Histogram; KINDS.len()]);

impl Latencies {
    /// Empty histograms.
    pub(super) fn new() -> Self {
        Self(KINDS.map(|_| Histogram::new()))
    }

    /// Adds one latency.
    pub(super) fn record(&mut self, kind: Kind, latency: Duration) {
        self.0[kind as usize].record(latency);
    }

    fn p99(&self, kind: Kind) -> Option<Duration> {
        let histogram = &self.0[kind as usize];
        (histogram.count() > 0).then(|| histogram.quantile(0.99))
    }
}

impl Trial {
    /// Decides whether the size passed, and adds each p99 to the metrics.
    pub(super) fn evaluate(
        plan: &Plan,
        mut measurement: Measurement,
        latencies: &Latencies,
    ) -> Self {
        let nodes = plan.model.nodes;
        let metrics = &mut measurement.metrics;
        metrics.push(Metric::count("size", "nodes", nodes.into()));
        let (mut highest, mut detail) = (Duration::ZERO, String::new());
        for (kind, name) in KINDS {
            let Some(p99) = latencies.p99(kind) else {
                continue;
            };
            metrics.push(Metric::milliseconds(name, p99));
            if p99 > highest && !matches!(kind, Kind::Compaction | Kind::GeneratorDelay) {
                highest = p99;
                detail = format!("{name} {}", format_duration(p99));
            }
        }
        let mut limit = (highest >= plan.p99_max).then_some(Limit::Latency);
        let failures = measurement.failures.keys();
        if let Some(failure) = failures.max_by_key(|failure| Limit::of(failure).ends_search()) {
            limit = Some(Limit::of(failure));
            detail = failure.to_string();
        }
        let delay = latencies.p99(Kind::GeneratorDelay).unwrap_or_default();
        let late = delay * 2 >= highest.max(plan.p99_max);
        let busy = measurement.succeeded > 0
            && measurement.own_cpu > measurement.elapsed.mul_f64(BUSY_SHARE);
        if limit == Some(Limit::Latency) && (late || busy) {
            limit = Some(Limit::Generator);
        }
        Self {
            nodes,
            measurement,
            limit,
            detail,
        }
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, detail, .. } = self;
        match self.limit {
            None => write!(f, "{nodes} nodes passed ({detail})"),
            Some(limit) => write!(f, "{nodes} nodes failed ({detail}): {limit}"),
        }
    }
}

impl Limit {
    /// Whether further trials are pointless. After the quota, etcd refuses puts until its alarm is disarmed.
    pub(super) fn ends_search(self) -> bool {
        matches!(self, Self::Correctness | Self::Quota)
    }

    fn of(failure: &Failure) -> Self {
        match failure {
            Failure::Status { message, .. } if message.contains("database space exceeded") => {
                Self::Quota
            }
            Failure::Wrong(_) => Self::Correctness,
            Failure::NoResponse => Self::Latency,
            _ => Self::Errors,
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Latency => "the server was too slow",
            Self::Errors => "requests failed",
            Self::Correctness => "the server responded wrongly",
            Self::Quota => "the QUOTA was the limit; the server may carry more",
            Self::Generator => "the GENERATOR was the limit; the server may carry more",
            Self::NodesMax => "--nodes-max or --nodes was the limit; the server may carry more",
        })
    }
}

const KINDS: [(Kind, &str); 11] = [
    (Kind::NodeLease, "node lease p99"),
    (Kind::NodeStatus, "node status p99"),
    (Kind::PodCreation, "pod creation p99"),
    (Kind::PodUpdate, "pod update p99"),
    (Kind::PodDeletion, "pod deletion p99"),
    (Kind::Event, "event creation p99"),
    (Kind::LeaseGrant, "lease grant p99"),
    (Kind::ListPage, "list page p99"),
    (Kind::WatchDelivery, "watch delivery p99"),
    (Kind::Compaction, "compaction p99 (no limit)"),
    (Kind::GeneratorDelay, "generator delay p99 (no limit)"),
];
/// With this share of one processor, the generator's thread is saturated.
const BUSY_SHARE: f64 = 0.9;
