//! Runs the misbehaving clients at full scale as a benchmark. `benches/RESULTS.md` has the command and the results.

use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use metastore_test_support::raw_client::PING;

use super::*;

const DURATION: Duration = Duration::from_secs(5);

/// The load ends early if the server needs more, in MiB.
const MEMORY_MAX: u64 = 4096;

const COLUMNS: &str = "| load | other client: p99, ms | its errors | peak memory, MiB | served /s | their p99, ms | rejected /s |";

#[derive(Clone, Copy)]
enum Behaviour {
    /// Keeps so many calls open.
    Outstanding(usize),
    /// Starts so many calls and grants them no window.
    NoWindow(usize),
    /// Starts so many calls and does not read its socket.
    NoReads(usize),
    /// Starts calls at this interval.
    Every(Duration),
    Pings,
}

#[test]
#[ignore = "a measurement: needs a release build and a quiet machine"]
fn beside_greedy_clients() {
    use Behaviour::*;
    let small = &RawCall::grpc("KV/Put", &put("greedy", 256));
    let large = &RawCall::grpc("KV/Range", &range("large", ""));
    let all = &RawCall::grpc("KV/Range", &range("k", "l"));
    let (no_body, health) = (&RawCall::without_body("KV/Put"), &RawCall::health());
    let repeated = &RawCall::grpc("KV/Txn", &listings(128));
    let page = &vec![RawCall::grpc("KV/Range", &range("k00", "k01"))];
    let watch = &RawCall::grpc("Watch/Watch", &watch_all(1));
    let deletes = &RawCall::grpc("Watch/Watch", &watch_all(5003));
    let usual = &put_and_get();
    println!("{COLUMNS}");
    let only = std::env::var("METASTORE_TEST_ROW").unwrap_or_default();
    #[rustfmt::skip]
    let rows = [
        ("none", 0, 0, small, Outstanding(0), usual),
        ("6,000 outstanding puts", 0, 10, small, Outstanding(600), usual),
        ("100,000 outstanding puts", 0, 10, small, Outstanding(10_000), usual),
        ("50,000 calls without a body", 0, 5, no_body, NoWindow(10_000), usual),
        ("5 transactions of 128 listings", 20_000, 5, repeated, Outstanding(1), usual),
        ("800 gets of 200 kB, no window", 0, 1, large, NoWindow(800), usual),
        ("800 gets of 200 kB, socket unread", 0, 1, large, NoReads(800), usual),
        ("50,000 unread `/health`", 0, 5, health, NoWindow(10_000), usual),
        ("8 listings of 300,000 keys", 300_000, 8, all, Outstanding(1), usual),
        ("the same; the other lists 10,000", 300_000, 8, all, Outstanding(1), page),
        ("40,000 watches of the history, no window", 20_000, 4, watch, NoWindow(10_000), usual),
        ("10,000 watches of the history, read", 20_000, 1, watch, Outstanding(10_000), usual),
        ("20 watches of a delete of 500,000 keys", 500_000, 2, deletes, Outstanding(10), usual),
        ("pings", 0, 1, small, Pings, usual),
    ];
    for (name, keys, connections, call, behaviour, innocent) in rows {
        if name.contains(&only) {
            let mut server = ServerProcess::metastore(&[]);
            server.start();
            fill(&server, keys);
            if std::ptr::eq(call, deletes) {
                delete_all(&server);
            }
            let greedy = &mut connect(&server, connections);
            let (cells, _) = row(&server, greedy, call, behaviour, innocent);
            println!("| {name} | {cells} |");
        }
    }
}

