//! Percentiles over many trials.

use std::time::Duration;

use crate::measurement::Metric;

/// The names of the metrics.
pub(crate) struct Names {
    pub(crate) fastest: &'static str,
    pub(crate) median: &'static str,
    pub(crate) p95: &'static str,
    pub(crate) slowest: &'static str,
}

/// Minimum, median, 95th percentile and maximum of `times`. Empty without any.
pub(crate) fn metrics(mut times: Vec<Duration>, names: &Names) -> Vec<Metric> {
    times.sort_unstable();
    let (Some(fastest), Some(slowest)) = (times.first(), times.last()) else {
        return Vec::new();
    };
    vec![
        Metric::milliseconds(names.fastest, *fastest),
        Metric::milliseconds(names.median, rank(&times, 50)),
        Metric::milliseconds(names.p95, rank(&times, 95)),
        Metric::milliseconds(names.slowest, *slowest),
    ]
}

/// How many of `times` are at most `limit`.
pub(crate) fn within(times: &[Duration], limit: Duration) -> u64 {
    times.iter().filter(|time| **time <= limit).count() as u64
}

/// The nearest-rank percentile of sorted times.
fn rank(sorted: &[Duration], percent: usize) -> Duration {
    sorted[(sorted.len() * percent).div_ceil(100).max(1) - 1]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Names, metrics, within};

    const NAMES: Names = Names {
        fastest: "fastest",
        median: "median",
        p95: "p95",
        slowest: "slowest",
    };

    #[test]
    fn one_slow_trial_of_many_changes_only_the_maximum() {
        let mut times: Vec<Duration> = (1..=99).map(Duration::from_millis).rev().collect();
        times.push(Duration::from_secs(30));
        assert_eq!(within(&times, Duration::from_millis(50)), 50);
        assert_eq!(within(&times, Duration::from_secs(2)), 99);
        let values: Vec<f64> = metrics(times, &NAMES).iter().map(|it| it.value).collect();
        assert_eq!(values, [1.0, 50.0, 95.0, 30_000.0]);
    }

    #[test]
    fn one_trial_is_every_percentile_and_no_trials_give_no_metrics() {
        let one = metrics(vec![Duration::from_millis(7)], &NAMES);
        assert!(one.iter().all(|metric| (metric.value - 7.0).abs() < 1e-9));
        assert!(metrics(Vec::new(), &NAMES).is_empty());
    }
}
