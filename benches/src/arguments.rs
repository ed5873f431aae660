//! The command line: all subcommands, their options, and the plans and workloads they describe.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::client::request::{PreparedRequest, RangeOptions};
use crate::client::security::Security;
use crate::client::session::Target;
use crate::workloads::driver::Plan;
use crate::workloads::kv::{KeySpace, RequestKind, Workload};
use crate::workloads::schedule::Until;

pub(crate) mod streams;

/// A load generator for servers that implement the etcd v3 API.
#[derive(Parser)]
#[command(version)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) security: Security,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Put one key per request
    Put(Put),
    /// Read one key, several consecutive keys, or a given key range
    Range(Range),
    /// Put several consecutive keys per transaction
    TxnPut(TxnPut),
    /// Send a mix of single-key puts and reads
    Mixed(Mixed),
    /// Fill the store: put every key of the key space once, in transactions
    Fill(Fill),
    /// Measure event delivery to many watchers, and verify every event
    Watch(streams::Watch),
    /// Measure watch latency with a few watchers and a fixed rate of puts
    WatchLatency(streams::WatchLatency),
    /// Measure how fast watchers are created, and how much memory idle watchers use
    WatchCreate(streams::WatchCreate),
    /// Measure puts while some watchers have stopped reading
    SlowWatchers(streams::SlowWatchers),
    /// Grant leases
    LeaseGrant(streams::LeaseGrant),
    /// Renew leases over streams
    LeaseKeepalive(streams::LeaseKeepalive),
    /// Measure puts while many leases expire
    LeaseExpiry(streams::LeaseExpiry),
    /// Run optimistic transactions that contend for a few keys
    Stm(streams::Stm),
    /// Start etcd and MetaStore and measure them side by side
    Compare(Compare),
}

/// Options of every command that sends single requests to a running server.
#[derive(Args)]
pub(crate) struct LoadArgs {
    #[command(flatten)]
    keys: KeyArgs,
    /// Number of concurrent requests, spread over the connections
    #[arg(long, default_value_t = 100)]
    clients: usize,
    /// Number of connections
    #[arg(long, default_value_t = 10)]
    conns: usize,
    /// How many requests to send, if no duration is given
    #[arg(long, default_value_t = 100_000, conflicts_with = "duration")]
    total: u64,
    /// How long to send requests, e.g. 500ms, 10s, 2m
    #[arg(long, value_parser = duration)]
    duration: Option<Duration>,
    /// How long to send load before the measurement starts, e.g. 2s
    #[arg(long, value_parser = duration, default_value = "0s")]
    warmup: Duration,
    /// Send this many requests per second (open loop); latency is measured from each scheduled send time
    #[arg(long)]
    rate: Option<f64>,
    /// Use the keys in order instead of at random
    #[arg(long)]
    sequential_keys: bool,
    /// Print the result as one line of JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// Exit with success even if requests failed
    #[arg(long)]
    pub(crate) allow_errors: bool,
}

/// The server and its keys.
#[derive(Args)]
struct KeyArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// Key size in bytes
    #[arg(long, default_value_t = 16)]
    key_size: usize,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    val_size: usize,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000)]
    key_space_size: u64,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// How to reach the server.
#[derive(Args)]
struct ServerArgs {
    /// Address of the server, as host:port
    #[arg(long, default_value = "127.0.0.1:2379")]
    endpoint: String,
    /// Process id of the server, to report its CPU time and memory
    #[arg(long)]
    server_pid: Option<u32>,
    /// Fail if the server sends nothing for this long
    #[arg(long, value_parser = duration, default_value = "30s")]
    timeout: Duration,
}

#[derive(Args)]
pub(crate) struct Put {
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

#[derive(Args)]
pub(crate) struct Range {
    #[command(flatten)]
    pub(crate) load: LoadArgs,
    /// The key to read, or the start of the range. By default, keys are picked from the key space
    key: Option<String>,
    /// The end of the range (exclusive)
    range_end: Option<String>,
    /// Number of consecutive keys per range, if no key is given
    #[arg(long, default_value_t = 1, conflicts_with = "key")]
    range_keys: u64,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Args)]
struct ReadArgs {
    /// Use serializable reads, which the member answers without contacting the leader
    #[arg(long)]
    serializable: bool,
    /// Return only the number of keys
    #[arg(long)]
    count_only: bool,
    /// Maximum number of keys to return; 0 means no limit
    #[arg(long, default_value_t = 0)]
    limit: u32,
}

