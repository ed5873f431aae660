//! The rows of the comparison for clusters on real networks, with default flags. Clients reach their member without a proxy.

mod sick_member;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use metastore_links::{Condition, Links};

use super::cluster::{Cluster, Findings, member_status};
use super::kv_suite::{KEY_BYTES, LINEARIZABLE};
use super::server::ServerConfig;
use super::{Comparison, SETTLE_TIME, TIMEOUT, programs};
use crate::arguments::{Compare, SuiteName};
use crate::measurement::{Measurement, Metric};
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::{KeySpace, RequestKind, Workload};
use crate::workloads::schedule::Until;

/// A name, the number of members, their round trip in milliseconds, and what is measured.
type Row = (&'static str, usize, u64, fn(&mut Trial) -> io::Result<()>);

/// This row needs `--freeze`.
const SHARED_DISKS: &str = "all disks stall";

/// In this row, MetaStore's last member has `--avoid-leadership`.
const TIE_BREAKER: &str = "one member is 80 ms away";

const ROWS: [Row; 9] = [
    (SHARED_DISKS, 3, 0, shared_disks),
    ("a follower behind 5 Mbit/s", 3, 0, narrow_follower),
    ("round trips of 300 ms", 3, 300, far_apart),
    ("round trips of 600 ms", 3, 600, far_apart),
    ("round trips of 80 ms", 3, 80, throughput),
    ("two members cannot be dialled", 3, 0, undialled),
    ("a proxy resets connections", 3, 0, resets),
    (TIE_BREAKER, 3, 0, tie_breaker),
    ("five members share 2 Mbit/s", 5, 40, overloaded),
];

const GET: RequestKind = RequestKind::Range {
    keys: 1,
    options: LINEARIZABLE,
};

/// One row on one cluster.
struct Trial {
    cluster: Cluster,
    links: Links,
    leader: usize,
    follower: usize,
    round_trip: Duration,
    /// The file system with the data, if it may be frozen.
    mount: Option<PathBuf>,
    /// The program that counts bad requests, and the API server, if the suite needs them.
    api_load: Vec<PathBuf>,
    duration: Duration,
    findings: Findings,
}

/// Requests on one connection.
#[derive(Clone, Copy)]
struct Load {
    kind: RequestKind,
    value_bytes: usize,
    clients: usize,
    rate: Option<f64>,
}

impl Load {
    fn puts(clients: usize, value_bytes: usize) -> Self {
        Self {
            kind: RequestKind::Put,
            value_bytes,
            clients,
            rate: None,
        }
    }

    fn per_second(self, rate: f64) -> Self {
        Self {
            rate: Some(rate),
            ..self
        }
    }
}

impl Comparison {
    pub(super) fn network_suite(
        &mut self,
        options: &Compare,
        directory: &Path,
        selected: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        let rows = match options.suite {
            SuiteName::SickMember => &sick_member::ROWS[..],
            _ => &ROWS,
        };
        for (row, size, millis, measure) in rows.iter().copied().filter(|it| selected(it.0)) {
            let mount = options.freeze.as_ref().filter(|_| row == SHARED_DISKS);
            if row == SHARED_DISKS && mount.is_none() {
                self.results
                    .notes
                    .push(format!("\"{row}\" is omitted without --freeze"));
                continue;
            }
            for (side, (name, binary, arguments)) in programs(options)?.into_iter().enumerate() {
                eprintln!("{row}, {name}");
                let names = &["m1", "m2", "m3", "m4", "m5"][..size];
                let mut configs =
                    ServerConfig::cluster(binary, arguments, &directory.join(name), names)?;
                if row == TIE_BREAKER && name == "metastore" {
                    configs[size - 1].add_flag("--avoid-leadership");
                }
                let data = mount.map(tempfile::tempdir_in).transpose()?;
                if let Some(data) = &data {
                    configs.iter_mut().for_each(|it| it.store_in(data.path()));
                }
                let findings =
                    Trial::start(configs, Duration::from_millis(millis), self.round_duration)
                        .map_or_else(Findings::of, |mut trial| {
                            trial.mount = mount.cloned();
                            trial.api_load.clone_from(&options.api_load);
                            let failure = measure(&mut trial).err();
                            trial
                                .findings
                                .failures
                                .extend(failure.map(|it| it.to_string()));
                            trial.findings
                        });
                self.add_metrics(side, row, &findings.metrics);
                self.results.failures.extend(
                    findings
                        .failures
                        .iter()
                        .map(|it| format!("{name}, {row}: {it}")),
                );
            }
        }
        Ok(())
    }
}

impl Trial {
    fn start(
        mut configs: Vec<ServerConfig>,
        round_trip: Duration,
        duration: Duration,
    ) -> io::Result<Self> {
        let links = ServerConfig::connect_through_proxies(&mut configs);
        let mut cluster = Cluster::of(configs, Some(links.clone()));
        cluster.timeout = TIMEOUT;
        let mut trial = Self {
            cluster,
            links,
            leader: 0,
            follower: 0,
            round_trip,
            duration,
            mount: None,
            api_load: Vec::new(),
            findings: Findings::default(),
        };
        trial.set_links(|_, _| Condition::default());
        trial.cluster.start()?;
        trial.leader = trial.cluster.leader()?;
        trial.follower = usize::from(trial.leader == 0);
        Ok(trial)
    }

    /// Sets the condition of each link from its sender and its receiver. The delay stays.
    fn set_links(&self, condition: impl Fn(usize, usize) -> Condition) {
        let all = 0..self.cluster.endpoints().len();
        for (from, to) in all
            .clone()
            .flat_map(|from| all.clone().map(move |to| (from, to)))
        {
            self.links.set(
                from,
                to,
                Condition {
                    delay: self.round_trip / 2,
                    ..condition(from, to)
                },
            );
        }
    }

    fn term(&self) -> u64 {
        member_status::newest_term(&self.cluster.endpoints())
    }

    fn check_term(&mut self, before: u64) {
        let new = self.term().saturating_sub(before);
        self.findings
            .failures
            .extend((new > 0).then(|| format!("{new} new terms")));
    }

    /// The result includes failed requests.
    fn offer(&self, member: usize, load: Load, until: Until) -> io::Result<Measurement> {
        let endpoint = self.cluster.endpoints()[member];
        let space = KeySpace {
            key_bytes: KEY_BYTES,
            value_bytes: load.value_bytes,
            keys: 1000,
            sequential: false,
            seed: 1,
        };
        let mut workload = Workload::new(&endpoint.to_string(), load.kind, space)
            .map_err(|it| io::Error::other(it.to_string()))?;
        let plan = Plan {
            endpoints: vec![endpoint],
            server_pids: Vec::new(),
            timeout: TIMEOUT,
            connections: 1,
            clients: load.clients,
            until,
            rate: load.rate,
            warmup: if load.rate.is_none() {
                10 * self.round_trip
            } else {
                Duration::ZERO
            },
        };
        driver::run(&plan, &mut workload)
    }

    /// Runs a load of which no request may fail.
    fn run(&mut self, member: usize, load: Load) -> io::Result<Measurement> {
        let measured = self.offer(member, load, Until::Elapsed(self.duration))?;
        self.check_requests(&measured);
        Ok(measured)
    }

    fn check_requests(&mut self, measured: &Measurement) {
        self.findings.failures.extend(
            measured
                .failures
                .iter()
                .map(|(failure, count)| format!("{count} × {failure}")),
        );
    }

    fn add(&mut self, metric: Metric) {
        self.findings.metrics.push(metric);
    }

    fn measure_reads(&mut self) -> io::Result<()> {
        let gets = self.run(
            self.follower,
            Load {
                kind: GET,
                ..Load::puts(200, 0)
            }
            .per_second(40.0),
        )?;
        self.add(Metric::milliseconds(
            "p99 of 40 gets a second at a follower",
            gets.latency.quantile(0.99),
        ));
        Ok(())
    }

    fn measure_failover(&mut self) -> io::Result<()> {
        let (leader, began) = (self.cluster.leader()?, Instant::now());
        self.cluster.kill(leader)?;
        self.cluster.leader()?;
        self.add(Metric::milliseconds(
            "from a kill to a new leader",
            began.elapsed(),
        ));
        Ok(())
    }
}

fn shared_disks(trial: &mut Trial) -> io::Result<()> {
    let (term, mount) = (trial.term(), trial.mount.clone().expect("the row has one"));
    for (millis, names) in [
        (
            1200,
            ["p99 of puts across 1.2 s", "p99 of gets across 1.2 s"],
        ),
        (4000, ["p99 of puts across 4 s", "p99 of gets across 4 s"]),
    ] {
        // The shell thaws the file system even if this process is interrupted.
        let script = format!(
            r#"trap '' INT; sleep 0.3 && fsfreeze -f "$0" && sleep {millis}e-3 && fsfreeze -u "$0""#
        );
        let mut freezer = Command::new("sh")
            .args(["-c", &script])
            .arg(&mount)
            .spawn()?;
        let until = Until::Elapsed(Duration::from_millis(millis + 1500));
        let puts = Load::puts(300, 256).per_second(40.0);
        let (puts, gets) = thread::scope(|scope| {
            let writer = scope.spawn(|| trial.offer(trial.leader, puts, until));
            let gets = trial.offer(trial.follower, Load { kind: GET, ..puts }, until);
            (writer.join().expect("no panic"), gets)
        });
        if !freezer.wait()?.success() {
            return Err(io::Error::other("fsfreeze has failed"));
        }
        for (name, measured) in names.into_iter().zip([puts?, gets?]) {
            trial.check_requests(&measured);
            trial.add(Metric::milliseconds(name, measured.latency.quantile(0.99)));
        }
    }
    trial.check_term(term);
    Ok(())
}

fn narrow_follower(trial: &mut Trial) -> io::Result<()> {
    let (term, follower) = (trial.term(), trial.follower);
    trial.set_links(|_, to| Condition {
        bytes_per_second: (to == follower).then_some(625_000),
        ..Condition::default()
    });
    let began = Instant::now();
    trial.offer(trial.leader, Load::puts(4, 1_000_000), Until::Total(4))?;
    trial.run(trial.leader, Load::puts(10, 4000).per_second(50.0))?;
    let in_sync = trial.cluster.await_in_sync(follower)?;
    trial.add(Metric::milliseconds(
        "catching up with 4 MB and further writes",
        in_sync - began,
    ));
    trial.check_term(term);
    Ok(())
}

fn far_apart(trial: &mut Trial) -> io::Result<()> {
    let term = trial.term();
    thread::sleep(3 * trial.duration);
    let puts = trial.run(trial.follower, Load::puts(200, 256).per_second(40.0))?;
    trial.add(Metric::milliseconds(
        "p99 of 40 puts a second at a follower",
        puts.latency.quantile(0.99),
    ));
    trial.measure_reads()?;
    trial.check_term(term);
    trial.measure_failover()
}

fn throughput(trial: &mut Trial) -> io::Result<()> {
    trial.measure_reads()?;
    for (name, member, load) in [
        (
            "1,000 writers of 256 B at the leader",
            trial.leader,
            Load::puts(1000, 256),
        ),
        (
            "1,000 writers of 8 kB at a follower",
            trial.follower,
            Load::puts(1000, 8000),
        ),
        (
            "100 writers of 100 kB at the leader",
            trial.leader,
            Load::puts(100, 100_000),
        ),
    ] {
        let puts = trial.run(member, load)?;
        trial.add(Metric::new(name, "puts/s", puts.throughput()));
    }
    Ok(())
}

/// Both followers restart at addresses that nobody knows.
fn undialled(trial: &mut Trial) -> io::Result<()> {
    let leader = trial.leader;
    trial.set_links(|_, to| Condition {
        refuses_dials: to != leader,
        ..Condition::default()
    });
    let began = Instant::now();
    for member in (0..3).filter(|it| *it != leader) {
        trial.cluster.kill(member)?;
        trial.offer(leader, Load::puts(1, 256), Until::Total(1))?;
        trial.cluster.restart(member)?;
        trial.cluster.await_in_sync(member)?;
    }
    trial.add(Metric::milliseconds(
        "restarting one after the other",
        began.elapsed(),
    ));
    trial
        .run(trial.follower, Load::puts(10, 4000).per_second(50.0))
        .map(drop)
}

/// All connections of the leader end at once, as at a crash, but it lives.
fn resets(trial: &mut Trial) -> io::Result<()> {
    let term = trial.term();
    for _ in 0..10 {
        (0..3).for_each(|other| trial.links.reset(trial.leader, other));
        thread::sleep(Duration::from_millis(300));
    }
    trial.run(trial.follower, Load::puts(10, 256).per_second(50.0))?;
    trial.add(Metric::count(
        "new terms after ten resets",
        "terms",
        trial.term().saturating_sub(term),
    ));
    trial.check_term(term);
    Ok(())
}

/// The distant member becomes the leader, as it may in any election.
fn tie_breaker(trial: &mut Trial) -> io::Result<()> {
    let far = Condition {
        delay: Duration::from_millis(40),
        ..Condition::default()
    };
    for (from, to) in [(0, 2), (2, 0), (1, 2), (2, 1)] {
        trial.links.set(from, to, far);
    }
    // It may have won the first election, and have handed over already.
    thread::sleep(SETTLE_TIME);
    let (leader, endpoints) = (trial.cluster.leader()?, trial.cluster.endpoints());
    member_status::move_leader(endpoints[leader], endpoints[2], TIMEOUT)
        .map_err(|it| io::Error::other(it.to_string()))?;
    let puts = trial.run(0, Load::puts(200, 256).per_second(40.0))?;
    trial.add(Metric::milliseconds(
        "median of puts after it is elected",
        puts.latency.quantile(0.5),
    ));
    Ok(())
}

/// The writes need three times the bandwidth, so some of them may time out.
fn overloaded(trial: &mut Trial) -> io::Result<()> {
    trial.set_links(|_, _| Condition {
        bytes_per_second: Some(250_000),
        ..Condition::default()
    });
    let (term, dials) = (trial.term(), trial.links.dials());
    let puts = trial.offer(
        trial.leader,
        Load::puts(100, 20_000).per_second(10.0),
        Until::Elapsed(2 * trial.duration),
    )?;
    trial.add(Metric::new(
        "puts of 20 kB that succeed",
        "puts/s",
        puts.throughput(),
    ));
    trial.add(Metric::count(
        "connections opened meanwhile",
        "dials",
        (trial.links.dials() - dials).into(),
    ));
    trial.check_term(term);
    trial.measure_failover()
}
