//! Lays out one screen of `top`.

use std::collections::BTreeMap;

use indicatif::BinaryBytes;
use metastore_client::{CallError, ErrorKind};
use metastore_core::api::key::KeyRange;
use metastore_core::state::quota::reported_prefix;
use metastore_proto::etcdserverpb::StatusResponse;
use metastore_proto::metastorepb::access::Action;
use metastore_proto::metastorepb::{Access, Problem, Watchers};
use metastore_server::tooling::PROBE_KEY;

use super::READS_MAX;
use super::metrics::Metrics;
use super::writes::Counts;
use crate::commands::text;

const HANDLED: &str = "grpc_server_handled_total";

/// The latency histograms, each with its label for the method. The first needs `--metrics=extensive`. etcd has the
/// second since 3.7.
const LATENCIES: [(&str, &str); 2] = [
    ("grpc_server_handling_seconds", "grpc_method"),
    ("etcd_server_request_duration_seconds", "type"),
];

const PROBLEMS_MAX: usize = 3;

/// The data of one interval. Where a part is missing, its error is shown instead.
pub(super) struct Frame {
    pub(super) endpoint: String,
    /// The length of the interval.
    pub(super) seconds: f64,
    /// The increase of the metrics during the interval, and their values at its end.
    pub(super) metrics: anyhow::Result<(Metrics, Metrics)>,
    pub(super) written: Counts,
    pub(super) answers: Answers,
}

/// The responses to the calls at the end of the interval.
pub(super) struct Answers {
    pub(super) status: Option<StatusResponse>,
    /// The latency of a linearizable read.
    pub(super) read_seconds: Result<f64, CallError>,
    pub(super) problems: Vec<Problem>,
    /// `None` if the server does not list them.
    pub(super) watchers: Option<Vec<Watchers>>,
    /// The most recent reads in the access logs, newest first.
    pub(super) reads: Vec<Access>,
}

impl Frame {
    /// Returns at most `rows` lines. The tables share the rows that the header leaves free.
    pub(super) fn lines(&self, rows: usize) -> Vec<String> {
        let mut lines = self.head();
        let tables = [self.calls(), self.prefixes(), self.watchers()];
        for (table, left) in tables.into_iter().zip([3, 2, 1]) {
            let share = rows.saturating_sub(lines.len()) / left;
            lines.extend(std::iter::once(String::new()).chain(table).take(share));
        }
        lines.truncate(rows);
        lines
    }

