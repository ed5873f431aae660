//! Measures the speed of a cluster in virtual time. It runs the same members as the simulator, without faults and with
//! modelled latencies for links and disks. The figures show the cost of the protocol, not that of a CPU.
//!
//! The model includes:
//!
//! - Message latency: 50 µs within a zone, 400 µs between zones, 30, 40 and 65 ms between three regions, and 60, 90 and
//!   120 ms between three continents. Jitter adds up to 20%, and one message in a hundred takes twice as long.
//! - Ordered links with a bandwidth of 10 Gbit/s, or 1 Gbit/s between regions.
//! - The latency from a client to its member, which is the same as within a zone.
//! - One fsync at a time per member, which covers all pending writes. It takes 150 to 250 µs, or 2 ms in one case of a
//!   hundred, and the disk writes 1 GB/s.
//! - The member thread: 5 µs per step and 1 µs per input, as measured for the core alone.
//!
//! The model excludes gRPC, the connection threads, system calls and CPU contention, which make up most of the cost on
//! real machines. The throughput is therefore the limit set by consensus, links and disks, and not what a server
//! achieves. Keys have 16 bytes and values have 256 bytes.

use std::time::Duration;

use cluster::{Ask, Cluster};
use topology::Topology;

mod cluster;
mod topology;

/// The measurements of one cluster.
struct Row {
    topology: Topology,
    members: u64,
    put_at_leader: Latency,
    put_elsewhere: Latency,
    read_at_leader: Latency,
    read_elsewhere: Latency,
    puts_per_second: f64,
    failover: Latency,
}

/// The median and the 99th percentile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Latency {
    median: Duration,
    p99: Duration,
}

/// Prints the table. Returns whether the members of every cluster agreed at the end.
pub(crate) fn perf(seed: u64) -> bool {
    println!("seed {seed}: median / 99th percentile in milliseconds of virtual time");
    println!(
        "| members | put at the leader | put elsewhere | read at the leader | read elsewhere | puts a second, \
         {CLIENTS} clients | failover, median / worst of {FAILOVERS} |"
    );
    println!("|---|---|---|---|---|---|---|");
    let mut all = true;
    for topology in Topology::ALL {
        for members in [3, 5, 7] {
            match measure(topology, members, seed) {
                Some(row) => println!("{}", row.line()),
                None => {
                    all = false;
                    println!("{members} in {}: the members do not agree", topology.name());
                }
            }
        }
    }
    all
}

impl Row {
    fn line(&self) -> String {
        let both = |it: Latency| format!("{} / {}", millis(it.median), millis(it.p99));
        format!(
            "| {} in {} | {} | {} | {} | {} | {:.0} | {} |",
            self.members,
            self.topology.name(),
            both(self.put_at_leader),
            both(self.put_elsewhere),
            both(self.read_at_leader),
            both(self.read_elsewhere),
            self.puts_per_second,
            both(self.failover),
        )
    }
}

fn millis(time: Duration) -> String {
    let millis = time.as_secs_f64() * 1000.0;
    match millis {
        ..10.0 => format!("{millis:.2}"),
        ..100.0 => format!("{millis:.1}"),
        _ => format!("{millis:.0}"),
    }
}

/// Measures one cluster after the other, so that measurements do not disturb each other. Returns nothing if the members
/// do not agree.
fn measure(topology: Topology, members: u64, seed: u64) -> Option<Row> {
    let mut cluster = Cluster::new(topology, members, seed);
    let mut latency = |member, ask| in_a_row(&mut cluster, member, ask);
    let put_at_leader = latency(vec![1], Ask::Put);
    let put_elsewhere = latency((2..=members).collect(), Ask::Put);
    let read_at_leader = latency(vec![1], Ask::Read);
    let read_elsewhere = latency((2..=members).collect(), Ask::Read);
    let puts_per_second = throughput(&mut cluster, members, put_elsewhere.median);
    cluster.run_until(cluster.now() + Duration::from_secs(2));
    let failovers = (1..=FAILOVERS).map(|number| failover(topology, members, seed + number));
    let failover = Latency::of(failovers.collect());
    cluster.agrees().then_some(Row {
        topology,
        members,
        put_at_leader,
        put_elsewhere,
        read_at_leader,
        read_elsewhere,
        puts_per_second,
        failover,
    })
}

/// One client sends one request after the other, to these members in turn.
fn in_a_row(cluster: &mut Cluster, members: Vec<u64>, ask: Ask) -> Latency {
    let clients: Vec<usize> = members.iter().map(|id| cluster.client(*id)).collect();
    let mut took = Vec::new();
    for number in 0..IN_A_ROW {
        cluster.ask(clients[number % clients.len()], ask);
        let answers = cluster.answers_until(cluster.now() + TIMEOUT);
        let answer = answers.first().expect("nothing is broken");
        assert!(answer.well, "nothing is broken");
        took.push(answer.answered - answer.asked);
    }
    Latency::of(took)
}

