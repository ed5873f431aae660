//! The part of the comparison that finds the largest Kubernetes cluster that each server can sustain.

use std::io;

use super::Comparison;
use crate::arguments::kubernetes::ClusterArgs;
use crate::compare::server::ServerConfig;
use crate::measurement::Metric;
use crate::workloads::kubernetes::trial::Trial;
use crate::workloads::kubernetes::{self, Plan};

impl Comparison {
    /// Runs one search per server.
    pub(super) fn kubernetes_suite(&mut self, cluster: &ClusterArgs) -> io::Result<()> {
        self.results.notes.push(format!(
            "{ROW}: {}; one round; the values are those of each server's own largest size",
            cluster.summary()
        ));
        for side in 0..self.server_configs.len() {
            let name = format!("{ROW}, {}", self.results.sides[side]);
            let config = &self.server_configs[side];
            let search = cluster.search(&name, |nodes| play(config, cluster, nodes))?;
            if let Some(trial) = search.largest_passed() {
                self.add_metrics(side, ROW, &trial.measurement.metrics);
            }
            let lines = match search.succeeded() {
                true => &mut self.results.notes,
                false => &mut self.results.failures,
            };
            lines.push(format!("{name}: {search}"));
        }
        Ok(())
    }
}

/// Runs one trial on a new server and removes its data. So memory and disk hold one cluster at a time.
fn play(config: &ServerConfig, cluster: &ClusterArgs, nodes: u32) -> io::Result<Trial> {
    let server = config.start()?;
    let mut trial = kubernetes::run(&Plan {
        cleans_up: false,
        ..cluster.plan(nodes, &[server.endpoint()], &[server.pid()])
    })?;
    let peak_bytes = server.usage()?.rss_peak_bytes;
    server.kill()?;
    let run = &mut trial.measurement;
    run.metrics.extend([
        Metric::new("requests", "/s", run.throughput()),
        Metric::new(
            "server CPU per request",
            "µs",
            run.server_cpu_us().unwrap_or(f64::NAN),
        ),
        Metric::new("generator CPU per request", "µs", run.own_cpu_us()),
        Metric::count("peak resident memory", "MiB", peak_bytes >> 20),
        Metric::count("data directory", "MiB", config.data_bytes()? >> 20),
    ]);
    config.clear()?;
    Ok(trial)
}

const ROW: &str = "kubernetes";