#[derive(Args)]
pub(crate) struct TxnPut {
    #[command(flatten)]
    pub(crate) load: LoadArgs,
    /// Puts per transaction
    #[arg(long, default_value_t = 10)]
    txn_ops: u64,
    /// Use BatchPut, which etcd does not have
    #[arg(long)]
    batch: bool,
}

#[derive(Args)]
pub(crate) struct Mixed {
    #[command(flatten)]
    pub(crate) load: LoadArgs,
    /// Fraction of the requests that are reads, from 0 to 1
    #[arg(long, default_value_t = 0.5)]
    reads: f64,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Args)]
pub(crate) struct Fill {
    #[command(flatten)]
    keys: KeyArgs,
    /// Puts per transaction
    #[arg(long, default_value_t = 100)]
    txn_ops: u64,
    /// Number of concurrent transactions
    #[arg(long, default_value_t = 16)]
    clients: usize,
}

/// Options of the comparison.
#[derive(Args)]
pub(crate) struct Compare {
    /// The etcd server binary (`cargo x etcd` builds one and prints where it is)
    #[arg(long)]
    pub(crate) etcd: Option<PathBuf>,
    /// The MetaStore server binary
    #[arg(long)]
    pub(crate) metastore: Option<PathBuf>,
    /// The program that times Kubernetes' watch cache (`cargo x compare --suite watch-cache` builds it and passes it)
    #[arg(long, required_if_eq("suite", "watch-cache"))]
    pub(crate) cacher: Option<PathBuf>,
    /// The program that counts an API server's bad requests, and that server (`cargo x compare --suite sick-member` builds them)
    #[arg(long, num_args = 2, action = clap::ArgAction::Set, required_if_eq("suite", "sick-member"))]
    pub(crate) api_load: Vec<PathBuf>,
    /// Measure only this server
    #[arg(long, value_enum)]
    pub(crate) only: Option<Side>,
    /// How many times each server is measured with each workload
    #[arg(long, default_value_t = 5)]
    pub(crate) rounds: usize,
    /// Which group of workloads to run
    #[arg(long, value_enum, default_value_t = SuiteName::Kv)]
    pub(crate) suite: SuiteName,
    /// Run fewer and shorter rounds, with 100,000 keys instead of a million
    #[arg(long)]
    pub(crate) quick: bool,
    /// Run only the workloads (table rows) whose name contains this text
    #[arg(long)]
    pub(crate) row: Option<String>,
    /// Number of keys in the large store, and number of keys that a member misses in the catch-up test
    #[arg(long)]
    pub(crate) keys: Option<u64>,
    /// The memory limit of each server in the storage and memory suites, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 1024)]
    pub(crate) memory_limit: u64,
    /// Number of leader kills, and of leader transfers, in the cluster suite. The default is 100, or 10 with --quick
    #[arg(long)]
    pub(crate) trials: Option<usize>,
    /// Additional argument for etcd, may be repeated
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) etcd_arg: Vec<String>,
    /// Additional argument for MetaStore, may be repeated
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) metastore_arg: Vec<String>,
    /// The mount point of a spare file system, which the network suite freezes to stall all disks at once. This needs root
    #[arg(long, value_name = "MOUNT")]
    pub(crate) freeze: Option<PathBuf>,
    /// Where to create the data directories. The disk that holds them is measured too
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
}

/// The two servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Side {
    Etcd,
    Metastore,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SuiteName {
    /// Puts, ranges, transactions, memory use and startup time
    Kv,
    /// Watchers: delivery, latency, creation, memory, slow readers
    Watch,
    /// Leases: grants, renewals, expiry
    Lease,
    /// Transactions that contend for a few keys
    Stm,
    /// The watch, lease and stm suites together
    Streams,
    /// Clusters of three members: puts, reads, failover, transfer, catch-up, memory
    Cluster,
    /// A store of 8 kB values under --memory-limit: memory, disk, restart, cold reads; needs the right to create cgroups
    Storage,
    /// Three members under --memory-limit, filled with small keys, then listed, restarted and rewritten; needs cgroups too
    Memory,
    /// Clusters behind distant, narrow and one-way links; fails if a leader changes or a request fails
    Network,
    /// Clusters of three members that are idle, lightly loaded, or have a single client
    Light,
    /// Consistent reads through the watch cache of Kubernetes 1.38, with one member and with three
    WatchCache,
    /// The bad requests of an API server while one of its three members is sick
    SickMember,
}

