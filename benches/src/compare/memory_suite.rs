//! The rows of the comparison for many small keys: how many fit under a memory limit, and whether the members then survive
//! everything that needs more memory.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{io, thread};

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};

use super::calls::{call, compact};
use super::cgroup::Cgroup;
use super::cluster::{Cluster, NAMES};
use super::sampling::sample_during;
use super::server::ServerConfig;
use super::{Comparison, programs};
use crate::arguments::Compare;
use crate::client::status::Failure;
use crate::client::unary::UnaryClient;
use crate::measurement::{Metric, process};

const VALUE_BYTES: usize = 100;
const CLIENTS: usize = 8;
const TXN_PUTS: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

/// With these, a member that has missed a few thousand entries gets a snapshot.
const FLAGS: [&str; 2] = ["--snapshot-count=1000", "--snapshot-catchup-entries=1000"];

type Row = fn(&mut Trial<'_>) -> io::Result<()>;

/// Each row continues with the store that the one before has left.
const ROWS: [(&str, Row); 7] = [
    ("fill", |it| it.fill()),
    ("list of everything", |it| it.list(0)),
    ("backup", |it| {
        call(
            it.cluster.endpoints()[0],
            TIMEOUT,
            "Maintenance/Snapshot",
            &(),
        )
    }),
    ("restart", |it| it.restart_all()),
    ("delete everything and restart", |it| {
        it.delete_all()?;
        it.restart_all()
    }),
    ("write everything again", |it| it.rewrite()),
    ("snapshot of other keys to a full follower", |it| {
        let follower = (it.cluster.leader()? + 1) % NAMES.len();
        it.cluster.kill(follower)?;
        it.delete_all()?;
        it.rewrite()?;
        it.restart(follower)?;
        it.cluster.await_in_sync(follower)?;
        it.list(follower)
    }),
];

struct Trial<'a> {
    cluster: Cluster,
    /// The processes whose memory is sampled.
    pids: &'a Mutex<Vec<u32>>,
    /// The number of acknowledged keys.
    keys: u64,
    metrics: Vec<Metric>,
}

impl Comparison {
    pub(super) fn memory_suite(
        &mut self,
        options: &Compare,
        directory: &Path,
        selected: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        self.results.notes.push(format!("keys of 50 bytes with values of {VALUE_BYTES}, {TXN_PUTS} in a transaction, under a limit of {} MiB", options.memory_limit));
        for (side, (name, binary, arguments)) in programs(options)?.into_iter().enumerate() {
            if selected("no limit") {
                let metrics = memory_per_key(
                    &self.server_configs[side],
                    options.keys.unwrap_or(2_000_000),
                )?;
                self.add_metrics(side, "one member, no limit", &metrics);
            }
            let Some(last) = ROWS.iter().rposition(|it| selected(it.0)) else {
                continue;
            };
            let mut configs =
                ServerConfig::cluster(binary, arguments, &directory.join(name), &NAMES)?;
            for config in &mut configs {
                config.cgroup = Some(Cgroup::with_memory_limit(options.memory_limit << 20)?);
                FLAGS.iter().for_each(|it| config.add_flag(it));
            }
            let mut cluster = Cluster::of(configs, None);
            cluster.start()?;
            let pids = &Mutex::new(cluster.pids());
            let mut trial = Trial {
                cluster,
                pids,
                keys: 0,
                metrics: Vec::new(),
            };
            for (row, run) in &ROWS[..=last] {
                let result = trial.measure(*run);
                self.add_metrics(side, row, &std::mem::take(&mut trial.metrics));
                if let Err(error) = result {
                    let text = format!("{name}, {row}: {error}");
                    match (name, *row) {
                        // etcd takes keys until it is killed or stops answering.
                        ("etcd", "fill") => self
                            .results
                            .notes
                            .extend(text.lines().next().map(str::to_owned)),
                        _ => self.results.failures.push(text),
                    }
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Trial<'_> {
    fn measure(&mut self, run: Row) -> io::Result<()> {
        let (pids, began) = (self.pids, Instant::now());
        let mut peak = 0;
        let sample = || {
            let pids = pids.lock().expect("no holder panics").clone();
            for usage in pids.into_iter().flat_map(process::usage) {
                peak = usage.anonymous_bytes.max(peak);
            }
        };
        let result = sample_during(Duration::from_millis(20), sample, || run(self));
        self.metrics.extend([
            Metric::count("peak anonymous memory", "MiB", peak >> 20),
            Metric::milliseconds("time", began.elapsed()),
        ]);
        self.cluster
            .running()
            .try_for_each(|it| it.check_running())
            .and(result)
    }

    fn fill(&mut self) -> io::Result<()> {
        let failure;
        (self.keys, failure) = put(self.leader()?, u64::MAX);
        self.metrics
            .push(Metric::count("accepted", "keys", self.keys));
        match failure.map(|it| it.to_string()) {
            Some(text) if !text.contains("database space exceeded") => Err(io::Error::other(text)),
            _ => self.await_all(),
        }
    }

    fn list(&mut self, member: usize) -> io::Result<()> {
        let all = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            ..RangeRequest::default()
        };
        let found: RangeResponse =
            call(self.cluster.endpoints()[member], TIMEOUT, "KV/Range", &all)?;
        let intact = found
            .kvs
            .iter()
            .filter(|it| it.value == it.key.repeat(2))
            .count();
        match intact as u64 == self.keys {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "{intact} of {} keys are intact",
                self.keys
            ))),
        }
    }

