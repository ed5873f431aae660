//! Restarts the members one at a time while clients write. Every write must succeed by its second attempt.
//!
//! If `METASTORE_TEST_PREVIOUS` names the binary of an earlier release, the members start on that release, so the
//! restart is an upgrade.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use metastore_proto::etcdserverpb::PutRequest;
use metastore_test_support::{
    cluster::{Cluster, get, status_text},
    connection::{Connection, single_threaded_runtime},
    server_process::program_under_test,
};
use tokio::task::JoinSet;

/// Results of a client.
#[derive(Default)]
struct Tally {
    written: u64,
    retried: u64,
    failed_twice: Vec<String>,
    /// Timeouts of members that were not restarted: the client cannot know whether the write happened.
    unknown: Vec<String>,
    slowest: Duration,
}

impl Tally {
    fn add(&mut self, other: Tally) {
        self.written += other.written;
        self.retried += other.retried;
        self.failed_twice.extend(other.failed_twice);
        self.unknown.extend(other.unknown);
        self.slowest = self.slowest.max(other.slowest);
    }
}

/// Clients that write until they are stopped.
struct Writers {
    clients: JoinSet<Tally>,
    stop_flag: Arc<AtomicBool>,
    began: Instant,
}

impl Writers {
    fn start(addresses: &[SocketAddr]) -> Self {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let mut clients = JoinSet::new();
        for client in 0..CLIENTS {
            clients.spawn(write(client, addresses.to_vec(), Arc::clone(&stop_flag)));
        }
        Self {
            clients,
            stop_flag,
            began: Instant::now(),
        }
    }

    /// The sum of all results, and the writes per second.
    async fn stop(self) -> (Tally, f64) {
        self.stop_flag.store(true, Ordering::Relaxed);
        let took = self.began.elapsed();
        let mut all = Tally::default();
        for tally in self.clients.join_all().await {
            all.add(tally);
        }
        let written = u32::try_from(all.written).expect("a short test");
        (all, f64::from(written) / took.as_secs_f64())
    }
}

/// Puts through the members in turn. Retries a failed put once, on another member.
async fn write(client: usize, addresses: Vec<SocketAddr>, stop_flag: Arc<AtomicBool>) -> Tally {
    let mut tally = Tally::default();
    let mut place = client;
    let mut connections: Vec<Option<Connection>> = addresses.iter().map(|_| None).collect();
    let mut number = 0;
    while !stop_flag.load(Ordering::Relaxed) {
        let began = Instant::now();
        let put = PutRequest {
            key: format!("{client}/{number}").into_bytes(),
            value: b"v".to_vec(),
            ..PutRequest::default()
        };
        let mut errors = Vec::new();
        for _ in 0..2 {
            let at = place % addresses.len();
            match attempt(&mut connections[at], addresses[at], put.clone()).await {
                Ok(()) => break,
                Err(error) => errors.push(format!("{at}: {error}")),
            }
            connections[at] = None;
            place += 1;
        }
        let timed_out = errors.iter().filter(|it| it.contains("timed out"));
        tally.unknown.extend(timed_out.cloned());
        match errors.len() {
            0 => {}
            1 => tally.retried += 1,
            _ => tally.failed_twice.push(errors.join(", then ")),
        }
        if errors.len() < 2 {
            tally.written += 1;
        }
        tally.slowest = tally.slowest.max(began.elapsed());
        number += 1;
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    tally
}

async fn attempt(
    connection: &mut Option<Connection>,
    address: SocketAddr,
    put: PutRequest,
) -> Result<(), String> {
    let open = match connection {
        Some(open) => open,
        None => connection.insert(Connection::open(address).await?),
    };
    open.kv.put(put).await.map(|_| ()).map_err(status_text)
}

#[test]
fn a_rolling_restart_fails_no_write_twice() {
    let mut cluster = Cluster::of(3, &[]);
    if let Some(previous) = std::env::var_os("METASTORE_TEST_PREVIOUS") {
        for member in &mut cluster.members {
            member.set_program(previous.clone().into());
        }
    }
    cluster.start();
    single_threaded_runtime().block_on(async {
        cluster.leader().await;
        let addresses: Vec<_> = cluster
            .members
            .iter()
            .map(|it| it.client_address())
            .collect();
        let alone = Writers::start(&addresses);
        tokio::time::sleep(UNDISTURBED).await;
        let (undisturbed, usual_rate) = alone.stop().await;

        let writers = Writers::start(&addresses);
        let mut cluster = tokio::task::spawn_blocking(move || {
            for member in &mut cluster.members {
                std::thread::sleep(BETWEEN_RESTARTS);
                member.stop();
                member.set_program(program_under_test());
                member.start();
            }
            std::thread::sleep(BETWEEN_RESTARTS);
            cluster
        })
        .await
        .expect("the restarts");
        let (tally, rate) = writers.stop().await;

        assert_eq!(tally.failed_twice, Vec::<String>::new());
        assert_eq!(tally.unknown, Vec::<String>::new());
        eprintln!(
            "{rate:.0} writes/s, {usual_rate:.0} without restarts; {} at the second attempt; the slowest took {:?}, \
             {:?} without restarts",
            tally.retried, tally.slowest, undisturbed.slowest
        );
        // The limits are relative, since a slow or busy machine is slow without restarts, too.
        assert!(
            rate > usual_rate * RATE_KEPT_MIN,
            "only {rate:.0} writes/s of {usual_rate:.0}"
        );
        let slowest_max = SLOWEST_MAX.max(10 * undisturbed.slowest);
        assert!(tally.slowest < slowest_max, "{:?}", tally.slowest);
        for member in &mut cluster.members {
            assert_eq!(get(member, "0/0", false).await, Ok(Some("v".to_owned())));
        }
    });
}

const CLIENTS: usize = 6;
/// Duration of the measurement without restarts.
const UNDISTURBED: Duration = Duration::from_secs(1);
const BETWEEN_RESTARTS: Duration = Duration::from_millis(700);
/// The least share of the usual rate during restarts.
const RATE_KEPT_MIN: f64 = 0.25;
/// Limit of a write with its second attempt, unless the slowest write without restarts took more than a tenth of it.
const SLOWEST_MAX: Duration = Duration::from_secs(1);
