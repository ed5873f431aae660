//! Measures how long a member takes to catch up after many writes, and how that affects other writes.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::{PutRequest, PutResponse};

use super::{Cluster, Findings};
use crate::client::request::PUT_PATH;
use crate::client::session::Target;
use crate::client::status::Failure;
use crate::client::unary;
use crate::measurement::histogram::Histogram;
use crate::measurement::{Metric, Tally, Timeline};
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::{KeySpace, RequestKind, Workload};
use crate::workloads::schedule::Until;

/// The writes that the member misses, and the load while it catches up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Config {
    /// The keys that are put while the member is down, and afterwards.
    pub(crate) space: KeySpace,
    /// Puts per second while the member catches up. Without it, each client puts as fast as it gets responses.
    pub(crate) rate: Option<f64>,
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    /// How long puts are measured before the member starts, and after it has caught up.
    pub(crate) window: Duration,
    /// Warm-up before that.
    pub(crate) warmup: Duration,
}

/// Kills a follower, puts every key once, restarts the follower under load and waits until it has caught up.
///
/// Finally kills the third member: writes continue only if the restarted member counts in the quorum.
pub(crate) fn measure(cluster: &mut Cluster, config: &Config) -> io::Result<Findings> {
    let mut findings = Findings::default();
    let leader = cluster.leader()?;
    let member = (leader + 1) % cluster.members.len();
    cluster.kill(member)?;
    let at_leader = Plan {
        connections: config.connections,
        clients: config.clients,
        ..Plan::at(Target {
            endpoint: cluster.endpoints()[leader],
            server_pid: None,
            timeout: TIMEOUT,
        })
    };
    let missed = Plan {
        until: Until::Total(config.space.keys),
        ..at_leader.clone()
    };
    let written = driver::run(&missed, &mut puts(config.space, true)?)?;
    for (failure, count) in &written.failures {
        findings
            .failures
            .push(format!("while the member was down: {count} × {failure}"));
    }
    eprintln!("  {} puts in {:?}", written.succeeded, written.elapsed);
    let steady = Plan {
        until: Until::Total(u64::MAX),
        rate: config.rate,
        ..at_leader
    };
    let (tally, times) = under_load(&steady, puts(config.space, false)?, || {
        restart_member(cluster, member, config)
    })?;
    eprintln!("  in sync after {:?}", times.in_sync - times.started);
    for (failure, count) in &tally.failures {
        findings
            .failures
            .push(format!("during the catch-up: {count} × {failure}"));
    }
    findings.metrics.push(Metric::milliseconds(
        "back in sync",
        times.in_sync - times.started,
    ));
    let timeline = tally.timeline.unwrap_or_default();
    findings.metrics.extend(put_metrics(&timeline, &times));
    let quorum = kill_third_member(cluster, member)?;
    match quorum {
        Ok(first) => findings.metrics.push(Metric::milliseconds(
            "first put after the third member was killed",
            first,
        )),
        Err(failure) => findings.failures.push(format!(
            "the member does not count in the quorum: no put within {QUORUM_TIMEOUT:?} without the third ({failure})"
        )),
    }
    Ok(findings)
}

#[derive(Debug, Clone, Copy)]
struct Timestamps {
    /// Start of the measurement.
    measured: Instant,
    started: Instant,
    in_sync: Instant,
    /// End of the load.
    end: Instant,
}

/// Runs `work` under the load of `plan`.
fn under_load<T>(
    plan: &Plan,
    mut workload: Workload,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<(Tally, T)> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| driver::run_until(plan, &mut workload, &stop));
        let worked = work();
        stop.store(true, Ordering::Relaxed);
        let tally = load.join().expect("the load does not panic");
        Ok((tally?, worked?))
    })
}

fn restart_member(cluster: &mut Cluster, member: usize, config: &Config) -> io::Result<Timestamps> {
    std::thread::sleep(config.warmup);
    let measured = Instant::now();
    std::thread::sleep(config.window);
    let started = Instant::now();
    cluster.restart(member)?;
    let in_sync = cluster.await_in_sync(member)?;
    std::thread::sleep(config.window);
    Ok(Timestamps {
        measured,
        started,
        in_sync,
        end: Instant::now(),
    })
}

/// Rates and latencies of the puts before, during and after the catch-up.
fn put_metrics(timeline: &Timeline, times: &Timestamps) -> Vec<Metric> {
    let before = TimeWindow::of(timeline, times.measured, times.started);
    let during = TimeWindow::of(timeline, times.started, times.in_sync);
    let after = TimeWindow::of(timeline, times.in_sync, times.end);
    let mut metrics = vec![
        Metric::new("puts before", "/s", before.per_second),
        Metric::new("puts during", "/s", during.per_second),
        Metric::new("puts after", "/s", after.per_second),
        Metric::new(
            "puts during : before",
            "ratio",
            during.per_second / before.per_second,
        ),
        // Two members share the machine before the restart, three after it.
        Metric::new(
            "puts during : after",
            "ratio",
            during.per_second / after.per_second,
        ),
    ];
    for (stretch, p50, p99, longest) in [
        (before, "p50 before", "p99 before", "slowest put before"),
        (during, "p50 during", "p99 during", "slowest put during"),
        (after, "p50 after", "p99 after", "slowest put after"),
    ] {
        let latency = stretch.latency;
        metrics.extend([
            Metric::milliseconds(p50, latency.quantile(0.5)),
            Metric::milliseconds(p99, latency.quantile(0.99)),
            Metric::milliseconds(longest, latency.max()),
        ]);
    }
    metrics
}