/// Finds how many transactions of 128 puts a server can take in a second, and sends multiples of that, each for twice
/// the usual time.
#[test]
#[ignore = "a measurement: needs a release build and a quiet machine"]
fn beyond_capacity() {
    const CONNECTIONS: usize = 4;
    let puts = (0..128).map(|it| Request::RequestPut(put(&it.to_string(), 0)));
    let call = RawCall::grpc("KV/Txn", &txn(puts));
    let run = |name: &str, behaviour| {
        let mut server = ServerProcess::metastore(&[]);
        server.start();
        let greedy = &mut connect(&server, CONNECTIONS);
        let [_, rate] = ["at first", "then"].map(|when| {
            let (cells, rate) = row(&server, greedy, &call, behaviour, &put_and_get());
            println!("| {name}, {when} | {cells} |");
            rate
        });
        rate
    };
    println!("{COLUMNS}");
    let capacity = run("1,000 outstanding", Behaviour::Outstanding(250));
    for times in [0.8, 1.0, 1.25, 1.5, 10.0] {
        let interval = Duration::from_secs_f64(CONNECTIONS as f64 / (times * capacity));
        run(
            &format!("{times} times as many"),
            Behaviour::Every(interval),
        );
    }
}

fn connect(server: &ServerProcess, connections: usize) -> Vec<RawClient> {
    let connect = |_| RawClient::connect(server.client_address());
    (0..connections).map(connect).collect()
}

/// The cells after the first, and the calls of the greedy clients that were served in a second.
fn row(
    server: &ServerProcess,
    greedy: &mut [RawClient],
    call: &RawCall,
    behaviour: Behaviour,
    innocent: &[RawCall],
) -> (String, f64) {
    let (mut other, stop, start) = (reader(server), AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        for client in &mut *greedy {
            scope.spawn(|| misbehave(client, call, behaviour, &stop));
        }
        while start.elapsed() < DURATION && peak_memory(server) < MEMORY_MAX {
            for call in innocent {
                other.start(call);
                other.run_until(|it| it.open_calls() == 0 || peak_memory(server) >= MEMORY_MAX);
            }
            thread::sleep(Duration::from_millis(20));
        }
        stop.store(true, Relaxed);
    });
    let per_second = |count: usize| count as f64 / start.elapsed().min(DURATION).as_secs_f64();
    let rejected = per_second(greedy.iter_mut().map(|it| take(&mut it.rejected)).sum());
    let served: Vec<_> = greedy
        .iter_mut()
        .flat_map(|it| take(&mut it.served))
        .collect();
    let (errors, memory, rate) = (
        other.rejected,
        peak_memory(server),
        per_second(served.len()),
    );
    let cells = format!(
        "{} | {errors} | {memory} | {rate:.0} | {} | {rejected:.0}",
        p99(other.served),
        p99(served)
    );
    (cells, rate)
}

fn misbehave(
    client: &mut RawClient,
    call: &RawCall,
    behaviour: Behaviour,
    stop: &AtomicBool,
) -> std::io::Result<()> {
    if !matches!(behaviour, Behaviour::NoWindow(_)) {
        client.open_windows();
    }
    let (start, mut started) = (Instant::now(), 0);
    while !stop.load(Relaxed) && start.elapsed() < DURATION {
        let is_due = |client: &RawClient, started: usize| match behaviour {
            Behaviour::Outstanding(count) => client.open_calls() < count,
            Behaviour::NoWindow(count) | Behaviour::NoReads(count) => started < count,
            Behaviour::Every(interval) => interval.mul_f64(started as f64) < start.elapsed(),
            Behaviour::Pings => false,
        };
        while is_due(client, started) && client.can_start(call) {
            client.start(call);
            started += 1;
        }
        match behaviour {
            Behaviour::NoReads(_) => {
                client.write()?;
                thread::sleep(Duration::from_millis(5));
                continue;
            }
            Behaviour::Pings => (0..200).for_each(|_| client.frame(PING, 0, 0, &[0; 8])),
            _ => {}
        }
        client.exchange()?;
    }
    Ok(())
}

fn p99(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let time = times.get(times.len() * 99 / 100);
    time.map_or("–".into(), |it| format!("{:.1}", it.as_secs_f64() * 1e3))
}