    fn head(&self) -> Vec<String> {
        let (status, problems) = (&self.answers.status, &self.answers.problems);
        let mut lines = vec![match status {
            Some(status) => format!("{}  {}", self.endpoint, describe(status)),
            None => format!("{}  does not respond", self.endpoint),
        }];
        let read = match &self.answers.read_seconds {
            Ok(seconds) => format!("linearizable read {}", text::seconds(*seconds)),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                "use --user root to see more".into()
            }
            Err(error) => format!("a linearizable read failed: {}", error.message()),
        };
        match &self.metrics {
            Ok((grown, now)) => {
                let sync =
                    bound(grown.quantile_bound("etcd_disk_wal_fsync_duration_seconds", &[], 0.99));
                let pending = now.sum("etcd_server_proposals_pending", &[]);
                lines.push(format!(
                    "{read}  disk sync p99 {sync}  pending proposals {pending}"
                ));
                let rate = |name| grown.sum(name, &[]) / self.seconds;
                lines.push(format!(
                    "memory {}  from clients {}/s  to clients {}/s",
                    bytes(now.sum("process_resident_memory_bytes", &[])),
                    bytes(rate("etcd_network_client_grpc_received_bytes_total")),
                    bytes(rate("etcd_network_client_grpc_sent_bytes_total")),
                ));
            }
            Err(error) => lines.extend([read, format!("{error}: {}", error.root_cause())]),
        }
        let errors = status
            .iter()
            .flat_map(|it| &it.errors)
            .filter(|_| problems.is_empty());
        let wrong = problems.iter().map(|it| &it.what).chain(errors);
        let wrong = wrong.map(|it| format!("! {}", text::name(it)));
        lines.extend(wrong.take(PROBLEMS_MAX));
        lines
    }

    fn calls(&self) -> Vec<String> {
        let Ok((grown, _)) = &self.metrics else {
            return Vec::new();
        };
        let mut has_latencies = false;
        let methods = grown.values(HANDLED, "grpc_method");
        let rows = methods.into_iter().map(|method| {
            let calls = grown.sum(HANDLED, &[("grpc_method", method)]);
            let failed =
                calls - grown.sum(HANDLED, &[("grpc_method", method), ("grpc_code", "OK")]);
            let quantile = |quantile| {
                LATENCIES.iter().find_map(|(name, label)| {
                    grown.quantile_bound(name, &[(label, method)], quantile)
                })
            };
            has_latencies |= quantile(0.5).is_some();
            let [p50, p99] = [0.5, 0.99].map(|it| bound(quantile(it)));
            let (name, failed) = (text::name(method), self.rate(failed));
            (calls, [name, self.rate(calls), failed, p50, p99])
        });
        let head = ["METHOD", "CALLS/s ", "FAILED/s ", "P50 ", "P99 "];
        let mut lines = text::table(head, largest_first(rows));
        if !has_latencies && grown.sum(HANDLED, &[("grpc_method", "Range")]) > 1.0 {
            lines[0] += "  (latencies need --metrics=extensive)";
        }
        lines
    }

    fn prefixes(&self) -> Vec<String> {
        let written = match &self.written {
            Ok(written) => written,
            Err(reason) => return vec![format!("Prefixes are not shown: {reason}")],
        };
        // For each prefix: the number of writes, the bytes written, and the number of reads.
        let mut all = BTreeMap::<&[u8], [f64; 3]>::new();
        for (key, (writes, bytes)) in written {
            let counts = all.entry(reported_prefix(key)).or_default();
            (counts[0], counts[1]) = (counts[0] + writes, counts[1] + bytes);
        }
        let (reads, weight) = self.recent_reads();
        for read in reads
            .iter()
            .filter(|it| it.action() == Action::Read && it.key != PROBE_KEY)
        {
            all.entry(reported_prefix(&read.key)).or_default()[2] += weight;
        }
        let rows = all.into_iter().map(|(prefix, [writes, size, read])| {
            let name = match prefix {
                [] => "(no slash)".into(),
                _ => text::key(prefix),
            };
            let reads = match reads {
                [] => "-".into(),
                _ => self.rate(read),
            };
            let cells = [self.rate(writes), bytes(size / self.seconds), reads, name];
            (writes + read, cells)
        });
        let last = "PREFIX, ON ALL MEMBERS";
        let head = ["WRITES/s ", "VALUES/s ", "READS/s ", last];
        text::table(head, largest_first(rows))
    }

    /// Returns the recorded reads of this interval, and how many actual reads each one represents. Ages are measured
    /// from the newest record, which is the probe of this command, so the local clock does not matter.
    fn recent_reads(&self) -> (&[Access], f64) {
        let reads = &self.answers.reads;
        let age = |it: &Access| (reads[0].unix_micros - it.unix_micros) as f64 / 1e6;
        let recent = &reads[..reads.partition_point(|it| age(it) <= self.seconds)];
        match recent.last().map(age) {
            Some(covered) if recent.len() == READS_MAX as usize && covered > 0.0 => {
                (recent, self.seconds / covered)
            }
            _ => (recent, 1.0),
        }
    }

    fn watchers(&self) -> Vec<String> {
        let Some(watchers) = &self.answers.watchers else {
            let count = |name| {
                let now = self.metrics.as_ref().ok()?;
                Some(now.1.sum(&format!("etcd_debugging_mvcc_{name}_total"), &[]))
            };
            let counts = count("watcher")
                .zip(count("watch_stream"))
                .zip(count("slow_watcher"));
            let line = |((all, streams), slow)| {
                format!(
                    "watchers {all}  streams {streams}  behind {slow}  Only MetaStore lists watchers, and only for root."
                )
            };
            return Vec::from_iter(counts.map(line));
        };
        let rows = watchers.iter().map(|it| {
            let range = KeyRange::new(&it.key, &it.range_end);
            let keys = self
                .written
                .iter()
                .flat_map(|written| written.range(it.key.clone()..));
            let writes = keys
                .take_while(|(key, _)| range.contains(key))
                .fold(0.0, |sum, (_, it)| sum + it.0);
            let [user, address, member] = text::client(it.client.as_ref());
            let events = writes * it.count as f64;
            let (rate, count, lag) = (self.rate(events), it.count.to_string(), it.lag.to_string());
            let keys = text::range(&it.key, &it.range_end);
            let cells = [rate, count, lag, user, address, member, keys];
            (events + it.lag as f64, cells)
        });
        text::table(
            [
                "EVENTS/s ",
                "WATCHERS ",
                "BEHIND ",
                "USER",
                "FROM",
                "MEMBER",
                "KEYS",
            ],
            largest_first(rows),
        )
    }

    fn rate(&self, count: f64) -> String {
        match count / self.seconds {
            rate if rate > 0.0 && rate < 10.0 => format!("{rate:.1}"),
            rate => format!("{rate:.0}"),
        }
    }
}

fn describe(status: &StatusResponse) -> String {
    let header = status.header.unwrap_or_default();
    let role = match status.leader {
        0 => "without a leader",
        leader if leader == header.member_id => "leader",
        _ if status.is_learner => "learner",
        _ => "follower",
    };
    let size = BinaryBytes(status.db_size_in_use.unsigned_abs());
    let quota = match status.db_size_quota {
        ..=0 => String::new(),
        quota => format!(" of {}", BinaryBytes(quota.unsigned_abs())),
    };
    format!(
        "{role}  term {}  revision {}  {size}{quota}",
        status.raft_term, header.revision
    )
}

fn largest_first<T>(rows: impl Iterator<Item = (f64, T)>) -> impl Iterator<Item = T> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|a, b| b.0.total_cmp(&a.0));
    rows.into_iter().map(|(_, row)| row)
}

fn bound(seconds: Option<f64>) -> String {
    match seconds {
        None => "-".into(),
        Some(f64::INFINITY) => "very long".into(),
        Some(seconds) => format!("<{}", text::seconds(seconds)),
    }
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "a fraction of a byte does not matter"
)]
fn bytes(count: f64) -> String {
    BinaryBytes(count as u64).to_string()
}