impl LoadArgs {
    pub(crate) fn plan(&self) -> io::Result<Plan> {
        if self
            .rate
            .is_some_and(|rate| !(rate.is_finite() && rate > 0.0))
        {
            return Err(invalid("the rate must be above zero"));
        }
        if self.clients == 0 {
            return Err(invalid("there must be at least one client"));
        }
        Ok(Plan {
            connections: self.conns,
            clients: self.clients,
            until: self
                .duration
                .map_or(Until::Total(self.total), Until::Elapsed),
            rate: self.rate,
            warmup: self.warmup,
            ..Plan::at(self.keys.server.target()?)
        })
    }

    fn workload(&self, kind: RequestKind) -> io::Result<Workload> {
        self.keys.workload(kind, self.sequential_keys)
    }
}

impl ServerArgs {
    fn target(&self) -> io::Result<Target> {
        Ok(Target {
            endpoint: resolve(&self.endpoint)?,
            server_pid: self.server_pid,
            timeout: self.timeout,
        })
    }
}

impl KeyArgs {
    fn workload(&self, kind: RequestKind, sequential: bool) -> io::Result<Workload> {
        let space = KeySpace {
            key_bytes: self.key_size,
            value_bytes: self.val_size,
            keys: self.key_space_size,
            sequential,
            seed: self.seed,
        };
        Workload::new(&self.server.endpoint, kind, space)
            .map_err(|error| invalid(&error.to_string()))
    }
}

impl ReadArgs {
    fn options(&self) -> RangeOptions {
        RangeOptions {
            limit: self.limit.into(),
            serializable: self.serializable,
            count_only: self.count_only,
        }
    }
}

impl Put {
    pub(crate) fn workload(&self, load: &LoadArgs) -> io::Result<Workload> {
        load.workload(RequestKind::Put)
    }
}

impl Range {
    pub(crate) fn workload(&self, load: &LoadArgs) -> io::Result<Workload> {
        let Some(key) = &self.key else {
            return load.workload(RequestKind::Range {
                keys: self.range_keys,
                options: self.read.options(),
            });
        };
        let end = self.range_end.as_deref().unwrap_or_default();
        let authority = &load.keys.server.endpoint;
        let message = PreparedRequest::fixed_range(
            authority,
            key.as_bytes(),
            end.as_bytes(),
            self.read.options(),
        );
        Ok(Workload::fixed(message))
    }
}

impl TxnPut {
    pub(crate) fn workload(&self, load: &LoadArgs) -> io::Result<Workload> {
        let operations = self.txn_ops;
        load.workload(match self.batch {
            true => RequestKind::BatchPut { operations },
            false => RequestKind::TxnPut { operations },
        })
    }
}

impl Mixed {
    pub(crate) fn workload(&self, load: &LoadArgs) -> io::Result<Workload> {
        load.workload(RequestKind::Mixed {
            reads: self.reads,
            options: self.read.options(),
        })
    }
}

impl Fill {
    /// Sends as many transactions as the keys need. The last one may put a few keys more.
    pub(crate) fn plan(&self) -> io::Result<Plan> {
        Ok(Plan {
            connections: FILL_CONNECTIONS,
            clients: self.clients.max(1),
            until: Until::Total(self.keys.key_space_size.div_ceil(self.txn_ops.max(1))),
            ..Plan::at(self.keys.server.target()?)
        })
    }

    pub(crate) fn workload(&self) -> io::Result<Workload> {
        self.keys.workload(
            RequestKind::TxnPut {
                operations: self.txn_ops,
            },
            true,
        )
    }
}

fn resolve(endpoint: &str) -> io::Result<SocketAddr> {
    let address = endpoint.to_socket_addrs()?.next();
    address.ok_or_else(|| invalid("the endpoint has no address"))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what)
}

/// Parses a number with the unit ms, s or m.
fn duration(text: &str) -> Result<Duration, String> {
    let number_end = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(number_end);
    let seconds_per_unit = match unit {
        "ms" => 1e-3,
        "s" => 1.0,
        "m" => 60.0,
        _ => return Err("a duration is a number with ms, s or m".to_owned()),
    };
    let number: f64 = number
        .parse()
        .map_err(|_| format!("{number:?} is no number"))?;
    Duration::try_from_secs_f64(number * seconds_per_unit).map_err(|error| error.to_string())
}

const FILL_CONNECTIONS: usize = 4;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::CommandFactory as _;

    use super::{Arguments, duration};

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn durations_have_a_unit() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert!(duration("10").is_err() && duration("s").is_err() && duration("-1s").is_err());
    }
}
