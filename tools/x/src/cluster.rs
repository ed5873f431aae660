//! A cluster on this machine: three members as children, until they end.

use std::fs;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use metastore_launcher::{Member, Process, initial_cluster};

use crate::command::{Child, Failure, Outcome, at_root};

/// One member's place on the loopback interface.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Place {
    name: String,
    client: SocketAddr,
    peer: SocketAddr,
}

/// How many members there are, and what the ports of neighbours differ by.
const MEMBERS: u16 = 3;
const PORTS_APART: u16 = 10_000;

/// How long members of a cluster that was just stopped may still have their ports.
const PORTS_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds the server and runs three members until Ctrl-C. Their data stay for the next time.
pub(crate) fn cluster(arguments: &[String]) -> Outcome {
    let places: Vec<Place> = (0..MEMBERS).map(place).collect();
    check_ports(&places, PORTS_TIMEOUT)?;
    let (profile, flags) = match arguments.split_first() {
        Some((first, flags)) if first == "--dev" => ("dev", flags),
        _ => ("release", arguments),
    };
    Child::cargo("build --target-dir target --package metastore --bin metastore --profile")
        .argument(profile)
        .run()?;
    let folder = match profile {
        "dev" => "target/debug/metastore",
        _ => "target/release/metastore",
    };
    // A build takes minutes, in which another server may have started.
    check_ports(&places, Duration::ZERO)?;
    run(&at_root(folder), &at_root("target/cluster"), &places, flags)
}

/// Refuses to start where somebody listens: clients that mean one server would reach another.
fn check_ports(places: &[Place], timeout: Duration) -> Outcome {
    let began = Instant::now();
    loop {
        let addresses = places.iter().flat_map(|place| [place.client, place.peer]);
        let taken: Vec<String> = addresses
            .filter(|address| TcpListener::bind(address).is_err())
            .map(|address| address.to_string())
            .collect();
        if taken.is_empty() {
            return Ok(());
        }
        if began.elapsed() >= timeout {
            return Err(Failure::new(format!(
                "somebody listens on {} already: stop that server first, or the cluster that still runs",
                taken.join(", ")
            )));
        }
        thread::sleep(Duration::from_millis(50));
    }
}

fn run(program: &Path, folder: &Path, places: &[Place], flags: &[String]) -> Outcome {
    fs::create_dir_all(folder)
        .map_err(|error| Failure::new(format!("cannot make {}: {error}", folder.display())))?;
    let mut watchdog =
        Watchdog::new().map_err(|error| Failure::new(format!("cannot start `sh`: {error}")))?;
    let mut running: Vec<(&Place, Process)> = Vec::new();
    let member =
        |it: &Place| Member::at(program, &it.name, folder.join(&it.name), it.client, it.peer);
    let members: Vec<Member> = places.iter().map(member).collect();
    let endpoints: Vec<String> = members.iter().map(Member::client_url).collect();
    let initial = initial_cluster(&members);
    for (place, mut member) in places.iter().zip(members) {
        member.initial_cluster = Some(initial.clone());
        member.flags = flags.to_vec();
        let log = log_of(folder, place);
        match fs::write(&log, "").and_then(|()| member.start(&log)) {
            Ok(process) => running.push((place, process)),
            Err(error) => {
                drop(running);
                watchdog.watch(&[]);
                return Err(Failure::new(format!(
                    "cannot start {}: {error}",
                    place.name
                )));
            }
        }
        watchdog.watch(&running);
    }
    println!("data and logs in {}; Ctrl-C stops all", folder.display());
    println!("export ETCDCTL_ENDPOINTS={}", endpoints.join(","));
    wait(running, folder, &mut watchdog)
}

/// A process that stops the members when this one is gone, whatever ended it: it reads their ids, a line of all that run
/// each time, and acts on the last when there is no more to come.
struct Watchdog(ChildStdin);

impl Watchdog {
    fn new() -> io::Result<Self> {
        let script = "trap '' INT TERM HUP QUIT; while read -r ids; do last=$ids; done; test -z \"$last\" || kill $last";
        let mut process = Command::new("sh")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Self(process.stdin.take().expect("it is piped")))
    }

    fn watch(&mut self, running: &[(&Place, Process)]) {
        let ids = running
            .iter()
            .map(|(_, process)| process.child.id().to_string());
        let line = ids.collect::<Vec<_>>().join(" ") + "\n";
        if let Err(error) = self.0.write_all(line.as_bytes()) {
            eprintln!("cargo x cluster: members would outlive this process: {error}");
        }
    }
}

