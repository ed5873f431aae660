//! The commands that use streams, or whose next request depends on a response.

use std::io;
use std::time::Duration;

use clap::Args;

use super::{LoadArgs, ServerArgs, duration};
use crate::client::request::PreparedRequest;
use crate::measurement::Measurement;
use crate::workloads::kv::Workload;
use crate::workloads::lease::{self, Renewals, expiry};
use crate::workloads::schedule::Until;
use crate::workloads::{stm, watch};

/// Options of every command of this file.
#[derive(Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// Key size in bytes
    #[arg(long, default_value_t = 16)]
    key_size: usize,
    /// Value size in bytes, at least 8
    #[arg(long, default_value_t = 256)]
    val_size: usize,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How long to measure, e.g. 500ms, 10s, 2m
    #[arg(long, value_parser = duration, default_value = "10s")]
    duration: Duration,
    /// Stop after this many operations instead of after a duration
    #[arg(long)]
    total: Option<u64>,
    /// How long to send load before the measurement starts, e.g. 2s
    #[arg(long, value_parser = duration, default_value = "0s")]
    warmup: Duration,
    /// Print the result as one line of JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// How watchers and puts are distributed over streams, connections and keys.
#[derive(Args)]
struct WatchArgs {
    /// Number of watch streams
    #[arg(long, default_value_t = 10)]
    streams: usize,
    /// Number of connections for the watch streams
    #[arg(long, default_value_t = 10)]
    conns: usize,
    /// Number of connections for the puts
    #[arg(long, default_value_t = 1)]
    put_conns: usize,
    /// Number of consecutive keys that each range watcher covers
    #[arg(long, default_value_t = 10)]
    range_keys: u64,
    /// Fraction of the watchers that watch a range instead of one key, from 0 to 1
    #[arg(long, default_value_t = 0.0)]
    ranges: f64,
}

#[derive(Args)]
pub(crate) struct Watch {
    #[command(flatten)]
    pub(crate) run: RunArgs,
    #[command(flatten)]
    watch_args: WatchArgs,
    /// Number of watchers
    #[arg(long, default_value_t = 1000)]
    watchers: usize,
    /// Number of keys, assigned to the watchers round-robin
    #[arg(long, default_value_t = 1)]
    keys: u64,
    /// Maximum number of puts whose events have not yet reached all watchers
    #[arg(long, default_value_t = 10)]
    in_flight: usize,
    /// Puts per second (open loop). By default, puts are sent as fast as the server delivers their events
    #[arg(long)]
    rate: Option<f64>,
}

#[derive(Args)]
pub(crate) struct WatchLatency {
    #[command(flatten)]
    pub(crate) run: RunArgs,
    #[command(flatten)]
    watch_args: WatchArgs,
    /// Number of watchers
    #[arg(long, default_value_t = 10)]
    watchers: usize,
    /// Number of keys, assigned to the watchers round-robin
    #[arg(long, default_value_t = 1)]
    keys: u64,
    /// Puts per second (open loop)
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
}

#[derive(Args)]
pub(crate) struct WatchCreate {
    #[command(flatten)]
    pub(crate) run: RunArgs,
    #[command(flatten)]
    watch_args: WatchArgs,
    /// Number of watchers, each with its own key
    #[arg(long, default_value_t = 100_000)]
    watchers: usize,
    /// Create requests in flight per stream
    #[arg(long, default_value_t = 100)]
    creating: usize,
    /// Also measure the memory of the idle watchers, and put 1,000 keys/s for --duration to check that they work
    #[arg(long)]
    idle: bool,
}

#[derive(Args)]
pub(crate) struct SlowWatchers {
    #[command(flatten)]
    pub(crate) run: RunArgs,
    #[command(flatten)]
    watch_args: WatchArgs,
    /// Number of watchers that keep reading
    #[arg(long, default_value_t = 500)]
    watchers: usize,
    /// Number of watchers that stop reading during the puts
    #[arg(long, default_value_t = 500)]
    slow: usize,
    /// Number of keys, assigned to the watchers round-robin
    #[arg(long, default_value_t = 100)]
    keys: u64,
    /// Puts per second (open loop)
    #[arg(long, default_value_t = 5000.0)]
    rate: f64,
}

#[derive(Args)]
pub(crate) struct LeaseGrant {
    #[command(flatten)]
    pub(crate) load: LoadArgs,
    /// Lease TTL in seconds
    #[arg(long, default_value_t = 3600)]
    ttl: u32,
}

#[derive(Args)]
pub(crate) struct LeaseKeepalive {
    #[command(flatten)]
    pub(crate) run: RunArgs,
    /// Number of streams, each with one renewal in flight
    #[arg(long, default_value_t = 100)]
    clients: usize,
    /// Number of connections
    #[arg(long, default_value_t = 10)]
    conns: usize,
    /// Leases per stream
    #[arg(long, default_value_t = 10)]
    leases: usize,
    /// Lease TTL in seconds
    #[arg(long, default_value_t = 3600)]
    ttl: u32,
    /// Renewals per second (open loop)
    #[arg(long)]
    rate: Option<f64>,
}