/// The puts that ended within a period.
struct TimeWindow {
    per_second: f64,
    latency: Histogram,
}

impl TimeWindow {
    fn of(timeline: &Timeline, from: Instant, to: Instant) -> Self {
        let mut latency = Histogram::new();
        for (_, took) in timeline.iter().filter(|(end, _)| (from..to).contains(end)) {
            latency.record(*took);
        }
        #[allow(clippy::cast_precision_loss)]
        let per_second = latency.count() as f64 / (to - from).as_secs_f64();
        Self {
            per_second,
            latency,
        }
    }
}

/// Kills the member that is neither `member` nor the leader. Returns how long it took until a put was acknowledged.
fn kill_third_member(
    cluster: &mut Cluster,
    member: usize,
) -> io::Result<Result<Duration, Failure>> {
    let leader = cluster.leader()?;
    let mut others = (0..cluster.members.len()).filter(|it| ![leader, member].contains(it));
    let third = others.next().expect("there are three members");
    let killed = Instant::now();
    cluster.kill(third)?;
    Ok(first_put(cluster.endpoints()[leader], QUORUM_TIMEOUT).map(|()| killed.elapsed()))
}

/// Repeats a put until it is acknowledged or `timeout` has passed.
fn first_put(endpoint: SocketAddr, timeout: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    let put = PutRequest {
        key: b"without the third".to_vec(),
        ..PutRequest::default()
    };
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match unary::call_once(endpoint, left.max(LAST_TIMEOUT), PUT_PATH, &put) {
            Ok(PutResponse { .. }) => return Ok(()),
            Err(failure) if Instant::now() >= deadline => return Err(failure),
            Err(_) => std::thread::sleep(REST),
        }
    }
}

fn puts(space: KeySpace, sequential: bool) -> io::Result<Workload> {
    let space = KeySpace {
        sequential,
        ..space
    };
    Workload::new("localhost", RequestKind::Put, space)
        .map_err(|error| io::Error::other(error.to_string()))
}

const TIMEOUT: Duration = Duration::from_secs(30);
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const LAST_TIMEOUT: Duration = Duration::from_millis(1);
const REST: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Timestamps, first_put, put_metrics, under_load};
    use crate::client::fake_server::serve;
    use crate::client::fake_server::store::Store;
    use crate::client::session::Target;
    use crate::client::status::Failure;
    use crate::measurement::Timeline;
    use crate::workloads::driver::Plan;
    use crate::workloads::schedule::Until;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn slow_puts_during_the_catch_up_count_only_there() {
        let start = Instant::now();
        let times = Timestamps {
            measured: start + 100 * MS,
            started: start + 1100 * MS,
            in_sync: start + 2100 * MS,
            end: start + 3100 * MS,
        };
        // One put per millisecond, and one per ten milliseconds during the catch-up.
        let timeline: Timeline = (0..3200)
            .filter(|ms| !(1100..2100).contains(ms) || ms % 10 == 0)
            .map(|ms| {
                let slow = (1100..2100).contains(&ms);
                (start + ms * MS, if slow { 10 * MS } else { MS })
            })
            .collect();
        let metrics = put_metrics(&timeline, &times);
        let value = |name: &str| {
            let metric = metrics.iter().find(|metric| metric.name == name);
            metric.expect("there is such a figure").value
        };
        assert_eq!([value("puts before"), value("puts after")], [1000.0; 2]);
        for ratio in ["puts during : before", "puts during : after"] {
            assert!((value(ratio) - 0.1).abs() < 1e-9);
        }
        assert!((value("p50 during") - 10.0).abs() < 0.2);
        assert!((value("slowest put before") - 1.0).abs() < 1e-9);
    }

    #[test]
    fn a_cluster_without_a_quorum_acknowledges_no_put() {
        let silent = serve(|_| Vec::new());
        assert_eq!(first_put(silent, 50 * MS), Err(Failure::NoResponse));
        let mut store = Store::default();
        let well = serve(move |call| store.respond(call));
        assert_eq!(first_put(well, Duration::from_secs(5)), Ok(()));
    }

    #[test]
    fn the_load_ends_with_the_work_even_if_that_fails() {
        let mut store = Store::default();
        let endpoint = serve(move |call| store.respond(call));
        let plan = Plan {
            until: Until::Total(u64::MAX),
            ..Plan::at(Target {
                endpoint,
                server_pid: None,
                timeout: Duration::from_secs(5),
            })
        };
        let space = crate::workloads::kv::KeySpace {
            key_bytes: 8,
            value_bytes: 8,
            keys: 10,
            sequential: false,
            seed: 1,
        };
        let load = || super::puts(space, false).expect("a good workload");
        let (tally, ()) = under_load(&plan, load(), || {
            std::thread::sleep(20 * MS);
            Ok(())
        })
        .expect("the server is there");
        assert!(tally.succeeded > 0 && tally.failures.is_empty());
        let failed = under_load(&plan, load(), || Err::<(), _>(std::io::Error::other("no")));
        assert!(failed.is_err());
    }
}
