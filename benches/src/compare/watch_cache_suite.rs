//! The rows of the comparison that Kubernetes' own watch cache measures. Its program is in
//! `shell/tests/clients/kubernetes/watchcache/`.

use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::cluster::Cluster;
use super::server::ServerConfig;
use super::{Comparison, SETTLE_TIME, programs};
use crate::arguments::Compare;
use crate::measurement::Metric;

const ROWS: [(&str, &[&str]); 2] = [
    ("one member", &["m1"]),
    ("three members", &["m1", "m2", "m3"]),
];

/// The times that the program prints, in its order.
const METRICS: [&str; 4] = [
    "GETs 10 ms apart, median",
    "GETs 10 ms apart, p99",
    "refused updates, median",
    "refused updates, p99",
];

impl Comparison {
    /// Runs every row whose name is `selected`, on a new cluster in each round.
    pub(super) fn watch_cache_suite(
        &mut self,
        options: &Compare,
        directory: &Path,
        selected: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        let cacher = options.cacher.as_ref().expect("this suite requires it");
        for (row, members) in ROWS.into_iter().filter(|it| selected(it.0)) {
            for round in 1..=self.rounds {
                for (side, (name, binary, arguments)) in programs(options)?.into_iter().enumerate()
                {
                    eprintln!("{row}, {name}, round {round}");
                    let configs =
                        ServerConfig::cluster(binary, arguments, &directory.join(name), members)?;
                    let mut cluster = Cluster::of(configs, None);
                    cluster.start()?;
                    std::thread::sleep(SETTLE_TIME);
                    self.add_metrics(side, row, &measure(cacher, &cluster, self.round_duration)?);
                }
            }
        }
        Ok(())
    }
}

fn measure(cacher: &Path, cluster: &Cluster, time: Duration) -> io::Result<Vec<Metric>> {
    let endpoints = Vec::from_iter(cluster.endpoints().iter().map(ToString::to_string));
    let output = Command::new(cacher)
        .args([endpoints.join(","), format!("{}ms", time.as_millis())])
        .output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let times = printed
        .split_whitespace()
        .flat_map(str::parse)
        .map(Duration::from_micros);
    let metrics = Vec::from_iter(
        times
            .zip(METRICS)
            .map(|(time, name)| Metric::milliseconds(name, time)),
    );
    match output.status.success() && metrics.len() == METRICS.len() {
        true => Ok(metrics),
        false => Err(io::Error::other(format!(
            "{} has failed: {output:?}",
            cacher.display()
        ))),
    }
}