    fn delete_all(&mut self) -> io::Result<()> {
        let all = DeleteRangeRequest {
            key: vec![0],
            range_end: vec![0],
            prev_kv: false,
        };
        call(self.leader()?, TIMEOUT, "KV/DeleteRange", &all)
    }

    /// A compaction keeps the tombstones of its own revision, so it takes a put and a second one to free them.
    fn rewrite(&mut self) -> io::Result<()> {
        let leader = self.leader()?;
        // The first put is overwritten, and its history takes the place of as many keys.
        self.keys -= 2 * TXN_PUTS;
        for keys in [TXN_PUTS, self.keys] {
            compact(leader, TIMEOUT, false)?;
            put_all(leader, keys)?;
        }
        Ok(())
    }

    fn restart_all(&mut self) -> io::Result<()> {
        self.await_all()?;
        (0..NAMES.len()).try_for_each(|it| self.cluster.kill(it))?;
        (0..NAMES.len()).try_for_each(|it| self.restart(it))?;
        self.await_all()
    }

    fn restart(&mut self, member: usize) -> io::Result<()> {
        self.cluster.restart(member)?;
        *self.pids.lock().expect("no holder panics") =
            self.cluster.running().map(|it| it.pid()).collect();
        Ok(())
    }

    fn await_all(&mut self) -> io::Result<()> {
        (0..NAMES.len()).try_for_each(|it| self.cluster.await_in_sync(it).map(drop))
    }

    fn leader(&mut self) -> io::Result<SocketAddr> {
        Ok(self.cluster.endpoints()[self.cluster.leader()?])
    }
}

/// The memory of the whole process, once it has been idle for long enough to return what is free.
fn memory_per_key(config: &ServerConfig, keys: u64) -> io::Result<Vec<Metric>> {
    let server = config.start()?;
    put_all(server.endpoint(), keys)?;
    thread::sleep(Duration::from_secs(12));
    let bytes = server.usage()?.anonymous_bytes / keys.max(1);
    server.kill()?;
    config.clear()?;
    Ok(vec![Metric::count(
        "anonymous memory for each key",
        "bytes",
        bytes,
    )])
}

fn put_all(endpoint: SocketAddr, keys: u64) -> io::Result<()> {
    let (count, failure) = put(endpoint, keys);
    failure.map_or(Ok(()), |it| {
        Err(io::Error::other(format!("after {count} keys: {it}")))
    })
}

/// Puts keys until there are `keys` or every client has failed. Returns the acknowledged keys, and a failure.
fn put(endpoint: SocketAddr, keys: u64) -> (u64, Option<Failure>) {
    let (next, acknowledged) = (AtomicU64::new(0), AtomicU64::new(0));
    let operation = |number| {
        let key = format!("/registry/configmaps/default/object-{number:014}").into_bytes();
        RequestOp {
            request: Some(Op::RequestPut(PutRequest {
                value: key.repeat(2),
                key,
                ..PutRequest::default()
            })),
        }
    };
    let run = || {
        let mut client = UnaryClient::open(endpoint, TIMEOUT)?;
        while let first = next.fetch_add(TXN_PUTS, Relaxed)
            && first < keys
        {
            let txn = TxnRequest {
                success: (first..first + TXN_PUTS).map(operation).collect(),
                ..TxnRequest::default()
            };
            client.call::<()>("/etcdserverpb.KV/Txn", &txn)?;
            acknowledged.fetch_add(TXN_PUTS, Relaxed);
        }
        Ok(())
    };
    let failure = thread::scope(|scope| {
        let clients = [(); CLIENTS].map(|()| scope.spawn(run));
        clients
            .into_iter()
            .find_map(|it| it.join().expect("a client does not panic").err())
    });
    (acknowledged.into_inner(), failure)
}