/// Many clients spread over all members, each with one put in flight, for twenty times as long as a single put takes.
fn throughput(cluster: &mut Cluster, members: u64, one: Duration) -> f64 {
    for number in 0..CLIENTS {
        let client = cluster.client(1 + number % members);
        cluster.ask(client, Ask::Put);
    }
    let begun = cluster.now() + 5 * one;
    let end = begun + 20 * one;
    let mut count = 0_u64;
    loop {
        let answers = cluster.answers_until(end);
        if answers.is_empty() {
            break;
        }
        for done in answers {
            count += u64::from(done.well && done.answered > begun);
            cluster.ask(done.client, Ask::Put);
        }
    }
    count as f64 / (end - begun).as_secs_f64()
}

/// From the failure of the leader's node to the first acknowledged write. Each other member has a client that retries
/// until then.
fn failover(topology: Topology, members: u64, seed: u64) -> Duration {
    let mut cluster = Cluster::new(topology, members, seed);
    // Somewhere between two heartbeats.
    cluster.run_until(cluster.now() + Duration::from_millis(1000 + seed % 100));
    cluster.stop(1);
    let stopped = cluster.now();
    for id in 2..=members {
        let client = cluster.client(id);
        cluster.ask(client, Ask::Put);
    }
    loop {
        let answers = cluster.answers_until(stopped + Duration::from_secs(60));
        assert!(!answers.is_empty(), "a quorum is there");
        for done in answers {
            if done.well {
                return done.answered - stopped;
            }
            cluster.ask(done.client, Ask::Put);
        }
    }
}

impl Latency {
    fn of(mut all: Vec<Duration>) -> Self {
        assert!(!all.is_empty(), "something was measured");
        all.sort_unstable();
        Self {
            median: all[all.len() / 2],
            p99: all[(all.len() * 99 / 100).min(all.len() - 1)],
        }
    }
}

/// Requests of one client in a row.
const IN_A_ROW: usize = 300;
const CLIENTS: u64 = 100;
const FAILOVERS: u64 = 10;
/// Longer than any response takes.
const TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_put_takes_what_the_model_says_it_must() {
        let mut cluster = Cluster::new(Topology::OneZone, 3, 1);
        let put = in_a_row(&mut cluster, vec![1], Ask::Put);
        // To the leader and back, to a follower and back, and a sync.
        let min = Duration::from_micros(4 * 50 + 150);
        assert!(put.median >= min && put.median < 3 * min, "{put:?}");
        let read = in_a_row(&mut cluster, vec![1], Ask::Read);
        assert!(read.median < put.median, "{read:?}");
        assert!(cluster.agrees());
    }

    #[test]
    fn an_idle_leader_responds_at_once_at_any_distance() {
        for topology in Topology::ALL {
            let mut cluster = Cluster::new(topology, 3, 1);
            cluster.run_until(cluster.now() + Duration::from_secs(10));
            for ask in [Ask::Put, Ask::Read] {
                let took = in_a_row(&mut cluster, vec![1], ask);
                assert!(
                    took.p99 < Duration::from_secs(1),
                    "{} {took:?}",
                    topology.name()
                );
            }
        }
    }

    #[test]
    fn an_idle_minute_costs_little_more_than_its_heartbeats() {
        for members in [3, 5, 7] {
            let mut cluster = Cluster::new(Topology::ThreeZones, members, 1);
            cluster.run_until(cluster.now() + Duration::from_secs(20));
            (cluster.wakeups, cluster.messages) = (0, 0);
            cluster.run_until(cluster.now() + Duration::from_secs(60));
            // Each follower answers 600 heartbeats and 18 periodic checks. Only the leader's timer fires.
            let messages_max = (members - 1) * 2 * 618;
            let (wakeups, messages) = (cluster.wakeups, cluster.messages);
            assert!(
                (1..=messages_max).contains(&messages) && (1..=messages + 600).contains(&wakeups),
                "{members} members: {wakeups} wake-ups and {messages} messages"
            );
        }
    }

    #[test]
    fn equal_seeds_give_equal_times() {
        let run = |seed| failover(Topology::ThreeZones, 3, seed);
        assert_eq!(run(3), run(3));
        assert!(run(3) > Duration::from_millis(500));
    }

    #[test]
    fn times_are_written_in_milliseconds() {
        assert_eq!(millis(Duration::from_micros(420)), "0.42");
        assert_eq!(millis(Duration::from_micros(65_432)), "65.4");
        assert_eq!(millis(Duration::from_millis(1400)), "1400");
    }
}
