//! The rows in which one of three members is sick, and a real API server knows all three. The program that counts its bad
//! requests is in `shell/tests/clients/kubernetes/apiload/`.

use std::io::{self, BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use metastore_links::Condition;

use super::{Load, Row, Trial};
use crate::measurement::Metric;
use crate::workloads::schedule::Until;

/// A member needs some time to know that it is cut off, so these rows count from five seconds after the cut.
const AFTER_CUT: Duration = Duration::from_secs(5);

pub(super) const ROWS: [Row; 6] = [
    ("a follower is cut off", 3, 0, |trial| {
        measure(trial, |it| {
            cut(it, |from, to| [from, to].contains(&it.follower))
        })
    }),
    ("a follower is cut from the leader", 3, 0, |trial| {
        measure(trial, |it| {
            let ends = [it.leader, it.follower];
            cut(it, |from, to| ends.contains(&from) && ends.contains(&to))
        })
    }),
    ("the leader is cut off", 3, 0, |trial| {
        measure(trial, |it| {
            cut(it, |from, to| [from, to].contains(&it.leader))
        })
    }),
    ("a follower has lost its files", 3, 0, |trial| {
        measure(trial, |it| it.cluster.clear(it.follower))
    }),
    ("a follower catches up", 3, 0, |trial| {
        measure(trial, fall_behind)
    }),
    ("two members return after a force", 3, 0, |trial| {
        measure(trial, return_after_force)
    }),
];

#[expect(clippy::unnecessary_wraps, reason = "it is one of the faults")]
fn cut(trial: &Trial, is_cut: impl Fn(usize, usize) -> bool) -> io::Result<()> {
    trial.set_links(|from, to| Condition {
        cut: is_cut(from, to),
        ..Condition::default()
    });
    thread::sleep(AFTER_CUT);
    Ok(())
}

/// Restarts a follower that needs minutes for what it has missed.
fn fall_behind(trial: &mut Trial) -> io::Result<()> {
    let follower = trial.follower;
    trial.cluster.kill(follower)?;
    trial.offer(trial.leader, Load::puts(1, 100_000), Until::Total(100))?;
    trial.set_links(|_, to| Condition {
        bytes_per_second: (to == follower).then_some(100_000),
        ..Condition::default()
    });
    trial.cluster.restart(follower)
}

/// Forces a new cluster on one member, and then starts the two that it has left behind. They yield, or exit.
fn return_after_force(trial: &mut Trial) -> io::Result<()> {
    let (cluster, forced) = (&mut trial.cluster, trial.leader);
    (0..3).try_for_each(|member| cluster.kill(member))?;
    cluster.add_flag(forced, "--force-new-cluster");
    cluster.restart(forced)?;
    cluster.leader()?;
    let mut others = (0..3).filter(|member| *member != forced);
    others.try_for_each(|member| cluster.restart(member))?;
    // The API server has lost all its connections, and backs off before it opens new ones.
    thread::sleep(2 * AFTER_CUT);
    Ok(())
}

fn measure(trial: &mut Trial, fault: fn(&mut Trial) -> io::Result<()>) -> io::Result<()> {
    let [program, api_server] = trial.api_load.as_slice() else {
        unreachable!("this suite requires both programs")
    };
    let endpoints = Vec::from_iter(
        trial
            .cluster
            .endpoints()
            .iter()
            .map(|it| format!("http://{it}")),
    );
    let folder = tempfile::tempdir()?;
    let mut command = Command::new(program);
    command
        .arg(api_server)
        .arg(endpoints.join(","))
        .arg(folder.path());
    // It exits when its input is closed.
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (Some(mut input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
        unreachable!("both are pipes")
    };
    let mut lines = BufReader::new(output).lines();
    let mut next_line = || {
        lines
            .next()
            .unwrap_or_else(|| Err(io::Error::other("the load has failed")))
    };
    next_line()?;
    fault(trial)?;
    writeln!(input, "{}ms", (4 * trial.duration).as_millis())?;
    let counts = Vec::from_iter(next_line()?.split(' ').flat_map(str::parse::<f64>));
    drop(input);
    child.wait()?;
    let [bad, all] = counts[..] else {
        return Err(io::Error::other("the load has printed no counts"));
    };
    trial.add(Metric::new("bad requests", "%", 100.0 * bad / all));
    Ok(())
}
