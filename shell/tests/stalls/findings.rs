//! The results of one phase: the latencies of its puts, and the time that the WAL spent waiting for the disk.

use std::{fmt::Write, time::Duration};

use serde_json::Value;

use crate::open_loop::Put;

/// Start and end of an activity, since the start of the phase.
pub(crate) type Window = (Duration, Duration);

/// The results of one phase.
pub(crate) struct Findings {
    name: &'static str,
    /// The duration of the activity that `name` describes.
    busy: Duration,
    checkpoints: usize,
    /// The puts during the activity, fastest first.
    puts: Vec<Put>,
    syncs: Syncs,
}

/// The counters of the log thread when the server stopped.
struct Syncs {
    batches: u64,
    p50: Duration,
    p99: Duration,
    max: Duration,
}

impl Findings {
    /// `stderr` is the whole log of the server of this phase.
    pub(crate) fn of(
        name: &'static str,
        windows: &[Window],
        mut puts: Vec<Put>,
        stderr: &str,
    ) -> Self {
        puts.retain(|put| {
            windows
                .iter()
                .any(|(begin, end)| put.due + put.latency >= *begin && put.due <= *end)
        });
        puts.sort_unstable_by_key(|put| put.latency);
        Self {
            name,
            busy: windows.iter().map(|(begin, end)| *end - *begin).sum(),
            checkpoints: stderr.matches(CHECKPOINT_LINE).count(),
            puts,
            syncs: Syncs::in_log(stderr),
        }
    }

    /// The activity.
    pub(crate) fn name(&self) -> &str {
        self.name
    }

    /// The number of checkpoints that the server of this phase wrote.
    pub(crate) fn checkpoints(&self) -> usize {
        self.checkpoints
    }

    /// How much the latency at this quantile exceeds the slowest fdatasync.
    pub(crate) fn beyond_the_disk(&self, per_mille: usize) -> Duration {
        self.quantile(per_mille).saturating_sub(self.syncs.max)
    }

    pub(crate) fn busy(&self) -> Duration {
        self.busy
    }

    fn quantile(&self, per_mille: usize) -> Duration {
        let rank = (self.puts.len() * per_mille).div_ceil(1000);
        assert!(rank > 0, "{}: no put fell into it", self.name);
        self.puts[rank - 1].latency
    }

    fn row(&self) -> String {
        let latest = self.puts.iter().map(|put| put.sent_late).max();
        let syncs = &self.syncs;
        format!(
            "| {} | {:.1} s | {} | {} | {} | {} | {} | {} | {} | {} | ≤ {} | ≤ {} | {} | {} | {} |",
            self.name,
            self.busy.as_secs_f64(),
            self.checkpoints,
            self.puts.len(),
            millis(self.quantile(500)),
            millis(self.quantile(990)),
            millis(self.quantile(999)),
            millis(self.quantile(1000)),
            millis(latest.unwrap_or_default()),
            syncs.batches,
            millis(syncs.p50),
            millis(syncs.p99),
            millis(syncs.max),
            millis(self.beyond_the_disk(999)),
            millis(self.beyond_the_disk(1000)),
        )
    }

    /// The number of puts in each histogram bucket.
    fn counts(&self) -> Vec<usize> {
        let below = |micros| {
            self.puts
                .partition_point(|put| put.latency <= Duration::from_micros(micros))
        };
        let mut before = 0;
        BUCKET_BOUNDS_MICROS
            .iter()
            .map(|bound| below(*bound))
            .chain([self.puts.len()])
            .map(|upto| upto - std::mem::replace(&mut before, upto))
            .collect()
    }

    fn slowest(&self) -> String {
        let mut text = format!("{}:", self.name);
        for put in self.puts.iter().rev().take(SLOWEST_SHOWN) {
            let (due, late) = (put.due.as_secs_f64(), millis(put.sent_late));
            write!(
                text,
                " {} (due at {due:.3} s, sent {late} late);",
                millis(put.latency)
            )
            .expect("a string takes everything");
        }
        text
    }
}

impl Syncs {
    fn in_log(stderr: &str) -> Self {
        let line = stderr
            .lines()
            .rfind(|line| line.contains(WRITTEN_LINE))
            .expect("the server logs the counters of its log when it stops");
        let line: Value = serde_json::from_str(line).expect("a line of JSON");
        let number = |field: &str| {
            line[field]
                .as_u64()
                .unwrap_or_else(|| panic!("{field} is a number in {line}"))
        };
        Self {
            batches: number("batches"),
            p50: Duration::from_micros(number("sync_p50_us")),
            p99: Duration::from_micros(number("sync-p99-us")),
            max: Duration::from_micros(number("sync-max-us")),
        }
    }
}

/// A report in Markdown: quantiles, histogram, slowest puts. Times without a unit are in milliseconds.
pub(crate) fn report(phases: &[Findings]) -> String {
    let mut lines = vec![QUANTILES_HEAD.to_owned()];
    lines.extend(phases.iter().map(Findings::row));
    let names: Vec<_> = phases.iter().map(|phase| phase.name).collect();
    lines.push(format!("\n| puts up to, ms | {} |", names.join(" | ")));
    lines.push(format!("|---|{}", "---|".repeat(phases.len())));
    let counts: Vec<_> = phases.iter().map(Findings::counts).collect();
    for bucket in 0..=BUCKET_BOUNDS_MICROS.len() {
        let of_each: Vec<_> = counts.iter().map(|c| c[bucket].to_string()).collect();
        if of_each.iter().all(|count| count == "0") {
            continue;
        }
        let bound = BUCKET_BOUNDS_MICROS.get(bucket);
        let bound = bound.map_or("more".to_owned(), |b| millis(Duration::from_micros(*b)));
        lines.push(format!("| {bound} | {} |", of_each.join(" | ")));
    }
    lines.push("\nThe slowest puts:".to_owned());
    lines.extend(phases.iter().map(|phase| format!("- {}", phase.slowest())));
    lines.join("\n")
}

fn millis(time: Duration) -> String {
    format!("{:.2}", time.as_secs_f64() * 1e3)
}

const QUANTILES_HEAD: &str = "\
| while | for | checkpoints | puts | p50 | p99 | p99.9 | max | sent late, max | batches | fdatasync p50 | p99 | max | put p99.9 − fdatasync max | put max − fdatasync max |
|---|---|---|---|---|---|---|---|---|---|---|---|---|---|---|";
const CHECKPOINT_LINE: &str = "wrote a checkpoint";
const WRITTEN_LINE: &str = r#""closed the WAL""#;
const BUCKET_BOUNDS_MICROS: [u64; 17] = [
    125, 250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000,
    1_024_000, 2_048_000, 4_096_000, 8_192_000,
];
const SLOWEST_SHOWN: usize = 8;