/// The first member is where a lone one would be.
fn place(number: u16) -> Place {
    let address = |port: u16| (Ipv4Addr::LOCALHOST, port + number * PORTS_APART).into();
    Place {
        name: format!("m{}", number + 1),
        client: address(2379),
        peer: address(2380),
    }
}

fn log_of(folder: &Path, place: &Place) -> PathBuf {
    folder.join(format!("{}.log", place.name))
}

/// Returns when all have ended. One that ends badly is named with the end of its log; the others go on, as a cluster
/// does.
fn wait(mut running: Vec<(&Place, Process)>, folder: &Path, watchdog: &mut Watchdog) -> Outcome {
    let mut failed = Vec::new();
    while !running.is_empty() {
        thread::sleep(Duration::from_millis(100));
        let before = running.len();
        let mut left = Vec::new();
        for (place, mut process) in running {
            match process.child.try_wait() {
                Ok(None) => left.push((place, process)),
                Ok(Some(status)) => {
                    println!("{} ended with {status}", place.name);
                    failed.extend(failure_of(&place.name, status, &log_of(folder, place)));
                }
                Err(error) => failed.push(format!("{}: {error}", place.name)),
            }
        }
        running = left;
        if running.len() < before {
            watchdog.watch(&running);
        }
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(failed.join("; "))),
    }
}

/// What is wrong with how a member ended, be it by a code or by a signal; none if it was in good order.
fn failure_of(name: &str, status: ExitStatus, log: &Path) -> Option<String> {
    let last = (!status.success()).then(|| last_line(log))?;
    Some(format!("{name} ended with {status}: {last}"))
}

fn last_line(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    text.lines().last().unwrap_or("its log is empty").to_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn a_member_that_ends_by_a_code_or_a_signal_is_named() {
        let failure_of = |raw| {
            let status = ExitStatus::from_raw(raw);
            failure_of("m2", status, Path::new("there-is-no-log"))
        };
        assert_eq!(failure_of(0), None);
        for (raw, word) in [(6, "SIGABRT"), (9, "SIGKILL"), (1 << 8, "status: 1")] {
            let said = failure_of(raw).unwrap_or_default();
            assert!(said.starts_with("m2 ended with "), "{said}");
            assert!(said.contains(word), "{said}");
        }
    }

    #[test]
    fn members_are_stopped_when_whoever_started_them_is_gone() {
        let place = place(0);
        let sleep = || {
            let mut sleep = Command::new("sleep");
            Process::start(sleep.arg("60"), Path::new("/dev/null")).expect("a program")
        };
        let mut members = vec![(&place, sleep()), (&place, sleep())];
        let mut watchdog = Watchdog::new().expect("a shell");
        watchdog.watch(&members);
        let (_, mut left_alone) = members.remove(0);
        watchdog.watch(&members);
        // As the end of the process does it, whatever the reason.
        drop(watchdog);
        let status = members[0].1.child.wait().expect("it was started here");
        assert_eq!(status.signal(), Some(15));
        let other = left_alone.child.try_wait().expect("it was started here");
        assert_eq!(other, None, "it is no member any more");
    }

    #[test]
    fn ports_that_are_taken_are_named_and_free_ones_are_not() {
        let [taken, free] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let [client, peer] = [&taken, &free].map(|it| it.local_addr().expect("bound"));
        drop(free);
        let places = [Place {
            name: "m1".to_owned(),
            client,
            peer,
        }];
        let (client, peer) = (client.to_string(), peer.to_string());
        // Another test that starts a program right now may hold the free port until that program runs.
        let began = Instant::now();
        let refused = loop {
            let refused = check_ports(&places, Duration::ZERO).expect_err("one is taken");
            if !refused.reason.contains(&peer) || began.elapsed() > Duration::from_secs(5) {
                break refused;
            }
        };
        assert!(refused.reason.contains(&client), "{refused}");
        assert!(!refused.reason.contains(&peer), "{refused}");
        drop(taken);
        assert_eq!(check_ports(&places, Duration::from_secs(5)), Ok(()));
    }

    #[test]
    fn members_have_ports_of_their_own_and_the_first_the_usual_ones() {
        let places: Vec<Place> = (0..MEMBERS).map(place).collect();
        assert_eq!(places[0].client.to_string(), "127.0.0.1:2379");
        assert_eq!(places[0].peer.to_string(), "127.0.0.1:2380");
        let mut addresses: Vec<&SocketAddr> = places
            .iter()
            .flat_map(|it| [&it.client, &it.peer])
            .collect();
        addresses.sort_unstable();
        addresses.dedup();
        assert_eq!(addresses.len(), 6);
    }
}