#[derive(Args)]
pub(crate) struct LeaseExpiry {
    #[command(flatten)]
    pub(crate) run: RunArgs,
    /// Number of leases, each with one key
    #[arg(long, default_value_t = 100_000)]
    leases: usize,
    /// Number of connections
    #[arg(long, default_value_t = 10)]
    conns: usize,
    /// Lease TTL in seconds; must be longer than it takes to grant all leases
    #[arg(long, default_value_t = 60)]
    ttl: u32,
    /// Puts per second (open loop)
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
}

#[derive(Args)]
pub(crate) struct Stm {
    #[command(flatten)]
    pub(crate) run: RunArgs,
    /// Number of clients, each with one transaction in flight
    #[arg(long, default_value_t = 100)]
    clients: usize,
    /// Number of connections
    #[arg(long, default_value_t = 10)]
    conns: usize,
    /// Total number of keys
    #[arg(long, default_value_t = 100)]
    keys: u64,
    /// Number of keys that each transaction reads and writes
    #[arg(long, default_value_t = 2)]
    keys_per_txn: usize,
}

impl RunArgs {
    fn until(&self) -> Until {
        self.total
            .map_or(Until::Elapsed(self.duration), Until::Total)
    }

    fn watch(&self, config: watch::Config) -> io::Result<watch::Plan> {
        Ok(watch::Plan {
            target: self.server.target()?,
            config,
            key_bytes: self.key_size,
            value_bytes: self.val_size,
            seed: self.seed,
            until: self.until(),
            warmup: self.warmup,
        })
    }
}

impl WatchArgs {
    fn config(&self, watchers: usize, keys: u64) -> watch::Config {
        watch::Config {
            watchers,
            streams: self.streams,
            connections: self.conns,
            keys,
            range_keys: self.range_keys,
            ranges: self.ranges,
            put_connections: self.put_conns,
            ..watch::Config::THOUSAND
        }
    }
}

impl Watch {
    pub(crate) fn measure(&self) -> io::Result<Measurement> {
        let config = watch::Config {
            in_flight: self.in_flight,
            rate: self.rate,
            ..self.watch_args.config(self.watchers, self.keys)
        };
        watch::deliver(&self.run.watch(config)?)
    }
}

impl WatchLatency {
    pub(crate) fn measure(&self) -> io::Result<Measurement> {
        let config = watch::Config {
            in_flight: watch::OPEN_LOOP,
            rate: Some(self.rate),
            ..self.watch_args.config(self.watchers, self.keys)
        };
        watch::deliver(&self.run.watch(config)?)
    }
}

impl WatchCreate {
    pub(crate) fn measure(&self) -> io::Result<Measurement> {
        let config = watch::Config {
            creating: self.creating,
            in_flight: watch::OPEN_LOOP,
            rate: watch::Config::IDLE.rate,
            ..self
                .watch_args
                .config(self.watchers, watch::Config::IDLE.keys)
        };
        watch::create(&self.run.watch(config)?, self.idle)
    }
}

impl SlowWatchers {
    pub(crate) fn measure(&self) -> io::Result<Measurement> {
        let config = watch::Config {
            slow: self.slow,
            in_flight: watch::OPEN_LOOP,
            rate: Some(self.rate),
            ..self.watch_args.config(self.watchers, self.keys)
        };
        watch::slow(&self.run.watch(config)?)
    }
}

impl LeaseGrant {
    pub(crate) fn workload(&self, load: &LoadArgs) -> Workload {
        let authority = &load.keys.server.endpoint;
        Workload::fixed(PreparedRequest::lease_grant(authority, self.ttl))
    }
}

impl LeaseKeepalive {
    pub(crate) fn measure(&self) -> io::Result<Measurement> {
        lease::keep_alive(&lease::Plan {
            target: self.run.server.target()?,
            renewals: Renewals {
                clients: self.clients,
                connections: self.conns,
                leases: self.leases,
                ttl_seconds: self.ttl,
            },
            rate: self.rate,
            until: self.run.until(),
            warmup: self.run.warmup,
        })
    }
}

impl LeaseExpiry {
    /// For this command, `--duration` is how long the puts continue after the last lease has expired.
    pub(crate) fn measure(&self) -> io::Result<Measurement> {
        expiry::run(&expiry::Plan {
            target: self.run.server.target()?,
            config: expiry::Config {
                leases: self.leases,
                ttl_seconds: self.ttl,
                connections: self.conns,
                rate: self.rate,
            },
            after: self.run.duration,
            value_bytes: self.run.val_size,
            seed: self.run.seed,
        })
    }
}

impl Stm {
    pub(crate) fn measure(&self) -> io::Result<Measurement> {
        stm::run(&stm::Plan {
            target: self.run.server.target()?,
            config: stm::Config {
                clients: self.clients,
                connections: self.conns,
                keys: self.keys,
                keys_per_txn: self.keys_per_txn,
            },
            key_bytes: self.run.key_size,
            value_bytes: self.run.val_size,
            seed: self.run.seed,
            until: self.run.until(),
            warmup: self.run.warmup,
        })
    }
}
