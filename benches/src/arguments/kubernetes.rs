//! The `kubernetes` subcommand, which emulates a Kubernetes cluster, and the options that it shares with `compare`.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, value_parser};

use super::{duration, resolve};
use crate::workloads::kubernetes::model::Model;
use crate::workloads::kubernetes::search::Search;
use crate::workloads::kubernetes::trial::Trial;
use crate::workloads::kubernetes::{self, Plan};

/// Options of the command.
#[derive(Args)]
pub(crate) struct Kubernetes {
    /// Comma-separated addresses of the members, assigned to the API servers round-robin
    #[arg(long, default_value = "127.0.0.1:2379", value_delimiter = ',', value_parser = resolve)]
    endpoint: Vec<SocketAddr>,
    /// Comma-separated process ids of the members, to report their CPU time and memory
    #[arg(long, value_delimiter = ',')]
    server_pid: Vec<u32>,
    /// Print the result as one line of JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The cluster, the trials and the search.
#[derive(Args)]
#[command(next_help_heading = "Kubernetes workload")]
pub(crate) struct ClusterArgs {
    /// Test only this number of nodes instead of searching for the largest
    #[arg(long, value_parser = value_parser!(u32).range(1..=NODES_MAX), conflicts_with_all = ["nodes_start", "nodes_max"])]
    nodes: Option<u32>,
    /// Number of nodes at which the search starts
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=NODES_MAX))]
    nodes_start: u32,
    /// Largest number of nodes to try; a node with 30 pods stores 114 kB
    #[arg(long, default_value_t = 8000, value_parser = value_parser!(u32).range(1..=NODES_MAX))]
    nodes_max: u32,
    /// Pods per node
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u32).range(..=500))]
    pods_per_node: u32,
    /// How long a pod lives; replacing it causes 8 writes and 5 events
    #[arg(long, default_value = "10m", value_parser = positive_duration)]
    pod_lifetime: Duration,
    /// Number of API servers; each lists and watches every resource
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..))]
    api_servers: u8,
    /// A cluster size passes if the p99 latency of every kind of operation is below this
    #[arg(long, default_value = "50ms", value_parser = positive_duration)]
    p99_max: Duration,
    /// How long to measure each cluster size
    #[arg(long, default_value = "10s", value_parser = positive_duration)]
    duration: Duration,
    /// How long to send load before each measurement starts
    #[arg(long, default_value = "2s", value_parser = duration)]
    warmup: Duration,
    /// Never compact. The store keeps its history, and grows with every trial
    #[arg(long)]
    no_compaction: bool,
}

impl Kubernetes {
    /// Runs the command and prints its result. Returns whether a size passed and no response was wrong.
    pub(crate) fn perform(&self) -> io::Result<bool> {
        let search = self.cluster.search("kubernetes", |nodes| {
            kubernetes::run(&self.cluster.plan(nodes, &self.endpoint, &self.server_pid))
        })?;
        if self.json {
            println!("{}", search.json());
        } else {
            println!("{}  result      {search}", search.report());
        }
        Ok(search.succeeded())
    }
}

impl ClusterArgs {
    /// Runs the search, or the one size. Prints a line of progress per trial, which starts with `name`.
    pub(crate) fn search(
        &self,
        name: &str,
        mut play: impl FnMut(u32) -> io::Result<Trial>,
    ) -> io::Result<Search> {
        if self.warmup.saturating_add(self.duration) > Duration::from_secs(3600) {
            return Err(super::invalid(
                "a trial lasts at most 60m: then its events expire",
            ));
        }
        let mut play = |nodes| play(nodes).inspect(|trial| eprintln!("{name}: {trial}"));
        match self.nodes {
            Some(nodes) => play(nodes).map(Search::from),
            None => Search::run(self.nodes_start, self.nodes_max, play),
        }
    }

    /// The plan of one trial.
    pub(crate) fn plan(&self, nodes: u32, endpoints: &[SocketAddr], server_pids: &[u32]) -> Plan {
        Plan {
            endpoints: endpoints.to_vec(),
            server_pids: server_pids.to_vec(),
            model: Model {
                nodes,
                pods_per_node: self.pods_per_node,
                pod_lifetime: self.pod_lifetime,
                api_servers: self.api_servers.into(),
            },
            warmup: self.warmup,
            duration: self.duration,
            p99_max: self.p99_max,
            compacts: !self.no_compaction,
            cleans_up: true,
        }
    }

    /// The settings on which a result depends.
    pub(crate) fn summary(&self) -> String {
        format!(
            "{} pods per node that live {:?}, {} API servers, trials of {:?} {} compaction, every p99 below {:?}",
            self.pods_per_node,
            self.pod_lifetime,
            self.api_servers,
            self.duration,
            if self.no_compaction {
                "without"
            } else {
                "with"
            },
            self.p99_max,
        )
    }
}

fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("it must be above zero".to_owned()),
        positive => Ok(positive),
    }
}

/// With this many nodes, the number of pods still fits 31 bits.
const NODES_MAX: i64 = 4_000_000;
